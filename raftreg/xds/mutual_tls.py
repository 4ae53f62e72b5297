"""Builders for the mutual TLS parts of Envoy's API: TLS contexts, the inbound listener and its rules, and secrets."""

from collections.abc import Iterable, Sequence
from itertools import product
from typing import Final, NamedTuple

from raftreg.formats.addresses import LOOPBACK, Address
from raftreg.mesh.names import spiffe_id
from raftreg.xds import consul_proxy, envoy
from raftreg.xds.envoy import SOURCES, Action, Json, Source, typed

# Names of the secrets.
LEAF = "leaf"
ROOTS = "roots"
INBOUND: Final = "inbound"  # name of the listener for callers, and of its route configuration
SERVER_LISTENER: Final = "inbound/"  # followed by the address on which a gRPC server listens
CERTIFICATE_PROVIDER: Final = "raftreg"  # its name in the bootstrap of gRPC programs
# The clusters of the program, in the sidecar's bootstrap. No service's cluster has a colon in its name.
_HTTP1 = "local:http1"
_HTTP2 = "local:http2"
_RBAC: Final = "envoy.filters.http.rbac"
# Marks the 503 of a sidecar that could not connect to its program, so that the caller tries another instance.
_UNDELIVERED: Final = "x-raftreg-undelivered"
_UNDELIVERED_REPLY: Final[Json] = {
    "filter": {"response_flag_filter": {"flags": ["UF"]}},
    "headers_to_add": [{"header": {"key": _UNDELIVERED, "value": "true"}}],
}
# WSGI, CGI and PHP give these headers the same name as x-forwarded-client-cert, which Envoy itself replaces.
_FORGED_HEADERS: Final = tuple(
    f"x{a}forwarded{b}client{c}cert" for a, b, c in product("-_.", repeat=3) if a + b + c != "---"
)
# Without a limit, a peer without a certificate could hold connections for ever.
_HANDSHAKE_TIMEOUT: Final = "10s"
_CALLER: Final = "%DOWNSTREAM_PEER_URI_SAN% (%DOWNSTREAM_REMOTE_ADDRESS%)"
# A poll that is held by a frozen node delays a new intention until it times out. Health checks do not bound that
# delay, because Envoy polls unhealthy nodes too while most are unhealthy, as during an election.
_RULE_SOURCES: Final = {**SOURCES, "rest": envoy.rest_source("4s")}
_WITHOUT_ALPN: Final = "inbound without ALPN"  # name of a filter chain


class InboundRules(NamedTuple):
    """Who may call a service: `sources`, or with `allows_others` everyone else. `prefix` precedes a name in an ID."""

    prefix: str
    sources: tuple[str, ...]
    allows_others: bool
    speaks_http2: bool
    is_enforcing: bool = True


def id_prefix(trust_domain: str, datacenter: str) -> str:
    return spiffe_id(trust_domain, datacenter, "")


def _exact(service_id: str) -> Json:
    # As in the catalog, a token for `web` also covers `Web`.
    return {"exact": service_id, "ignore_case": True}


def _tls_socket(
    context: str, source: Source, peers: Sequence[Json], alpn: Sequence[str] = (), **fields: object
) -> Json:
    """Return a transport socket that presents the leaf, and accepts the peers whose ID matches one of `peers`."""
    common: Json
    if source == "grpc":
        provider = {"instance_name": CERTIFICATE_PROVIDER}
        validation = {"ca_certificate_provider_instance": provider, "match_subject_alt_names": peers}
        common = {"tls_certificate_provider_instance": provider, "validation_context": validation}
    else:
        names = [{"san_type": "URI", "matcher": peer} for peer in peers]
        common = {
            # As a client, Envoy would stop at TLS 1.2, which sends both certificates unencrypted.
            "tls_params": {"tls_maximum_protocol_version": "TLSv1_3"},
            "tls_certificate_sds_secret_configs": [{"name": LEAF, "sds_config": SOURCES[source]}],
            "combined_validation_context": {
                "default_validation_context": {"match_typed_subject_alt_names": names},
                "validation_context_sds_secret_config": {"name": ROOTS, "sds_config": SOURCES[source]},
            },
        }
        if alpn:
            common["alpn_protocols"] = list(alpn)
    config = typed(f"transport_sockets.tls.v3.{context}TlsContext", common_tls_context=common, **fields)
    return {"name": "envoy.transport_sockets.tls", "typed_config": config}


