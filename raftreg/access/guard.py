"""The registry view of one token. All ACL checks go through it."""

import hashlib
from collections.abc import Awaitable, Collection, Coroutine, Hashable, Iterable, Sequence
from functools import partial, wraps
from inspect import iscoroutinefunction
from sys import getsizeof
from typing import Any, Final, NoReturn, Protocol, TypeVar, cast

from msgspec.structs import replace

from raftreg.access.authorizer import VERDICT, AclCaller, Authorizer, MissingPermissions, RequiredPermission
from raftreg.access.preconditions import (
    DEFAULT_READ,
    AclModeSource,
    ConditionalRegistry,
    owners_of,
    owners_of_message,
)
from raftreg.access.rules import (
    COMMANDS,
    LOOKS_UP,
    MESSAGES,
    QUERIES,
    ResultFilter,
    hide_secrets,
    visible_parts,
)
from raftreg.access.visibility import filter_rows, filter_rows_now, visible_part
from raftreg.errors import Denied, Refused
from raftreg.model.acl_rules import LEVELS
from raftreg.registry import ReadOptions, ReadResult, Registry, RegistryReader
from raftreg.registry.write_timing import WriteTiming
from raftreg.state import QueryResult, StateQuery
from raftreg.state.changes import Change
from raftreg.state.commands import Command, Ok, Precondition, Result, Transaction, TxnOutcome
from raftreg.state.configuration.rules import NOBODY, Author
from raftreg.state.features.acl import token_topic
from raftreg.state.queries import KVGet, Nothing, TransactionRead, WithConfig
from raftreg.state.wire import decode_outcome, encode_outcome
from raftreg.versions import PRECONDITIONS

T = TypeVar("T")
_LAST_WAIT_S: Final = 1.0  # minimum wait of a blocking query whose token is about to expire
_CALLBACK_BYTES: Final = 640  # memory of the callbacks that count missing permissions on a cache hit
_AUTHOR_MAX: Final = 256  # characters of a token's description that each version keeps
UNKNOWN: Final = "ACL not found"
_NO_ACL_RULE: Final = "none: it has no rule, so that nobody may do it"
_NODES_ONLY: Final = "none: only nodes ask this"


# The members of `Registry` that a token's view has without a check. All others are overridden or closed.
SAFE: Final = frozenset(
    # Facts about this node, without data of clients.
    {"clock", "datacenter", "freshness", "is_leader", "node_name", "standing", "stopping"}
    | {"write_timeout_s", "writes_in_flight", "writes_refused"}
    # These only wait.
    | {"check_complete", "check_ready", "try_catch_up"}
    # The route's guard or the handler decides who may use these. Events pass through `visible`.
    | {"consensus", "fetches", "membership", "quota", "recent", "state", "validator"}
)


class _Permit:
    """Ends a blocking query when its token is deleted, expires, or may have lost a permission."""

    __slots__ = ("_guard", "_rights", "topic")

    def __init__(self, guard: "GuardedRegistry") -> None:
        guard.refresh()
        self._guard = guard
        self._rights = guard.caller.rights
        self.topic = token_topic(guard.caller.accessor)

    def is_current(self) -> bool:
        try:
            self._guard.refresh()
        except Refused:
            return False
        return self._guard.caller.rights.reads_all_of(self._rights)


class _Unfiltered(Registry):
    """The registry without permission checks, for a handler. Its reads fail once the request's token is gone."""

    __slots__ = ("_guard",)

    def __init__(self, whole: Registry, guard: "GuardedRegistry") -> None:
        self.__dict__ = vars(whole)
        self._guard = guard

    async def read(self, query: "StateQuery[T]", options: ReadOptions = DEFAULT_READ) -> ReadResult[T]:
        result = await self._reader.read(query, self._guard.permitted(options))
        self._guard.refresh()
        return result


class TokenResolver(AclModeSource, Protocol):
    """Resolves tokens to their current permissions. `generation` changes whenever a decision may change."""

    generation: int
    first_token: str | None
    missing: MissingPermissions

    def caller(self, secret: str, client: str, kind: str = ...) -> AclCaller: ...

    def remote_caller(self, caller: AclCaller, datacenter: str) -> AclCaller: ...

    def enter(self, secret: str, client: str) -> "GuardedRegistry": ...

    def is_over(self, expires_ns: int) -> bool: ...


