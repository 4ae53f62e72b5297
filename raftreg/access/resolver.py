"""Resolves a request's token to its permissions, and stores this node's agent tokens.

Permissions are cached until the ACLs change: by token, or by address for a client without one.
"""

import asyncio
import json
import logging
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final, cast

from raftreg.access.authorizer import AclCaller, MissingPermissions
from raftreg.access.guard import UNKNOWN, GuardedRegistry, UnknownTokenRegistry
from raftreg.access.preconditions import OpenRegistry
from raftreg.clock import Clock
from raftreg.errors import NewerFormat, NoLeader, Refused, Removed
from raftreg.model import ACL_META, HTTP_META, SERVER_SERVICE
from raftreg.model.acl import (
    ANONYMOUS,
    ANONYMOUS_SECRET,
    MODES,
    AclIdentity,
    AclMode,
    AclPolicy,
    AclToken,
    identity_rules,
    policy_rules,
    stricter,
)
from raftreg.model.acl_rules import (
    DENY,
    NAMED,
    PLAIN,
    AclRule,
    Merged,
    PermissionSet,
    RulesError,
    merge,
    stored_rules,
)
from raftreg.registry import ReadOptions, Registry
from raftreg.runtime.lru_cache import put_bounded
from raftreg.state import Topic
from raftreg.state.changes import Changes
from raftreg.state.commands import RestoreCommit
from raftreg.state.features.acl import FEATURE, AclCommand, AclList, AclTable, LoginCommand, token_topic
from raftreg.state.queries import Nothing, ServiceNodes
from raftreg.state.wire import decode_batch, decode_request, kind_of

log = logging.getLogger(__name__)

# --- Agent tokens, such as the default token. They are stored in the data directory, readable only by its owner.

FILE: Final = "acl-tokens.json"
# Maps each token kind in the API, including legacy aliases, to the name under which it is stored.
KINDS: Final = {
    "default": "default",
    "agent": "agent",
    "agent_master": "agent_recovery",
    "agent_recovery": "agent_recovery",
    "replication": "replication",
    "dns": "dns",
    "config_file_service_registration": "config_file_service_registration",
    "acl_token": "default",
    "acl_agent_token": "agent",
    "acl_agent_master_token": "agent_recovery",
    "acl_replication_token": "replication",
}


class AgentTokens:
    """Agent token secrets by kind. Without a directory they are held in memory only."""

    def __init__(self, directory: Path | None) -> None:
        """Read the file. Raises OSError, or ValueError if it is malformed."""
        self.path = None if directory is None else directory / FILE
        self._tokens: dict[str, str] = {}
        self.read()

    def read(self) -> bool:
        """Reload the file and return whether a token changed. On OSError or ValueError the old tokens stay."""
        if self.path is None:
            return False
        found: object = {}
        if self.path.exists():
            found = json.loads(self.path.read_text("utf-8"))
        if not isinstance(found, dict):
            raise ValueError(f"{self.path} does not contain a JSON object of tokens")
        old = self._tokens
        self._tokens = {str(kind): str(secret) for kind, secret in found.items() if secret}
        return {kind: secret for kind, secret in old.items() if secret} != self._tokens

    def get(self, kind: str) -> str:
        """Return the secret of that kind, or "". The DNS token falls back to the default token."""
        return self._tokens.get(kind) or (self._tokens.get("default", "") if kind == "dns" else "")

    def is_set(self, kind: str) -> bool:
        """Return whether that kind has its own secret, rather than a fallback."""
        return bool(self._tokens.get(kind))

    def set(self, kind: str, secret: str) -> None:
        """Store a secret, or remove it if it is empty."""
        self._tokens[kind] = secret
        if self.path is None:
            return
        new = self.path.with_suffix(".new")
        with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w", encoding="utf-8") as file:
            json.dump({kind: secret for kind, secret in self._tokens.items() if secret}, file)
        new.replace(self.path)


# --- ACLs after a restart, reconstructed from the local Raft log
#
# A starting node has applied only its last snapshot, and learns from the leader which later entries are committed.
# Until then it assumes that all of them are, and enforces the strictest mode among them.

ACL_COMMANDS: Final = frozenset(FEATURE.commands)
_AT_ONCE: Final = 1000  # commands scanned per event loop iteration, in a few milliseconds


