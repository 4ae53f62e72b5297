"""Follows a query with blocking queries, and tells rows that were deleted from rows that are hidden or lost."""

import asyncio
import math
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Hashable, Iterable
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

from raftreg.client.core.transport import Requests
from raftreg.client.errors import Unavailable
from raftreg.client.failover import RegistryRequest, Reply
from raftreg.client.supervision import ClusterReplaced, ClusterTracker, WatchState
from raftreg.errors import Denied, RaftregError, Refused

OUTAGE_S: Final = 8.0  # without a response for this long, it is an outage and not a failover
REJECTION_GRACE_S: Final = 0.5  # allows one retry, which succeeds if the token was only rotated
_COPY_AGE_MAX_S: Final = 15.0
_LEFT_OUT_GRACE_S: Final = 8.0  # a node that has just started needs a moment to bring up its links
_POLL_MIN_S: Final = 1.0
_PERMISSIONS_LENGTH_MAX: Final = 2000  # bytes in one URL, before escaping
_LISTED_MAX: Final = 5

Row = dict[str, Any]


async def responses(requests: Requests, request: RegistryRequest, state: WatchState) -> AsyncGenerator[Reply]:
    """Yield the current response, then each new one. An unchanged response is repeated about every 10 s.

    Failures are reported to `state` and retried. The caller calls `state.confirm` once it has used a response.
    The reads are linearizable, so a node that has just started cannot return an empty list.
    """
    clock = requests.clock
    index = 0
    # Until a query has succeeded, a rejection is reported at once.
    grace_s = 0.0
    while True:
        began = clock.now()
        try:
            reply = await _next_response(requests, request, index)
        except Unavailable as error:
            index = 0
            state.fail(error)
            continue
        except RaftregError as error:
            index = 0
            state.fail(error, grace_s=grace_s)
            leave_node_after(requests, error)
            await requests.watches.pause()
            continue
        is_unchanged = reply.index == index
        index = reply.index
        grace_s = REJECTION_GRACE_S
        yield reply
        # A node does not block while it stops, or for a service that the token may not read.
        if is_unchanged and clock.now() - began < _POLL_MIN_S:
            if state.failure:
                await requests.watches.pause()
            else:
                await asyncio.sleep(clock.uniform(0.1, 0.5))


def leave_node_after(requests: Requests, error: RaftregError) -> None:
    """Prefer another node after a rejection, because it may not have the fault, or may be newer."""
    if isinstance(error, Refused) and not isinstance(error, Denied):
        requests.nodes.failed(requests.nodes.in_order()[0])


async def _next_response(requests: Requests, request: RegistryRequest, index: int) -> Reply:
    """Run a blocking query on `index`. If that is 0 or the node fails, read from any node without blocking."""
    reply = await requests.watch_once(request, index) if index else None
    # After a failure, only a read that does not block can tell a silent node from an unchanged result.
    return reply or await requests.send(request, OUTAGE_S)


def may_be_filtered(requests: Requests, reply: Reply) -> bool:
    """Return whether ACLs may have removed rows. Nodes do not reveal that to the anonymous token."""
    return reply.is_filtered or (reply.has_acls and not requests.has_token)


async def missing_permissions(
    requests: Requests, permissions: Iterable[str], query: RegistryRequest | None = None
) -> set[str]:
    """Return the permissions, such as `key:read:app/limit`, that the token lacks in the datacenter of `query`."""
    scope = {} if query is None else _permission_scope(query)
    missing: set[str] = set()
    remaining = list(set(permissions))
    while remaining:
        batch: list[str] = []
        while remaining and len("&permission=".join(batch).encode()) < _PERMISSIONS_LENGTH_MAX:
            batch.append(remaining.pop())
        parameters = {"permission": batch, **scope}
        request = RegistryRequest("GET", "/v1/raftreg/acl/allowed", parameters, accept=(200, 404))
        reply = await requests.send(request, OUTAGE_S)
        # Older nodes lack the route, so their responses are taken as they are.
        if reply.status == 200:
            missing |= {permission for permission, is_allowed in reply.json().items() if not is_allowed}
    return missing