class GuardedRegistry(ConditionalRegistry):
    """A registry that rejects writes and filters reads according to its caller's permissions.

    Each decision uses the ACLs in the local state, so it is up to date if it follows a read barrier.
    """

    _access: TokenResolver

    def __init__(self, whole: Registry, access: TokenResolver, caller: AclCaller) -> None:
        super().__init__(whole, access)
        for name in vars(whole).keys() - SAFE:
            if name[0] != "_":
                del vars(self)[name]
        self.caller = caller
        self._generation = access.generation
        self._rights_changes = 0

    @property
    def whole(self) -> Registry:
        """The registry without permission checks, for data that a response does not show."""
        return _Unfiltered(self._unguarded, self)

    @property
    def is_guarded(self) -> bool:
        return True

    @property
    def accessor(self) -> str:
        return self.caller.accessor

    @property
    def expires(self) -> bool:
        return self.caller.expires_ns > 0

    def refresh(self) -> None:
        """Reload the token's permissions if they may have changed. Raises Refused (403) if the token is gone."""
        caller = self.caller
        access = self._access
        if self._generation != access.generation or (caller.expires_ns and access.is_over(caller.expires_ns)):
            self.caller = access.caller(caller.secret, caller.client, caller.kind)
            self._generation = access.generation
            if _rights_of(self.caller) != _rights_of(caller):
                self._rights_changes += 1

    def permitted(self, options: ReadOptions) -> ReadOptions:
        """Adjust the options so that a blocking query ends when the token expires or loses a permission."""
        if not options.index:
            return options
        permit = _Permit(self)
        wait_s = options.wait_s
        if self.caller.expires_ns:
            wait_s = min(wait_s, max(self.caller.expires_ns / 1e9 - self.clock.wall(), _LAST_WAIT_S))
        return replace(options, permit=permit, wait_s=wait_s)

    def _authorizer(self) -> Authorizer:
        self.refresh()
        return Authorizer(self.caller.rights, self.caller.strict)

    def _is_explicitly_allowed(self, resource: str, access: str, name: str) -> bool:
        """Fast path: return whether the default policy is deny and the token has the permission."""
        self.refresh()
        caller = self.caller
        return caller.strict is None and caller.rights.level(resource, name) >= LEVELS[access]

    def permit_key(self, access: str, key: str) -> Precondition | None:
        """Return the precondition for access to a key, or None if only `read` or `write` can decide.

        That includes access that only the default policy allows, because they report it as a missing permission.
        """
        self.refresh()
        caller = self.caller
        level = LEVELS[access]
        if self.state.level < PRECONDITIONS or caller.rights.level("key", key) < level:
            return None
        if caller.strict is not None and caller.strict.level("key", key) < level:
            return None
        return Precondition(caller.accessor, caller.version)

    def _note(self, missing: Collection[object]) -> None:
        if missing:
            self._access.missing.note(self.caller.who, self.caller.accessor, tuple(map(str, missing)))

    def require(self, resource: str, access: str, name: str = "") -> None:
        if VERDICT.get() is None and self._is_explicitly_allowed(resource, access, name):
            return
        authorizer = self._authorizer()
        try:
            authorizer.require(resource, access, name)
        finally:
            self._note(authorizer.lacks)

    def may(self, resource: str, access: str, name: str = "") -> bool:
        if self._is_explicitly_allowed(resource, access, name):
            return True
        authorizer = self._authorizer()
        is_allowed = authorizer.may(resource, access, name)
        self._note(authorizer.lacks)
        return is_allowed

    def has_permission(self, resource: str, access: str, name: str = "", datacenter: str = "") -> bool:
        authorizer = self._authorizer()  # rejects an unknown token
        if datacenter:
            caller = self._access.remote_caller(self.caller, datacenter)
            authorizer = Authorizer(caller.rights, caller.strict)
        return authorizer.may(resource, access, name)

    def on_behalf(self, secret: str) -> Registry:
        return self._access.enter(secret, self.caller.client)

    def over(self, other: RegistryReader) -> RegistryReader:
        return _RemoteGuard(other, self)

    @property
    def rights(self) -> Hashable:
        """The token's current permissions. Raises Refused (403) if the token is gone."""
        self.refresh()
        return _rights_of(self.caller)

    @property
    def rights_changes(self) -> int:
        self.refresh()
        return self._rights_changes

    def visible(self, changes: Sequence[Change]) -> tuple[Sequence[Change], Collection[object]]:
        authorizer = self._authorizer()
        return [seen for change in changes for seen in visible_parts(authorizer, change)], authorizer.lacks

    def note_missing(self, lacks: Collection[object]) -> None:
        self._note(lacks)

    async def authorize(self, command: Command) -> None:
        await self._permit_write(command)

    async def _permit_write(self, command: Command) -> Precondition:
        rule = COMMANDS.get(type(command))
        authorizer = self._authorizer()
        if rule is None:
            raise Denied(_NO_ACL_RULE)
        needs_lookup = type(command) in LOOKS_UP
        if needs_lookup:  # include writes just made through other nodes
            await self._reader.read(Nothing(), DEFAULT_READ)
            authorizer = self._authorizer()
        try:
            rule(authorizer, self.state, command)
        finally:
            self._note(authorizer.lacks)
        caller = self.caller
        if needs_lookup and not authorizer.writes_all("node", "service", "query"):
            return Precondition(
                caller.accessor, caller.version, owners_of(self.state, caller.rights, command)
            )
        return Precondition(caller.accessor, caller.version)

    def write(
        self,
        command: Command,
        *,
        request_id: bytes | None = None,
        as_leader: bool = False,
        timing: WriteTiming | None = None,
        precondition: Precondition | None = None,
        author: Author = NOBODY,
    ) -> Coroutine[Any, Any, Ok]:
        """Authorize and replicate a command, and filter the result of a transaction."""
        caller = self.caller
        if caller.has_token:
            author = Author(caller.who[:_AUTHOR_MAX], author.why, author.address, caller.accessor)
        request_id = request_id and self._scope_request_id(request_id)
        writing = super().write(
            command, request_id=request_id, as_leader=as_leader, timing=timing, author=author
        )
        return self._filter_outcome(writing) if type(command) is Transaction else writing

    async def _filter_outcome(self, transaction: Awaitable[Ok]) -> Ok:
        written = await transaction
        if isinstance(written.value, bytes) and written.value:
            # The write took effect, so its result is filtered by the permissions that allowed it.
            authorizer = Authorizer(self.caller.rights, self.caller.strict)
            whole = decode_outcome(written.value)
            outcome, _ = await filter_rows(QUERIES[TransactionRead], authorizer, whole)
            self._note(authorizer.lacks)
            if outcome != whole:
                return Ok(written.index, encode_outcome(cast("TxnOutcome", outcome)))
        return written

    def _scope_request_id(self, request_id: bytes | None) -> bytes | None:
        """Return a request ID that no other token can use."""
        return request_id and hashlib.sha256(request_id + self.caller.accessor.encode()).digest()[:16]

    def first_result(self, request_id: bytes | None) -> Result | None:
        return super().first_result(self._scope_request_id(request_id))

    def _permit_message(self, kind: str, payload: object) -> Precondition:
        rule = MESSAGES.get(kind)
        authorizer = self._authorizer()
        if rule is None:
            raise Denied(_NO_ACL_RULE)
        try:
            rule(authorizer, self.state, payload)
        finally:
            self._note(authorizer.lacks)
        return Precondition(
            self.caller.accessor, self.caller.version, owners_of_message(self.state, kind, payload)
        )

    def _permit_required(self, need: RequiredPermission) -> Precondition:
        self.require(*need)
        return Precondition(self.caller.accessor, self.caller.version)

    def _authorize_query(self, query: "StateQuery[Any]") -> tuple[ResultFilter, Authorizer]:
        """Return the filter for the query's result. Raises Denied if the token may not run the query at all."""
        result_filter = QUERIES.get(type(_subject(query)))
        authorizer = self._authorizer()
        if result_filter is None or result_filter.form == "inside":
            raise Denied(_NO_ACL_RULE if result_filter is None else _NODES_ONLY)
        if result_filter.before is not None:
            try:
                result_filter.before(authorizer, self.state, query)
            finally:
                self._note(authorizer.lacks)
        return result_filter, authorizer

    async def read(self, query: "StateQuery[T]", options: ReadOptions = DEFAULT_READ) -> ReadResult[T]:
        """Run a query and filter its result by the permissions that the token has after any wait."""
        caller = self.caller
        if isinstance(query, KVGet) and caller.strict is None and caller.rights.level("key", query.key):
            # The most frequent read needs no filtering.
            verdict = VERDICT.get()
            if verdict is not None:
                verdict.note((str(RequiredPermission("key", "read", query.key)),))
            result = await self._reader.read(query, self.permitted(options) if options.index else options)
            self.refresh()
            if self.caller.rights is caller.rights:
                return cast("ReadResult[T]", result)
            options = replace(options, index=0)
        if options.mode == "stale" and self._would_show_secrets(query):
            return await self._read_stale_secrets(query, options)
        return await self._read(query, options)

    def _would_show_secrets(self, query: "StateQuery[Any]") -> bool:
        result_filter = QUERIES.get(type(query))
        return result_filter is not None and result_filter.has_secrets and self.has_permission("acl", "write")

    async def _read_stale_secrets(self, query: "StateQuery[T]", options: ReadOptions) -> ReadResult[T]:
        """Show other tokens' secrets only if the caller's token is known to be valid still.

        Otherwise, a deleted token could fetch a live one from a partitioned node. The node's configured management
        token needs no leader for that, because the leader would create it again.
        """
        result = await self._read(query, replace(options, sharing=None))
        result.repeat = None  # A cached response would skip the confirmation.
        is_confirmed = self.caller.secret == self._access.first_token or await self.try_catch_up()
        if is_confirmed and self.has_permission("acl", "write"):
            return result
        return ReadResult(
            index=result.index,
            value=cast("T", hide_secrets(result.value, self.caller.secret)),
            known_leader=result.known_leader,
            last_contact_ms=result.last_contact_ms,
            filtered=result.filtered,
        )

    async def _read(self, query: "StateQuery[T]", options: ReadOptions) -> ReadResult[T]:
        subject = _subject(query)
        result_filter = QUERIES.get(type(subject))
        missing_permissions: Collection[object] = ()
        if result_filter is None or result_filter.before is not None or result_filter.form == "inside":
            result_filter, authorizer = self._authorize_query(query)
            missing_permissions = authorizer.lacks
        if result_filter.by_service and not await self._may_read_service(subject.name, options):
            _audit_hidden((str(RequiredPermission("service", "read", subject.name)),), hides=True)
            return ReadResult(1, cast("T", ()), known_leader=False, filtered=True)
        # Such a response cannot be reused (see below), so identical requests must not wait for it.
        if missing_permissions or not (self.caller.secret or result_filter.resources <= self.caller.open):
            options = replace(options, sharing=None)
        initial_caller = self.caller
        result = await self._reader.read(query, self.permitted(options))
        self.refresh()
        if self.caller.rights is not initial_caller.rights:
            return await self._read(query, replace(options, index=0))
        if missing_permissions:
            result.repeat = None  # missing permissions are counted per request
        if result_filter.row is None or result_filter.resources <= self.caller.open:
            return result
        return await self._filter(result_filter, result)

    async def filtered(self, query: "StateQuery[T]", result: ReadResult[T]) -> ReadResult[T]:
        """Filter a result that `whole` has read. Tokens that see the same part of it get the same `encodings`."""
        result_filter, authorizer = self._authorize_query(query)
        assert not result_filter.by_service, "only `read` checks the queried service"
        if result_filter.row is None or result_filter.resources <= authorizer.open:
            return result
        return await self._filter(result_filter, result)

    async def _filter(self, result_filter: ResultFilter, result: ReadResult[T]) -> ReadResult[T]:
        while True:
            authorizer = self._authorizer()
            visible = await visible_part(result_filter, authorizer, result)
            self.refresh()  # The token may have changed while a long result was filtered.
            if self.caller.rights.reads_all_of(authorizer.rights):
                break
        caller = self.caller
        # Do not cache for anonymous requests: their missing permissions are counted per client address.
        repeat = result.repeat if caller.secret else None
        if visible.missing:
            note = partial(self._access.missing.note, caller.who, caller.accessor, visible.missing)
            note()
            if repeat is not None:
                repeat.note = note
                repeat.held_bytes += _CALLBACK_BYTES + sum(map(getsizeof, visible.missing))
            _audit_hidden(visible.missing, hides=bool(result.value) and not visible.value)
        if result_filter.refuses and visible.value is None and result.value is not None:
            raise Denied(visible.missing[0])
        return ReadResult(
            result.index,
            visible.value,
            result.known_leader,
            result.last_contact_ms,
            visible.encodings,
            filtered=visible.is_filtered and caller.has_token,
            repeat=repeat,
            copy_id=result.copy_id,
        )

    async def _may_read_service(self, name: str, options: ReadOptions) -> bool:
        """Return whether the token may read the service. A lagging node may not know of the permission yet."""
        if options.mode != "stale" and not self.caller.rights.level("service", name):
            await self._reader.read(Nothing(), DEFAULT_READ)
        return self.may("service", "read", name)

    def local(self, query: "StateQuery[T]") -> QueryResult[T]:
        """Run a query on the local state and filter its result."""
        result_filter, authorizer = self._authorize_query(query)
        found = self._unguarded.local(query)
        if result_filter.row is None or result_filter.resources <= authorizer.open:
            return found
        value, _ = filter_rows_now(result_filter, authorizer, found.value)
        self._note(authorizer.lacks)
        if value is None and found.value is not None and result_filter.refuses:
            raise Denied(str(authorizer.lacks[0]))
        return QueryResult(found.index, cast("T", value))


