"""/v1/raftreg/members: list members and pending nodes, and make membership changes that Consul's API lacks."""

from raftreg.api.context import ApiContext
from raftreg.api.member_ids import member_uuid, role_of, rounded
from raftreg.api.request_options import check_datacenter, parse_options
from raftreg.api.responses import json_response
from raftreg.api.schema.decode import BOOL, STRING, Object, decode
from raftreg.api.schema.encode import Json
from raftreg.errors import Refused
from raftreg.formats.json_text import DecodeError
from raftreg.http.message import Request, Response
from raftreg.registry import MemberChangeRequest, MembersView, PeerStatus, Status, advice_on, warnings_on

_ADD = Object("MemberAddition", {"Member": STRING, "Standby": BOOL})
_PROMOTE = Object("MemberPromotion", {"Member": STRING})
_REMOVE = Object("MemberRemoval", {"Member": STRING, "Force": BOOL})
_REPLACE = Object("MemberReplacement", {"Old": STRING, "New": STRING, "Standby": BOOL, "Force": BOOL})


async def get_members(context: ApiContext, request: Request) -> Response:
    """GET /v1/raftreg/members: return the leader's view, or with `stale` this node's less detailed one."""
    options = parse_options(context, request)
    check_datacenter(context, options.datacenter)
    if options.read.mode == "stale":
        status = context.registry.consensus.status()
        view = MembersView(status, tuple(warnings_on(status)))
    else:
        view = await context.registry.membership.view()
    return json_response(_view_json(context, view), pretty=options.pretty)


def _view_json(context: ApiContext, view: MembersView) -> Json:
    status = view.status
    return {
        "ClusterID": status.cluster_id,
        "Leader": status.leader_name,
        "Index": status.members_index,
        "Committed": status.members_committed,
        "LastIndex": status.last_index,
        "Members": [_member_json(context, peer, status) for peer in status.peers],
        "Strangers": pending_nodes_json(context, status),
        "Warnings": list(view.warnings),
        "Advice": advice_on(status),
    }


def _member_json(context: ApiContext, peer: PeerStatus, status: Status) -> Json:
    match = peer.match_index
    return {
        "ID": peer.id,
        "NodeID": member_uuid(context, peer),
        "Name": peer.name,
        "Address": peer.address,
        "Role": role_of(peer),
        "Leader": peer.id == status.leader_id,
        "Connected": peer.connected,
        "LastContactSeconds": rounded(peer.last_contact_s),
        "MatchIndex": match,
        "Lag": None if match is None else max(0, status.last_index - match),
        "CaughtUp": peer.caught_up,
    }


def pending_nodes_json(context: ApiContext, status: Status) -> list[Json]:
    """Return the pending nodes: connected, but not members."""
    return [
        {
            "ID": node.id,
            "NodeID": member_uuid(context, node),
            "Name": node.name,
            "Address": node.address,
            "ConnectedSeconds": rounded(node.connected_s),
        }
        for node in status.strangers
    ]


async def post_add(context: ApiContext, request: Request) -> Response:
    """POST /v1/raftreg/members/add: {Member, Standby}. Add a pending node as a learner."""
    body = _body(context, request, _ADD)
    change = MemberChangeRequest("add", str(body.get("Member", "")), standby=bool(body.get("Standby")))
    return await _change(context, request, change)


async def post_promote(context: ApiContext, request: Request) -> Response:
    """POST /v1/raftreg/members/promote: {Member}. Make a learner a voter."""
    body = _body(context, request, _PROMOTE)
    return await _change(context, request, MemberChangeRequest("promote", str(body.get("Member", ""))))


async def post_remove(context: ApiContext, request: Request) -> Response:
    """POST /v1/raftreg/members/remove: {Member, Force}. Remove a member permanently. Its data is not deleted."""
    body = _body(context, request, _REMOVE)
    change = MemberChangeRequest("remove", str(body.get("Member", "")), force=bool(body.get("Force")))
    return await _change(context, request, change)


async def post_replace(context: ApiContext, request: Request) -> Response:
    """POST /v1/raftreg/members/replace: {Old, New, Standby, Force}. Replace a member with a pending node.

    New defaults to the pending node with the old member's name, which is the case after a lost disk. Standby defaults
    to the old member's value.
    """
    body = _body(context, request, _REPLACE)
    old = str(body.get("Old", ""))
    new = str(body.get("New", ""))
    standby = bool(body["Standby"]) if "Standby" in body else None
    return await _change(
        context, request, MemberChangeRequest("replace", old, new, standby, bool(body.get("Force")))
    )


def _body(context: ApiContext, request: Request, shape: Object) -> dict[str, object]:
    check_datacenter(context, parse_options(context, request).datacenter)
    try:
        return decode(request.body, shape)
    except DecodeError as error:
        raise Refused(400, f"Bad request: Error parsing {shape.name}: {error}") from None


async def _change(context: ApiContext, request: Request, change: MemberChangeRequest) -> Response:
    changed = await context.registry.membership.change(change)
    body = {
        "Kind": changed.kind,
        "Member": changed.member,
        "Old": changed.old,
        "Standby": changed.standby,
        "Changed": changed.done,
        "Warnings": list(changed.warnings),
    }
    return json_response(body, pretty="pretty" in request.query)