def _permission_scope(query: RegistryRequest) -> dict[str, object]:
    """Return the parameters that have permissions checked where the query is authorized."""
    datacenter = query.parameters.get("dc")
    # The local cluster authorizes lookups in its copies. Other queries are forwarded, and authorized there.
    is_lookup = query.path.startswith(("/v1/health/", "/v1/catalog/"))
    return {"lookup-dc": datacenter} if is_lookup else {"dc": datacenter}


def hidden_error(permissions: Iterable[str], datacenter: str = "") -> Denied:
    """Return the error for data that ACLs hide because the token lacks these permissions."""
    names = []
    for permission in sorted(permissions):
        resource, access, name = permission.split(":", 2)
        names.append(f'{resource}:{access} "{name}"')
    where = f" in datacenter {datacenter}" if datacenter else ""
    return Denied(names[0], text=f"ACLs hide the data, because the token lacks {_listed(names)}{where}")


async def why_empty(
    requests: Requests, reply: Reply, permission: str, query: RegistryRequest | None = None
) -> Denied | None:
    """Return an error if a response without rows is empty because of ACLs. `permission` is that for the query."""
    if may_be_filtered(requests, reply) and await missing_permissions(requests, [permission], query):
        return hidden_error([permission])
    if reply.is_filtered and permission.startswith("service:"):
        return Denied(
            "node:read", text="ACLs hide the instances, because the token lacks node:read for their nodes"
        )
    return None


@dataclass(frozen=True, slots=True)
class RowKind:
    """Describes the rows of a query, such as keys or instances."""

    identify: Callable[[Row], Hashable]
    name: Callable[[Row], str]
    permissions: Callable[[Row], set[str]]  # what a token needs to see the row, besides reading its node
    refill_s: float  # how long lost rows are retained once a new cluster has any row
    remedy: str  # for lost rows
    node: Callable[[Row], str] = lambda row: ""  # the catalog node, if the row has one


class _Place(NamedTuple):
    """Where a row comes from."""

    datacenter: str  # empty unless the query spans all datacenters
    node: str  # as that datacenter names it


class _Hidden(NamedTuple):
    """The rows that ACLs hide, and the error that explains it."""

    identities: set[Hashable]
    error: Denied | None


