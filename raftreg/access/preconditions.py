"""Registry views whose writes apply only if their authorization still holds at their position in the Raft log."""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Iterator
from typing import Any, Final, Protocol, TypeVar

from msgspec.structs import replace

from raftreg.access.authorizer import RequiredPermission
from raftreg.duties.messages import TTL_CALL
from raftreg.errors import Denied, Overloaded
from raftreg.model import Check
from raftreg.model.acl_rules import WRITE, PermissionSet
from raftreg.registry import ReadOptions, ReadResult, Registry, RegistryWriter
from raftreg.registry.read_cache import Permit
from raftreg.registry.write_timing import WriteTiming
from raftreg.registry.writes import attempt_id
from raftreg.state import State, StateQuery
from raftreg.state.catalog import destinations
from raftreg.state.commands import (
    ACLS_OFF,
    CheckUpdate,
    Command,
    Deregister,
    Failed,
    Ok,
    Ownership,
    PermissionsChanged,
    Precondition,
    Register,
    Transaction,
)
from raftreg.state.configuration.rules import NOBODY, Author
from raftreg.state.features.prepared_queries import QueryDelete, QueryPut
from raftreg.state.preconditions import OWNERS
from raftreg.state.queries import Nothing
from raftreg.versions import PRECONDITIONS

T = TypeVar("T")

# --- The existing records on which a command's authorization depends

_Record = tuple[str, str, str]  # kind, node, ID


def owners_of(state: State, permissions: PermissionSet, command: Command) -> tuple[Ownership, ...]:
    """Return the records that the command may replace or remove, each with its present owner."""
    records = list(dict.fromkeys(_records(permissions, command)))
    if (
        isinstance(command, Register)
        and "service" not in permissions.all_writable
        and any(_is_foreign(state, permissions, *record) for record in records)
    ):
        # The registration was allowed because it leaves that record alone, which depends on their addresses.
        records += [
            (f"{kind}-place", node, name) for kind, node, name in records if kind in ("service", "check")
        ]
    return tuple([(kind, node, name, OWNERS[kind](state.core, node, name)) for kind, node, name in records])


def owners_of_message(state: State, kind: str, payload: Any) -> tuple[Ownership, ...]:
    """Like `owners_of`, for a message to the leader."""
    if kind != TTL_CALL:
        return ()
    node, check_id = payload[:2]
    return (("check", node, check_id, OWNERS["check"](state.core, node, check_id)),)


def _is_foreign(state: State, permissions: PermissionSet, kind: str, node: str, name: str) -> bool:
    """Return whether the record exists and belongs to a service that the token may not write."""
    host = state.catalog.host(node)
    if host is None or kind not in ("service", "check"):
        return False
    if kind == "check":
        name = host.checks[name].service_id if name in host.checks else ""
    service = host.services.get(name)
    names = () if service is None else (service.name, *destinations(service))
    return any(permissions.level("service", one) < WRITE for one in names)


def _records(permissions: PermissionSet, command: Command) -> Iterator[_Record]:
    match command:
        case Register():
            yield from _registration_owners(permissions, command)
        case Deregister(node=node, service_id=service_id, check_id=check_id):
            if service_id:
                yield "service", node, service_id
            if check_id:
                yield "check", node, check_id
        case CheckUpdate():
            yield "check", command.node, command.check_id
        case QueryPut():
            yield "query", "", command.query.id
        case QueryDelete():
            yield "query", "", command.id
        case Transaction():
            for step in command.operations:
                if step.node is not None and step.node.id:
                    yield "node-id", "", step.node.id
                elif step.service is not None:
                    yield "service", step.service.node, step.service.id
                elif step.check is not None:
                    yield from _check_owners(step.check.node, step.check)


