"""/v1/operator: Raft membership, leadership transfer, autopilot and usage."""

from collections import Counter
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final, cast

from raftreg.api.context import ApiContext
from raftreg.api.member_ids import member_uuid
from raftreg.api.registry_calls import read, write
from raftreg.api.request_options import RequestOptions, check_datacenter, parse_options, parse_unsigned
from raftreg.api.responses import empty_response, json_response, result_response
from raftreg.api.schema.decode import BOOL, DURATION, STRING, UINT, Object, decode
from raftreg.api.schema.encode import Json
from raftreg.duties.deregistration import accept_scale_down
from raftreg.errors import Refused
from raftreg.formats.durations import format_duration
from raftreg.formats.json_text import DecodeError
from raftreg.http.message import Request, Response
from raftreg.model import SERVER_SERVICE, Autopilot, Node, Service
from raftreg.registry import MemberChangeRequest, PeerStatus, Status
from raftreg.runtime.event_loop import paced
from raftreg.state.features.autopilot import AutopilotConfig, AutopilotSet
from raftreg.state.outages import outage_of
from raftreg.state.queries import AllInstances, Nodes, NodeServices
from raftreg.structs import FrozenStruct
from raftreg.versions import CONSUL

# --- Server health, fetched from the leader

_HEALTH_CALL = "server-health"  # handled by `raftreg.duties.autopilot`
_HEALTH_FIELDS = 7


class ServerHealth(FrozenStruct, frozen=True):
    """The leader's view of one server. `peer` is None if this node does not know the server yet.

    `contact_s` is the time since its last message, or None. `since` is the wall clock time when `healthy` last changed.
    """

    id: str
    name: str
    peer: PeerStatus | None
    is_leader: bool
    is_alive: bool
    contact_s: float | None
    term: int
    index: int
    healthy: bool
    since: float

    @property
    def is_voter(self) -> bool:
        return self.peer is not None and self.peer.voter


async def seen_by_leader(context: ApiContext, options: RequestOptions) -> list[ServerHealth]:
    """Return the health of all servers, sorted by name. Raises Refused (500) if the leader's reply is malformed."""
    await read(context, options, AutopilotConfig())
    rows = await context.registry.tell_leader(_HEALTH_CALL, None)
    if not isinstance(rows, list) or any(len(row) != _HEALTH_FIELDS for row in rows):
        raise Refused(500, "the leader's server health response is malformed")
    status = context.registry.consensus.status()
    peers = {peer.id: peer for peer in status.peers}
    found = []
    for row in rows:
        member_id, name, contact_s, term, index, healthy, since = cast(
            "tuple[str, str, float | None, int, int, bool, float]", row
        )
        peer = peers.get(member_id)
        found.append(
            ServerHealth(
                id=member_id if peer is None else member_uuid(context, peer),
                name=name,
                peer=peer,
                is_leader=member_id == status.leader_id,
                is_alive=outage_of(context.registry.state.catalog, name) is None,
                contact_s=contact_s,
                term=term,
                index=index,
                healthy=healthy,
                since=since,
            )
        )
    return found


