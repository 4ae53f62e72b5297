"""Bootstrap configurations for Envoy sidecars and proxyless gRPC clients."""

from collections.abc import Collection, Sequence
from ipaddress import ip_address
from pathlib import PurePath
from typing import Final

from raftreg.formats.addresses import Address
from raftreg.structs import FrozenStruct
from raftreg.xds import envoy, mutual_tls
from raftreg.xds.envoy import Json, address_json, typed

# The names of the secrets with which Envoy connects to the nodes.
TOKEN: Final = "token"
NODE_CA: Final = "node-ca"
CLIENT_CERTIFICATE: Final = "client-certificate"
# Envoy's default would let a sidecar miss updates for up to 30 s after an outage.
_RECONNECTS: Final = {"retry_back_off": {"base_interval": "0.5s", "max_interval": "3s"}}
PROBE_INTERVAL: Final = "2s"  # interval of Envoy's health checks and keepalive pings to the nodes
# Envoy's default of 100 is too small for a regex that matches a UUID.
_RUNTIME: Final = {"re2.max_program_size.error_level": envoy.PROGRAM_SIZE_MAX}
_CERTIFICATE_REFRESH: Final = "2s"


class SidecarIdentity(FrozenStruct, frozen=True):
    """The service that a sidecar stands for. It accepts callers at `inbound`, and forwards them to `app_port`."""

    service: str
    inbound: Address | None = None
    app_port: int = 0


class ClientTlsFiles(FrozenStruct, frozen=True):
    """A client's TLS settings for connecting to the nodes. All fields but `names` are file paths."""

    ca_file: str
    names: Sequence[str]  # a node's certificate must have one of these as a SAN
    certificate: str | None = None
    key: str | None = None


def sidecar(
    name: str,
    listen: Address,
    admin: Address | PurePath,
    nodes: Collection[Address],
    *,
    trust: ClientTlsFiles | None = None,
    token: Json | None = None,
    by_grpc: bool = False,
    identity: SidecarIdentity | None = None,
    secrets: PurePath | None = None,
) -> Json:
    """Return the bootstrap configuration of an Envoy sidecar that routes to the registry's services.

    `name` is the xDS node id. `nodes` are the HTTP API addresses, or the xDS addresses with `by_grpc`. `trust` enables
    TLS. `token` is where Envoy reads the ACL token: {"filename": NAME} or {"environment_variable": NAME}.
    With `secrets`, Envoy follows each `secret_file` in that directory instead of reading the original files once.
    """
    source = envoy.SOURCES["ads" if by_grpc else "rest"]
    dynamic: Json = {"cds_config": source, "lds_config": source}
    if by_grpc:
        dynamic["ads_config"] = {
            "api_type": "GRPC",
            "transport_api_version": "V3",
            "set_node_on_first_message_only": True,
            "grpc_services": [{"envoy_grpc": {"cluster_name": envoy.REGISTRY, "retry_policy": _RECONNECTS}}],
        }
    static: Json = {}
    filters = []
    if token and secrets is not None and "filename" in token:
        filters.append(_token_filter(_followed_secret(secrets, TOKEN)))
    elif token:
        filters.append(_token_filter({"name": TOKEN}))
        static["secrets"] = [{"name": TOKEN, "generic_secret": {"secret": token}}]
    if identity is not None and not by_grpc:
        filters.append(_NOT_FORWARDED_FILTER)
    tls = None if trust is None else _tls(trust, secrets)
    clusters = [_registry(nodes, tls, filters, by_grpc=by_grpc)]
    metadata = {"listen": str(listen)}
    if identity is not None:
        metadata["service"] = identity.service
        if identity.inbound is not None:
            metadata["inbound"] = str(identity.inbound)
            clusters += mutual_tls.program_clusters(identity.app_port)
    static["clusters"] = clusters
    admin_address = {"pipe": {"path": str(admin)}} if isinstance(admin, PurePath) else address_json(admin)
    return {
        "node": {"id": name, "cluster": "raftreg", "metadata": metadata},
        "admin": {"address": admin_address},
        "layered_runtime": {"layers": [{"name": "raftreg", "static_layer": _RUNTIME}]},
        "dynamic_resources": dynamic,
        "static_resources": static,
    }


def secret_file(directory: PurePath, name: str) -> PurePath:
    return directory / f"{name}.json"


def _followed_secret(directory: PurePath, name: str) -> Json:
    source = {"resource_api_version": "V3", "path_config_source": {"path": str(secret_file(directory, name))}}
    return {"name": name, "sds_config": source}


def _token_filter(secret: Json) -> Json:
    header = typed("http.injected_credentials.generic.v3.Generic", credential=secret, header="X-Consul-Token")
    return {
        "name": "envoy.filters.http.credential_injector",
        "typed_config": typed(
            "filters.http.credential_injector.v3.CredentialInjector",
            overwrite=True,
            credential={"name": "envoy.http.injected_credentials.generic", "typed_config": header},
        ),
    }


# Envoy adds this header to its own requests. A node would take it for a plain-text proxy, and send no private key.
_NOT_FORWARDED_FILTER: Final[Json] = envoy.header_filter(request_mutations=[{"remove": "x-forwarded-for"}])
_CODEC_FILTER: Final[Json] = {
    "name": "envoy.filters.http.upstream_codec",
    "typed_config": typed("filters.http.upstream_codec.v3.UpstreamCodec"),
}