def _registration_owners(permissions: PermissionSet, command: Register) -> Iterator[_Record]:
    node = command.node_name
    if command.node is not None:
        # Without write permission on the node, the command may only repeat the node's present record.
        if permissions.level("node", node) < WRITE:
            yield "node", node, ""
        if command.node.id:
            yield "node-id", "", command.node.id
    if command.service is not None:
        yield "service", node, command.service.id
        if command.moves:
            yield "service-id", "", command.service.id
    for check in command.checks:
        yield from _check_owners(node, check)


def _check_owners(node: str, check: Check) -> Iterator[_Record]:
    yield "check", node, check.id
    if check.service_id:
        yield "service", node, check.service_id


DEFAULT_READ: Final = ReadOptions()
_ATTEMPTS_MAX: Final = 8
_ACLS_CHANGED: Final = "the permissions of this request, or the records it replaces, kept changing: try again"


class _Attempts:
    """Decides whether a request whose precondition failed is authorized and sent again.

    An edit of the token, its roles or its policies fails the precondition even if the permission stays. Such edits can
    follow each other as fast as the attempts do, so these attempts are limited by time and not by number.
    """

    def __init__(self, now: Callable[[], float], timeout_s: float) -> None:
        self._now = now
        self._deadline = now() + timeout_s
        self._attempts_left = _ATTEMPTS_MAX
        self._version: int | None = None

    def note_failure(self, precondition: Precondition) -> None:
        """Raise Overloaded if the request should not be sent again."""
        previous = self._version
        self._version = precondition.version
        acls_changed = previous is not None and previous != precondition.version
        if not acls_changed:
            self._attempts_left -= 1
        if not self._attempts_left or (acls_changed and self._now() >= self._deadline):
            raise Overloaded(_ACLS_CHANGED)


class AclModeSource(Protocol):
    """Knows the effective ACL mode of this node."""

    @property
    def mode(self) -> str: ...


class ConditionalRegistry(Registry, ABC):
    """Attaches a precondition to each write, and authorizes the write again if the precondition fails.

    Below feature level PRECONDITIONS, a read barrier before authorization is used instead. That includes the levels
    without ACLs: a node that replays its Raft log passes through them, however far the cluster has come.
    """

    def __init__(self, whole: Registry, access: AclModeSource) -> None:
        vars(self).update(vars(whole))
        self._unguarded = whole
        self._access = access
        self.holder: Any = None  # for the HTTP layer, which caches its request context here

    @abstractmethod
    async def _permit_write(self, command: Command) -> Precondition:
        """Authorize the command and return the precondition that this relies on. Raises Refused if denied."""

    @abstractmethod
    def _permit_message(self, kind: str, payload: object) -> Precondition:
        """Like `_permit_write`, for a message to the leader."""

    @abstractmethod
    def _permit_required(self, need: RequiredPermission) -> Precondition:
        """Like `_permit_write`, for one permission."""

    def _needs_barrier(self) -> bool:
        return self.state.level < PRECONDITIONS

    async def write(
        self,
        command: Command,
        *,
        request_id: bytes | None = None,
        as_leader: bool = False,
        timing: WriteTiming | None = None,
        precondition: Precondition | None = None,
        author: Author = NOBODY,
    ) -> Ok:
        """Replicate a command if the client may write it at its position in the Raft log. See `Registry.write`."""
        state = self.state
        attempts = _Attempts(self.clock.now, self.write_timeout_s)
        while True:
            if self._needs_barrier():
                await self._reader.read(Nothing(), DEFAULT_READ)
            if request_id is not None:
                request_id = attempt_id(self.state, request_id)
            try:
                precondition = await self._permit_write(command)
            except Denied:
                # A retried request gets its original result, even if the permission has since been revoked.
                first = None if request_id is None else state.result_of(request_id)
                if first is None:
                    raise
                if not isinstance(first, Failed):
                    return first
                if isinstance(first.error(), PermissionsChanged):
                    raise
                raise first.error() from None
            try:
                return await self._unguarded.write(
                    command,
                    request_id=request_id,
                    as_leader=as_leader,
                    timing=timing,
                    precondition=precondition if state.level >= PRECONDITIONS else None,
                    author=author,
                )
            except PermissionsChanged:
                attempts.note_failure(precondition)

    async def write_step(self, command: Command, need: RequiredPermission) -> Ok:
        return await self._attempt(
            lambda: self._permit_required(need),
            lambda precondition: self._unguarded.write(command, precondition=precondition),
        )

    async def tell_leader(self, kind: str, payload: object, delay_s: float = 0.0) -> object:
        """Send a message to the leader, if the leader's state authorizes it."""
        whole = self._unguarded
        return await self._attempt(
            lambda: self._permit_message(kind, payload),
            lambda precondition: (
                whole.tell_leader(kind, payload, delay_s)
                if precondition is None
                else whole.tell_leader_if(precondition, kind, payload, delay_s)
            ),
        )

    async def _attempt(
        self, permit: Callable[[], Precondition], send: Callable[[Precondition | None], Awaitable[T]]
    ) -> T:
        """Authorize and send until the precondition holds at the leader."""
        attempts = _Attempts(self.clock.now, self.write_timeout_s)
        is_retry = False
        while True:
            if is_retry or self._needs_barrier():
                await self._reader.read(Nothing(), DEFAULT_READ)
            precondition = permit()
            try:
                return await send(precondition if self.state.level >= PRECONDITIONS else None)
            except PermissionsChanged:
                attempts.note_failure(precondition)
            is_retry = True


