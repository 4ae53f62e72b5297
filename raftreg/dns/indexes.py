"""Indexes over all nodes, services and prepared queries, for answers that need them."""

from collections.abc import Callable, Collection, Iterable
from typing import Final, Generic, TypeVar

from raftreg.config.dns import DOMAIN
from raftreg.dns.records import Lookup, Unfinished, packed
from raftreg.dns.wire import encode_name
from raftreg.state import Topic
from raftreg.state.changes import NODES, SERVICES, fold
from raftreg.state.features.prepared_queries import PreparedQueries
from raftreg.state.queries import Nodes, NodeServices

T = TypeVar("T")

# --- Cached values that are computed from the whole state


class CachedValue(Generic[T]):
    """A value and the topics that it depends on. It is computed on first use, and again after `forget`."""

    def __init__(self, topics: Iterable[Topic], make: Callable[[], T]) -> None:
        self.topics = frozenset(topics)
        self._make = make
        self._value: T | None = None

    @property
    def is_built(self) -> bool:
        return self._value is not None

    @property
    def value(self) -> T:
        if self._value is None:
            self._value = self._make()
        return self._value

    def forget(self) -> None:
        self._value = None


# --- The reverse lookup index, built on the first query and then updated incrementally

AT_ONCE: Final = 300  # nodes read per event loop iteration


class ReverseNames:
    """Maps each address to the first node there, or else to the first service with that address of its own."""

    topics = frozenset((NODES, SERVICES))

    def __init__(self, lookup: Lookup, datacenter: str) -> None:
        self._lookup = lookup
        self._datacenter = datacenter
        # Address -> case-folded names of the nodes that have it, or that host a service with it.
        self._nodes: dict[bytes, set[str]] = {}
        self._addresses: dict[str, set[bytes]] = {}  # by node
        self._unread: set[str] | None = None  # nodes that changed; None before the first question

    @property
    def is_built(self) -> bool:
        """Whether the index is in use, so that changes must be tracked."""
        return self._unread is not None

    def forget(self, changed: Collection[Topic] | None = None) -> None:
        """Mark the changed nodes as stale, or all nodes if `changed` is None."""
        if changed is None:
            self._unread = None
        elif self._unread is not None:
            self._unread.update(which for what, which in changed if what == "node")

    def find(self, address: bytes) -> bytes | None:
        """Return the name in wire form, or None. Raises Unfinished while nodes are left to read."""
        self._read()
        found = [self._lookup(NodeServices(node)).value for node in sorted(self._nodes.get(address, ()))]
        hosts = [host for host in found if host is not None]
        names = [f"{node.name}.node" for node, _ in hosts if packed(node.address) == address]
        if not names:
            instances = (one for _, services in hosts for one in services)
            names = [f"{one.name}.service" for one in instances if packed(one.address) == address]
        return encode_name(f"{names[0]}.{self._datacenter}.{DOMAIN}") if names else None

    def has_below(self, size: int, digits: str) -> bool:
        """Return whether an address of that size in bytes begins with these hexadecimal digits."""
        self._read()
        return any(len(address) == size and address.hex().startswith(digits) for address in self._nodes)

    def _read(self) -> None:
        if self._unread is None:
            self._nodes = {}
            self._addresses = {}
            self._unread = {fold(node.name) for node in self._lookup(Nodes()).value}
        for _ in range(min(AT_ONCE, len(self._unread))):
            self._read_node(self._unread.pop())
        if self._unread:
            raise Unfinished

    def _read_node(self, name: str) -> None:
        host = self._lookup(NodeServices(name)).value
        texts = () if host is None else (host[0].address, *(service.address for service in host[1]))
        addresses = {address for address in map(packed, set(texts)) if address is not None}
        for gone in self._addresses.pop(name, set()) - addresses:
            self._nodes[gone].discard(name)
            if not self._nodes[gone]:
                del self._nodes[gone]
        for address in addresses:
            self._nodes.setdefault(address, set()).add(name)
        if addresses:
            self._addresses[name] = addresses


class NameIndexes:
    """Indexes names by address, and the suffixes of dotted names: `b.c` exists if `a.b.c` does."""

    def __init__(self, lookup: Lookup, datacenter: str) -> None:
        self.reverse = ReverseNames(lookup, datacenter)
        self.nodes = node_suffixes(lookup)
        self.queries = CachedValue(
            PreparedQueries().topics(),
            lambda: _suffixes(query.name for query in lookup(PreparedQueries()).value),
        )

    @property
    def is_built(self) -> bool:
        return self.reverse.is_built or self.nodes.is_built or self.queries.is_built

    def forget(self, changed: Collection[Topic] | None = None) -> None:
        """Invalidate the indexes that depend on the changed topics, or all if `changed` is None."""
        self.reverse.forget(changed)
        for table in (self.nodes, self.queries):
            if changed is None or not table.topics.isdisjoint(changed):
                table.forget()


def node_suffixes(lookup: Lookup) -> CachedValue[frozenset[str]]:
    return CachedValue(Nodes().topics(), lambda: _suffixes(node.name for node in lookup(Nodes()).value))


def _suffixes(names: Iterable[str]) -> frozenset[str]:
    """Return every suffix after a dot, in lower case. These are the empty non-terminals."""
    found = set()
    for name in names:
        at = name.find(".") + 1
        while at:
            found.add(name[at:].lower())
            at = name.find(".", at) + 1
    return frozenset(found)