def _registry(
    nodes: Collection[Address], tls: Json | None, filters: Sequence[Json], *, by_grpc: bool
) -> Json:
    """Return the Envoy cluster of the registry's nodes. Envoy avoids nodes that are not ready."""
    cluster: Json = {
        "name": envoy.REGISTRY,
        "type": "STATIC" if all(envoy.is_ip(node.host) for node in nodes) else "STRICT_DNS",
        "connect_timeout": envoy.duration(envoy.CONNECT_TIMEOUT_S),
        "load_assignment": envoy.assignment(envoy.REGISTRY, dict.fromkeys(nodes, 1), ""),
    }
    if cluster["type"] == "STRICT_DNS":
        cluster["dns_lookup_family"] = envoy.DNS_FAMILY
    pings = {"connection_keepalive": {"interval": PROBE_INTERVAL, "timeout": "1s"}}
    protocol: Json = {"http2_protocol_options": pings} if by_grpc else {"http_protocol_options": {}}
    options = typed("upstreams.http.v3.HttpProtocolOptions", explicit_http_config=protocol)
    if filters:
        options["http_filters"] = (*filters, _CODEC_FILTER)
    cluster["typed_extension_protocol_options"] = {envoy.HTTP2_OPTIONS: options}
    if not by_grpc:
        cluster["close_connections_on_host_health_failure"] = True
        cluster["health_checks"] = [
            {
                "interval": PROBE_INTERVAL,
                "no_traffic_interval": PROBE_INTERVAL,
                "timeout": PROBE_INTERVAL,
                "healthy_threshold": 1,
                "unhealthy_threshold": 2,
                "http_health_check": {"path": "/readyz"},
            }
        ]
    if tls is not None:
        cluster["transport_socket"] = {
            "name": "envoy.transport_sockets.tls",
            "typed_config": typed("transport_sockets.tls.v3.UpstreamTlsContext", common_tls_context=tls),
        }
    return cluster


def _tls(trust: ClientTlsFiles, secrets: PurePath | None) -> Json:
    names = [
        {"san_type": "IP_ADDRESS" if envoy.is_ip(name) else "DNS", "matcher": {"exact": name}}
        for name in trust.names
    ]
    if secrets is not None:
        validation = {
            "default_validation_context": {"match_typed_subject_alt_names": names},
            "validation_context_sds_secret_config": _followed_secret(secrets, NODE_CA),
        }
        certificates = [_followed_secret(secrets, CLIENT_CERTIFICATE)] if trust.certificate else []
        return {"combined_validation_context": validation, "tls_certificate_sds_secret_configs": certificates}
    checked = {"trusted_ca": {"filename": trust.ca_file}, "match_typed_subject_alt_names": names}
    if trust.certificate is None:
        return {"validation_context": checked}
    settings = {
        "certificate_chain": {"filename": trust.certificate},
        "private_key": {"filename": trust.key or trust.certificate},
    }
    return {"validation_context": checked, "tls_certificates": [settings]}


def grpc_client(
    name: str,
    nodes: Sequence[Address],
    *,
    trust: ClientTlsFiles | None = None,
    token: str = "",
    service: str = "",
    certificates: str = "",
) -> Json:
    """Return the bootstrap configuration of proxyless gRPC clients, which resolve xds:///NAME.

    `nodes` are xDS addresses. A client that has all its resources stays with its first server even if that is down
    (gRFC A71), so failover needs a first server with several addresses. A host name provides that in all languages. For
    IP addresses the first server is a list of all of them, which Go and Java cannot parse and no certificate matches.
    With `service`, the program has that identity, and `certificates` is the directory of `raftreg mesh certs`.
    """
    servers = [str(node) for node in nodes]
    for version in (4, 6):
        if trust is None and len(nodes) > 1 and all(_version_of(node.host) == version for node in nodes):
            servers.insert(0, f"ipv{version}:{','.join(map(str, nodes))}")
    channel = {"type": "insecure"} if trust is None else {"type": "tls", "config": _grpc_tls(trust)}
    features = {"channel_creds": [channel], "server_features": ["xds_v3"]}
    metadata = {key: value for key, value in (("token", token), ("service", service)) if value}
    node: Json = {"id": name, "metadata": metadata} if metadata else {"id": name}
    document: Json = {"xds_servers": [{"server_uri": uri, **features} for uri in servers], "node": node}
    if service:
        files = {
            "certificate_file": str(PurePath(certificates, "cert.pem")),
            "private_key_file": str(PurePath(certificates, "key.pem")),
            "ca_certificate_file": str(PurePath(certificates, "ca.pem")),
            "refresh_interval": _CERTIFICATE_REFRESH,
        }
        provider = {"plugin_name": "file_watcher", "config": files}
        document["certificate_providers"] = {mutual_tls.CERTIFICATE_PROVIDER: provider}
        document["server_listener_resource_name_template"] = mutual_tls.SERVER_LISTENER + "%s"
    return document


def _grpc_tls(trust: ClientTlsFiles) -> Json:
    files: Json = {"ca_certificate_file": trust.ca_file}
    if trust.certificate is not None:
        files |= {"certificate_file": trust.certificate, "private_key_file": trust.key or trust.certificate}
    return files


def _version_of(host: str) -> int:
    return ip_address(host).version if envoy.is_ip(host) else 0
