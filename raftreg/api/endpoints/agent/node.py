"""/v1/agent routes about the node itself: its status, members, join and leave, log, metrics, reload and tokens."""

import asyncio
import logging
import os
import platform
from collections.abc import AsyncGenerator, Iterator
from datetime import UTC, datetime
from typing import Final

from raftreg.access.authorizer import RequiredPermission
from raftreg.access.preconditions import write_step
from raftreg.access.resolver import KINDS
from raftreg.api.context import ApiContext
from raftreg.api.endpoints.agent.records import mark_filtered
from raftreg.api.endpoints.agent.scope import is_from_member, requesting_host, with_member_hint
from raftreg.api.filter import compile_filter, selectors
from raftreg.api.member_ids import member_uuid
from raftreg.api.request_options import parse_options
from raftreg.api.responses import empty_response, json_response
from raftreg.api.schema.acl import decoded
from raftreg.api.schema.decode import STRING, Object
from raftreg.api.schema.encode import Json
from raftreg.duties.moves import HOST_CHECKS_AT_ONCE
from raftreg.errors import Refused
from raftreg.formats.addresses import Address, parse_address
from raftreg.http.message import Request, Response, text_response
from raftreg.model import ACL_META, HTTP_META, SERVER_SERVICE
from raftreg.model.instances import host_of
from raftreg.registry import MemberChangeRequest, PeerStatus, Status, is_silent
from raftreg.runtime.event_loop import wait_for_slot
from raftreg.runtime.logs import Tap
from raftreg.state.commands import Deregister, Move, Rehome
from raftreg.state.outages import outage_of
from raftreg.state.placement import MOVED_MAX
from raftreg.state.queries import NodeChecks, NodeServices, ServiceNodes
from raftreg.versions import CONSUL, LOCAL_INSTANCES

# --- Join, leave and force-leave: Consul's Serf operations, mapped to Raft membership changes

RAFT_PORT = 8300


async def put_leave(context: ApiContext, request: Request) -> Response:
    """PUT /v1/agent/leave: remove this node from the cluster, then shut it down.

    A leader transfers leadership first. The only node of a cluster just shuts down.
    """
    if not is_from_member(context, request):
        # The sender's instances may have been registered through another node a moment ago.
        await context.registry.try_catch_up()
    if requesting_host(context, request) and not is_from_member(context, request):
        raise Refused(
            409,
            "This host has no agent that could leave. To drain its instances, run `raftreg maint --enable --host`. "
            f"To remove this node from the cluster, run `raftreg operator raft remove {context.node_name}`.",
        )
    if context.end is None:
        raise Refused(501, "leave is not supported here: stop the process with SIGTERM")
    status = context.registry.consensus.status()
    if status.role != "starting" and [peer.id for peer in status.peers] != [status.id]:
        await context.registry.membership.leave()
    context.end()
    return empty_response()


async def put_join(context: ApiContext, request: Request) -> Response:
    """PUT /v1/agent/join/ADDRESS: make a node that has no cluster yet join the one at ADDRESS.

    If the node already has a cluster, ADDRESS must be one of its members, because clusters cannot be merged.
    """
    status = context.registry.consensus.status()
    members = {
        name for peer in status.peers for name in (peer.address, peer.address.rpartition(":")[0], peer.name)
    }
    if status.cluster_id or status.role != "starting":
        if request.rest in members:
            return with_member_hint(context, request, empty_response())
        raise Refused(
            500,
            f"{context.node_name} belongs to cluster {status.cluster_id or 'of its own, in memory'} and "
            f"{request.rest} is not a member. Start that node with an empty data directory and `--join`, "
            "then run `raftreg operator raft add NAME`.",
        )
    context.registry.consensus.join(_raft_address(request.rest))
    return with_member_hint(context, request, empty_response())


def _raft_address(text: str) -> tuple[str, int]:
    """Parse host:port, or a host with the default port. Raises Refused (400) for other text."""
    for written in (text, f"{text}:{RAFT_PORT}"):
        try:
            address = parse_address(written)
        except ValueError:
            continue
        if address.port:
            return address
        break
    raise Refused(400, f'bad address "{text}": write HOST:PORT, the Raft address of a member')