class FollowedRows:
    """The rows of a query. A row that vanishes is retained if ACLs hide it, or if it was lost with its cluster."""

    def __init__(self, requests: Requests, request: RegistryRequest, kind: RowKind, permission: str) -> None:
        self.request = request
        self.rows: list[Row] = []  # the same object until the rows change
        self.problem: RaftregError | None = None  # why the rows are not known to be current
        self._copy_age_s = 0.0  # of a node's copy of another datacenter
        self._left_out = ""  # the datacenters that a query of all of them lacks
        self._requests = requests
        self._kind = kind
        self._permission = permission
        self._cluster = ClusterTracker()
        self._body: bytes | None = None
        self._last_visible: Row | None = None
        self._datacenters: list[str] = []  # for a query of all of them; the first is the local one
        self._lost: dict[Hashable, str] = {}  # the datacenter of each lost row
        self._refilling_since: dict[str, float] = {}  # by datacenter

    @property
    def retains_lost_rows(self) -> bool:
        """Whether a lost row stays in use however many other rows the new cluster has."""
        return math.isinf(self._kind.refill_s)

    @property
    def _spans_datacenters(self) -> bool:
        return self.request.parameters.get("dc") == "*"

    def assume(self, body: bytes, cluster_id: str, convert: Callable[[list[Row]], object]) -> bool:
        """Begin with a response that an earlier program got from that cluster. Returns whether it is valid.

        The file may have been edited, so the rows must pass `convert`, with which their owner will read them.
        """
        if not body.lstrip().startswith(b"["):
            return False
        try:
            rows = self._parse(Reply(200, {}, body, node=""))
            convert(rows)
        except (Refused, KeyError, TypeError, ValueError, AttributeError):
            return False
        self.rows = rows
        self._cluster.cluster_id = cluster_id
        return True

    async def update(self, reply: Reply) -> Reply:
        """Set `rows` and `problem` from a response. Returns it, or a later one if that was needed."""
        age_ms = reply.headers.get("X-Consul-LastContact", "") if self.request.parameters.get("dc") else ""
        self._copy_age_s = int(age_ms) / 1000 if age_ms.isdigit() else 0.0
        self._left_out = reply.headers.get("X-Raftreg-Left-Out", "")
        if reply.body == self._body and self.rows and self.problem is None and not reply.is_filtered:
            # Even another cluster has lost nothing, so just record its ID and index.
            self._cluster.is_replaced(reply)
            return reply
        previous = {self._kind.identify(row): row for row in self.rows if self._is_needed(row)}
        reply, current, hidden = await self._find_hidden(reply, previous)
        if current:
            self._last_visible = current[0]
        denied = hidden.error
        if denied is None and may_be_filtered(self._requests, reply):
            denied = await self._why_incomplete(reply, current)
        # The index of all datacenters is a sum, which decreases when a link fails.
        compare_index = denied is None and not self._spans_datacenters
        if self._cluster.is_replaced(reply, compare_index=compare_index):
            self._lost = {key: self._place(row).datacenter for key, row in previous.items()}
            self._refilling_since = {}
        self._release_lost(current)
        retained = [row for key, row in previous.items() if key in hidden.identities or key in self._lost]
        rows = [*current, *retained]
        if rows != self.rows:
            self.rows = rows
        self._body = reply.body
        self.problem = denied or self._lost_error(retained, reply)
        if self._lost and not current:
            # Perhaps only this address leads to another cluster.
            self._requests.nodes.avoid(reply.node)
        return reply

    def report(self, state: WatchState) -> None:
        """Confirm the state, or report why the rows are not current."""
        if self.problem is not None:
            state.fail(self.problem)
        elif self._copy_age_s > _COPY_AGE_MAX_S:
            state.confirmed_at = self._requests.clock.now() - self._copy_age_s
            state.fail(
                "The node gets no updates from the other datacenter. To check the link, run `raftreg doctor`."
            )
        elif self._left_out:
            state.confirmed_at = self._requests.clock.now() - self._copy_age_s  # The other parts are current.
            state.fail(
                f"It leaves out {self._left_out}, from which the node gets no updates. "
                "To check the links, run `raftreg doctor`.",
                grace_s=_LEFT_OUT_GRACE_S,
            )
        else:
            state.confirm(self._copy_age_s)

    async def _why_incomplete(self, reply: Reply, current: list[Row]) -> Denied | None:
        """Return an error if a filtered response is unusable, although ACLs hide none of the previous rows."""
        if current:
            return None
        if self._last_visible is None:
            return await why_empty(self._requests, reply, self._permission, self.request)
        # The token may read only a part of the result. While it still may, that part is really empty.
        return (await self._hidden_among([self._last_visible])).error

    async def _find_hidden(
        self, reply: Reply, previous: dict[Hashable, Row]
    ) -> tuple[Reply, list[Row], _Hidden]:
        """Return the response to use, its rows, and the previous rows that ACLs now hide."""
        # Vanished rows that the token may read. If the next response lacks them too, they were deleted.
        readable: set[Hashable] = set()
        while True:
            current = self._parse(reply)
            if self._spans_datacenters and previous.keys() - self._identities(current):
                # Only rows that vanish need their datacenter, so other changes do not cost this request.
                request = RegistryRequest("GET", "/v1/catalog/datacenters")
                self._datacenters = (await self._requests.send(request, OUTAGE_S)).json()
            if not may_be_filtered(self._requests, reply):
                return reply, current, _Hidden(set(), None)
            vanished = previous.keys() - self._identities(current) - readable
            hidden = await self._hidden_among([previous[key] for key in vanished])
            if hidden.identities == vanished:
                return reply, current, hidden
            # The permission may have been granted after the response, so only a later one proves a deletion.
            readable |= vanished - hidden.identities
            reply = await self._requests.send(replace(self.request, tries={}), OUTAGE_S)

    async def _hidden_among(self, rows: list[Row]) -> _Hidden:
        """Return the rows that the token may not read. A policy may apply to only some of their datacenters."""
        needed_in: defaultdict[str, dict[Hashable, set[str]]] = defaultdict(dict)
        for row in rows:
            place = self._place(row)
            for_node = {f"node:read:{place.node}"} if place.node else set()
            needed_in[place.datacenter][self._kind.identify(row)] = self._kind.permissions(row) | for_node
        identities: set[Hashable] = set()
        error = None
        for datacenter, needed in sorted(needed_in.items()):
            query = replace(self.request, parameters={"dc": datacenter}) if datacenter else self.request
            missing = await missing_permissions(self._requests, set().union(*needed.values()), query)
            if missing:
                identities |= {key for key, permissions in needed.items() if permissions & missing}
                error = error or hidden_error(missing, datacenter)
        return _Hidden(identities, error)

    def _place(self, row: Row) -> _Place:
        """Return the row's origin. A query of all datacenters appends `.DC` to the names of remote nodes."""
        node = self._kind.node(row)
        if not node or not self._datacenters:
            return _Place("", node)
        local, *linked = self._datacenters
        name, _, suffix = node.rpartition(".")
        return _Place(suffix, name) if name and suffix in linked else _Place(local, node)

    def _identities(self, rows: list[Row]) -> set[Hashable]:
        return set(map(self._kind.identify, rows))

    def _parse(self, reply: Reply) -> list[Row]:
        try:
            rows = list(reply.json()) if reply.status == 200 else []
            self._identities(rows)  # fails for rows of another kind
        except (KeyError, TypeError, AttributeError, Refused):
            self._requests.nodes.avoid(reply.node)
            raise Refused(
                502,
                f"{reply.node} returned a body that is not a valid registry response: {reply.body[:80]!r}",
            ) from None
        return rows

    def _release_lost(self, current: list[Row]) -> None:
        """Stop retaining the rows that the new cluster has, and all others once it has had time to get them."""
        if not self._lost:
            return
        now = self._requests.clock.now()
        # Rows of another datacenter do not show that services are registering in the new cluster.
        for row in filter(self._shows_refill, current):
            self._refilling_since.setdefault(self._place(row).datacenter, now)
        refilled = {
            name for name, since in self._refilling_since.items() if now - since >= self._kind.refill_s
        }
        present = self._identities(current)
        self._lost = {
            key: datacenter
            for key, datacenter in self._lost.items()
            if key not in present and datacenter not in refilled
        }

    def _is_needed(self, row: Row) -> bool:
        """Return whether the row is worth retaining if it gets hidden or lost."""
        return True

    def _shows_refill(self, row: Row) -> bool:
        """Return whether the row shows that a new cluster is getting data."""
        return True

    def _lost_error(self, lost: list[Row], reply: Reply) -> ClusterReplaced | None:
        if not lost:
            return None
        names = _listed([self._kind.name(row) for row in lost])
        if reply.is_from_copy:
            # A lagging copy has a lower index. In the other two cases, the copy's ID changes.
            return ClusterReplaced(
                f"The copy of the other datacenter now lacks {names}, so the last data stays in use. "
                "Either the copy is behind, the link's token lost a permission, or that cluster was replaced. "
                "Run `raftreg doctor`, check that token, and check that the service is registered there."
            )
        return ClusterReplaced(
            f"The cluster was replaced by one that lacks {names}, so the last data stays in use. {self._kind.remedy}"
        )


def _listed(names: list[str]) -> str:
    more = f" and {len(names) - _LISTED_MAX} more" if len(names) > _LISTED_MAX else ""
    return ", ".join(names[:_LISTED_MAX]) + more