async def tables_after(acl: AclTable, index: int, entries: Iterable[bytes]) -> AclTable | None:
    """Return the ACL tables after these entries, or None if they include a restore, which replaces the tables.

    `index` is the index of the last applied command.
    """
    table = acl.fork()
    pause = index + _AT_ONCE
    for entry in entries:
        if index >= pause:
            await asyncio.sleep(0)
            pause = index + _AT_ONCE
        try:
            batch = decode_batch(entry)
        except (ValueError, NewerFormat):  # a no-op, or an entry that this release will not apply
            batch = [b""]
        for request in batch:
            index += 1
            kind = kind_of(request)
            if kind is RestoreCommit:
                return None
            if kind in ACL_COMMANDS:
                _apply(table, index, request)
    return table


def _apply(table: AclTable, index: int, request: bytes) -> None:
    mode = table.mode
    try:
        table.apply(Changes(index), cast("AclCommand | LoginCommand", decode_request(request).command))
    except (Refused, ValueError):
        return  # the state machine will reject it too
    table.mode = stricter(mode, table.mode)


_GUARDS_MAX: Final = 4096  # cached callers
_PERMISSION_SETS_MAX: Final = 1024  # cached rule sets
_STARTUP_WAIT_S: Final = 2.0  # how long a starting node waits for a leader before it uses its local ACLs
_LEADER_WAIT_S: Final = 1.0  # how long a request with an unknown token waits for a leader
_INITIAL_TOKEN_WAIT_S: Final = 5.0  # how long to wait for the leader to create the initial management token
# Denies everything. Used in place of rules that cannot be parsed.
_DENY_ALL: Final = tuple(AclRule(word, "", word in NAMED, DENY) for word in (*NAMED, *PLAIN))