async def put_force_leave(context: ApiContext, request: Request) -> Response:
    """PUT /v1/agent/force-leave/NODE: remove a failed member, or a removed member's leftover catalog records.

    A live member is rejected (409): unlike in Serf, it would not rejoin by itself.
    """
    name = request.rest
    registry = context.registry
    status = (await registry.membership.view()).status
    members = [peer for peer in status.peers if peer.name.lower() == name.lower()]
    for peer in members:
        if not is_silent(peer, status):
            raise Refused(
                409,
                f"{peer.name} is still running. To remove it anyway, run `raftreg operator raft remove "
                f"{peer.name}`.",
            )
        await registry.membership.change(MemberChangeRequest("remove", peer.id))
    if not members and not await _forget(context, name, status):
        raise Refused(500, f"agent: No node found with name '{name}'")
    return empty_response()


async def _forget(context: ApiContext, name: str, status: Status) -> bool:
    """Deregister an ex-member from the catalog and move its services to the leader. Return False if not found."""
    rows = context.registry.whole.local(ServiceNodes(SERVER_SERVICE)).value
    for node, service in rows:
        if node.name.lower() == name.lower() and HTTP_META in (service.meta or {}):
            needed = RequiredPermission("operator", "write", "")
            await _move_instances(context, node.name, status, needed)
            await _move_host_checks(context, node.name, status, needed)
            await write_step(context.registry, Deregister(node.name), needed)
            return True
    return False


async def _move_host_checks(
    context: ApiContext, source: str, status: Status, needed: RequiredPermission
) -> None:
    rows = context.registry.whole.local(NodeChecks(source)).value
    ids = tuple(check.id for _, check in rows if host_of(check))
    for begin in range(0, len(ids), HOST_CHECKS_AT_ONCE):
        batch = ids[begin : begin + HOST_CHECKS_AT_ONCE]
        await write_step(context.registry, Move(source, status.name, host_checks=batch), needed)


async def _move_instances(
    context: ApiContext, source: str, status: Status, needed: RequiredPermission
) -> None:
    """Move an ex-member's instances, except those that depend on its machine: elsewhere they would pass."""
    if context.registry.state.level < LOCAL_INSTANCES:
        # Below that level, neither command leaves such an instance behind.
        while (await write_step(context.registry, Rehome(source, status.name), needed)).value:
            pass
    elif found := context.registry.whole.local(NodeServices(source)).value:
        _, services = found
        for begin in range(0, len(services), MOVED_MAX):
            batch = tuple(service.id for service in services[begin : begin + MOVED_MAX])
            await write_step(context.registry, Move(source, status.name, batch), needed)


# --- /v1/agent/monitor

LINES_MAX: Final = 512  # lines buffered for a slow client; the excess is dropped
_TOKEN_RECHECK_S: Final = 1.0  # token recheck interval while nothing is logged
_LEVELS: Final = {
    "trace": "debug",
    "debug": "debug",
    "info": "info",
    "warn": "warning",
    "warning": "warning",
    "err": "error",
    "error": "error",
}


async def get(context: ApiContext, request: Request) -> Response:
    """GET /v1/agent/monitor: stream log lines until the client disconnects.

    `loglevel` is the lowest level, info by default. With `logjson` the lines are JSON objects. The stream ends when the
    ACL mode changes, and when the token is deleted, expires or loses its permission.
    """
    given = request.query.get("loglevel")
    level = _LEVELS.get(given.lower()) if given else "info"
    if level is None:
        raise Refused(400, f"Bad request: Unknown log level: {given}")
    headers = {"Content-Type": "text/plain; charset=utf-8"}
    return Response(200, headers, stream=_lines(context, level, as_json="logjson" in request.query))


