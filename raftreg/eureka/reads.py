"""The GET requests: lists of applications, the delta, and single applications and instances."""

import asyncio
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from functools import cache
from typing import Any, Final, NamedTuple

from raftreg.access.authorizer import Authorizer
from raftreg.access.guard import GuardedRegistry
from raftreg.errors import Refused
from raftreg.eureka.listing import Listing, app_name, xml_text
from raftreg.eureka.mirror import CatalogMirror
from raftreg.formats.json_text import json_bytes
from raftreg.http.large_json import ConcatenatedBody
from raftreg.http.listener import GZIP_MIN
from raftreg.http.message import Request, Response
from raftreg.registry import Registry
from raftreg.state.queries import Nothing

_CACHED_MAX: Final = 256  # responses
_CACHED_BYTES_MAX: Final = 64 * 1024 * 1024
_SMALL_LIST_MAX: Final = 500  # instances in a list that does not queue behind large ones
_RESOURCES: Final = ("service", "node")

Entry = tuple[Listing, str]  # with its actionType
_Stamp = tuple[int, int]  # greater for newer content


class _Format(NamedTuple):
    """The templates of one format. Each pair is what comes before and after the content."""

    content_type: str
    text: Callable[[str], bytes]
    instance: Callable[[Listing, str], bytes]
    separator: bytes
    applications: tuple[bytes, bytes]
    application: tuple[bytes, bytes]
    root: tuple[bytes, bytes]


_JSON: Final = _Format(
    "application/json",
    json_bytes,
    Listing.json,
    b",",
    (b'{"applications":{"versions__delta":%b,"apps__hashcode":%b,"application":[', b"]}}"),
    (b'{"name":%b,"instance":[', b"]}"),
    (b'{"NAME":', b"}"),
)
_XML: Final = _Format(
    "application/xml",
    lambda text: xml_text(text).encode(),
    Listing.xml,
    b"",
    (
        b"<applications><versions__delta>%b</versions__delta><apps__hashcode>%b</apps__hashcode>",
        b"</applications>",
    ),
    (b"<application><name>%b</name>", b"</application>"),
    (b"", b""),
)


class _ListKey(NamedTuple):
    form: _Format
    kind: str
    name: str  # of an application or a VIP


class _Visibility:
    """What a token may read, fixed at one moment. Tokens with the same `key` share responses.

    Each application usually has a token of its own, which differs from the others only in what it may write.
    """

    def __init__(self, registry: Registry) -> None:
        self.key: Hashable = None
        self.authorizer: Authorizer | None = None
        if not isinstance(registry, GuardedRegistry):
            return
        registry.refresh()
        caller = registry.caller
        if not caller.open.issuperset(_RESOURCES):
            self.key = tuple(one.read_rules(_RESOURCES) for one in (caller.rights, caller.strict) if one)
            self.authorizer = Authorizer(caller.rights, caller.strict)
            self._may = cache(self.authorizer.may)

    def allows(self, service: str, node: str) -> bool:
        if self.authorizer is None:
            return True
        return self._may("service", "read", service) and (not node or self._may("node", "read", node))

    def shows(self, listing: Listing) -> bool:
        return self.allows(listing.service.name, listing.node)


class _ListBody(ConcatenatedBody):
    """An encoded list, with the age of its content and the visibility that it was encoded for."""

    def __init__(self, parts: Iterator[bytes], stamp: _Stamp, visibility: _Visibility) -> None:
        super().__init__(parts)
        self.stamp = stamp
        self.visibility = visibility
        self.is_idle = asyncio.Event()  # cleared while the listener encodes or compresses it
        self.is_idle.set()

    async def complete(self, *arguments: Any, **options: Any) -> Sequence[bytes]:
        self.is_idle.clear()
        try:
            return await super().complete(*arguments, **options)
        finally:
            self.is_idle.set()


