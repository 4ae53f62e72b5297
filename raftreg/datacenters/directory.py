"""The links of one node, by the name of the datacenter."""

import asyncio
import math
import ssl
from collections.abc import Callable, Sequence
from pathlib import Path

from raftreg.config.datacenters import LinkOptions
from raftreg.datacenters.link import RTT_TOLERANCE_S, Link
from raftreg.datacenters.views import ALL, MergedRegistry
from raftreg.errors import ConfigError
from raftreg.formats.addresses import HttpsAddress
from raftreg.registry import Registry, RegistryReader
from raftreg.registry.watch import Watches
from raftreg.state import EVERYTHING, Topic
from raftreg.tls.client import trust_like_go


class Datacenters:
    """The links of a node. A reload changes `links` in place."""

    def __init__(self, local: Registry) -> None:
        self._local = local
        self.links: dict[str, Link] = {}
        self._listeners: list[Callable[[str, Sequence[Topic]], None]] = []
        self._watch = Watches()  # of blocking queries on all datacenters
        self._tls: tuple[object, ssl.SSLContext] | None = None  # with what it was built from
        self.warnings: tuple[str, ...] = ()  # about the settings
        self.translates = False  # the setting translate-wan-addrs
        local.on_topics(self._wake, keys=False)

    async def configure(self, options: LinkOptions) -> str:
        """Add, change and remove links. Return a description of the change, or "".

        Raises ConfigError, changing nothing, if a TLS file is unusable.
        """
        tls = None
        secure = {name for name, some in options.addresses.items() if HttpsAddress in map(type, some)}
        if secure or options.ca_file is not None:
            tls = await asyncio.to_thread(self._tls_context, options)
        self.warnings = options.warnings
        self.translates = options.translates
        changed = sorted(self.links.keys() - options.addresses.keys())
        for name in changed:
            await self.links.pop(name).close()
        for name, addresses in options.addresses.items():
            link = self.links.get(name) or Link(name, self._local, self._notify, self._size_limit)
            token = options.tokens.get(name, "")
            if await link.follow(addresses, token, tls if name in secure else None, options.translates):
                changed.append(name)
            self.links[name] = link
        for name in changed:
            self._notify(name, (EVERYTHING,))
        return f"links to {', '.join(changed)}" if changed else ""

    async def stop(self) -> None:
        await self.configure(LinkOptions())

    def _tls_context(self, options: LinkOptions) -> ssl.SSLContext:
        """Return the context for other datacenters. It is the same one while its files are unchanged. Blocks."""
        files = {"ca": options.ca_file, "cert": options.cert_file, "key": options.key_file}
        sources = options.cluster_key, [_read_file(f"datacenter-{kind}-file", files[kind]) for kind in files]
        if self._tls is None or self._tls[0] != sources:
            try:
                context = ssl.create_default_context(cafile=options.ca_file)
            except OSError:
                text = f"datacenter-ca-file: {options.ca_file} cannot be read: it is not a PEM file"
                raise ConfigError(text) from None
            trust_like_go(context)
            _load_certificate(context, options)
            self._tls = sources, context
        return self._tls[1]

    def _size_limit(self, name: str) -> float:
        """Return the bytes that a copy may take. All copies share what the state leaves of the quota, or a quarter."""
        quota = self._local.quota
        if quota.limit is None:
            return math.inf
        others = (link.copy for link in self.links.values() if link.name != name)
        used = sum(max(one.size_bytes, one.incoming_bytes) for one in others)
        return max(0, max(quota.limit - quota.used, quota.limit // 4) - used)

    def ordered(self) -> list[Link]:
        """Return the links that are up, nearest first, and then the others by name."""

        def rank(link: Link) -> tuple[bool, float, str]:
            distance = (link.round_trip_s or 0.0) // RTT_TOLERANCE_S if link.is_up else 0.0
            return not link.is_up, distance, link.name

        return sorted(self.links.values(), key=rank)

    def view(self, name: str, local: Registry) -> RegistryReader | None:
        """Return a datacenter, or ALL of them, with the permissions of `local`. None if there is no copy of it."""
        if name in ("", self._local.datacenter):
            return local
        if name == ALL:
            return MergedRegistry(local, self._sorted_links, self._watch)
        link = self.links.get(name)
        return local.over(link.registry) if link is not None and link.has_copy else None

    def _sorted_links(self) -> list[Link]:
        """Return the links in an order that is the same on all nodes."""
        return [link for _, link in sorted(self.links.items())]

    def on_topics(self, callback: Callable[[str, Sequence[Topic]], None]) -> None:
        """Call back with a datacenter and the topics that changed in its copy. The callback must not raise.

        The topic is EVERYTHING if the copy was replaced or the link changed. Indexes may then be lower than before.
        """
        self._listeners.append(callback)

    def recheck_blocking_queries(self) -> None:
        """Make all blocking queries check their permissions, and whether the node is stopping."""
        self._watch.notify_all()
        for link in self.links.values():
            link.registry.reader.watch.notify_all()

    def tables(self) -> list[object]:
        """Return the tables of all copies, also of incomplete ones, for the garbage collection scheduler."""
        copies = [link.copy for link in self.links.values()]
        return [state.tables() for copy in copies for state in (copy.state, copy.incoming) if state]

    def _notify(self, name: str, topics: Sequence[Topic]) -> None:
        self._wake(topics)
        for callback in self._listeners:
            callback(name, topics)

    def _wake(self, topics: Sequence[Topic]) -> None:
        if not len(self._watch):
            return
        if EVERYTHING in topics:
            self._watch.notify_all()
        else:
            self._watch.notify(topics)


def _read_file(setting: str, file: Path | None) -> bytes | None:
    try:
        return None if file is None else file.read_bytes()
    except OSError as error:
        raise ConfigError(f"{setting}: {file} cannot be read: {error.strerror}") from None


def _load_certificate(context: ssl.SSLContext, options: LinkOptions) -> None:
    """Load the client certificate, which is sent only to a site that requires one."""
    # Imported here, so that a node without TLS starts faster.
    from raftreg.tls.derived_ca import CLIENTS, derived_ca, issued, load_pair
    from raftreg.tls.files import read_pair

    if options.cert_file is not None and options.key_file is not None:
        read_pair(options.cert_file, options.key_file).load(context)
    elif options.cluster_key is not None:
        load_pair(context, issued(derived_ca(options.cluster_key, CLIENTS), common_name="raftreg link"))