def _denying_member(member: Any) -> object:
    """Return a member of the same kind and signature that raises Denied."""

    def deny(*args: object, **named: object) -> NoReturn:
        raise Denied(_NODES_ONLY)

    async def deny_async(*args: object, **named: object) -> NoReturn:
        deny()

    if not callable(member):
        return property(deny)
    return wraps(member)(deny_async if iscoroutinefunction(member) else deny)


def _close_unguarded() -> set[str]:
    """Make `GuardedRegistry` deny the methods of `Registry` that are neither overridden nor SAFE, and return them."""
    names = {name for name in dir(Registry) if name[0] != "_"} - SAFE
    closed = {name for name in names if getattr(GuardedRegistry, name) is getattr(Registry, name)}
    for name in closed:
        setattr(GuardedRegistry, name, _denying_member(getattr(Registry, name)))
    return closed


CLOSED: Final = _close_unguarded()


class _RemoteGuard(GuardedRegistry):
    """A token's view of the copy of another datacenter. The local ACLs apply, as far as they hold there."""

    def __init__(self, copy: RegistryReader, local: GuardedRegistry) -> None:
        super().__init__(local._unguarded, local._access, local.caller)
        self._local = local
        self.state = copy.state
        self.datacenter = copy.datacenter
        # `over` returns this as a RegistryReader, whose members use no more of these two than a copy has.
        self._unguarded = self._reader = cast("Any", copy)
        self.refresh()

    def refresh(self) -> None:
        self._local.refresh()
        self.caller = self._access.remote_caller(self._local.caller, self.datacenter)

    @property
    def whole(self) -> Registry:
        return self._unguarded

    def _note(self, missing: Collection[object]) -> None:
        self._local._note(missing)