class EurekaReads:
    """Serves fetches from the mirror. A list is encoded at most once per version, format and set of permissions.

    Large lists are encoded one at a time, and the requests that arrive meanwhile share the next one. Otherwise, when
    instances change as often as clients fetch, every request would encode its own copy of the whole registry.
    """

    def __init__(self, mirror: CatalogMirror) -> None:
        self._mirror = mirror
        self._bodies: dict[Hashable, _ListBody] = {}
        self._large_queue = asyncio.Lock()
        self._last_large: _ListBody | None = None

    async def get(self, registry: Registry, request: Request, kind: str, app: str, name: str) -> Response:
        """Return the list `kind` (apps, delta, vips, svips), or one application or instance.

        `name` is a VIP or an instance ID. Raises NoLeader, and Refused (404) for what the token cannot see.
        """
        await registry.read(Nothing())
        await self._mirror.update()
        form = _JSON if "json" in request.headers.get("Accept", "").lower() else _XML
        visibility = _Visibility(registry)
        response = Response(200, {"Content-Type": form.content_type})
        try:
            if kind in ("instance", "instances"):
                response.body = self._instance(form, visibility, app, name)
            else:
                body = await self._list(registry, visibility, _ListKey(form, kind, app_name(app) or name))
                visibility = body.visibility
                # One write is cheaper than chunks, but the listener does not compress a very short body.
                if len(body.whole) >= GZIP_MIN:
                    response.body = body.whole
                else:
                    response.large = body
        finally:
            if visibility.authorizer is not None:
                registry.note_missing(visibility.authorizer.lacks)
        return response

    def _instance(self, form: _Format, visibility: _Visibility, app: str, instance_id: str) -> bytes:
        apps = self._mirror.apps
        for listed in [apps.get(app_name(app), {})] if app else apps.values():
            if (listing := listed.get(instance_id)) is not None and visibility.shows(listing):
                return (
                    form.root[0].replace(b"NAME", b"instance")
                    + form.instance(listing, "ADDED")
                    + form.root[1]
                )
        raise Refused(404, "no such instance")

    async def _list(self, registry: Registry, visibility: _Visibility, list_key: _ListKey) -> _ListBody:
        """Return a list that is at least as new as the mirror is now."""
        stamp = self._stamp(list_key)
        if body := self._cached_body(visibility, list_key, stamp):
            return body
        if self._length(list_key) <= _SMALL_LIST_MAX:
            return self._add(visibility, list_key)
        async with self._large_queue:
            if body := self._cached_body(_Visibility(registry), list_key, stamp):
                return body
            if self._last_large is not None:
                await self._last_large.is_idle.wait()
            await self._mirror.update()
            self._last_large = self._add(_Visibility(registry), list_key)
            return self._last_large

    def _stamp(self, list_key: _ListKey) -> _Stamp:
        # Within one version, the delta changes only by losing its oldest entries.
        return self._mirror.version, -len(self._mirror.changed) if list_key.kind == "delta" else 0

    def _length(self, list_key: _ListKey) -> int:
        """Return the number of instances that encoding the list must look at."""
        if list_key.kind == "application":
            return len(self._mirror.apps.get(list_key.name, ()))
        return len(self._mirror.changed) if list_key.kind == "delta" else self._mirror.instance_count

    def _cached_body(self, visibility: _Visibility, list_key: _ListKey, stamp: _Stamp) -> _ListBody | None:
        body = self._bodies.get((list_key, visibility.key))
        return body if body is not None and body.stamp >= stamp else None

    def _add(self, visibility: _Visibility, list_key: _ListKey) -> _ListBody:
        bodies = self._bodies
        key = (list_key, visibility.key)
        bodies.pop(key, None)
        rows = self._rows(list_key.form, visibility, list_key.kind, list_key.name)
        size = sum(body.size for body in bodies.values())
        while len(bodies) >= _CACHED_MAX or size > _CACHED_BYTES_MAX:
            size -= bodies.pop(next(iter(bodies))).size
        bodies[key] = _ListBody(rows, self._stamp(list_key), visibility)
        return bodies[key]

    def _rows(self, form: _Format, visibility: _Visibility, kind: str, name: str) -> Iterator[bytes]:
        """Copy what the response needs from the mirror, and return an iterator that encodes the copy."""
        mirror = self._mirror
        if kind == "application":
            listed = list(mirror.apps.get(name, {}).values())
            if not any(map(visibility.shows, listed)):
                raise Refused(404, "no such application")
            return _single_application(form, visibility, name, listed)
        if kind == "delta":
            changes = list(mirror.changed.values())
            entries = ((listing, action) for _, listing, action in changes)
            return _applications(form, visibility, mirror.version, entries, dict(mirror.counts))
        listings = [listing for listed in mirror.apps.values() for listing in listed.values()]
        field = {"vips": "vipAddress", "svips": "secureVipAddress"}.get(kind)
        entries = ((one, "ADDED" if field is None or one.has_vip(field, name) else "") for one in listings)
        return _applications(form, visibility, -1 if field else mirror.version, entries, None)


def _applications(
    form: _Format,
    visibility: _Visibility,
    version: int,
    entries: Iterable[Entry],
    counts: Mapping[tuple[str, str, str], int] | None,
) -> Iterator[bytes]:
    """Encode the visible entries that have an action. The hash code is of `counts`, or else of these entries."""
    apps: dict[str, list[Entry]] = {}
    statuses: Counter[str] = Counter()
    for listing, action in entries:
        if action and visibility.shows(listing):
            apps.setdefault(listing.app, []).append((listing, action))
            if counts is None:
                statuses[listing.status] += 1
        yield b""
    for (service, node, status), count in (counts or {}).items():
        if visibility.allows(service, node):
            statuses[status] += count
        yield b""
    hash_code = "".join(f"{status}_{count}_" for status, count in sorted(statuses.items()))
    yield form.applications[0] % (form.text(str(version)), form.text(hash_code))
    for number, app in enumerate(sorted(apps)):
        yield form.separator if number else b""
        # Deletions come first, for clients that identify an instance by its host and port.
        yield from _application(form, app, sorted(apps[app], key=lambda entry: entry[1]))
    yield form.applications[1]


def _single_application(
    form: _Format, visibility: _Visibility, app: str, listed: list[Listing]
) -> Iterator[bytes]:
    yield form.root[0].replace(b"NAME", b"application")
    yield from _application(form, app, ((one, "ADDED") for one in listed if visibility.shows(one)))
    yield form.root[1]


def _application(form: _Format, app: str, entries: Iterable[Entry]) -> Iterator[bytes]:
    yield form.application[0] % form.text(app)
    for number, (listing, action) in enumerate(entries):
        yield (form.separator if number else b"") + form.instance(listing, action)
    yield form.application[1]