class AclResolver:
    """The ACL resolver of a node. `least` is the minimum mode that it enforces, whatever the cluster's mode."""

    def __init__(
        self,
        registry: Registry,
        clock: Clock,
        *,
        least: AclMode = "off",
        directory: Path | None = None,
        first_token: str | None = None,
    ) -> None:
        """`directory` stores the agent tokens. `first_token` is the configured initial management token."""
        self.registry = registry
        self.least = least
        self.directory = directory
        self.first_token = first_token
        self.missing = MissingPermissions(clock)
        self.tokens = AgentTokens(directory)
        self._clock = clock
        self._on_forget: list[Callable[[], None]] = []
        self._on_change: list[Callable[[], None]] = []
        self._by_secret: dict[str, GuardedRegistry] = {}  # by secret
        self._by_client_address: dict[str, GuardedRegistry] = {}  # without a token, by address
        self._remote_callers: dict[tuple[str, str, str, str], AclCaller] = {}
        self._permission_sets: dict[tuple[Merged, bool], PermissionSet] = {}
        self.acl = registry.state.acl  # the tables in effect
        self._seen = self.acl, self.acl.changed
        self.mode = stricter(self.acl.mode, least)  # the effective mode
        self.is_settled = False  # whether the state has caught up once; until then `mode` may be stale
        self.is_acl_unknown = False  # whether the ACL tables are unknown until the node catches up
        self._catch_up_task: asyncio.Task[None] | None = None
        self._startup_deadline = 0.0
        self.generation = 0  # incremented whenever an authorization decision may change
        self.open = OpenRegistry(registry, self)  # for clients while the mode is off
        registry.on_topics(self._on_topics)
        registry.standing.on_caught_up.append(self._on_caught_up)

    def _on_topics(self, topics: Sequence[Topic]) -> None:
        """Invalidate the cached callers if any ACL record changed."""
        acl = self.registry.state.acl
        if self._seen != (acl, acl.changed) and (self.is_settled or acl.changed >= self.acl.changed):
            self._use_table(acl)
            if token_topic("") in topics:
                self.registry.recheck_blocking_queries()

    def _use_table(self, acl: AclTable) -> None:
        self.acl = acl
        self._seen = (acl, acl.changed)
        self.mode = stricter(acl.mode, self.least)
        self._forget_callers()

    def _forget_callers(self) -> None:
        self.generation += 1
        _drop(self._by_secret)
        _drop(self._by_client_address)
        self._remote_callers.clear()
        for callback in self._on_change:
            callback()

    def on_change(self, callback: Callable[[], None]) -> None:
        """Register a callback for whenever an authorization decision may change."""
        self._on_change.append(callback)

    async def catch_up(self) -> None:
        """Wait for all writes that were acknowledged before the call. Raises NoLeader on timeout."""
        await self.registry.read(Nothing())
        self._on_caught_up()

    def _on_caught_up(self) -> None:
        if not self.is_settled:
            self.is_settled = True
            self.is_acl_unknown = False
            self._use_table(self.registry.state.acl)
            self.forget()

    async def find_token(self, secret: str) -> None:
        """Catch up, so that the token is found if it exists. Raises NoLeader quickly if there is no leader."""
        barrier = asyncio.ensure_future(self.catch_up())
        try:
            while not (await asyncio.wait((barrier,), timeout=_LEADER_WAIT_S))[0]:
                if not self.registry.consensus.has_leader():
                    raise NoLeader("no leader")
            barrier.result()
        finally:
            barrier.cancel()
        deadline = self._clock.now() + _INITIAL_TOKEN_WAIT_S
        while secret == self.first_token and secret not in self.acl.accessors:
            left_s = deadline - self._clock.now()
            if left_s <= 0 or self.registry.stopping:
                return
            options = ReadOptions("stale", index=self.acl.changed, wait_s=left_s)
            await self.registry.read(AclList("tokens"), options)

    @property
    def brings_token(self) -> bool:
        """Whether this node is configured with an initial management token."""
        return self.first_token is not None

    async def start(self) -> None:
        """Load the ACLs from before the restart, and start catching up."""
        state = self.registry.state
        table = await tables_after(state.acl, state.index, self.registry.consensus.unapplied())
        if table is None:
            self.is_acl_unknown = not self.is_settled
        elif table.changed > state.acl.changed and not self.is_settled:
            self._use_table(table)
        self._startup_deadline = self._clock.now() + _STARTUP_WAIT_S
        self._catch_up_task = asyncio.create_task(self._settle())

    @property
    def is_starting(self) -> bool:
        """Whether this node has not caught up since it started, so that its state is incomplete."""
        return not self.registry.standing.has_caught_up

    async def wait_settled(self) -> None:
        """Wait briefly for this node's first catch-up. Without a leader, wait only just after the start."""
        consensus = self.registry.consensus
        if self._catch_up_task is not None and consensus.status().role != "starting":
            left_s = _STARTUP_WAIT_S if consensus.has_leader() else self._startup_deadline - self._clock.now()
            await asyncio.wait((self._catch_up_task,), timeout=max(0.0, left_s))

    async def _settle(self) -> None:
        while not self.is_settled:
            try:
                await self.catch_up()
            except Removed:
                return
            except NoLeader:
                continue  # the read timeout has already elapsed

    async def stop(self) -> None:
        if self._catch_up_task is not None:
            self._catch_up_task.cancel()

    def policy(self) -> str:
        """Return the default policy: "allow" or "deny", or "off" while ACLs are disabled."""
        return self.mode

    def minimum(self) -> AclMode:
        """Return the strictest minimum ACL mode that any member has registered."""
        least = self.least
        for _, service in self.registry.local(ServiceNodes(SERVER_SERVICE)).value:
            meta = service.meta or {}
            given = meta.get(ACL_META)
            if HTTP_META in meta and given in MODES:
                least = stricter(least, MODES[MODES.index(given)])
        return least

    def forget(self) -> None:
        """Invalidate the cached callers, because an agent token changed."""
        self._forget_callers()
        self.registry.recheck_blocking_queries()
        for callback in self._on_forget:
            callback()

    async def read_tokens(self) -> bool:
        """Reload the agent tokens and return whether they changed. Raises OSError or ValueError."""
        differ = await asyncio.to_thread(self.tokens.read)
        if differ:
            self.forget()
        return differ

    def on_forget(self, callback: Callable[[], None]) -> None:
        """Register a callback for changes of the agent tokens."""
        self._on_forget.append(callback)

    def accessor_of(self, secret: str) -> str:
        """Return the accessor ID of the effective token for this secret, or "" if there is none."""
        accessors = self.registry.state.acl.accessors
        if not secret and self.mode == "off":
            return ""
        return accessors.get(secret or self.tokens.get("default") or ANONYMOUS_SECRET, "")

    def enter(self, secret: str, client: str) -> GuardedRegistry:
        """Return the registry view for a token or an anonymous client. Raises Refused (403) for an unknown token."""
        cache, key = (self._by_secret, secret) if secret else (self._by_client_address, client)
        guard = cache.get(key)
        if guard is None:
            if len(cache) >= _GUARDS_MAX:
                _drop(cache)
            guard = cache[key] = GuardedRegistry(self.registry, self, self.caller(secret, client))
        elif guard.caller.expires_ns:
            guard.refresh()
        return guard

    def known(self, secret: str, client: str = "") -> GuardedRegistry | None:
        """Return the cached result of `enter`, if the ACLs have not changed since."""
        return self._by_secret.get(secret) if secret else self._by_client_address.get(client)

    def unknown_token_registry(self, client: str, status: int) -> GuardedRegistry:
        """Return the registry view for an unknown token, which rejects every operation with `status`."""
        return UnknownTokenRegistry(self.registry, self, self.caller("", client), status)

    stranger = unknown_token_registry  # its name in earlier releases

    def caller(self, secret: str, client: str, kind: str = "default", datacenter: str = "") -> AclCaller:
        """Resolve a token to its permissions here or in `datacenter`. Raises Refused (403) if it is unknown or expired.

        An empty secret falls back to the agent token of that `kind`, then to the anonymous token.
        """
        acl = self.acl
        token = acl.find(secret or self.tokens.get(kind) or ANONYMOUS_SECRET)
        if token is None or self.is_over(token.expires_ns):
            raise Refused(403, UNKNOWN)
        grants = _grants(acl, token)
        rules = merge(_rules(grants, datacenter or self.registry.datacenter))
        mode = self.mode
        who = token.description or token.accessor
        permissions = self._permissions_of(rules, allows=mode != "deny")
        strict = None if mode == "deny" else self._permissions_of(rules, allows=False)
        return AclCaller(
            secret=secret,
            client=client,
            kind=kind,
            who=who if token.accessor != ANONYMOUS else client,
            accessor=token.accessor,
            rights=permissions,
            strict=strict,
            changed=acl.changed,
            expires_ns=token.expires_ns,
            open=(strict or permissions).open,
            has_token=token.accessor != ANONYMOUS,
            version=acl.version_of(token),
            scoped=frozenset((one.datacenters, _rules_text(one)) for one in grants if one.datacenters),
        )

    def remote_caller(self, caller: AclCaller, datacenter: str) -> AclCaller:
        """Return a current caller with the permissions that it has in another datacenter."""
        if not caller.scoped:
            return caller
        key = caller.secret, caller.client, caller.kind, datacenter
        if key not in self._remote_callers:
            put_bounded(self._remote_callers, key, self.caller(*key), _GUARDS_MAX)
        return self._remote_callers[key]

    def is_over(self, expires_ns: int) -> bool:
        """Return whether an expiration time has passed. 0 means no expiration."""
        return expires_ns > 0 and self._clock.wall() * 1e9 >= expires_ns

    def _permissions_of(self, rules: Merged, *, allows: bool) -> PermissionSet:
        """Intern the permissions, so that tokens with the same rules share cached responses."""
        key = rules, allows
        permissions = self._permission_sets.get(key)
        if permissions is None:
            if len(self._permission_sets) >= _PERMISSION_SETS_MAX:
                self._permission_sets.clear()
            permissions = self._permission_sets[key] = PermissionSet(rules, allows=allows)
        return permissions