def endpoint_metadata(service: str) -> Json:
    """Return the mark of an endpoint that needs TLS."""
    return {"filter_metadata": {"envoy.transport_socket_match": {"tls": True, "service": service.lower()}}}


def upstream_fields(source: Source, peers: Sequence[str]) -> Json:
    """Return the TLS fields of a cluster. `peers` are the IDs of its service, and then of its failover targets."""
    if source == "grpc":
        return {"transport_socket": _tls_socket("Upstream", source, list(map(_exact, peers)))}
    # The last match covers all marked endpoints, so one that arrives before its cluster never gets plain text.
    matches: list[tuple[Json, str]] = [({"service": peer.rpartition("/")[2]}, peer) for peer in peers[1:]]
    matches.append(({"tls": True}, peers[0]))
    return {
        "transport_socket_matches": [
            {
                "name": peer.rpartition("/")[2],
                "match": match,
                "transport_socket": _tls_socket("Upstream", source, [_exact(peer)]),
            }
            for match, peer in matches
        ]
    }


def outbound_listener(address: Address, source: Source) -> Json:
    """Return the listener for the requests of a program with an identity."""
    # Envoy adds these to the retry policy of each route, and does not forward them.
    retry = {"x-envoy-retry-on": "retriable-headers", "x-envoy-retriable-header-names": _UNDELIVERED}
    headers = envoy.header_filter(
        request_mutations=[
            {"append": {"header": {"key": key, "value": text}}} for key, text in retry.items()
        ],
        # A program that passed the mark on would have its own requests repeated.
        response_mutations=[{"remove": _UNDELIVERED}],
    )
    # Two sidecars that shared a port would send each other's requests with the wrong identity.
    return envoy.listener(address, source, [headers]) | {"enable_reuse_port": False}


def inbound_listener(
    name: str, address: Address, source: Source, trust_domain: str, *, detects_consul_proxy: bool
) -> Json:
    """Return the listener for callers. It denies all requests, unless its routes have other rules."""
    listener: Json = {
        "name": name,
        "address": envoy.address_json(address),
        "traffic_direction": "INBOUND",
        "enable_reuse_port": False,
    }
    if source == "grpc":
        # gRPC servers cannot match names in the handshake. The rules contain the trust domain too.
        socket = _tls_socket("Downstream", source, [], require_client_certificate=True)
        chain = {"name": INBOUND, "filters": [_inbound_manager(source)], "transport_socket": socket}
        return listener | {"filter_chains": [chain]}
    usual = _inbound_chain(INBOUND, source, trust_domain, alpn=("h2", "http/1.1"))
    if not detects_consul_proxy:
        return listener | {"filter_chains": [usual]}
    return listener | {
        "listener_filters": consul_proxy.listener_filters(),
        "listener_filters_timeout": _HANDSHAKE_TIMEOUT,
        "filter_chains": [usual, _inbound_chain(_WITHOUT_ALPN, source, trust_domain, alpn=())],
        "filter_chain_matcher": consul_proxy.chain_matcher(for_proxy=_WITHOUT_ALPN, for_others=INBOUND),
    }


def _inbound_chain(name: str, source: Source, trust_domain: str, alpn: Sequence[str]) -> Json:
    # A resumed session would skip the check of the caller's certificate.
    socket = _tls_socket(
        "Downstream",
        source,
        [{"prefix": f"spiffe://{trust_domain}/"}],
        alpn=alpn,
        require_client_certificate=True,
        disable_stateless_session_resumption=True,
        disable_stateful_session_resumption=True,
    )
    return {
        "name": name,
        "filters": [_inbound_manager(source)],
        "transport_socket": socket,
        "transport_socket_connect_timeout": _HANDSHAKE_TIMEOUT,
    }


