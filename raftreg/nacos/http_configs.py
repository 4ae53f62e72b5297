"""Configurations in Nacos's HTTP API, including the long-polling listener."""

import asyncio
from contextlib import suppress
from typing import Final
from urllib.parse import quote

from raftreg.access import AclResolver
from raftreg.errors import Overloaded, Refused
from raftreg.http.message import Response, text_response
from raftreg.nacos.configs import MISSING, NacosConfigs
from raftreg.nacos.connections import ENTRIES_MAX, NacosConnection, NacosSubscriptions
from raftreg.nacos.http_forms import HttpCall
from raftreg.nacos.messages import Json, NacosConfigRequest, NacosListenRequest
from raftreg.nacos.names import config_key
from raftreg.runtime.event_loop import paced

_NOT_FOUND: Final = 20004  # Nacos's error code
# Each of these selects another operation or another value. `DELETE ?beta=true` must not delete the configuration.
_UNSUPPORTED: Final = (
    *("beta", "betaIps", "tag", "grayName", "encryptedDataKey"),
    *("search", "show", "export", "exportV2", "import", "clone", "delType"),
)
# Separators in a list of listeners.
_FIELD = "\x02"
_LINE = "\x01"
_POLL_MARGIN_S: Final = 0.5  # A poll ends this long before the client's timeout.
_WAIT_MAX_S: Final = 300.0
_TICK_S: Final = 0.25
_AT_ONCE: Final = 200  # listeners per event loop iteration


class HttpConfigs:
    """Translates HTTP requests for `NacosConfigs`. A long poll is a connection that ends with its first push."""

    def __init__(self, access: AclResolver, subscriptions: NacosSubscriptions) -> None:
        self._access = access
        self._registry = access.registry
        self._subscriptions = subscriptions
        self._configs = NacosConfigs(access.registry, self._subscriptions)
        self._polls: set[NacosConnection] = set()
        self._is_ticking = False

    async def get(self, http: HttpCall) -> Response:
        try:
            found = await self._configs.query(http.call, _request(http))
        except Refused as refused:
            if refused.status != MISSING:
                raise
            return http.failure(200 if http.version == 3 else 404, _NOT_FOUND, refused.text)
        response = http.result(found if http.version == 3 else found["content"])
        response.headers |= {"Config-Type": found["contentType"], "Cache-Control": "no-cache,no-store"}
        if http.version == 1:
            response.headers["Content-MD5"] = found["md5"]
        return response

    async def publish(self, http: HttpCall) -> Response:
        await self._configs.publish(http.call, _request(http, has_content=True))
        return http.result(True)

    async def remove(self, http: HttpCall) -> Response:
        request = _request(http)
        if request.cas_md5:
            raise Refused(501, "raftreg does not support casMd5 in a deletion: send the request without it")
        await self._configs.remove(http.call, request)
        return http.result(True)

    async def listen(self, http: HttpCall) -> Response:
        """Return the configurations whose MD5 is outdated. If there are none, wait for one."""
        request = await _listeners(http.form.required("Listening-Configs"))
        connection = http.call.connection
        wait_s = _wait_s(http)
        try:
            changed = (await self._configs.listen(http.call, request))["changedConfigs"]
            if not changed and wait_s:
                await self._wait(connection, wait_s)
                # A node without a quorum must not report that nothing has changed.
                await self._access.catch_up()
                changed = (await self._configs.listen(http.call, request))["changedConfigs"]
        finally:
            self._subscriptions.remove_all(connection)
        return text_response(200, "".join([_line(one) async for one in paced(changed, _AT_ONCE)]))

    async def _wait(self, connection: NacosConnection, wait_s: float) -> None:
        """Wait for a push or the timeout. Raises an error if the client should use another node."""
        self._polls.add(connection)
        if not self._is_ticking:
            self._tick()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    while not connection.outbox:
                        if self._should_redirect():
                            raise Overloaded("this node is stopping or has no leader: use another node")
                        if connection.outdated:
                            await self._subscriptions.refresh_one(connection)
                            await asyncio.sleep(0)
                        else:
                            connection.has_work.clear()
                            await connection.has_work.wait()
        finally:
            self._polls.remove(connection)

    def _should_redirect(self) -> bool:
        registry = self._registry
        return registry.stopping or registry.standing.is_cut_off() or registry.consensus.is_removed()

    def _tick(self) -> None:
        """Wake the polls if this node is unfit, because no change will."""
        self._is_ticking = bool(self._polls)
        if self._is_ticking:
            for connection in self._polls if self._should_redirect() else ():
                connection.has_work.set()
            asyncio.get_running_loop().call_later(_TICK_S, self._tick)


def _request(http: HttpCall, *, has_content: bool = False) -> NacosConfigRequest:
    form = http.form
    request = http.request
    headers = request.headers
    for name in _UNSUPPORTED:
        if form.get(name) not in ("", "false") or (name == "betaIps" and headers.get("betaIps")):
            raise Refused(501, f"raftreg does not support the parameter {name}: send the request without it")
    tenant = form.get("tenant", "namespaceId")
    group = form.required("group", "groupName")
    request.subject = config_key(tenant, group, form.required("dataId"))
    return NacosConfigRequest(
        tenant,
        group,
        form.get("dataId"),
        content=form.required("content") if has_content else None,
        cas_md5=headers.get("casMd5") or form.get("casMd5"),
        addition_map={"type": form.get("type")},
    )


async def _listeners(text: str) -> NacosListenRequest:
    """Parse lines of data ID, group, MD5 and an optional namespace. Raises Refused (400, 413)."""
    lines = text.removesuffix(_LINE).split(_LINE, ENTRIES_MAX)
    contexts = []
    if len(lines) > ENTRIES_MAX:
        raise Refused(413, f"a request may have up to {ENTRIES_MAX} listeners")
    async for line in paced(lines, _AT_ONCE):
        match line.split(_FIELD, 4):
            case [data_id, group, md5, *tenant] if len(tenant) <= 1:
                contexts.append(NacosConfigRequest("".join(tenant), group, data_id, md5))
            case _:
                raise Refused(400, "each listener must have the form DATAID%02GROUP%02MD5[%02TENANT]%01")
    return NacosListenRequest(config_listen_contexts=tuple(contexts))


def _line(names: Json) -> str:
    fields = filter(None, (names["dataId"], names["group"], names["tenant"]))
    return quote(_FIELD.join(fields) + _LINE, safe="")


def _wait_s(http: HttpCall) -> float:
    request = http.request
    headers = request.headers
    timeout = headers.get("Long-Pulling-Timeout", "0")
    if not (timeout.isascii() and timeout.isdecimal() and len(timeout) <= 18):
        raise Refused(400, "the header Long-Pulling-Timeout must be a number of milliseconds")
    if headers.get("Long-Pulling-Timeout-No-Hangup", "").lower() == "true":
        return 0.0
    return min(max(int(timeout) / 1000 - _POLL_MARGIN_S, 0.0), _WAIT_MAX_S)
