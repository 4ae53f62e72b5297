"""Revocation: clients create ACL tokens, use them, delete them, and try them again at every node."""

import json
from collections import deque

from raftreg.checkers.history import Operation
from raftreg.verify.client import CallOutcome, RecordingClient, SharedRun
from raftreg.verify.history import Verdict, empty, failed, passed
from raftreg.verify.workloads.base import FRESH_MODES, Workload, parameters

CHECK = "tokens: a deleted token is rejected"
LIVE_MAX = 4
RECENT = 3  # deleted tokens that clients try: a lagging node may still know these
SINCE_FAULT_MAX = 4 * LIVE_MAX  # covers the last few faults, whose nodes may still be catching up
# The key may not exist yet. Other statuses, such as 409, do not show that the token was accepted.
ACCEPTED_STATUSES = (200, 404)


class Tokens(Workload):
    """Checks that no write and no default or consistent read succeeds after its token's deletion was acknowledged.

    In a cluster that the run started, it enables ACLs with the default policy allow, so other workloads need no token.
    """

    name = "tokens"
    share = 2

    def __init__(self, world: SharedRun) -> None:
        super().__init__(world)
        self._admin = ""  # the secret of the management token, if this workload created it
        self._policy = ""
        self._live_tokens: list[tuple[str, str]] = []  # accessor and secret
        self._deleted: list[tuple[str, Operation]] = []  # secret, and the acknowledged deletion
        # A node that a fault stops or cuts off keeps the tokens that were valid then, however many are deleted later.
        self._valid_at_fault: set[str] = set()  # secrets
        self._deleted_since_fault: deque[tuple[str, Operation]] = deque(maxlen=SINCE_FAULT_MAX)
        self._faults_seen = 0
        self._leftovers: set[str] = set()  # accessors of tokens that may exist
        self._succeeded = self._rejected = 0
        self._violations: list[tuple[Operation, Operation]] = []

    async def prepare(self, caller: RecordingClient) -> None:
        """Enable ACLs if the run started the cluster, and create a policy for this workload's keys."""
        if self.world.is_own:
            self._admin = _field(await caller.write("PUT", "/v1/acl/bootstrap?mode=allow"), "SecretID")
        rules = f'key_prefix "{self.world.prefix}/tokens/" {{ policy = "write" }}'
        policy = {"Name": self.world.prefix.replace("/", "-"), "Rules": rules}
        self._policy = _field(await self._acl_request(caller, "PUT", "policy", policy), "ID")
        if not self._policy:
            self.missing = "cannot create a policy: this workload needs ACLs and a token with acl write"

    async def step(self, caller: RecordingClient) -> None:
        """Create, use or delete a token, or try a deleted one."""
        self._note_new_faults()
        choice = caller.chance.random()
        if not self._live_tokens or (choice < 0.1 and len(self._live_tokens) < LIVE_MAX):
            await self._create(caller)
        elif choice < 0.2:
            await self._delete(caller)
        elif choice < 0.4 or not self._deleted:
            _, reply = await self._use_token(caller, caller.chance.choice(self._live_tokens)[1])
            self._succeeded += _is_accepted(reply)
        elif choice < 0.7 and self._deleted_since_fault:
            await self._try_deleted(caller, *caller.chance.choice(list(self._deleted_since_fault)))
        else:
            await self._try_deleted(caller, *caller.chance.choice(self._deleted[-RECENT:]))

    def _note_new_faults(self) -> None:
        faults = len(self.world.record.faults)
        if faults > self._faults_seen:
            self._faults_seen = faults
            self._valid_at_fault.update(secret for _, secret in self._live_tokens)

    async def clean(self, caller: RecordingClient) -> None:
        """Delete the remaining tokens and the policy."""
        for accessor in sorted(self._leftovers):
            await self._acl_request(caller, "DELETE", f"token/{accessor}")
        await self._acl_request(caller, "DELETE", f"policy/{self._policy}")

    async def _acl_request(
        self, caller: RecordingClient, method: str, path: str, body: object = None
    ) -> CallOutcome:
        query = f"?token={self._admin}" if self._admin else ""
        return await caller.write(
            method, f"/v1/acl/{path}{query}", json.dumps(body).encode() if body else b""
        )

    async def _create(self, caller: RecordingClient) -> None:
        accessor = self.world.clock.uuid()
        self._leftovers.add(accessor)
        token = {"AccessorID": accessor, "Description": self.world.prefix, "Policies": [{"ID": self._policy}]}
        if secret := _field(await self._acl_request(caller, "PUT", "token", token), "SecretID"):
            self._live_tokens.append((accessor, secret))

    async def _delete(self, caller: RecordingClient) -> None:
        accessor, secret = self._live_tokens.pop(0)
        reply = await self._acl_request(caller, "DELETE", f"token/{accessor}")
        if reply.answer is not None and reply.answer.status == 200:
            self._leftovers.discard(accessor)
            deletion = reply.operation("delete token", accessor)
            self._deleted = [*self._deleted[-RECENT:], (secret, deletion)]
            if secret in self._valid_at_fault:
                self._valid_at_fault.remove(secret)
                self._deleted_since_fault.append((secret, deletion))
            await self._try_deleted(caller, secret, deletion)

    async def _try_deleted(self, caller: RecordingClient, secret: str, deletion: Operation) -> None:
        kind, reply = await self._use_token(caller, secret)
        if reply.answer is not None and _is_accepted(reply):
            use = reply.operation(
                f"{kind} at {reply.node}", deletion.key, result=f"status {reply.answer.status}"
            )
            self._violations.append((deletion, use))
        elif reply.ok is not None:
            self._rejected += 1

    async def _use_token(self, caller: RecordingClient, secret: str) -> tuple[str, CallOutcome]:
        """Read or write with a token at any node, also one that is paused or partitioned."""
        path = f"/v1/kv/{self.world.prefix}/tokens/key"
        node = caller.chance.choice(list(self.world.nodes))
        mode = caller.chance.choice(("write", *FRESH_MODES))
        if mode == "write":
            return mode, await caller.write("PUT", f"{path}?token={secret}", caller.value().encode(), node)
        return f"{mode} read", await caller.read(path + parameters(mode, f"token={secret}"), node)

    def verdicts(self) -> list[Verdict]:
        """Check that tokens worked before their deletion, and never after it."""
        if self._violations:
            deletion, use = self._violations[0]
            first = f"a {use.kind} succeeded with the deleted token {use.key} ({use.result})"
            text = f"{len(self._violations)} times, first: {first}"
            return [failed(CHECK, text, (deletion, use))]
        text = f"{self._succeeded:,} requests succeeded before a deletion, {self._rejected:,} were rejected after one"
        return [passed(CHECK, text) if self._succeeded and self._rejected else empty(CHECK, text)]


def _is_accepted(reply: CallOutcome) -> bool:
    return reply.answer is not None and reply.answer.status in ACCEPTED_STATUSES


def _field(reply: CallOutcome, name: str) -> str:
    """Return a field of a successful response, or "" after any other outcome."""
    if reply.answer is None or reply.answer.status != 200:
        return ""
    return str(json.loads(reply.answer.body)[name])
