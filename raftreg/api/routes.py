"""The route table of the HTTP API.

A wildcard (`{name...}`) matches the rest of the path, which may be empty or contain slashes. The handler finds the
decoded text in `request.rest`. A fixed suffix may follow (`{id...}/execute`). An exact path wins, then the longest
match.

The Allow header lists methods in the order of this table. OPTIONS needs no handler. On routes that support HEAD, it
also returns the response of GET.
"""

from collections.abc import Mapping

from raftreg.api.context import Handler
from raftreg.api.endpoints import (
    acl,
    catalog,
    catalog_stream,
    config_entries,
    configuration,
    coordinate,
    datacenters,
    event,
    health,
    kv,
    members,
    openapi,
    operator,
    prepared_queries,
    session,
    snapshot,
    status,
    txn,
    unsupported,
    web_ui,
    weight,
    xds_rest,
)
from raftreg.api.endpoints.acl import bootstrap
from raftreg.api.endpoints.agent import checks, maintenance, node, services
from raftreg.api.endpoints.agent import health as agent_health
from raftreg.api.endpoints.mesh import ca, intentions
from raftreg.api.endpoints.mesh.intentions import when_enabled
from raftreg.api.endpoints.overview import activity, doctor, prometheus_targets, summaries
from raftreg.api.endpoints.overview import events as event_stream
from raftreg.api.endpoints.overview import explain as reasons
from raftreg.http.body_limits import BODY_MAX, SMALL_BODY_MAX
from raftreg.model.limits import VALUE_MAX
from raftreg.structs import FrozenStruct

_DISCOVERY_BODY_MAX = 1024 * 1024
_CONFIGURATION_BODY_MAX = 1024 * 1024  # the largest value in base64
_ACL_BODY_MAX = 128 * 1024
BODY_SETTING = "http_body_max_size"
# Handlers of these paths run without a task until they have to wait (see `http.eager_tasks`). They must not enter a
# timeout or a task group before their first wait, or return a stream.
EAGER = (
    "/v1/kv/",
    "/v1/health/",
    "/v1/catalog/",
    "/v1/session/",
    "/v1/txn",
    "/v1/agent/service",
    "/v1/agent/check",
)
# See `Route.guard`.
OPEN = "open"
REGISTRY = "registry"
NAMED = "named"
_CONSUL_OPTIONS = "https://www.consul.io/docs/agent/options.html#"  # linked in Consul's error texts


class Route(FrozenStruct, frozen=True):
    """A path and its handlers, by method.

    Attributes:
        guard: How requests are authorized. OPEN needs no token. With REGISTRY, the registry checks permissions; NAMED
        also names the missing one in the error. A resource such as `agent` requires read for GET and write for other
        methods; `acl:write` always requires write. "" denies every token.
        failed_reads_carry_index: A failed GET has the X-Consul-* headers, as on Consul's indexed endpoints except kv.
        allows_options: The Allow header of a 405 includes OPTIONS.
        body_max, body_setting: The body size limit in bytes, and its name in the error text.
        filters: GET accepts `?filter`. Other routes reject it.
        by_peer: The handler for a GET with `?peer`.
        unlisted: A method that works but is omitted from the Allow header.
        unknown_token: The status code for an unknown token.
        is_consul: Paths are normalized, and the parameters for a datacenter, namespace or partition apply.
        The handlers of other routes must have their own read barrier.
    """

    path: str
    guard: str = ""
    methods: Mapping[str, Handler] = {}
    failed_reads_carry_index: bool = False
    allows_options: bool = True
    body_max: int = BODY_MAX
    body_setting: str = BODY_SETTING
    filters: bool = False
    by_peer: Handler | None = None
    unlisted: str | None = None
    unknown_token: int = 403
    is_consul: bool = True

    def __post_init__(self) -> None:
        if not isinstance(self.guard, str):
            raise TypeError("the second argument of Route is the guard; pass the handlers as methods=")

    @property
    def listed(self) -> list[str]:
        """The methods in an Allow header."""
        return [method for method in self.methods if method != self.unlisted]


def _listing_route(path: str, handler: Handler, by_peer: Handler = unsupported.no_rows) -> Route:
    """Return the route for a catalog listing, or for a listing that is always empty in raftreg."""
    return Route(
        path, REGISTRY, {"GET": handler}, failed_reads_carry_index=True, filters=True, by_peer=by_peer
    )


def _get_and_head(handler: Handler) -> Mapping[str, Handler]:
    """Return handlers for both GET and HEAD, because load balancers and health checkers use either."""
    return {"GET": handler, "HEAD": handler}


