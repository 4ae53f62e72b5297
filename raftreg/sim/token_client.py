"""A client that creates and deletes tokens and enables ACLs, and checks that all hosts see each change at once."""

from raftreg.access import AclResolver
from raftreg.errors import NotApplied, OutcomeUnknown, Refused
from raftreg.model.acl import MANAGEMENT, AclMode, AclToken, stricter
from raftreg.registry import ReadOptions, Registry
from raftreg.sim.host import TIMEOUT_S, HostGroup, SimulatedHost
from raftreg.sim.progress import in_time
from raftreg.state.commands import Command, KVSet, LevelRaise
from raftreg.state.features.acl import AclModeSet, TokenDelete, TokenPut
from raftreg.state.queries import KVGet, Nothing
from raftreg.versions import PRECONDITIONS

_PAUSE_S = 0.05
_KEY = "written with a token"
_TRIES_AT_START = 3  # requests of a client that keeps retrying while its host restarts


class TokenClient:
    """The only client that changes ACLs, so it knows the state that every host must have.

    `tokens` maps each secret to whether it exists. A token is omitted while it is being changed, and permanently after
    an unknown outcome. The mode only gets stricter.
    """

    def __init__(self, cluster: HostGroup) -> None:
        self.cluster = cluster
        self.loop = cluster.loop
        self.chance = cluster.chance.stream("tokens", 0)
        self.mode: AclMode = "off"
        self.tokens: dict[str, bool] = {}
        self._count = 0
        self._access: dict[str, AclResolver] = {}  # by host, for its current process
        for host in cluster.hosts.values():
            host.after_start = self._start_access
        self._schedule()

    async def _start_access(self, host: SimulatedHost, registry: Registry) -> None:
        """Load the ACLs from the host's Raft log, as a real node does before it opens its ports."""
        access = AclResolver(registry, registry.clock)
        await access.start()
        self._access[host.name] = access
        for _ in range(_TRIES_AT_START):
            self.loop.spawn(self._use_deleted(registry))

    def _schedule(self) -> None:
        self.loop.after(self.chance.expovariate(1.0 / _PAUSE_S), self._start_call)

    def _start_call(self) -> None:
        """Start a random ACL change or check on a random host."""
        if not self.cluster.busy:
            return
        self._schedule()
        host = self.cluster.hosts[self.chance.choice(self.cluster.doors)]
        if host.up and host.registry is not None:
            self.loop.soon(host.process, self._begin, host.registry)

    def _begin(self, registry: Registry) -> None:
        step = self.chance.choices((self._check_tokens, self._change, self._use_deleted), (3, 3, 4))[0]
        self.loop.spawn(step(registry))

    async def _use_deleted(self, registry: Registry) -> None:
        """Write or read with a token whose deletion was acknowledged. That must fail even on a lagging host."""
        deleted = [secret for secret, exists in self.tokens.items() if not exists]
        if self.mode == "off" or not deleted:
            return
        access = self._access.get(registry.node_name)
        if access is None or access.registry is not registry:
            return  # The process serves no requests yet.
        still_listed = [secret for secret in deleted if secret in access.acl.accessors]
        secret = self.chance.choice(still_listed or deleted)
        is_write = self.chance.random() < 0.5
        if access.mode == "off" and not is_write:
            return  # The HTTP layer rechecks the mode after the read.
        try:
            view = access.open if access.mode == "off" else access.enter(secret, "")
            options = ReadOptions(self.chance.choice(("default", "consistent")))
            await (view.write(KVSet(_KEY, secret.encode())) if is_write else view.read(KVGet(_KEY), options))
        except (NotApplied, OutcomeUnknown, Refused):
            return
        what = "a write" if is_write else "a read"
        self.cluster.checks.violated(
            "revocation", f"{registry.node_name} accepted {what} with the deleted {secret}"
        )

    async def _change(self, registry: Registry) -> None:
        existing = [secret for secret, exists in self.tokens.items() if exists]
        if registry.state.level < PRECONDITIONS:
            await self._write(registry, LevelRaise(PRECONDITIONS))
        elif self.chance.random() < 0.1:
            mode: AclMode = "deny" if self.mode == "allow" else "allow"
            if await self._write(registry, AclModeSet(mode, only_raises=True)):
                self.mode = stricter(self.mode, mode)
        elif existing and self.chance.random() < 0.5:
            secret = self.chance.choice(existing)
            del self.tokens[secret]
            if await self._write(registry, TokenDelete(f"of {secret}", force=True)):
                self.tokens[secret] = False
        else:
            self._count += 1
            secret = f"secret {self._count}"
            token = AclToken(f"of {secret}", secret, "", (MANAGEMENT,))
            if await self._write(registry, TokenPut(token, is_new=True)):
                self.tokens[secret] = True

    async def _write(self, registry: Registry, command: Command) -> bool:
        try:
            await in_time(self.cluster, registry, registry.write(command), TIMEOUT_S)
        except (NotApplied, OutcomeUnknown, Refused):
            return False
        return True

    async def _check_tokens(self, registry: Registry) -> None:
        """After a read barrier, check the host's ACL mode and every token that did not change meanwhile."""
        mode = self.mode
        tokens = dict(self.tokens)
        try:
            await in_time(self.cluster, registry, registry.read(Nothing()), TIMEOUT_S)
        except NotApplied:
            return
        acl = registry.state.acl
        violated = self.cluster.checks.violated
        if stricter(acl.mode, mode) != acl.mode:
            violated(
                "access control",
                f"{registry.node_name} is in the mode {acl.mode}, but {mode} was acknowledged",
            )
        for secret, exists in tokens.items():
            if self.tokens.get(secret) is exists and (acl.find(secret) is not None) is not exists:
                violated(
                    "access control", f"{registry.node_name} is wrong about {secret}: it exists: {exists}"
                )