def _grants(acl: AclTable, token: AclToken) -> list[AclPolicy | AclIdentity]:
    """Return the policies and identities of a token: its own, and those of its roles."""
    roles = [acl.roles[role] for role in token.roles if role in acl.roles]
    ids = dict.fromkeys((*token.policies, *(policy for role in roles for policy in role.policies)))
    policies = [acl.policies[policy_id] for policy_id in ids if policy_id in acl.policies]
    return [*policies, *token.identities, *(one for role in roles for one in role.identities)]


def _rules_text(grant: AclPolicy | AclIdentity) -> str:
    return policy_rules(grant) if isinstance(grant, AclPolicy) else identity_rules(grant)


def _rules(grants: Iterable[AclPolicy | AclIdentity], datacenter: str) -> Iterator[AclRule]:
    """Yield the rules that apply in a datacenter."""
    for grant in grants:
        if not grant.datacenters or datacenter in grant.datacenters:
            yield from _parse_stored_rules(
                grant.name if isinstance(grant, AclPolicy) else grant.kind, _rules_text(grant)
            )


def _drop(guards: dict[str, GuardedRegistry]) -> None:
    for guard in guards.values():
        guard.holder = None  # break the reference cycle, which would last until a full collection
    guards.clear()


def _parse_stored_rules(name: str, rules: str) -> tuple[AclRule, ...]:
    """Parse stored rules. Rules that this release cannot parse deny everything."""
    try:
        return stored_rules(rules)
    except RulesError as error:
        log.error(
            "cannot parse the rules of %s, so tokens that use them are denied everything: %s", name, error
        )
        return _DENY_ALL
