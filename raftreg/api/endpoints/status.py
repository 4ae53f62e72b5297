"""The status of the node and its cluster: /v1/status, /v1/raftreg/status, and the readiness and version routes."""

import asyncio

from raftreg import versions
from raftreg.api.context import ApiContext
from raftreg.api.endpoints.members import pending_nodes_json
from raftreg.api.member_ids import role_of, rounded
from raftreg.api.request_options import check_datacenter, parse_options
from raftreg.api.responses import json_response
from raftreg.clock import with_rests
from raftreg.errors import NoLeader
from raftreg.http.message import Request, Response, text_response
from raftreg.model import HTTP_META, HTTPS_META, SERVER_SERVICE
from raftreg.model.instances import LOOPBACK, fold_address
from raftreg.model.probe_targets import is_loopback
from raftreg.registry import Note, PeerStatus, Status, advice_notes, voter_notes
from raftreg.registry.member_advice import NOT_CAUGHT_UP
from raftreg.runtime import gateways
from raftreg.state.machine import digest_of
from raftreg.state.queries import NodeServices, ServiceNodes
from raftreg.versions import CONSUL

# --- /v1/raftreg/status. It is served from local state, so it works without a leader.

_Addresses = tuple[str | None, str | None]


async def get_cluster_status(context: ApiContext, request: Request) -> Response:
    """Return the role, term, Raft indexes, state index and peers. `?digest` adds a hash of the entire state."""
    registry = context.registry
    is_ready = await _is_ready(context)
    view = registry.consensus.status()
    advice, warnings = await node_notes(context, view, checks_links="links" in request.query)
    addresses = http_addresses(context)
    certificate = context.certificate
    document: dict[str, object] = {
        "Node": context.node_name,
        "NodeID": context.node_id,
        "Version": context.version,
        "ClusterID": view.cluster_id,
        "Role": view.role,
        "Term": view.term,
        "Leader": view.leader_name,
        "LeaderContactSeconds": round(view.leader_contact_s, 3),
        "Ready": is_ready,
        "CaughtUp": registry.standing.has_caught_up,
        "CommitIndex": view.commit_index,
        "AppliedIndex": view.applied_index,
        "LastIndex": view.last_index,
        "DurableIndex": view.durable_index,
        "SnapshotIndex": view.snapshot_index,
        "StateIndex": registry.state.index,
        "MembersIndex": view.members_index,
        "Removed": view.removed,
        "FeatureLevel": view.level,
        "KnownLevels": [versions.LEVEL_MIN, versions.LEVEL_MAX],
        "TooOld": view.too_old,
        "CertificateExpires": None if certificate is None else f"{certificate.expires:%Y-%m-%dT%H:%M:%SZ}",
        "Peers": [_peer_json(peer, view, addresses) for peer in view.peers],
        "Strangers": pending_nodes_json(context, view),
        "Advice": [note.text for note in advice],
        "Warnings": [note.text for note in warnings],
        "Notes": [note.json() for note in (*advice, *warnings)],
    }
    if "digest" in request.query:
        encode = registry.state.freeze()
        document["StateDigest"] = await asyncio.to_thread(lambda: digest_of(with_rests(encode())))
    return json_response(document, pretty="pretty" in request.query)


async def node_notes(
    context: ApiContext, view: Status, *, checks_links: bool
) -> tuple[list[Note], list[Note]]:
    """Return this node's advice and its warnings. `checks_links` queries the other members too."""
    registry = context.registry
    advice = advice_notes(view)
    if not registry.standing.has_caught_up:
        # The feature level is that of the last snapshot, so it may be lower than the cluster's.
        advice = [note for note in advice if note.id != "level"]
        if not any(note.id == "outside" for note in advice):
            advice.append(
                Note(
                    "not-caught-up",
                    f"{NOT_CAUGHT_UP}. It rejects all reads, also with `?stale`. If this lasts, restart the "
                    "voters that are down.",
                )
            )
    warnings = [
        *voter_notes(view),
        *(Note("open", text) for text in context.exposure),
        *(Note("certificate", text) for text in context.endings),
    ]
    if (hold := context.removal_hold) is not None:
        warnings.append(Note("removals-held", hold.text, hold.json()))
    if context.level_hold is not None and (held := context.level_hold.note()) is not None:
        advice.append(held)
    if checks_links and registry.membership.links is not None:
        advice += [note for note in await registry.membership.links.notes() if note not in advice]
    return advice, warnings


