"""The routes of the certificate authority: its configuration, its roots, and the leaves of services."""

import asyncio
import logging
from datetime import UTC, datetime
from typing import Final, cast

from raftreg.api.context import ApiContext
from raftreg.api.registry_calls import read, read_cached, request_id, write
from raftreg.api.request_options import check_datacenter, parse_bool, parse_options
from raftreg.api.responses import empty_response, index_headers, json_response
from raftreg.api.schema.decode import ANY, BOOL, INT, STRING, Object, decode_body
from raftreg.errors import Refused
from raftreg.formats.durations import format_duration, parse_duration
from raftreg.http.message import Request, Response, remote_address
from raftreg.mesh.authority import (
    LEAF_TTL_S_MAX,
    LEAF_TTL_S_MIN,
    CaChange,
    changed_ca,
    enabled,
    retirement_s,
    roots_pem,
)
from raftreg.mesh.leaves import PLAIN_TEXT, authorized_leaf, is_private_channel, wait_for_change
from raftreg.registry import ReadOptions
from raftreg.state.commands import Ok
from raftreg.state.features.mesh_ca import CaRoot, MeshCa, MeshCaGet, MeshCaSet

log = logging.getLogger(__name__)

_ATTEMPTS: Final = 4
_DURATION_MAX: Final = 64  # characters
_WITHOUT_EFFECT: Final = (
    *("RotationPeriod", "IntermediateCertTTL", "RootCertTTL"),
    *("CSRMaxPerSecond", "CSRMaxConcurrent"),
)
_PROVIDER_CONFIG: Final = Object(
    "ConsulCAProviderConfig",
    {"LeafCertTTL": ANY, "PrivateKey": STRING, "RootCert": STRING}
    | {"PrivateKeyType": STRING, "PrivateKeyBits": INT}
    | dict.fromkeys(_WITHOUT_EFFECT, ANY),
    # The names in the configuration file of Consul's agent.
    aliases={"leaf_cert_ttl": "LeafCertTTL", "private_key": "PrivateKey", "root_cert": "RootCert"}
    | {"private_key_type": "PrivateKeyType", "private_key_bits": "PrivateKeyBits"}
    | {"rotation_period": "RotationPeriod", "root_cert_ttl": "RootCertTTL"}
    | {"intermediate_cert_ttl": "IntermediateCertTTL"},
)
_PROVIDER: Final = Object("CAConfiguration", {"Provider": STRING}, strict=False)
_CONFIGURATION: Final = Object(
    "CAConfiguration",
    {
        "Provider": STRING,
        "Config": _PROVIDER_CONFIG,
        "ForceWithoutCrossSigning": BOOL,
        **dict.fromkeys(("State", "CreateIndex", "ModifyIndex"), ANY),
    },
)


async def get_configuration(context: ApiContext, request: Request) -> Response:
    """GET /v1/connect/ca/configuration. Unlike Consul, it never returns the private key."""
    options = parse_options(context, request)
    ca = enabled((await read(context, options, MeshCaGet())).value)
    context.registry.require("operator", "write")
    body = {
        "Provider": "consul",
        "Config": {"LeafCertTTL": ca.leaf_ttl_text},
        "State": None,
        "ForceWithoutCrossSigning": False,
    }
    return json_response(body | _indexes(ca.create_index, ca.modify_index), pretty=options.pretty)


async def put_configuration(context: ApiContext, request: Request) -> Response:
    """PUT /v1/connect/ca/configuration: enable the mesh, set the lifetime of leaves, or rotate to a given key."""
    from raftreg.mesh.certificates import normalize_key

    context.registry.require("operator", "write")
    if decode_body(request.body, _PROVIDER).get("Provider", "") not in ("", "consul"):
        raise Refused(400, 'Invalid Provider. raftreg has only the built-in CA, which is "consul".')
    body = decode_body(request.body, _CONFIGURATION)
    config = cast("dict[str, object]", body.get("Config", {}))
    if config.get("RootCert"):
        raise Refused(400, "Invalid RootCert. raftreg creates its own root, so pass only PrivateKey.")
    for field, supported in (("PrivateKeyType", "ec"), ("PrivateKeyBits", 256)):
        if (config.get(field) or supported) != supported:
            raise Refused(400, f"Invalid {field}. Only EC keys on the curve P-256 are supported.")
    key_pem = str(config.get("PrivateKey", ""))
    change = CaChange(
        *_parse_leaf_ttl(config.get("LeafCertTTL")),
        key_pem and normalize_key(key_pem),
        cross_sign=not body.get("ForceWithoutCrossSigning"),
    )
    await _apply(context, request, change)
    response = empty_response()
    if ignored := [field for field in _WITHOUT_EFFECT if field in config]:
        warning = f"These settings of the CA have no effect: {' '.join(ignored)}"
        response.headers["Warning"] = f'299 raftreg "{warning}"'
        log.warning(warning)
    return response


