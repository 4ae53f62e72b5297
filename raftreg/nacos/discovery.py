"""Queries, lists and subscriptions for services."""

import asyncio
from collections.abc import Iterable
from typing import Final

import msgspec

from raftreg.model import SERVER_SERVICE
from raftreg.model.instances import Instance
from raftreg.nacos.connections import NacosCall, NacosSubscription, NacosSubscriptions
from raftreg.nacos.instances import host_json, listed
from raftreg.nacos.messages import Json, NacosNamingRequest
from raftreg.nacos.names import NacosName, checked
from raftreg.registry import ReadOptions, Registry
from raftreg.runtime.event_loop import paced
from raftreg.state import Topic
from raftreg.state.index_times import STEP_MS
from raftreg.state.queries import ServiceHealth, ServiceTags

# Requests have passed a read barrier, and pushes follow the local state.
_LOCAL: Final = ReadOptions("stale")
_AT_ONCE: Final = 200  # instances or names per event loop iteration
# Clients handle responses and pushes in different threads, so a push must not overtake the subscription's response.
_FIRST_PUSH_S: Final = 0.1
NO_SERVICE: Final[Json] = {
    "name": "",
    "groupName": "",
    "clusters": "",
    "cacheMillis": 10_000,
    "hosts": [],
    "lastRefTime": 0,
    "checksum": "",
    "allIps": False,
    "reachProtectionThreshold": False,
    "valid": True,
}


class NacosDiscovery:
    """Shows the catalog to Nacos clients."""

    def __init__(self, registry: Registry, subscriptions: NacosSubscriptions) -> None:
        self._registry = registry
        self._subscriptions = subscriptions
        self._encoding = asyncio.Lock()  # so that the subscribers of a service share one encoding
        self._stamp = self._stamped_index = 0  # the last `lastRefTime`, and the state's index at that time

    async def query(self, call: NacosCall, request: NacosNamingRequest) -> Json:
        """ServiceQueryRequest."""
        name = _readable_name(call, request)
        clusters = request.cluster or ""
        info = await self.service_info(call.registry, name, clusters, healthy_only=bool(request.healthy_only))
        return {"serviceInfo": info}

    async def subscribe(self, call: NacosCall, request: NacosNamingRequest) -> Json:
        """SubscribeServiceRequest, which also ends a subscription."""
        name = _readable_name(call, request)
        clusters = request.clusters or ""
        self._subscriptions.remove(call.connection, (name, clusters))
        info = await self.service_info(call.registry, name, clusters)
        if request.subscribe:
            subscription = _ServiceSubscription(self, call, name, clusters)
            self._subscriptions.add((name, clusters), subscription, _FIRST_PUSH_S)
        return {"serviceInfo": info}

    async def names(self, call: NacosCall, request: NacosNamingRequest) -> Json:
        """ServiceListRequest: a page of the services in a namespace and group that the token may read."""
        scope = NacosName.of(request.namespace, request.group_name, "any")[:2]
        names = []
        async for in_catalog in paced((await call.registry.read(ServiceTags(), _LOCAL)).value, _AT_ONCE):
            name = NacosName.parse(in_catalog)
            if name[:2] == scope and name.in_catalog == in_catalog != SERVER_SERVICE:
                names.append(name.name)
        size = max(request.page_size, 0)
        start = max(request.page_no - 1, 0) * size
        return {"count": len(names), "serviceNames": names[start : start + size]}

    async def service_info(
        self, registry: Registry | None, name: NacosName, clusters: str, *, healthy_only: bool = False
    ) -> Json:
        """Return a service with the instances that the token may read."""
        async with self._encoding:
            found = await self._registry.read(ServiceHealth(name.in_catalog), _LOCAL)
            stamp = self._next_stamp()
            hosts: object = b"[]"
            if registry is not None and registry.may("service", "read", name.in_catalog):
                key = "nacos", name, clusters, healthy_only, registry.rights
                hosts = found.encodings.get(key)
                if hosts is None:
                    hosts = await _encode_hosts(registry, name, found.value, clusters, healthy_only)
                    found.encodings.keep(key, hosts)
        assert isinstance(hosts, bytes)
        name_fields = {"name": name.name, "groupName": name.group, "clusters": clusters}
        return NO_SERVICE | name_fields | {"hosts": msgspec.Raw(hosts), "lastRefTime": stamp}

    def _next_stamp(self) -> int:
        """Return `lastRefTime` in milliseconds. Clients discard a list unless it grows, also from node to node.

        The time of the last command is the same on all nodes. Between commands it follows the slowest clock, so that
        it is newer than a cache from Nacos, but older than the next command.
        """
        state = self._registry.state
        idle = int(self._registry.clock.earliest_wall() * 1000) - 2 * STEP_MS
        least = self._stamp + (state.index != self._stamped_index)
        self._stamp = max(state.times.distinct_time(state.index), idle, least)
        self._stamped_index = state.index
        return self._stamp


class _ServiceSubscription(NacosSubscription):
    """Keeps only a hash of the instances that it has sent, because each list of clusters has its own encoding.

    The first push repeats the response, which Java clients ignore when they subscribe again after a move.
    """

    def __init__(self, discovery: NacosDiscovery, call: NacosCall, name: NacosName, clusters: str) -> None:
        super().__init__(call.connection, call.secret)
        self._discovery = discovery
        self._name = name
        self._clusters = clusters
        self._sent_hash: int | None = None

    def watched_topics(self) -> tuple[Topic, ...]:
        return ServiceHealth(self._name.in_catalog).topics()

    async def push(self, registry: Registry | None) -> None:
        name = self._name
        info = await self._discovery.service_info(registry, name, self._clusters)
        hosts = hash(bytes(info["hosts"]))
        # Without topics, the subscription has ended meanwhile.
        if hosts != self._sent_hash and self.topics:
            self._sent_hash = hosts
            name_fields = {"namespace": name.namespace, "groupName": name.group, "serviceName": name.name}
            self.connection.send("NotifySubscriberRequest", name_fields | {"serviceInfo": info})


async def _encode_hosts(
    registry: Registry, name: NacosName, instances: Iterable[Instance], clusters: str, healthy_only: bool
) -> bytes:
    cluster_names = set(clusters.split(","))
    rows = []
    async for instance in paced(listed(registry, name, instances), _AT_ONCE):
        if instance is None:
            continue
        host = host_json(name, instance)
        is_selected = (not clusters or host["clusterName"] in cluster_names) and (
            host["healthy"] or not healthy_only
        )
        if host["enabled"] and is_selected:
            rows.append(msgspec.json.encode(host))
    return b"[" + b",".join(rows) + b"]"


def _readable_name(call: NacosCall, request: NacosNamingRequest) -> NacosName:
    name = NacosName.of(request.namespace, request.group_name, request.service_name)
    call.registry.require("service", "read", name.in_catalog)
    checked("list of clusters", request.clusters or request.cluster or "all")
    return name