def _inbound_manager(source: Source) -> Json:
    deny_all = typed("filters.http.rbac.v3.RBAC", rules={"action": "ALLOW"})
    manager = typed(
        envoy.MANAGER,
        stat_prefix=INBOUND,
        rds={"route_config_name": INBOUND, "config_source": _RULE_SOURCES[source]},
        http_filters=[{"name": _RBAC, "typed_config": deny_all}, envoy.ROUTER],
    )
    if source != "grpc":
        manager |= {
            "http_protocol_options": envoy.HTTP1_OPTIONS,
            "upgrade_configs": [{"upgrade_type": "websocket"}],
            # WebSockets to a service whose protocol is HTTP/2 arrive as CONNECT requests (RFC 8441).
            "http2_protocol_options": {"allow_connect": True},
            "stream_idle_timeout": "0s",
            "forward_client_cert_details": "SANITIZE_SET",
            "set_current_client_cert_details": {"uri": True},
            "access_log": [
                _denial_log("enforced_engine_result", f"denied a request from {_CALLER}"),
                _denial_log("shadow_engine_result", f"audit mode: would deny a request from {_CALLER}"),
            ],
            "local_reply_config": {"mappers": [_UNDELIVERED_REPLY]},
        }
    return {"name": "envoy.filters.network.http_connection_manager", "typed_config": manager}


def _denial_log(result_key: str, message: str) -> Json:
    result = {"filter": _RBAC, "path": [{"key": result_key}], "value": {"string_match": {"exact": "denied"}}}
    text = {"text_format_source": {"inline_string": f"[%START_TIME%] {message}\n"}}
    return {
        "name": "envoy.access_loggers.stderr",
        "filter": {"metadata_filter": {"matcher": result, "match_if_key_not_found": False}},
        "typed_config": typed("access_loggers.stream.v3.StderrAccessLog", log_format=text),
    }


def _allow_only(principals: Sequence[Json]) -> Json:
    policy = {"permissions": [{"any": True}], "principals": principals}
    return {"action": "ALLOW", "policies": {"intentions": policy} if principals else {}}


def inbound_routes(rules: InboundRules, source: Source) -> Json:
    """Return the route configuration of the inbound listener. Changes to it close no connection."""
    anyone: Json = {"authenticated": {"principal_name": {"prefix": rules.prefix}}}
    names: list[Json] = [
        {"authenticated": {"principal_name": _exact(rules.prefix + name)}} for name in rules.sources
    ]
    allowed: Sequence[Json] = names
    if rules.allows_others:
        allowed = [
            {"and_ids": {"ids": [anyone, {"not_id": {"or_ids": {"ids": names}}}]}} if names else anyone
        ]
    # gRPC ignores shadow rules, and a server that cannot log a call must not let it through.
    if rules.is_enforcing or source == "grpc":
        rbac = {"rules": _allow_only(allowed)}
    else:
        rbac = {"rules": _allow_only([anyone]), "shadow_rules": _allow_only(allowed)}
    override = typed("filters.http.rbac.v3.RBACPerRoute", rbac=rbac)
    routes = [{"match": {"prefix": "/"}, "non_forwarding_action": {}}]
    host = {
        "name": INBOUND,
        "domains": [envoy.WILDCARD],
        "routes": routes if source == "grpc" else list(_program_routes(rules.speaks_http2)),
        "typed_per_filter_config": {_RBAC: override},
    }
    removals = {} if source == "grpc" else {"request_headers_to_remove": _FORGED_HEADERS}
    return {"name": INBOUND, "virtual_hosts": [host], **removals}


def _program_routes(speaks_http2: bool) -> Iterable[Json]:
    """Yield the routes to the program. The caller's protocol cannot decide, because proxies negotiate HTTP/2."""
    matches: tuple[tuple[Json, str], ...] = (
        ({"headers": [{"name": "upgrade", "present_match": True}]}, _HTTP1),
        ({"grpc": {}}, _HTTP2),
        ({}, _HTTP2 if speaks_http2 else _HTTP1),
    )
    for match, cluster in matches:
        yield from envoy.routes_of(Action({"prefix": "/", **match}, ((cluster, 1),)))


def program_clusters(port: int) -> list[Json]:
    """Return the static clusters through which a sidecar reaches its program."""
    found = []
    for name in (_HTTP1, _HTTP2):
        endpoints = envoy.assignment(name, {Address(LOOPBACK, port): 1}, "")
        cluster = envoy.cluster(name, "rest", endpoints, envoy.ClusterOptions(speaks_http2=name == _HTTP2))
        del cluster["outlier_detection"], cluster["dns_lookup_family"]
        found.append(cluster | {"type": "STATIC"})
    return found


def leaf_secret(chain: str, key: str) -> Json:
    certificate = {"certificate_chain": {"inline_string": chain}, "private_key": {"inline_string": key}}
    return {"name": LEAF, "tls_certificate": certificate}


def roots_secret(roots: str) -> Json:
    return {"name": ROOTS, "validation_context": {"trusted_ca": {"inline_string": roots}}}