def _parse_leaf_ttl(value: object) -> tuple[int | None, str]:
    """Return the seconds and their text. Accept a duration, or nanoseconds as Go encodes them."""
    if value is None or value == "":
        return None, ""
    text = f"{value}ns" if type(value) is int else str(value)
    try:
        ttl_s = parse_duration(text) if len(text) <= _DURATION_MAX else 0
    except ValueError:
        ttl_s = 0
    if not LEAF_TTL_S_MIN <= ttl_s <= LEAF_TTL_S_MAX:
        raise Refused(400, "Invalid LeafCertTTL. Use a duration from 30s to 720h (30 days).")
    return int(ttl_s), text if text == value else format_duration(ttl_s)


async def post_rotate(context: ApiContext, request: Request) -> Response:
    """POST /v1/raftreg/mesh/rotate: add a root with a new key. `?revoke` drops the old roots."""
    context.registry.require("operator", "write")
    if request.body.strip() not in (b"", b"{}"):
        raise Refused(400, "This route takes no body. To drop the old roots, add ?revoke.")
    await _apply(context, request, CaChange(rotate=True, revoke=_flag(request, "revoke")))
    return json_response(_roots_json(enabled(context.registry.state.mesh_ca.record)))


def _flag(request: Request, name: str) -> bool:
    value = name in request.query and parse_bool(request.query.get(name) or "true")
    if value is None:
        raise Refused(400, f"Invalid value for ?{name}. Use true or false.")
    return value


async def _apply(context: ApiContext, request: Request, change: CaChange) -> None:
    """Write the changed CA, and start over if another change came first."""
    registry = context.registry
    check_datacenter(context, request.query.get("dc"))
    for attempt in map(str, range(_ATTEMPTS)):
        ca = (await registry.read(MeshCaGet())).value
        if change.rotate and ca is None:
            raise Refused(409, "The mesh is not enabled. Run `raftreg mesh enable`.")
        # A client that repeats a rotation after a node's failure must get the first result.
        first = ca and registry.first_result(request_id(request, MeshCaSet(ca, 0), attempt))
        if isinstance(first, Ok) and first.value:
            return
        updated = changed_ca(ca, change, registry.clock, int(registry.clock.confirmed_wall()))
        if updated is ca:
            return
        command = MeshCaSet(updated, 0 if ca is None else ca.modify_index)
        if (await write(context, request, command, scope=attempt)).value:
            return
    raise Refused(409, "The CA was changed by another request at the same time. Try again.")


async def get_roots(context: ApiContext, request: Request) -> Response:
    """GET /v1/connect/ca/roots and /v1/agent/connect/ca/roots."""
    options = parse_options(context, request)
    is_pem = _flag(request, "pem")
    if options.read.index and context.registry.state.mesh_ca.record is None:
        enabled((await context.registry.read(MeshCaGet())).value)
    found, cache_headers = await read_cached(context, options, MeshCaGet())
    ca = enabled(found.value)
    if is_pem:
        response = Response(
            200, {"Content-Type": "application/pem-certificate-chain"}, roots_pem(ca).encode()
        )
    else:
        response = json_response(_roots_json(ca), pretty=options.pretty)
    response.headers.update(index_headers(options, found) | cache_headers)
    return response


def _roots_json(ca: MeshCa) -> dict[str, object]:
    roots = [_root_json(ca, root) for root in ca.roots]
    return {"ActiveRootID": roots[0]["ID"], "TrustDomain": ca.trust_domain, "Roots": roots}


