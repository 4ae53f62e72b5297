"""The configuration of an auth method of the type jwt, with the fields and errors of Consul's."""

from collections.abc import Iterable, Mapping
from typing import Any, Final
from urllib.parse import urlsplit

from raftreg.api.schema.decode import ANY, DURATION, STRING, STRING_MAP, STRINGS, Object, decode_parsed
from raftreg.api.schema.json_text import DecodeError
from raftreg.errors import Refused
from raftreg.structs import FrozenStruct

ALGORITHMS: Final = (
    *("RS256", "RS384", "RS512", "ES256", "ES384", "ES512", "PS256", "PS384", "PS512", "EdDSA"),
)
_LEEWAY_S: Final = 150.0
_SKEW_S: Final = 60.0
# The fields with a URL, and those with the CA for it.
_REMOTE: Final = {"JWKSURL": "JWKSCACert", "OIDCDiscoveryURL": "OIDCDiscoveryCACert"}
_BY_BROWSER: Final = (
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
        **dict.fromkeys((*_REMOTE, *_REMOTE.values(), *_BY_BROWSER), ANY),
    },
)
# Types that Consul has, and what to use instead.
_TYPES: Final = {
    "kubernetes": "asks the API of Kubernetes at each login",
    "oidc": "asks an OIDC provider at each login",
    "aws-iam": "asks AWS at each login",
}
_INSTEAD: Final = (
    "raftreg does not support that: use the type jwt, with the keys of the issuer in JWKSURL, OIDCDiscoveryURL or "
    "JWTValidationPubKeys"
)


class KeySource(FrozenStruct, frozen=True):
    """Where the keys of an issuer are. `ca` is the PEM text to trust there, or "" for the system's CAs."""

    url: str
    ca: str
    is_discovery: bool


class JwtConfig(FrozenStruct, frozen=True):
    """How a JWT is checked, and which claims get a name."""

    keys: tuple[str, ...]  # PEM
    algorithms: tuple[str, ...]
    issuer: str
    audiences: tuple[str, ...]
    values: Mapping[str, str]  # claim -> name
    lists: Mapping[str, str]  # claim with a list -> name
    expiration_leeway_s: float
    not_before_leeway_s: float
    skew_s: float
    source: KeySource | None = None  # in place of `keys`


def check_type(given: str) -> None:
    """Raise Refused for any type but jwt."""
    if given in _TYPES:
        raise Refused(501, f'Invalid Auth Method: the type "{given}" {_TYPES[given]}, and {_INSTEAD}')
    if given != "jwt":
        raise Refused(500, "Invalid Auth Method: Type should be one of: [jwt]")


def parse_config(config: Mapping[str, object]) -> JwtConfig:
    """Return the configuration. Raises Refused for mistakes."""
    lists = {name.lower() for name, shape in _CONFIG.fields.items() if shape is STRINGS}
    # Tools that have only texts send a list of one as a text.
    whole = {
        name: [value] if isinstance(value, str) and name.lower() in lists else value
        for name, value in config.items()
    }
    try:
        fields: dict[str, Any] = decode_parsed(whole, _CONFIG)
    except DecodeError as error:
        raise _invalid(f"error decoding config: {error}") from None
    for name in _BY_BROWSER:
        if fields.get(name):
            raise Refused(501, f"Invalid Auth Method: {name} is for logins by a browser, and {_INSTEAD}")
    if sum(bool(fields.get(name)) for name in ("JWTValidationPubKeys", *_REMOTE)) != 1:
        names = "'JWTValidationPubKeys', 'JWKSURL', or 'OIDCDiscoveryURL'"
        raise _invalid(f'exactly one of {names} must be set for type "jwt"')
    algorithms = fields.get("JWTSupportedAlgs", ())
    for one in algorithms:
        if one not in ALGORITHMS:
            raise _invalid(f"Invalid supported algorithm: {one}")
    for name in ("ClaimMappings", "ListClaimMappings"):
        twin = _twin(fields.get(name, {}).values())
        if twin is not None:
            raise _invalid(f'{name} contains multiple mappings for key "{twin}"')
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
    for name, ca_name in _REMOTE.items():
        url, ca = fields.get(name), fields.get(ca_name) or ""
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


def _twin(names: Iterable[str]) -> str | None:
    """Return the first name that is there twice, or None."""
    seen: set[str] = set()
    for name in names:
        if name in seen:
            return name
        seen.add(name)
    return None


def _leeway(fields: Mapping[str, Any], name: str, default_s: float) -> float:
    """Return a leeway in seconds. 0 stands for the default, and a negative one for none."""
    return max(0.0, fields.get(name, 0.0) or default_s)