async def write_step(registry: RegistryWriter, command: Command, need: RequiredPermission) -> Ok:
    """Write one step of a larger change, for which the client needs `need` instead of the command's own permissions.

    Unlike a write through `registry.whole`, it takes effect only if the client still has that permission.
    """
    if isinstance(registry, ConditionalRegistry):
        return await registry.write_step(command, need)
    return await registry.write(command)


class _Unchecked(Registry):
    """An unguarded registry whose blocking queries end early when the caller's permissions change."""

    def __init__(self, whole: Registry, permit: Permit) -> None:
        vars(self).update(vars(whole))
        self._permit = permit

    def read(
        self, query: "StateQuery[T]", options: ReadOptions = DEFAULT_READ
    ) -> Coroutine[Any, Any, ReadResult[T]]:
        return self._reader.read(query, replace(options, permit=self._permit) if options.index else options)


class OpenRegistry(ConditionalRegistry):
    """The clients' registry while ACLs are disabled. Once they are enabled, it raises PermissionsChanged.

    It also serves as the `Permit` of its own blocking queries.
    """

    topic = None

    def __init__(self, whole: Registry, access: AclModeSource) -> None:
        super().__init__(whole, access)
        self._unchecked = _Unchecked(whole, self)

    @property
    def whole(self) -> Registry:
        """The registry for a handler's own steps, which must not fail after its write has enabled ACLs."""
        return self._unchecked

    def is_current(self) -> bool:
        """Return whether ACLs are still disabled."""
        return self._access.mode == "off"

    def _precondition(self) -> Precondition:
        if self._access.mode != "off":
            raise PermissionsChanged
        return ACLS_OFF

    async def _permit_write(self, command: Command) -> Precondition:
        return self._precondition()

    def _permit_message(self, kind: str, payload: object) -> Precondition:
        return self._precondition()

    def _permit_required(self, need: RequiredPermission) -> Precondition:
        return self._precondition()

    def require(self, resource: str, access: str, name: str = "") -> None:
        self._precondition()

    @property
    def rights(self) -> Hashable:
        """Always None. Raises Refused if ACLs have been enabled."""
        self._precondition()
        return None

    def read(
        self, query: "StateQuery[T]", options: ReadOptions = DEFAULT_READ
    ) -> Coroutine[Any, Any, ReadResult[T]]:
        """Like `Registry.read`, but a blocking query ends when ACLs are enabled."""
        if options.index:
            self._precondition()
            options = replace(options, permit=self)
        return self._reader.read(query, options)