ROUTES: tuple[Route, ...] = (
    Route("/", OPEN, _get_and_head(web_ui.get_root)),
    Route("/ui", OPEN, _get_and_head(web_ui.get_root)),
    Route("/ui/{path...}", OPEN, _get_and_head(web_ui.get_page)),
    Route("/livez", OPEN, _get_and_head(status.get_livez)),
    Route("/readyz", OPEN, _get_and_head(status.get_readyz)),
    Route("/metrics", "agent", _get_and_head(node.get_prometheus)),
    Route("/v1/status/leader", OPEN, {"GET": status.get_leader}),
    Route("/v1/status/peers", OPEN, {"GET": status.get_peers}),
    Route("/v1/raftreg/openapi.json", OPEN, {"GET": openapi.get_document}),
    Route("/v1/raftreg/status", "agent", {"GET": status.get_cluster_status}),
    Route("/v1/raftreg/targets", REGISTRY, {"GET": prometheus_targets.get_targets}),
    *(
        Route(path, REGISTRY, {"POST": handler}, body_max=_DISCOVERY_BODY_MAX)
        for path, handler in xds_rest.PATHS.items()
    ),
    Route("/v1/raftreg/doctor", "operator", {"GET": doctor.get_doctor}),
    Route("/v1/raftreg/datacenters", "operator", {"GET": datacenters.get_links}),
    Route("/v1/raftreg/compact", "operator", {"POST": operator.post_compact}),
    Route("/v1/raftreg/scale-down", "operator", {"POST": operator.post_scale_down}),
    Route("/v1/raftreg/members", "operator", {"GET": members.get_members}),
    Route("/v1/raftreg/members/add", "operator", {"POST": members.post_add}),
    Route("/v1/raftreg/members/promote", "operator", {"POST": members.post_promote}),
    Route("/v1/raftreg/members/remove", "operator", {"POST": members.post_remove}),
    Route("/v1/raftreg/members/replace", "operator", {"POST": members.post_replace}),
    Route("/v1/raftreg/services", REGISTRY, {"GET": summaries.get_services}),
    Route("/v1/raftreg/maintenance", "node", {"PUT": maintenance.put_host}),
    Route("/v1/raftreg/weight", REGISTRY, {"PUT": weight.put_weight}),
    Route("/v1/raftreg/locks", REGISTRY, {"GET": summaries.get_locks}),
    Route("/v1/raftreg/sessions", REGISTRY, {"GET": summaries.get_sessions}),
    Route("/v1/raftreg/cluster", "agent", {"GET": summaries.get_cluster}),
    Route("/v1/raftreg/explain/{name...}", REGISTRY, {"GET": reasons.get_explain}),
    Route("/v1/raftreg/events", REGISTRY, {"GET": event_stream.get_events}),
    Route("/v1/raftreg/catalog", REGISTRY, {"GET": catalog_stream.get_catalog}),
    Route("/v1/raftreg/activity", REGISTRY, {"GET": activity.get_activity}),
    *(
        Route(path, REGISTRY, methods, body_max=_CONFIGURATION_BODY_MAX)
        for path, methods in configuration.PATHS.items()
    ),
    Route("/v1/agent/self", "agent", {"GET": node.get_self}),
    Route("/v1/agent/version", "agent", {"GET": status.get_version}),
    Route("/v1/agent/host", "operator", {"GET": node.get_host}),
    Route("/v1/agent/members", REGISTRY, {"GET": node.get_members}, filters=True),
    Route("/v1/agent/metrics", "agent", {"GET": node.get_metrics}),
    Route("/v1/agent/monitor", "agent", {"GET": node.get}),
    Route("/v1/agent/reload", "agent", {"PUT": node.put_reload}),
    Route("/v1/agent/leave", "agent", {"PUT": node.put_leave}),
    Route("/v1/agent/join/{address...}", "agent", {"PUT": node.put_join}),
    Route("/v1/agent/force-leave/{node...}", "operator", {"PUT": node.put_force_leave}),
    Route("/v1/agent/token/{kind...}", "agent", {"PUT": node.put_token}),
    Route("/v1/agent/services", REGISTRY, {"GET": services.get_services}, filters=True),
    Route("/v1/agent/service/{id...}", REGISTRY, {"GET": services.get_service}),
    Route("/v1/agent/service/register", NAMED, {"PUT": services.register}),
    Route("/v1/agent/service/deregister/{id...}", NAMED, {"PUT": services.deregister}),
    Route("/v1/agent/service/maintenance/{id...}", NAMED, {"PUT": maintenance.put_service}),
    Route("/v1/agent/maintenance", "node", {"PUT": maintenance.put_node}),
    Route("/v1/agent/checks", REGISTRY, {"GET": checks.get_checks}, filters=True),
    Route("/v1/agent/check/register", NAMED, {"PUT": checks.register}),
    Route("/v1/agent/check/deregister/{id...}", NAMED, {"PUT": checks.deregister}),
    Route("/v1/agent/check/pass/{id...}", NAMED, {"PUT": checks.put_pass}),
    Route("/v1/agent/check/warn/{id...}", NAMED, {"PUT": checks.put_warn}),
    Route("/v1/agent/check/fail/{id...}", NAMED, {"PUT": checks.put_fail}),
    Route("/v1/agent/check/update/{id...}", NAMED, {"PUT": checks.put_update}),
    Route("/v1/agent/health/service/id/{id...}", REGISTRY, {"GET": agent_health.get_by_id}),
    Route("/v1/agent/health/service/name/{name...}", REGISTRY, {"GET": agent_health.get_by_name}),
    Route("/v1/catalog/register", REGISTRY, {"PUT": catalog.register}),
    Route("/v1/catalog/deregister", REGISTRY, {"PUT": catalog.deregister}),
    Route("/v1/catalog/datacenters", OPEN, {"GET": catalog.get_datacenters}),
    _listing_route("/v1/catalog/nodes", catalog.get_nodes),
    _listing_route("/v1/catalog/services", catalog.get_services, unsupported.no_names),
    _listing_route("/v1/catalog/service/{name...}", catalog.get_service),
    _listing_route("/v1/catalog/connect/{name...}", catalog.get_connect),
    _listing_route("/v1/catalog/node/{node...}", catalog.get_node, unsupported.no_node),
    _listing_route(
        "/v1/catalog/node-services/{node...}", catalog.get_node_services, unsupported.no_node_services
    ),
    _listing_route("/v1/catalog/gateway-services/{name...}", unsupported.no_rows),
    _listing_route("/v1/health/node/{node...}", health.get_node),
    _listing_route("/v1/health/checks/{name...}", health.get_checks),
    _listing_route("/v1/health/state/{state...}", health.get_state),
    _listing_route("/v1/health/service/{name...}", health.get_service),
    _listing_route("/v1/health/connect/{name...}", health.get_connect),
    _listing_route("/v1/health/ingress/{name...}", unsupported.no_rows),
    _listing_route("/v1/peerings", unsupported.no_rows),
    _listing_route("/v1/exported-services", unsupported.no_rows),
    _listing_route("/v1/imported-services", unsupported.no_rows),
    Route(
        "/v1/query",
        REGISTRY,
        {"GET": prepared_queries.get_list, "POST": prepared_queries.create},
        failed_reads_carry_index=True,
        body_max=SMALL_BODY_MAX,
    ),
    Route(
        "/v1/query/{id...}",
        REGISTRY,
        {"GET": prepared_queries.get_one, "PUT": prepared_queries.put, "DELETE": prepared_queries.delete},
        body_max=SMALL_BODY_MAX,
        failed_reads_carry_index=True,
        allows_options=False,
    ),
    Route(
        "/v1/query/{id...}/execute",
        REGISTRY,
        {"GET": prepared_queries.execute},
        failed_reads_carry_index=True,
        allows_options=False,
    ),
    Route(
        "/v1/query/{id...}/explain",
        REGISTRY,
        {"GET": prepared_queries.explain},
        failed_reads_carry_index=True,
        allows_options=False,
    ),
    Route("/v1/session/create", REGISTRY, {"PUT": session.create}, body_max=SMALL_BODY_MAX),
    Route("/v1/session/destroy/{id...}", REGISTRY, {"PUT": session.destroy}),
    Route("/v1/session/renew/{id...}", REGISTRY, {"PUT": session.renew}),
    Route("/v1/session/info/{id...}", REGISTRY, {"GET": session.get_info}, failed_reads_carry_index=True),
    Route("/v1/session/list", REGISTRY, {"GET": session.get_list}, failed_reads_carry_index=True),
    Route("/v1/session/node/{node...}", REGISTRY, {"GET": session.get_node}, failed_reads_carry_index=True),
    Route(
        "/v1/txn",
        REGISTRY,
        {"PUT": txn.put},
        body_max=txn.BODY_MAX,
        body_setting=_CONSUL_OPTIONS + "txn_max_req_len",
    ),
    Route(
        "/v1/kv/{key...}",
        REGISTRY,
        {"GET": kv.get_key, "PUT": kv.put_key, "DELETE": kv.delete_key},
        body_max=VALUE_MAX,
        body_setting=_CONSUL_OPTIONS + "kv_max_value_size",
    ),
    Route(
        "/v1/event/fire/{name...}",
        REGISTRY,
        {"PUT": event.fire, "POST": event.fire},
        unlisted="POST",
        unknown_token=500,
    ),
    Route("/v1/event/list", REGISTRY, {"GET": event.get_list}),
    Route("/v1/coordinate/datacenters", REGISTRY, {"GET": coordinate.get_datacenters}),
    Route("/v1/coordinate/nodes", REGISTRY, {"GET": coordinate.get_nodes}, failed_reads_carry_index=True),
    Route(
        "/v1/coordinate/node/{node...}", REGISTRY, {"GET": coordinate.get_node}, failed_reads_carry_index=True
    ),
    Route("/v1/coordinate/update", REGISTRY, {"PUT": coordinate.put_update}, body_max=SMALL_BODY_MAX),
    Route("/v1/config", REGISTRY, {"PUT": config_entries.put}, body_max=VALUE_MAX),
    Route(
        "/v1/config/{kind...}",
        REGISTRY,
        {"GET": config_entries.get, "DELETE": config_entries.delete},
        filters=True,
    ),
    Route("/v1/operator/raft/configuration", "operator", {"GET": operator.get_raft_configuration}),
    Route("/v1/operator/raft/peer", "operator", {"DELETE": operator.delete_raft_peer}),
    Route("/v1/operator/raft/transfer-leader", "operator", {"POST": operator.post_transfer_leader}),
    Route(
        "/v1/operator/autopilot/configuration",
        "operator",
        {"GET": operator.get_autopilot, "PUT": operator.put_autopilot},
    ),
    Route("/v1/operator/autopilot/health", "operator", {"GET": operator.get_health}),
    Route("/v1/operator/autopilot/state", "operator", {"GET": operator.get_state}),
    Route("/v1/operator/usage", "operator", {"GET": operator.get_usage}),
    Route("/v1/operator/keyring", "keyring", operator.KEYRING),
    Route(
        "/v1/snapshot", "acl:write", {"GET": snapshot.get, "PUT": snapshot.put}, body_max=snapshot.BODY_MAX
    ),
    Route(
        "/v1/connect/ca/configuration",
        REGISTRY,
        {"GET": ca.get_configuration, "PUT": ca.put_configuration},
        body_max=SMALL_BODY_MAX,
    ),
    Route("/v1/connect/ca/roots", OPEN, {"GET": ca.get_roots}),
    Route("/v1/agent/connect/ca/roots", OPEN, {"GET": ca.get_roots}),
    Route("/v1/agent/connect/ca/leaf/{name...}", REGISTRY, {"GET": ca.get_leaf}),
    Route("/v1/raftreg/mesh/rotate", REGISTRY, {"POST": ca.post_rotate}, body_max=SMALL_BODY_MAX),
    Route(
        "/v1/connect/intentions",
        REGISTRY,
        when_enabled(GET=intentions.get_list, POST=intentions.post),
        filters=True,
        body_max=SMALL_BODY_MAX,
    ),
    Route(
        "/v1/connect/intentions/match",
        REGISTRY,
        when_enabled(GET=intentions.get_match),
        body_max=SMALL_BODY_MAX,
    ),
    Route(
        "/v1/connect/intentions/check",
        REGISTRY,
        when_enabled(GET=intentions.get_check),
        body_max=SMALL_BODY_MAX,
    ),
    Route(
        "/v1/connect/intentions/exact",
        REGISTRY,
        when_enabled(GET=intentions.get_exact, PUT=intentions.put_exact, DELETE=intentions.delete_exact),
        body_max=SMALL_BODY_MAX,
    ),
    Route(
        "/v1/connect/intentions/{id...}",
        REGISTRY,
        when_enabled(GET=intentions.get_by_id, PUT=intentions.put_by_id, DELETE=intentions.delete_by_id),
        body_max=SMALL_BODY_MAX,
    ),
    Route(
        "/v1/raftreg/mesh/mode/{name...}",
        REGISTRY,
        when_enabled(PUT=intentions.put_mode),
        body_max=SMALL_BODY_MAX,
    ),
    Route(
        "/v1/agent/connect/authorize",
        REGISTRY,
        when_enabled(POST=intentions.post_authorize),
        body_max=SMALL_BODY_MAX,
    ),
    Route("/v1/connect/{path...}", OPEN, unsupported.MESH),
    Route("/v1/agent/connect/{path...}", OPEN, unsupported.MESH),
    Route("/v1/discovery-chain/{name...}", OPEN, unsupported.MESH),
    *(
        Route(
            f"/v1/acl/{path}",
            guard,
            methods,
            failed_reads_carry_index=True,
            filters=True,
            body_max=_ACL_BODY_MAX,
        )
        for path, (guard, methods) in acl.PATHS.items()
    ),
    Route("/v1/raftreg/acl", OPEN, {"GET": bootstrap.get_summary}),
    Route("/v1/raftreg/acl/allowed", REGISTRY, {"GET": bootstrap.get_allowed}),
    Route("/v1/raftreg/acl/mode", OPEN, {"PUT": bootstrap.put_mode}),
    Route(
        "/v1/raftreg/acl/missing",
        REGISTRY,
        {"GET": bootstrap.get_missing, "DELETE": bootstrap.delete_missing},
    ),
)