def _root_json(ca: MeshCa, root: CaRoot) -> dict[str, object]:
    from raftreg.mesh.certificates import describe_root

    details = describe_root(root.pem)
    is_active = root is ca.roots[0]
    return {
        "ID": details.id,
        "Name": "Consul CA Root Cert",
        "SerialNumber": details.serial,
        "SigningKeyID": details.key_id,
        "ExternalTrustDomain": ca.trust_domain.removesuffix(".consul"),
        "NotBefore": _time(details.not_before_s),
        "NotAfter": _time(details.not_after_s),
        "RootCert": root.pem,
        "IntermediateCerts": [root.cross_signed_pem] if root.cross_signed_pem else None,
        "Active": is_active,
        "PrivateKeyType": "ec",
        "PrivateKeyBits": 256,
        **_indexes(ca.create_index, ca.modify_index),
        **({} if is_active else {"TrustedUntil": _time(retirement_s(root))}),
    }


async def get_leaf(context: ApiContext, request: Request) -> Response:
    """GET /v1/agent/connect/ca/leaf/NAME. The read is never stale, since the response holds a private key."""
    registry = context.registry
    options = parse_options(context, request)
    check_datacenter(context, options.datacenter)
    mode = options.read.mode
    fresh = ReadOptions("default" if mode == "stale" else mode, min_index=options.read.min_index)
    if not is_private_request(request):
        enabled((await registry.read(MeshCaGet(), fresh)).value)
        raise Refused(403, PLAIN_TEXT)
    loop = asyncio.get_running_loop()
    deadline = loop.time() + options.read.wait_s
    leaf = await authorized_leaf(registry, request.rest, fresh)
    # The client's index may be ahead, if it comes from a node with a faster clock or from another cluster.
    first_index = leaf.index
    while (
        leaf.index == first_index <= options.read.index and loop.time() < deadline and not registry.stopping
    ):
        await wait_for_change(registry, leaf, deadline - loop.time())
        leaf = await authorized_leaf(registry, request.rest, fresh)
    body = {
        "SerialNumber": leaf.serial,
        "CertPEM": leaf.cert_pem,
        "PrivateKeyPEM": leaf.key_pem,
        "Service": leaf.service,
        "ServiceURI": leaf.uri,
        "ValidAfter": _time(leaf.valid_after_s),
        "ValidBefore": _time(leaf.valid_before_s),
    }
    response = json_response(body | _indexes(leaf.index, leaf.index), pretty=options.pretty)
    response.headers["X-Consul-Index"] = str(leaf.index)
    response.headers["X-Consul-KnownLeader"] = "true"
    response.headers["X-Consul-LastContact"] = "0"
    response.headers["Cache-Control"] = "no-store"
    return response


def is_private_request(request: Request) -> bool:
    """Return whether the response is encrypted wherever it leaves a machine. A proxy must say that it uses HTTPS."""
    connection = request.connection
    headers = request.headers
    if connection is None:
        return True
    if request.is_proxied or "X-Forwarded-For" in headers or "Forwarded" in headers:
        schemes = headers.get("X-Forwarded-Proto", "").lower().replace(" ", "").split(",")
        if set(schemes) != {"https"}:
            return False
    own = connection.get_extra_info("sockname")
    is_tls = connection.get_extra_info("sslcontext") is not None
    return is_private_channel(is_tls, remote_address(connection), own[0] if isinstance(own, tuple) else None)


def is_open_to_anyone(context: ApiContext) -> bool:
    """Return whether the mesh is enabled, and a client without a token gets the leaf of some service."""
    access = context.access
    if context.registry.state.mesh_ca.record is None:
        return False
    if access is None or access.mode != "deny":
        return True
    try:
        return "service" in access.enter("", "").caller.rights.writes_some
    except Refused:
        # The node's default token was deleted.
        return False


def _indexes(created: int, modified: int) -> dict[str, object]:
    return {"CreateIndex": created, "ModifyIndex": modified}


def _time(unix_s: int) -> str:
    return datetime.fromtimestamp(unix_s, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
