"""Instances and services in Nacos's HTTP API, and the scrape targets for Prometheus."""

import math
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Final, TypeVar

import msgspec

from raftreg.access import AclResolver
from raftreg.api.context import ApiContext
from raftreg.api.responses import json_response, local_rows_response
from raftreg.errors import Refused
from raftreg.formats.addresses import Address
from raftreg.http.connection import heartbeat_interval_s
from raftreg.http.large_json import LEFT_OUT
from raftreg.http.message import Request, Response
from raftreg.model import SERVER_SERVICE, Service
from raftreg.nacos.connections import NacosSubscriptions
from raftreg.nacos.discovery import NacosDiscovery
from raftreg.nacos.http_forms import Form, HttpCall
from raftreg.nacos.instances import beat_interval_ms, cluster_of, host_json, instance_id, listed
from raftreg.nacos.messages import NacosBeat, NacosInstance, NacosNamingRequest
from raftreg.nacos.names import NacosName
from raftreg.nacos.overrides import InstanceUpdate
from raftreg.nacos.registrations import NacosRegistrations, require_writable
from raftreg.registry import ReadOptions
from raftreg.state.queries import ServiceHealth, ServiceTags

T = TypeVar("T")

# Nacos's result codes
_BEAT_OK = 10200
_BEAT_NOT_FOUND = 20404
_INSTANCE_NOT_FOUND = 21003
_POLL_MS: Final = 3000  # raftreg sends no UDP pushes, so clients must poll often.
_JSON_MAX: Final = 128 * 1024  # characters of metadata or of a beat
_NOT_IN_LABEL: Final = re.compile(r"^(?=\d|$)|\W", re.ASCII)
_Metadata = dict[str, str | int | float | bool | None]


class HttpNaming:
    """Translates HTTP requests for `NacosRegistrations` and `NacosDiscovery`."""

    def __init__(self, context: ApiContext, access: AclResolver, subscriptions: NacosSubscriptions) -> None:
        self._registrations = NacosRegistrations(context, access)
        self._discovery = NacosDiscovery(access.registry, subscriptions)

    async def register(self, http: HttpCall) -> Response:
        name = _writable_name(http)
        instance = _instance(http.form)
        if http.version < 3 or not http.form.flag("heartBeat"):
            await self._registrations.register(http.call.registry, name, instance)
        elif await self._beat(http, name, instance) is None:
            return http.failure(200, _INSTANCE_NOT_FOUND, "instance not found")
        return http.result("ok")

    async def update(self, http: HttpCall) -> Response:
        """As in Nacos, `healthy` is ignored. A request that sets nothing else fails, rather than pass for a drain."""
        name = _writable_name(http)
        form = http.form
        update = InstanceUpdate(_weight(form), form.flag("enabled", "enable"), _metadata(form))
        if update == InstanceUpdate() and form.flag("healthy") is False:
            raise Refused(400, "an update cannot change the health: set enabled=false instead")
        if update == InstanceUpdate():
            raise Refused(400, "the update would change nothing: set enabled, weight or metadata")
        await self._registrations.update(http.call.registry, name, _instance(form), update)
        return http.result("ok")

    async def deregister(self, http: HttpCall) -> Response:
        await self._registrations.deregister(http.call.registry, _writable_name(http), _instance(http.form))
        return http.result("ok")

    async def beat(self, http: HttpCall) -> Response:
        """A beat that describes its instance registers it if it is missing. npm's client relies on that."""
        name = _writable_name(http)
        registry = http.call.registry
        instance = _beat_instance(http.form)
        service = await self._beat(http, name, instance)
        is_registered = service is not None
        if not is_registered and http.form.get("beat"):
            await self._registrations.register(registry, name, instance)
            is_registered = True
        interval_ms = beat_interval_ms((instance.metadata if service is None else service.meta) or {})
        code = _BEAT_OK if is_registered else _BEAT_NOT_FOUND
        return json_response({"clientBeatInterval": interval_ms, "code": code, "lightBeatEnabled": True})

    async def _beat(self, http: HttpCall, name: NacosName, instance: NacosInstance) -> Service | None:
        interval_s = heartbeat_interval_s(http.request.connection)
        return await self._registrations.beat(http.call.registry, name, instance, interval_s)

    def is_heartbeat(self, request: Request) -> bool:
        """Return whether the request is a beat of a registered instance. Another beat may write, and is limited."""
        is_v3 = (request.method, request.path) == ("POST", "/nacos/v3/client/ns/instance")
        if is_v3 or request.path.endswith("/instance/beat"):
            with suppress(Refused):
                form = Form.parse_small(request)
                if not is_v3 or form.flag("heartBeat"):
                    return self._registrations.takes_beats(instance_id(_name(form), _beat_instance(form)))
        return False

    async def instances(self, http: HttpCall) -> Response:
        name = _readable_name(http)
        form = http.form
        info = await self._discovery.service_info(
            http.call.registry,
            name,
            form.get("clusters", "clusterName"),
            healthy_only=bool(form.flag("healthyOnly")),
        )
        info |= {"name": f"{name.group}@@{name.name}", "cacheMillis": _POLL_MS}
        return http.result(info["hosts"] if http.version == 3 else info)

    async def detail(self, http: HttpCall) -> Response:
        name = _readable_name(http)
        registry = http.call.registry
        found = await self._registrations.at_address(name, _instance(http.form))
        for instance in filter(None, listed(registry, name, found)):
            host = host_json(name, instance)
            return http.result(host | {"service": host["serviceName"]})
        raise Refused(404, "no matched ip found!")

    async def services(self, http: HttpCall) -> Response:
        form = http.form
        if form.get("selector") and _json("selector", form, dict).get("type", "none") != "none":
            raise Refused(501, "raftreg does not support selectors: send the request without one")
        request = NacosNamingRequest(
            form.get("namespaceId"),
            form.get("groupName"),
            page_no=form.integer("pageNo", 1),
            page_size=form.integer("pageSize", 20),
        )
        page = await self._discovery.names(http.call, request)
        field = "doms" if http.version == 1 else "services"
        return http.result({"count": page["count"], field: page["serviceNames"]})

    async def status(self, http: HttpCall) -> Response:
        """The health indicator of clients. The read barrier is the evidence."""
        return http.result({"status": "UP"})


