"""ACL-filtered lookups for DNS, whose requests carry no token."""

from collections.abc import Callable, Collection, Sequence
from typing import Any, Final, TypeVar, cast

from raftreg.access.authorizer import AclCaller
from raftreg.access.guard import GuardedRegistry
from raftreg.access.resolver import AclResolver
from raftreg.model import PreparedQuery
from raftreg.model.acl import ANONYMOUS
from raftreg.registry import Registry
from raftreg.state import QueryResult, StateQuery
from raftreg.state.features.prepared_queries import PreparedQueries, PreparedQueryFor

T = TypeVar("T")
Lookup = Callable[[StateQuery[Any]], QueryResult[Any]]
_LARGE_ROWS_MIN: Final = 500  # rows
_TOKENS_MAX: Final = 64  # cached tokens of prepared queries


class DnsLookup:
    """Runs DNS lookups on the local state. Collects the missing permissions, to be cached with the answer."""

    def __init__(self, access: AclResolver) -> None:
        self._access = access
        self._guard: _CollectingRegistry | None = None
        # By the secret of the prepared query's token.
        self._by_query_token: dict[str, _QueryTokenRegistry] = {}
        access.on_forget(self._forget)

    def __call__(self, query: "StateQuery[T]", /) -> QueryResult[T]:
        """Return the filtered result. Raises Refused if this node's DNS token is unknown."""
        registry = self.registry_of("")
        # DNS uses this list only to see that `b.query` is the parent of `a.b.query`, which anyone may run.
        is_query_list = isinstance(cast("object", query), PreparedQueries)
        return (registry.whole if is_query_list else registry).local(query)

    def registry_of(self, secret: str) -> Registry:
        """Return the view of a token, or of this node's DNS token for "". Raises Refused if it is unknown."""
        access = self._access
        if access.mode == "off":
            return access.registry
        guard = self._by_query_token.get(secret) if secret else self._guard
        if guard is None and secret:
            if len(self._by_query_token) >= _TOKENS_MAX:
                self._by_query_token.clear()
            caller = access.caller(secret, "", "dns")
            guard = self._by_query_token[secret] = _QueryTokenRegistry(access.registry, access, caller)
        elif guard is None:
            guard = self._guard = _CollectingRegistry(access.registry, access, access.caller("", "", "dns"))
        guard.refresh()
        return guard

    def find_query(self, name: str) -> tuple[PreparedQuery | None, Lookup]:
        """Return a prepared query, and a lookup function that uses the query's own token if it has one.

        Raises Refused if that token is unknown.
        """
        access = self._access
        # As over HTTP, whoever knows a query's name may run it. Only its result is filtered.
        query = access.registry.local(PreparedQueryFor(name)).value
        if query is None or access.mode == "off" or not query.token:
            return query, self
        return query, self.registry_of(query.token).local

    def _forget(self) -> None:
        """Drop the cached views, because an agent token changed."""
        self._guard = None
        self._by_query_token.clear()

    def lacked(self) -> tuple[str, ...]:
        """Return and reset the permissions that were missing since the last call."""
        if self._guard is None:
            return ()
        found = tuple(self._guard.lacks)
        self._guard.lacks = {}
        return found

    @property
    def accessor(self) -> str:
        """The accessor ID of the token that DNS uses."""
        return ANONYMOUS if self._guard is None else self._guard.accessor

    def note(self, client: str, lacks: tuple[str, ...]) -> None:
        """Record missing permissions for a client."""
        self._access.missing.note(client, self.accessor, lacks)


class _CollectingRegistry(GuardedRegistry):
    """A guarded registry that collects missing permissions for `DnsLookup.lacked`."""

    def __init__(self, whole: Registry, access: AclResolver, caller: AclCaller) -> None:
        super().__init__(whole, access, caller)
        self.lacks: dict[str, None] = {}
        # The last large result: unfiltered result, caller, filtered result, missing permissions.
        self._large_result: tuple[object, AclCaller, QueryResult[Any], dict[str, None]] | None = None

    def local(self, query: "StateQuery[T]") -> QueryResult[T]:
        """Cache the last large result, because DNS requests it again in each step of building an answer."""
        found = self._unguarded.local(query)
        if not isinstance(found.value, Sequence) or len(found.value) < _LARGE_ROWS_MIN:
            return super().local(query)
        cached = self._large_result
        if cached is None or cached[0] is not found or cached[1] is not self.caller:
            before = self.lacks
            self.lacks = {}
            cached = self._large_result = found, self.caller, super().local(query), self.lacks
            self.lacks = before
        self.lacks.update(cached[3])
        return cached[2]

    def _note(self, missing: Collection[object]) -> None:
        self.lacks.update(dict.fromkeys(map(str, missing)))


class _QueryTokenRegistry(_CollectingRegistry):
    """The view of a prepared query's token. Missing permissions are attributed to the token, not the client."""

    def _note(self, missing: Collection[object]) -> None:
        GuardedRegistry._note(self, missing)
