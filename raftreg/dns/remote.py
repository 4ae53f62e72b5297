"""Lookups in other datacenters, which DNS answers from this node's copies of their catalogs."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final, TypeVar

from raftreg.datacenters import ALL, Datacenters
from raftreg.datacenters.failover import failover_links
from raftreg.dns.indexes import CachedValue, node_suffixes
from raftreg.dns.records import AT_ONCE, Lookup
from raftreg.model import PreparedQuery
from raftreg.registry import Registry
from raftreg.runtime.lru_cache import put_bounded
from raftreg.state import QueryResult, StateQuery, Topic

T = TypeVar("T")

ALL_LABEL: Final = "all"
_LARGE_RESULTS_MAX: Final = 16  # cached results of large services


def remote_topic(datacenter: str, topic: Topic) -> Topic:
    """Return a topic of a copy in a form that differs from the local ones."""
    return f"{datacenter}/{topic[0]}", topic[1]


class RemoteLookups:
    """Runs DNS lookups on the copies, with the permissions that local lookups have."""

    def __init__(self, datacenters: Datacenters, registry_of: Callable[[str], Registry]) -> None:
        """`registry_of` returns the local registry for the token of a prepared query, or the node's for ""."""
        self._datacenters = datacenters
        self._registry_of = registry_of
        self._suffixes: dict[str, CachedValue[frozenset[str]]] = {}
        # A large answer is built in several steps, and each repeats the lookup. Values start with their index.
        self._large_results: dict[tuple[str, str, StateQuery[Any]], tuple[int, QueryResult[Any]]] = {}

    @property
    def is_used(self) -> bool:
        """Whether anything is cached that an ACL change invalidates."""
        return bool(self._suffixes or self._large_results)

    def is_linked(self, name: str) -> bool:
        return name in self._datacenters.links

    def has_copy(self, name: str) -> bool:
        return self._datacenters.links[name].has_copy

    def failovers(self, query: PreparedQuery) -> Iterator[str]:
        """Yield the datacenters that a prepared query tries."""
        return (link.name for link in failover_links(self._datacenters, query.service) if link.is_up)

    def topics(self, name: str, query: StateQuery[Any]) -> list[Topic]:
        """Return the topics that a lookup in the datacenter `name`, or in ALL, depends on."""
        local, names = (query.topics(), self._datacenters.links) if name == ALL else ((), (name,))
        return [*local, *(remote_topic(one, topic) for one in names for topic in query.topics())]

    def lookup(self, name: str, secret: str = "") -> Lookup:
        """Return the lookup for a datacenter that has a copy, or for ALL."""
        return partial(self._run, name, secret)

    def _run(self, name: str, secret: str, query: StateQuery[T]) -> QueryResult[T]:
        local = self._registry_of(secret)
        view = self._datacenters.view(name, local)
        whole = self._datacenters.view(name, local.whole)
        assert view is not None
        assert whole is not None
        key = name, secret, query
        if key in self._large_results and self._large_results[key][0] == whole.local(query).index:
            return self._large_results[key][1]
        found = view.local(query)
        if isinstance(found.value, Sequence) and len(found.value) > AT_ONCE:
            put_bounded(self._large_results, key, (found.index, found), _LARGE_RESULTS_MAX)
        return found

    def endings(self, name: str) -> CachedValue[frozenset[str]]:
        """Return the suffixes of a datacenter's node names."""
        if name not in self._suffixes:
            self._suffixes[name] = node_suffixes(self.lookup(name))
        return self._suffixes[name]

    def on_topics(self, name: str, topics: Sequence[Topic]) -> None:
        if name in self._suffixes and not self._suffixes[name].topics.isdisjoint(topics):
            del self._suffixes[name]

    def forget(self) -> None:
        """Drop everything cached, because permissions, a link or a whole copy changed."""
        self._suffixes.clear()
        self._large_results.clear()