def _rights_of(caller: AclCaller) -> Hashable:
    return caller.rights, caller.strict, caller.scoped


def _subject(query: "StateQuery[Any]") -> Any:
    """Return the query whose permissions apply."""
    return query.query if type(query) is WithConfig else query


def _audit_hidden(missing_permissions: Iterable[str], *, hides: bool) -> None:
    """Report missing permissions to the audit log. `hides` means that the whole result was filtered out."""
    verdict = VERDICT.get()
    if verdict is not None:
        verdict.note(missing_permissions, hides=hides)


class UnknownTokenRegistry(GuardedRegistry):
    """The registry view for an unknown token.

    Rejection is deferred until the first use, so that handlers report a malformed request first.
    """

    def __init__(self, whole: Registry, access: TokenResolver, caller: AclCaller, status: int) -> None:
        """`status` is the HTTP status of the rejections. `caller` is a placeholder without permissions."""
        super().__init__(whole, access, caller)
        self._status = status

    async def read(self, query: "StateQuery[T]", options: ReadOptions = DEFAULT_READ) -> ReadResult[T]:
        raise Refused(self._status, UNKNOWN)

    def over(self, other: RegistryReader) -> RegistryReader:
        return self

    @property
    def accessor(self) -> str:
        raise Refused(self._status, UNKNOWN)

    def _is_explicitly_allowed(self, resource: str, access: str, name: str) -> bool:
        return False

    def _authorizer(self) -> Authorizer:
        raise Refused(self._status, UNKNOWN)