async def get_targets(context: ApiContext, request: Request) -> Response:
    """GET /nacos/prometheus. Like /v1/raftreg/targets, it works without a leader once the node has caught up."""
    match request.rest.rstrip("/").split("/"):
        case [""]:
            namespace = service = None
        case ["namespaceId", namespace]:
            service = None
        case ["namespaceId", namespace, "service", service]:
            pass
        case _:
            raise Refused(501, "the path must be /nacos/prometheus[/namespaceId/NAMESPACE[/service/NAME]]")
    registry = context.registry
    await registry.check_complete()
    names = (await registry.read(ServiceTags(), ReadOptions("stale"))).value

    def rows() -> Iterator[object]:
        for in_catalog in names:
            name = NacosName.parse(in_catalog)
            yield LEFT_OUT
            if in_catalog == SERVER_SERVICE or namespace not in (None, name.namespace):
                continue
            if service is None or service.lower() == name.name.lower():
                for instance in listed(registry, name, ServiceHealth(in_catalog).run(registry.state).value):
                    if instance is None or instance[1].name != in_catalog:
                        yield LEFT_OUT
                        continue
                    node, one, _ = instance
                    labels = {_NOT_IN_LABEL.sub("_", key): text for key, text in (one.meta or {}).items()}
                    target = str(Address(one.address or node.address, one.port))
                    yield {"targets": [target], "labels": {"__meta_clusterName": cluster_of(one)} | labels}

    return local_rows_response(rows())


def _name(form: Form) -> NacosName:
    group, _, name = form.required("serviceName").rpartition("@@")
    return NacosName.of(form.get("namespaceId"), group or form.get("groupName"), name)


def _readable_name(http: HttpCall) -> NacosName:
    name = _name(http.form)
    http.request.subject = name.in_catalog
    http.call.registry.require("service", "read", name.in_catalog)
    return name


def _writable_name(http: HttpCall) -> NacosName:
    name = _name(http.form)
    http.request.subject = name.in_catalog
    require_writable(http.call.registry, name)
    return name


def _instance(form: Form) -> NacosInstance:
    weight = _weight(form)
    return NacosInstance(
        form.required("ip"),
        form.integer("port"),
        weight=1.0 if weight is None else weight,
        healthy=form.flag("healthy") is not False,
        enabled=form.flag("enabled", "enable") is not False,
        ephemeral=form.flag("ephemeral") is not False,
        cluster_name=form.get("clusterName", "cluster"),
        metadata=_metadata(form),
    )


def _beat_instance(form: Form) -> NacosInstance:
    if not form.get("beat"):
        return _instance(form)
    beat = _json("beat", form, NacosBeat)
    cluster = beat.cluster or form.get("clusterName")
    return NacosInstance(beat.ip, beat.port, beat.weight, cluster_name=cluster, metadata=beat.metadata)


def _weight(form: Form) -> float | None:
    if not form.get("weight"):
        return None
    with suppress(ValueError):
        if 0 <= (weight := float(form.get("weight"))) < math.inf:
            return weight
    raise Refused(400, "the parameter weight must be a number that is not negative")


def _metadata(form: Form) -> _Metadata | None:
    """Accept a JSON object, or `KEY=VALUE,KEY=VALUE`."""
    text = form.get("metadata")
    if text in ("", "null"):
        return None
    if text.lstrip().startswith("{") or len(text) > _JSON_MAX:
        return _json("metadata", form, _Metadata)
    pairs = [pair.partition("=") for pair in text.split(",")]
    if not all(key and sign for key, sign, _ in pairs):
        raise Refused(
            400, "the parameter metadata must be a JSON object, or have the form KEY=VALUE,KEY=VALUE"
        )
    return {key: value for key, _, value in pairs}


def _json(name: str, form: Form, kind: type[T]) -> T:
    if len(form.get(name)) > _JSON_MAX:
        raise Refused(413, f"the parameter {name} may have up to {_JSON_MAX} characters")
    try:
        return msgspec.json.decode(form.get(name), type=kind, strict=False)
    except (ValueError, RecursionError) as error:
        raise Refused(400, f"the parameter {name} is not valid: {error}") from None