async def _lines(context: ApiContext, level: str, *, as_json: bool) -> AsyncGenerator[bytes]:
    """Yield log lines. The first chunk is empty and signals that the subscription has started."""
    loop = asyncio.get_running_loop()
    waiting: asyncio.Queue[str] = asyncio.Queue(LINES_MAX)
    dropped = 0
    access = context.access
    mode = None if access is None else access.mode

    def may_read() -> bool:
        if access is not None and access.mode != mode:
            return False
        try:
            return context.registry.may("agent", "read", context.node_name)
        except Refused:  # The token was deleted or expired.
            return False

    def keep(line: str) -> None:
        nonlocal dropped
        if waiting.full():
            dropped += 1
        else:
            waiting.put_nowait(line)

    def take(line: str) -> None:
        if not loop.is_closed():
            loop.call_soon_threadsafe(keep, line)

    with Tap(level, take, as_json=as_json) as tap:
        yield b""
        while True:
            try:
                async with asyncio.timeout(_TOKEN_RECHECK_S):
                    line = await waiting.get()
            except TimeoutError:
                line = None
            if not may_read():
                return
            if line is None:
                continue
            if dropped:
                text = f"{dropped} lines were dropped: the client is too slow"
                notice = logging.LogRecord(__name__, logging.WARNING, "", 0, text, None, None)
                yield f"{tap.format(notice)}\n".encode()
                dropped = 0
            yield line.encode("utf-8", "replace") + b"\n"


_PROTOCOL = {
    "ProtocolMin": 1,
    "ProtocolMax": 5,
    "ProtocolCur": 2,
    "DelegateMin": 2,
    "DelegateMax": 5,
    "DelegateCur": 4,
}
_TOKEN = Object("AgentToken", {"Token": STRING})
# Serf member states.
_ALIVE = 1
_FAILED = 4
_NOT_SERVED = -1  # port number of a disabled listener


async def get_self(context: ApiContext, request: Request) -> Response:
    """GET /v1/agent/self: return this node's configuration, member record and Raft statistics."""
    options = parse_options(context, request)
    status = context.registry.consensus.status()
    body = {
        "Config": {
            "Datacenter": context.datacenter,
            "NodeName": context.node_name,
            "NodeID": context.node_id,
            "RaftregVersion": context.version,
            "Revision": "",
            "Server": True,
            "Version": CONSUL,
        },
        "DebugConfig": {
            "AdvertiseAddrLAN": context.advertise_address,
            "ConnectEnabled": False,
            "DNSAddrs": _dns_addresses(context),
            "DNSPort": context.dns_port or _NOT_SERVED,
            "Datacenter": context.datacenter,
            "GRPCPort": _NOT_SERVED,
            "GRPCTLSPort": _NOT_SERVED,
            "HTTPPort": context.http_port or _NOT_SERVED,
            "HTTPSPort": context.https_port or _NOT_SERVED,
            "NodeID": context.node_id,
            "NodeName": context.node_name,
            "ServerMode": True,
            **context.settings,
        },
        "Coord": None,
        "Member": _own_member(context, status),
        "Stats": {"agent": {"check_ttls": ""}, "consul": _consul_stats(status), "raft": _raft_stats(status)},
        "Meta": {"consul-network-segment": "", "consul-version": CONSUL},
    }
    return json_response(body, pretty=options.pretty)


async def get_members(context: ApiContext, request: Request) -> Response:
    """GET /v1/agent/members: return the nodes of the cluster. `?wan` adds those of linked datacenters.

    The leader decides whether a member has failed. Without a leader, this node's own connections decide.
    """
    options = parse_options(context, request)
    if request.query.get("segment") not in ("", "_all"):
        raise Refused(500, "Network segments are not supported in this version of Consul")
    predicate = compile_filter(options.filter, selectors.MEMBER) if options.filter else None
    status = context.registry.consensus.status()
    nodes = {node.name: node for node, _ in context.registry.whole.local(ServiceNodes(SERVER_SERVICE)).value}
    members = []
    peers = [peer for peer in status.peers if context.registry.may("node", "read", peer.name)]
    for peer in peers:
        node = nodes.get(peer.name)
        if status.leader_name is None:
            failed = not _is_own(peer, status) and is_silent(peer, status)
        else:
            failed = outage_of(context.registry.state.catalog, peer.name) is not None
        member = _member(context, peer, member_uuid(context, peer))
        if node is not None:
            member["Addr"] = node.address
        if "wan" in request.query:
            member["Name"] = f"{peer.name}.{context.datacenter}"
        member["Status"] = _FAILED if failed else _ALIVE
        members.append(member)
    hidden = len(status.peers) - len(peers)
    if "wan" in request.query:
        remote = list(_remote_members(context))
        members += filter(None, remote)
        hidden += remote.count(None)
    members = [member for member in members if predicate is None or predicate.matches(member)]
    return mark_filtered(context, json_response(members, pretty=options.pretty), hidden=hidden)


