"""Parses the configuration of a `jwt` auth method, with Consul's field names and error texts."""

from collections.abc import Iterable, Mapping
from typing import Any, Final
from urllib.parse import urlsplit

from raftreg.api.schema.decode import ANY, DURATION, STRING, STRING_MAP, STRINGS, Object, decode_parsed
from raftreg.errors import Refused
from raftreg.formats.json_text import DecodeError
from raftreg.structs import FrozenStruct

ALGORITHMS: Final = (
    *("RS256", "RS384", "RS512", "ES256", "ES384", "ES512", "PS256", "PS384", "PS512", "EdDSA"),
)
_LEEWAY_S: Final = 150.0
_SKEW_S: Final = 60.0
# Each URL field, and the field with its CA certificate.
_KEY_URL_FIELDS: Final = {"JWKSURL": "JWKSCACert", "OIDCDiscoveryURL": "OIDCDiscoveryCACert"}
_OIDC_LOGIN_FIELDS: Final = (
    *("OIDCClientID", "OIDCClientSecret", "OIDCScopes", "OIDCACRValues", "AllowedRedirectURIs"),
    *("OIDCClientAssertion", "OIDCClientUsePKCE", "VerboseOIDCLogging"),
)
_CONFIG: Final = Object(
    "Config",
    {
        "JWTValidationPubKeys": STRINGS,
        "JWTSupportedAlgs": STRINGS,
        "BoundIssuer": STRING,
        "BoundAudiences": STRINGS,
        "ClaimMappings": STRING_MAP,
        "ListClaimMappings": STRING_MAP,
        "ExpirationLeeway": DURATION,
        "NotBeforeLeeway": DURATION,
        "ClockSkewLeeway": DURATION,
        **dict.fromkeys((*_KEY_URL_FIELDS, *_KEY_URL_FIELDS.values(), *_OIDC_LOGIN_FIELDS), ANY),
    },
)
# Consul's other auth method types, and why they are not supported.
_UNSUPPORTED_TYPES: Final = {
    "kubernetes": "calls the Kubernetes API at each login",
    "oidc": "calls an OIDC provider at each login",
    "aws-iam": "calls AWS at each login",
}
_USE_JWT: Final = (
    "raftreg does not support that: use the type jwt, with the keys of the issuer in JWKSURL, OIDCDiscoveryURL or "
    "JWTValidationPubKeys"
)


class KeySource(FrozenStruct, frozen=True):
    """The location of an issuer's keys. `ca` is the CA certificate in PEM, or "" for the system's trust store."""

    url: str
    ca: str
    is_discovery: bool


class JwtConfig(FrozenStruct, frozen=True):
    """How JWTs are validated, and how their claims are mapped to names."""

    keys: tuple[str, ...]  # PEM
    algorithms: tuple[str, ...]
    issuer: str
    audiences: tuple[str, ...]
    values: Mapping[str, str]  # claim -> name
    lists: Mapping[str, str]  # list claim -> name
    expiration_leeway_s: float
    not_before_leeway_s: float
    skew_s: float
    source: KeySource | None = None  # alternative to `keys`


def check_type(given: str) -> None:
    """Raise Refused for any auth method type other than `jwt`."""
    if given in _UNSUPPORTED_TYPES:
        message = f'Invalid Auth Method: the type "{given}" {_UNSUPPORTED_TYPES[given]}, and {_USE_JWT}'
        raise Refused(501, message)
    if given != "jwt":
        raise Refused(500, "Invalid Auth Method: Type should be one of: [jwt]")


def parse_config(config: Mapping[str, object]) -> JwtConfig:
    """Parse an auth method's Config. Raises Refused if it is invalid."""
    lists = {name.lower() for name, shape in _CONFIG.fields.items() if shape is STRINGS}
    # Some tools send a list with one element as a plain string.
    whole = {
        name: [value] if isinstance(value, str) and name.lower() in lists else value
        for name, value in config.items()
    }
    try:
        fields: dict[str, Any] = decode_parsed(whole, _CONFIG)
    except DecodeError as error:
        raise _invalid(f"error decoding config: {error}") from None
    for name in _OIDC_LOGIN_FIELDS:
        if fields.get(name):
            raise Refused(501, f"Invalid Auth Method: {name} is for logins by a browser, and {_USE_JWT}")
    if sum(bool(fields.get(name)) for name in ("JWTValidationPubKeys", *_KEY_URL_FIELDS)) != 1:
        names = "'JWTValidationPubKeys', 'JWKSURL', or 'OIDCDiscoveryURL'"
        raise _invalid(f'exactly one of {names} must be set for type "jwt"')
    algorithms = fields.get("JWTSupportedAlgs", ())
    for one in algorithms:
        if one not in ALGORITHMS:
            raise _invalid(f"Invalid supported algorithm: {one}")
    for name in ("ClaimMappings", "ListClaimMappings"):
        duplicate = _duplicate(fields.get(name, {}).values())
        if duplicate is not None:
            raise _invalid(f'{name} contains multiple mappings for key "{duplicate}"')
    return JwtConfig(
        keys=tuple(fields.get("JWTValidationPubKeys", ())),
        algorithms=tuple(algorithms) or ALGORITHMS,
        issuer=fields.get("BoundIssuer", ""),
        audiences=tuple(fields.get("BoundAudiences", ())),
        values=fields.get("ClaimMappings", {}),
        lists=fields.get("ListClaimMappings", {}),
        expiration_leeway_s=_leeway(fields, "ExpirationLeeway", _LEEWAY_S),
        not_before_leeway_s=_leeway(fields, "NotBeforeLeeway", _LEEWAY_S),
        skew_s=_leeway(fields, "ClockSkewLeeway", _SKEW_S),
        source=_source(fields),
    )


def _source(fields: Mapping[str, Any]) -> KeySource | None:
    for name, ca_name in _KEY_URL_FIELDS.items():
        url = fields.get(name)
        ca = fields.get(ca_name) or ""
        if url:
            if not _is_url(url):
                raise _invalid(f"{name} must be a URL that begins with https:// or http://")
            if not isinstance(ca, str):
                raise _invalid(f"{ca_name} must be a string with certificates in PEM")
            return KeySource(url, ca, is_discovery=name == "OIDCDiscoveryURL")
    return None


def _is_url(url: object) -> bool:
    if not isinstance(url, str) or not url.isprintable():
        return False
    try:
        parts = urlsplit(url)
        return parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False


def _invalid(text: str) -> Refused:
    return Refused(500, f"Invalid Auth Method: {text}")


def _duplicate(names: Iterable[str]) -> str | None:
    seen: set[str] = set()
    for name in names:
        if name in seen:
            return name
        seen.add(name)
    return None


def _leeway(fields: Mapping[str, Any], name: str, default_s: float) -> float:
    """Return a leeway in seconds. 0 selects the default, and a negative value disables it."""
    return max(0.0, fields.get(name, 0.0) or default_s)