def _peer_json(peer: PeerStatus, view: Status, addresses: dict[str, _Addresses]) -> dict[str, object]:
    """Return one peer. `Lag` is in log entries; only the leader knows it."""
    match = peer.match_index
    http, https = addresses.get(peer.name, (None, None))
    return {
        "ID": peer.id,
        "Name": peer.name,
        "Address": peer.address,
        "HTTP": http,
        "HTTPS": https,
        "Voter": peer.voter,
        "Role": role_of(peer),
        "Connected": peer.connected,
        "LastContactSeconds": rounded(peer.last_contact_s),
        "KnownLevels": None if peer.levels is None else list(peer.levels),
        "Lag": None if match is None else max(0, view.last_index - match),
    }


async def _is_ready(context: ApiContext) -> bool:
    try:
        await context.registry.check_ready()
    except NoLeader:
        return False
    return True


def http_addresses(context: ApiContext) -> dict[str, _Addresses]:
    """Return each node's registered (HTTP, HTTPS) addresses, by node name."""
    found = context.registry.whole.local(ServiceNodes(SERVER_SERVICE)).value
    return {
        node.name: (service.meta[HTTP_META], service.meta.get(HTTPS_META))
        for node, service in found
        if service.meta and HTTP_META in service.meta
    }


async def get_livez(context: ApiContext, request: Request) -> Response:
    """GET /livez: always return 200."""
    return text_response(200, "ok")


async def get_readyz(context: ApiContext, request: Request) -> Response:
    """GET /readyz: return 200 once this node has joined, caught up and registered itself, else 503 with the reason."""
    registry = context.registry
    if registry.stopping:
        return text_response(503, "not ready: this node is stopping")
    try:
        await registry.check_ready()
    except NoLeader as error:
        return text_response(503, f"not ready: {error}")
    node, _ = registry.local(NodeServices(context.node_name)).value or (None, ())
    # A record with another ID is that of a previous member, whose instances may be dead.
    if node is None or node.id not in ("", context.node_id):
        return text_response(503, f"not ready: node {context.node_name} is not in the catalog yet")
    return text_response(200, "ready")


async def get_leader(context: ApiContext, request: Request) -> Response:
    """GET /v1/status/leader: return the Raft address of the leader, or "" if none is known.

    A header tells a client behind a proxy on its own host which address it should register.
    """
    options = parse_options(context, request)
    check_datacenter(context, options.datacenter)
    address = context.registry.consensus.status().leader_address
    response = json_response(address or "", pretty=options.pretty)
    source = fold_address((request.forwarded_for if request.is_proxied else request.peer) or LOOPBACK)
    is_same_machine = is_loopback(source) or source in gateways.default_gateways()
    if context.register_address == "client" and not is_same_machine:
        response.headers["X-Raftreg-Source"] = source
    return response


async def get_peers(context: ApiContext, request: Request) -> Response:
    """GET /v1/status/peers: return the Raft addresses of all voters."""
    options = parse_options(context, request)
    check_datacenter(context, options.datacenter)
    peers = context.registry.consensus.status().peers
    return json_response([peer.address for peer in peers if peer.voter], pretty=options.pretty)


async def get_version(context: ApiContext, request: Request) -> Response:
    """GET /v1/agent/version: return the version of Consul's API. `FIPS` is empty, as for builds without it."""
    return json_response({"HumanVersion": CONSUL, "FIPS": ""}, pretty="pretty" in request.query)