def _remote_members(context: ApiContext) -> Iterator[Json | None]:
    """Yield the members in the copies of other datacenters, or None for one that the token may not read."""
    links = {} if context.datacenters is None else context.datacenters.links
    for name, link in sorted(links.items()):
        view = context.registry.over(link.registry)
        for node, service in link.registry.local(ServiceNodes(SERVER_SERVICE)).value:
            meta = service.meta or {}
            if service.id != SERVER_SERVICE or "raft_version" not in meta:
                continue
            # Each member has a node check, which needs the same permission.
            if not view.local(NodeChecks(node.name)).value:
                yield None
                continue
            address = f"{node.address}:{service.port}"
            peer = PeerStatus("", f"{node.name}.{name}", address, True, link.is_up, None)
            member = _member_json(peer, node.id, name, has_acls=ACL_META in meta)
            is_alive = link.is_up and outage_of(link.copy.state.catalog, node.name) is None
            yield member | {"Status": _ALIVE if is_alive else _FAILED}


def _dns_addresses(context: ApiContext) -> list[str]:
    """Return the DNS server's URLs. A wildcard bind address is replaced by the advertised address."""
    if not context.dns_port:
        return []
    address = Address(context.dns_host, context.dns_port)
    if address.is_everywhere:
        address = Address(context.advertise_address, context.dns_port)
    return [f"{protocol}://{address}" for protocol in ("tcp", "udp")]


def _is_own(peer: PeerStatus, status: Status) -> bool:
    """Return whether `peer` is this node. Before the cluster is bootstrapped, members have names but no IDs."""
    return peer.id == status.id or (not peer.id and peer.name == status.name)


def _own_member(context: ApiContext, status: Status) -> Json:
    own = [peer for peer in status.peers if _is_own(peer, status)]
    # For a node that waits to be added, or that was removed.
    address = f"{context.advertise_address}:{context.raft_port}"
    waiting = PeerStatus(status.id, status.name, address, voter=False, connected=True, last_contact_s=0.0)
    peer = own[0] if own else waiting
    return _member(context, peer, context.node_id) | {"Addr": context.advertise_address}


def _member(context: ApiContext, peer: PeerStatus, node_id: str) -> Json:
    has_acls = context.access is not None and context.access.mode != "off"
    return _member_json(peer, node_id, context.datacenter, has_acls=has_acls)


def _member_json(peer: PeerStatus, node_id: str, datacenter: str, *, has_acls: bool) -> Json:
    host, _, port = peer.address.rpartition(":")
    tags = {
        "acls": "1" if has_acls else "0",
        "build": f"{CONSUL}:",  # Consul adds its commit. Nomad considers a build without a colon too old.
        "dc": datacenter,
        "id": node_id,
        "port": port,
        "raft_vsn": "3",
        "role": "consul",
        "segment": "",
        "vsn": "2",
        "vsn_max": "3",
        "vsn_min": "2",
    }
    if not peer.voter:
        tags["nonvoter"] = "1"
    number = int(port) if port.isdigit() else 0
    return {"Name": peer.name, "Addr": host, "Port": number, "Tags": tags, "Status": _ALIVE, **_PROTOCOL}


def _consul_stats(status: Status) -> dict[str, str]:
    return {
        "server": "true",
        "leader": "true" if status.role == "leader" else "false",
        "leader_addr": status.leader_address or "",
        "known_servers": str(len(status.peers)),
    }


