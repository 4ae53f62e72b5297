"""Runs the prepared query of `NAME.query.DC.consul` in that datacenter, because a copy has only the catalog."""

import asyncio
import logging
from typing import Any, Final, NamedTuple
from urllib.parse import quote

import msgspec

from raftreg.access import AclResolver
from raftreg.datacenters import NO_PATH, Datacenters
from raftreg.datacenters.forwarder import FORWARDED, Forwarder, RemoteRequest
from raftreg.datacenters.wan_addresses import translate_node, translate_service
from raftreg.dns.plans import RemoteQuery
from raftreg.dns.records import AT_ONCE
from raftreg.errors import RaftregError, Refused
from raftreg.formats.durations import parse_duration
from raftreg.model import Check, Node, Service, Weights
from raftreg.model.acl import ANONYMOUS_SECRET
from raftreg.model.instances import Instance

log = logging.getLogger(__name__)

_TIMEOUT_S: Final = 4.0  # Resolvers usually give up after 5 s.
_WARNING_INTERVAL_S: Final = 60.0


class RemoteQueryResult(NamedTuple):
    """After a failover, `datacenter` is not that of the query. `ttl` is None if the query sets none."""

    datacenter: str
    service: str = ""
    ttl: int | None = None
    instances: tuple[Instance, ...] = ()


class RemoteQueries:
    """Forwards prepared queries with this node's DNS token, which the other datacenter authorizes."""

    def __init__(self, datacenters: Datacenters, access: AclResolver, forwarder: Forwarder) -> None:
        self._datacenters = datacenters
        self._access = access
        self._forwarder = forwarder
        self._next_warning: dict[str, float] = {}  # by datacenter

    async def execute(self, query: RemoteQuery) -> RemoteQueryResult | None:
        """Return None after a failure, which is logged. A query that does not exist has no instances."""
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                return await self._execute(query)
        except TimeoutError:
            problem = f"no response within {_TIMEOUT_S:g} s"
        except RaftregError as error:
            problem = str(error)
        except (ValueError, LookupError, TypeError):
            problem = "the response is malformed"
        now = self._access.registry.clock.now()
        if now >= self._next_warning.get(query.datacenter, now):
            self._next_warning[query.datacenter] = now + _WARNING_INTERVAL_S
            log.warning("A DNS lookup of a prepared query in %s failed: %s", query.datacenter, problem)
        return None

    async def _execute(self, query: RemoteQuery) -> RemoteQueryResult:
        link = self._datacenters.links.get(query.datacenter)
        if link is None:
            raise Refused(500, NO_PATH)
        name = quote(query.name, safe="", errors="surrogateescape")
        # The limit lets one event loop iteration build the answer. Like all of DNS, the query needs no leader.
        target = f"/v1/query/{name}/execute?dc={link.name}&stale&limit={AT_ONCE}"
        headers = {"X-Consul-Token": self._token(), FORWARDED: self._access.registry.datacenter}
        request = RemoteRequest("GET", target, headers, b"", is_idempotent=True, streams=False)
        response = await self._forwarder.send(link, request)
        if response.status == 404:
            return RemoteQueryResult(link.name)
        if response.status == 403:
            raise Refused(
                403, "this node's DNS token was rejected. Create a token with the same secret there."
            )
        if response.status != 200:
            raise Refused(response.status, f"status {response.status}")
        body = msgspec.json.decode(b"".join(response.chunks))
        ttl = body["DNS"]["TTL"]
        return RemoteQueryResult(
            datacenter=body["Datacenter"],
            service=body["Service"],
            ttl=int(parse_duration(ttl)) if ttl else None,
            instances=tuple(_instance(row, translate=link.translates) for row in body["Nodes"][:AT_ONCE]),
        )

    def _token(self) -> str:
        """Return the secret to send. The default token and local tokens never leave their datacenter."""
        if not self._access.tokens.is_set("dns"):
            return ANONYMOUS_SECRET
        secret = self._access.tokens.get("dns")
        token = self._access.acl.find(secret)
        if token is None and self._access.mode != "off":
            raise Refused(403, "this node's DNS token does not exist in its own datacenter. Set another one.")
        return ANONYMOUS_SECRET if token is not None and token.local else secret


def _instance(row: dict[str, Any], *, translate: bool) -> Instance:
    """Convert a row of the HTTP response, with only the fields that DNS records need."""
    node_json = row["Node"]
    node = Node(
        name=node_json["Node"],
        id=node_json["ID"],
        address=node_json["Address"],
        tagged_addresses=node_json["TaggedAddresses"],
        meta=node_json["Meta"],
    )
    service_json = row["Service"]
    service = Service(
        node=node.name,
        id=service_json["ID"],
        name=service_json["Service"],
        address=service_json["Address"],
        port=service_json["Port"],
        tagged_addresses=service_json.get("TaggedAddresses"),
        weights=Weights(service_json["Weights"]["Passing"], service_json["Weights"]["Warning"]),
    )
    checks = tuple(
        Check(node.name, one["CheckID"], one["Name"], status=one["Status"]) for one in row["Checks"]
    )
    if translate:
        return translate_node(node), translate_service(service), checks
    return node, service, checks
