"""Verifies the signature and the claims of a JWT. Call it in a worker thread: the lazy imports are slow."""

import math
import ssl
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

from raftreg.api.hints import quoted
from raftreg.api.logins.auth_method import JwtConfig, KeySource
from raftreg.errors import Refused
from raftreg.formats.durations import format_duration

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes

JWT_MAX: Final = 32 * 1024  # characters
_RSA_BITS_MIN: Final = 2048
_TIME_MAX: Final = 1e12  # seconds since the epoch
_BAD_SIGNATURE: Final = "no known key successfully validated the token signature"
_KEY_ERROR: Final = "error parsing public key JWTValidationPubKeys"


class BadSignature(Refused):
    """None of the keys signed the JWT."""


def check_ca(source: KeySource | None) -> None:
    """Raise Refused (500) if the key source's CA certificate is not valid PEM."""
    if source is not None and source.ca:
        try:
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=source.ca)
        except (ssl.SSLError, TypeError, ValueError):
            name = "OIDCDiscoveryCACert" if source.is_discovery else "JWKSCACert"
            raise Refused(500, f"Invalid Auth Method: {name} holds no certificate in PEM") from None


def load_keys(texts: Sequence[str]) -> "list[PublicKeyTypes]":
    """Load public keys or certificates in PEM. Raises Refused (500) for an invalid or weak key."""
    return [_load_key(number, text) for number, text in enumerate(texts)]


def _load_key(number: int, text: str) -> "PublicKeyTypes":
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
    from cryptography.hazmat.primitives.serialization import load_pem_public_key
    from cryptography.x509 import load_pem_x509_certificate

    data = text.encode("utf-8", "replace")
    message = f"Invalid Auth Method: {_KEY_ERROR}[{number}]"
    if "PRIVATE KEY" in text:
        raise Refused(
            500, f"{message}: this is a private key, which only the issuer may have: give the public one"
        )
    try:
        is_certificate = "BEGIN CERTIFICATE" in text
        key = load_pem_x509_certificate(data).public_key() if is_certificate else load_pem_public_key(data)
    except (ValueError, UnsupportedAlgorithm):
        key = None
    if isinstance(key, rsa.RSAPublicKey) and key.key_size < _RSA_BITS_MIN:
        raise Refused(500, f"{message}: it has {key.key_size} bits, and RSA needs {_RSA_BITS_MIN}")
    if not isinstance(
        key, rsa.RSAPublicKey | ec.EllipticCurvePublicKey | ed25519.Ed25519PublicKey | ed448.Ed448PublicKey
    ):
        text = "data does not contain any valid RSA, ECDSA, or ED25519 public keys"
        raise Refused(500, f"{message}: {text}")
    return key


def verified_claims(config: JwtConfig, token: str, now_s: float) -> dict[str, Any]:
    """Verify a JWT and return its claims. Raises Refused (403) with the reason if it is invalid."""
    claims = _signed_claims(config, token.strip())
    _check_claims(config, claims, now_s)
    return claims


def key_id(config: JwtConfig, token: str) -> str:
    """Return the JWT's `kid`, or "". Raises Refused (403) if it is malformed or its algorithm is not allowed."""
    return str(_header(config, token.strip()).get("kid") or "")


def _header(config: JwtConfig, token: str) -> dict[str, Any]:
    import jwt

    if not token:
        raise Refused(403, "missing jwt")
    if len(token) > JWT_MAX:
        raise Refused(403, f"error parsing token: it has {len(token)} characters, and may have {JWT_MAX}")
    try:
        header = jwt.get_unverified_header(token)
    except (jwt.PyJWTError, ValueError, RecursionError):
        text = "it is not a JWT, which has three parts separated by dots"
        raise Refused(403, f"error parsing token: {text}") from None
    algorithm = header.get("alg")
    if algorithm not in config.algorithms:
        accepted = ", ".join(config.algorithms)
        text = f"it is signed with {quoted(str(algorithm))}, and this auth method accepts {accepted}"
        raise Refused(403, f"{_BAD_SIGNATURE}: {text}")
    return header


def _signed_claims(config: JwtConfig, token: str) -> dict[str, Any]:
    """Verify the signature and return the claims. Raises BadSignature (403) if no key matches."""
    import jwt

    algorithm = _header(config, token)["alg"]
    options = {f"verify_{name}": False for name in ("exp", "nbf", "iat", "aud", "iss", "sub", "jti")}
    for key in load_keys(config.keys):
        try:
            # Only asymmetric algorithms are allowed, so a public key cannot be used as an HMAC secret.
            claims: dict[str, Any] = jwt.decode(token, key, [algorithm], options)  # type: ignore[arg-type]
        except (jwt.PyJWTError, TypeError, ValueError, RecursionError):
            continue
        return claims
    raise BadSignature(403, _BAD_SIGNATURE)


def _check_claims(config: JwtConfig, claims: dict[str, Any], now_s: float) -> None:
    """Raise Refused (403) unless the JWT's issuer, audience and validity period are acceptable.

    A missing `exp` or `nbf` is derived from the other times, so that no JWT is valid forever.
    """
    issued, ends, begins = (_time(claims, name) for name in ("iat", "exp", "nbf"))
    if not (issued or ends or begins):
        raise Refused(403, "no issue time, notbefore, or expiration time encoded in token")
    ends = ends or max(issued, begins) + config.expiration_leeway_s
    begins = begins or issued or ends - config.not_before_leeway_s
    if config.issuer and claims.get("iss") != config.issuer:
        raise _invalid("invalid issuer claim (iss)", f"BoundIssuer is {quoted(config.issuer)}")
    if now_s + config.skew_s < begins:
        why = "" if claims.get("nbf") or issued else f", since it has only exp, {_LEEWAY_HINT}"
        raise _invalid("token not valid yet (nbf)", f"it begins in {_duration(begins - now_s)}{why}")
    if now_s - config.skew_s > ends:
        raise _invalid("token is expired (exp)", f"it ended {_duration(now_s - ends)} ago")
    if now_s + config.skew_s < issued:
        raise _invalid("token issued in the future (iat)", f"in {_duration(issued - now_s)}")
    audiences = claims.get("aud") or []
    audiences = audiences if isinstance(audiences, list) else [audiences]
    if audiences and not config.audiences:
        raise Refused(403, "error validating claims: audience claim found in JWT but no audiences are bound")
    if config.audiences and not any(one in audiences for one in config.audiences):
        raise Refused(403, "error validating claims: aud claim does not match any bound audience")


_LEEWAY_HINT: Final = "and NotBeforeLeeway sets how long before that it is valid"


def _invalid(text: str, detail: str) -> Refused:
    return Refused(403, f"error validating claims: validation failed, {text}: {detail}")


def _duration(seconds: float) -> str:
    return format_duration(round(seconds))


def _time(claims: dict[str, Any], name: str) -> float:
    """Return a time in seconds since the epoch, 0 if it is missing. Raises Refused (403) for anything else."""
    value = claims.get(name)
    if value is None:
        return 0.0
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value < _TIME_MAX:
        raise Refused(403, f"error validating claims: {name} is not a valid time")
    return 0.0 if math.isnan(value) else float(value)