def _raft_stats(status: Status) -> dict[str, str]:
    """Return Raft statistics with the keys of hashicorp/raft. All values are strings."""
    return {
        "state": status.role.capitalize(),
        "term": str(status.term),
        "last_log_index": str(status.last_index),
        "commit_index": str(status.commit_index),
        "applied_index": str(status.applied_index),
        "last_snapshot_index": str(status.snapshot_index),
        "num_peers": str(sum(peer.voter and peer.id != status.id for peer in status.peers)),
        "last_contact": "0" if status.role == "leader" else f"{status.leader_contact_s * 1000:.0f}ms",
    }


async def get_host(context: ApiContext, request: Request) -> Response:
    """GET /v1/agent/host: return facts about the machine of this node."""
    system = os.uname()
    body = {
        "Host": {
            "hostname": system.nodename,
            "os": system.sysname.lower(),
            "kernelVersion": system.release,
            "kernelArch": system.machine,
            "platform": platform.python_implementation(),
        },
        "CPU": [{"cpu": number} for number in range(os.cpu_count() or 1)],
        "CollectionTime": int(context.clock.wall() * 1_000_000_000),
        "Errors": None,
    }
    return json_response(body, pretty="pretty" in request.query)


async def _refresh_metrics(context: ApiContext) -> None:
    if context.refresh_metrics is not None:
        await context.refresh_metrics()
    # Rendering them takes a few milliseconds.
    await wait_for_slot()


async def get_prometheus(context: ApiContext, request: Request) -> Response:
    """GET /metrics: return all metrics in the text format of Prometheus."""
    if context.render_metrics is None:
        raise Refused(415, "Prometheus is not enabled since its retention time is not positive")
    await _refresh_metrics(context)
    return Response(
        200, {"Content-Type": "text/plain; version=0.0.4; charset=utf-8"}, context.render_metrics()
    )


async def get_metrics(context: ApiContext, request: Request) -> Response:
    """GET /v1/agent/metrics: return all metrics as JSON, or with `format=prometheus` as text."""
    if request.query.get("format") == "prometheus":
        return await get_prometheus(context, request)
    await _refresh_metrics(context)
    metrics = {} if context.summarize_metrics is None else context.summarize_metrics()
    status = context.registry.consensus.status()
    gauges = {
        "raft.applied_index": status.applied_index,
        "raft.commit_index": status.commit_index,
        "raft.last_index": status.last_index,
        "raft.leader": int(status.role == "leader"),
        "raft.peers": len(status.peers),
        "raft.term": status.term,
        "state.index": context.registry.state.index,
    }
    body = {
        "Timestamp": datetime.fromtimestamp(context.clock.wall(), UTC).strftime(
            "%Y-%m-%d %H:%M:%S +0000 UTC"
        ),
        "Gauges": [
            *({"Name": f"raftreg.{name}", "Value": value, "Labels": {}} for name, value in gauges.items()),
            *metrics.get("Gauges", ()),
        ],
        "Points": [],
        "Counters": metrics.get("Counters", []),
        "Samples": metrics.get("Samples", []),
    }
    return json_response(body, pretty="pretty" in request.query)


async def put_reload(context: ApiContext, request: Request) -> Response:
    """PUT /v1/agent/reload: reload certificates, keys, tokens and settings. A 500 lists what was rejected."""
    refusals = await context.reload("requested over HTTP") if context.reload is not None else ()
    response = text_response(500, "; ".join(refusals)) if refusals else empty_response()
    return with_member_hint(context, request, response)


async def put_token(context: ApiContext, request: Request) -> Response:
    """PUT /v1/agent/token/KIND: {Token}. Set a token of this node, such as the one for requests without a token."""
    access = context.access
    if access is None or access.mode == "off":
        return text_response(401, "ACL support disabled")
    if request.rest not in KINDS:
        return text_response(404, f'Token "{request.rest}" is unknown')
    secret = str(decoded(request, _TOKEN, "Token").get("Token", ""))
    await asyncio.to_thread(access.tokens.set, KINDS[request.rest], secret)
    access.forget()
    return with_member_hint(context, request, empty_response())