def failure_tolerance(servers: Sequence[ServerHealth]) -> int:
    """Return how many healthy voters may fail before the majority is lost."""
    voters = [server for server in servers if server.is_voter]
    return max(0, sum(server.healthy for server in voters) - (len(voters) // 2 + 1))


_STATUSES = {True: "alive", False: "failed"}  # Serf's status names
_KEYRING_METHODS = ("GET", "POST", "PUT", "DELETE")
_AUTOPILOT = Object(
    "AutopilotConfiguration",
    {
        "CleanupDeadServers": BOOL,
        "LastContactThreshold": DURATION,
        "MaxTrailingLogs": UINT,
        "MinQuorum": UINT,
        "ServerStabilizationTime": DURATION,
        "RedundancyZoneTag": STRING,
        "DisableUpgradeMigration": BOOL,
        "UpgradeVersionTag": STRING,
        "CreateIndex": UINT,
        "ModifyIndex": UINT,
    },
)


async def get_raft_configuration(context: ApiContext, request: Request) -> Response:
    """GET /v1/operator/raft/configuration: return the members."""
    options = parse_options(context, request)
    await read(context, options, AutopilotConfig())  # enforces the requested consistency mode
    status = context.registry.consensus.status()
    indexes = await _last_indexes(context, options, status)
    servers = [
        {
            "ID": member_uuid(context, peer),
            "Node": peer.name,
            "Address": peer.address,
            "Leader": peer.id == status.leader_id,
            "ProtocolVersion": "3",
            "Voter": peer.voter,
            "LastIndex": indexes.get(peer.id) or 0,
        }
        for peer in status.peers
    ]
    # Consul 1.8 returns 0, and its clients expect that. The real index is in /v1/raftreg/members.
    return json_response({"Servers": servers, "Index": 0}, pretty=options.pretty)


async def _last_indexes(
    context: ApiContext, options: RequestOptions, status: Status
) -> dict[str, int | None]:
    """Return each server's last log index as known to the leader. A `stale` read on a follower has only its own."""
    if options.read.mode == "stale" and status.role != "leader":
        return {status.id: status.last_index}
    seen = (await context.registry.membership.view()).status
    return {peer.id: peer.match_index for peer in seen.peers} | {seen.id: seen.last_index}


async def delete_raft_peer(context: ApiContext, request: Request) -> Response:
    """DELETE /v1/operator/raft/peer: remove a member, named by its UUID, its member id or its address."""
    options = parse_options(context, request)
    peer_id = request.query.get("id")
    address = request.query.get("address")
    if "id" not in request.query and "address" not in request.query:
        text = "Must specify either ?id with the server's ID or ?address with IP:port of peer to remove"
        raise Refused(400, f"Bad request: {text}")
    if "id" in request.query and "address" in request.query:
        raise Refused(400, "Bad request: Must specify only one of ?id or ?address")
    await read(context, options, AutopilotConfig())
    found = [
        peer.id
        for peer in context.registry.consensus.status().peers
        if peer_id in (peer.id, member_uuid(context, peer)) or (address and address == peer.address)
    ]
    named = f'id "{peer_id}"' if "id" in request.query else f'address "{address}"'
    if not found:
        raise Refused(500, f"{named} was not found in the Raft configuration")
    if len(found) > 1:
        raise Refused(409, f"{named} may mean {', '.join(found)}: give the id")
    await context.registry.membership.change(MemberChangeRequest("remove", found[0]))
    return empty_response()


async def post_transfer_leader(context: ApiContext, request: Request) -> Response:
    """POST /v1/operator/raft/transfer-leader: transfer leadership to the voter `id`, or the most up-to-date one.

    Every failure is a 500, as in Consul, because its clients do not treat a 404 as an error.
    """
    options = parse_options(context, request)
    check_datacenter(context, options.datacenter)
    which = request.query.get("id")
    if "id" in request.query and not which:
        raise Refused(400, "Bad request: id is empty: leave it out, or name a voter")
    try:
        leader = await context.registry.membership.transfer(which)
    except Refused as refused:
        raise Refused(500, str(refused)) from None
    return json_response({"Success": True, "Leader": leader}, pretty=options.pretty)


async def get_autopilot(context: ApiContext, request: Request) -> Response:
    """GET /v1/operator/autopilot/configuration: return the configuration."""
    options = parse_options(context, request)
    result = await read(context, options, AutopilotConfig())
    return json_response(_autopilot_json(result.value), pretty=options.pretty)


def _autopilot_json(record: Autopilot) -> Json:
    return {
        "CleanupDeadServers": record.cleanup_dead_servers,
        "LastContactThreshold": format_duration(record.last_contact_threshold_ns / 1e9),
        "MaxTrailingLogs": record.max_trailing_logs,
        "MinQuorum": record.min_quorum,
        "ServerStabilizationTime": format_duration(record.server_stabilization_ns / 1e9),
        "RedundancyZoneTag": record.redundancy_zone_tag,
        "DisableUpgradeMigration": record.disable_upgrade_migration,
        "UpgradeVersionTag": record.upgrade_version_tag,
        "CreateIndex": record.create_index,
        "ModifyIndex": record.modify_index,
    }


async def put_autopilot(context: ApiContext, request: Request) -> Response:
    """PUT /v1/operator/autopilot/configuration: replace the whole configuration, optionally with `cas`."""
    try:
        body = decode(request.body, _AUTOPILOT)
    except DecodeError as error:
        raise Refused(400, f"Bad request: Error parsing autopilot config: {error}") from None
    record = Autopilot(
        cleanup_dead_servers=bool(body.get("CleanupDeadServers", False)),
        last_contact_threshold_ns=_nanoseconds(body.get("LastContactThreshold")),
        max_trailing_logs=_number(body.get("MaxTrailingLogs")),
        min_quorum=_number(body.get("MinQuorum")),
        server_stabilization_ns=_nanoseconds(body.get("ServerStabilizationTime")),
        redundancy_zone_tag=str(body.get("RedundancyZoneTag", "")),
        disable_upgrade_migration=bool(body.get("DisableUpgradeMigration", False)),
        upgrade_version_tag=str(body.get("UpgradeVersionTag", "")),
    )
    written = await write(context, request, AutopilotSet(record, _parse_cas(request)))
    return json_response(written.value)


def _parse_cas(request: Request) -> int | None:
    if "cas" not in request.query:
        return None
    try:
        return parse_unsigned(request.query.get("cas"))
    except Refused as refused:
        raise Refused(400, f"Bad request: Error parsing cas value: {refused.text}") from None


def _nanoseconds(seconds: object) -> int:
    return round(seconds * 1e9) if isinstance(seconds, float) else 0


def _number(value: object) -> int:
    return value if isinstance(value, int) else 0


async def get_health(context: ApiContext, request: Request) -> Response:
    """GET /v1/operator/autopilot/health: return the leader's view of the servers. 429 unless all are healthy."""
    options = parse_options(context, request)
    servers = await seen_by_leader(context, options)
    healthy = all(server.healthy for server in servers)
    body = {
        "Healthy": healthy,
        "FailureTolerance": failure_tolerance(servers),
        "Servers": [
            _common_json(server)
            | {"SerfStatus": _STATUSES[server.is_alive], "Leader": server.is_leader, "Voter": server.is_voter}
            for server in servers
        ],
    }
    return json_response(body, pretty=options.pretty, status=200 if healthy else 429)


async def get_state(context: ApiContext, request: Request) -> Response:
    """GET /v1/operator/autopilot/state: return the servers by id, with the role of each. Always 200."""
    options = parse_options(context, request)
    servers = await seen_by_leader(context, options)
    tolerance = failure_tolerance(servers)
    body = {
        "Healthy": all(server.healthy for server in servers),
        "FailureTolerance": tolerance,
        "OptimisticFailureTolerance": tolerance,  # standbys are never promoted automatically
        "Servers": {server.id: _state_json(context, server) for server in servers},
        "Leader": next((server.id for server in servers if server.is_leader), ""),
        "Voters": [server.id for server in servers if server.is_voter],
    }
    return json_response(body, pretty=options.pretty)


def _common_json(server: ServerHealth) -> Json:
    return {
        "ID": server.id,
        "Name": server.name,
        "Address": "" if server.peer is None else server.peer.address,
        "Version": CONSUL,
        "LastContact": "-1ns" if server.contact_s is None else format_duration(server.contact_s),
        "LastTerm": server.term,
        "LastIndex": server.index,
        "Healthy": server.healthy,
        "StableSince": _time(server.since),
    }


def _state_json(context: ApiContext, server: ServerHealth) -> Json:
    found = context.registry.whole.local(NodeServices(server.name)).value
    stays_learner = server.peer is not None and server.peer.standby
    status = "leader" if server.is_leader else "voter" if server.is_voter else "non-voter"
    return _common_json(server) | {
        "NodeStatus": _STATUSES[server.is_alive],
        "ReadReplica": stays_learner,
        "Status": status,
        "Meta": dict(found[0].meta or {}) if found else {},
        "NodeType": "read-replica" if stays_learner else "voter",
    }


def _time(seconds: float) -> str:
    """Format a time in RFC 3339, to the second."""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


async def any_keyring(context: ApiContext, request: Request) -> Response:
    """/v1/operator/keyring: report that gossip encryption is disabled. raftreg does not use gossip."""
    name = context.node_name
    text = f"1 error occurred:\n\t* {name}: Keyring is empty (encryption not enabled)\n\n"
    return Response(500, {"Content-Type": "text/plain; charset=utf-8"}, text.encode())


KEYRING = dict.fromkeys(_KEYRING_METHODS, any_keyring)


_COUNTED_AT_ONCE: Final = 1000  # instances per event loop iteration (about 1 ms)
_NATIVE: Final = "connect-native"
_KINDS: Final = (_NATIVE, "connect-proxy", "ingress-gateway", "mesh-gateway", "terminating-gateway")


async def get_usage(context: ApiContext, request: Request) -> Response:
    """GET /v1/operator/usage: count services and instances. `global` does not add other datacenters."""
    options = parse_options(context, request)
    check_datacenter(context, options.datacenter)
    result = await context.registry.whole.read(AllInstances(), options.read)
    nodes = len(context.registry.whole.local(Nodes()).value)

    usage = {
        "Usage": {context.datacenter: {"Nodes": nodes, **await _instance_counts(result.value)}},
        "Index": result.index,
        "KnownLeader": result.known_leader,
    }
    return result_response(options, result, lambda: usage, variant=result.known_leader)


async def _instance_counts(rows: Sequence[tuple[Node, Service]]) -> Json:
    """Count service instances by kind. Proxies, gateways and raftreg's own service are not billable."""
    kinds: Counter[object] = Counter()
    names = set()
    billable = 0
    async for _, service in paced(rows, _COUNTED_AT_ONCE):
        names.add(service.name.lower())
        extra = service.extra or {}
        kind = extra.get("Kind")
        connect = extra.get("Connect")
        kinds[kind] += 1
        kinds[_NATIVE] += isinstance(connect, dict) and bool(connect.get("Native"))
        billable += not kind and service.name != SERVER_SERVICE
    return {
        "Services": len(names),
        "ServiceInstances": len(rows),
        "ConnectServiceInstances": {kind: kinds[kind] for kind in _KINDS},
        "BillableServiceInstances": billable,
    }


async def post_compact(context: ApiContext, request: Request) -> Response:
    """POST /v1/raftreg/compact: compact the data directory of every member. The status is 409 unless all succeed."""
    options = parse_options(context, request)
    check_datacenter(context, options.datacenter)
    if context.compaction is None:
        raise Refused(409, "This node has no data directory to compact.")
    results = await context.compaction.compact_all()
    nodes = [
        {"Node": one.node, "Error": one.error, "BytesBefore": one.bytes_before, "BytesAfter": one.bytes_after}
        for one in results
    ]
    response = json_response({"Nodes": nodes}, pretty=options.pretty)
    if any(one.error for one in results):
        response.status = 409
    return response


async def post_scale_down(context: ApiContext, request: Request) -> Response:
    """POST /v1/raftreg/scale-down: end self-preservation for the instances that are silent now."""
    options = parse_options(context, request)
    check_datacenter(context, options.datacenter)
    if request.query.without("dc", "datacenter", "pretty", "token") or request.body.strip() not in (
        b"",
        b"{}",
    ):
        raise Refused(
            400, "This request applies to all silent instances, so it takes no parameters and no body."
        )
    accepted = await accept_scale_down(context.registry)
    hold = context.removal_hold
    document = {"Accepted": accepted, "RemovalsHeld": None if hold is None else hold.json()}
    return json_response(document, pretty=options.pretty)
