"""Builds the certificates of the mesh. Import this module on first use: `cryptography` slows a node's start."""

from datetime import UTC, datetime
from functools import lru_cache
from typing import Final, cast

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftreg.errors import Refused
from raftreg.structs import FrozenStruct
from raftreg.tls.derived_ca import SEED_BYTES, Pair, key_from_seed, key_usage, pem_of

_SERIAL_BYTES: Final = 16
_SERVER_AND_CLIENT: Final = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)


class RootDetails(FrozenStruct, frozen=True):
    id: str  # the SHA-1 fingerprint, as in Consul
    key_id: str
    serial: int
    not_before_s: int
    not_after_s: int


def new_key(seed: bytes) -> str:
    """Return a P-256 key as PEM, from SEED_BYTES random bytes."""
    return pem_of(key_from_seed(seed))


def normalize_key(pem: str) -> str:
    """Return an operator's key in the form of `new_key`. Raises Refused (400), which never quotes the key."""
    try:
        key = serialization.load_pem_private_key(pem.encode(), None, unsafe_skip_rsa_key_validation=True)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        raise Refused(400, "Invalid PrivateKey. Pass an unencrypted private key in PEM format.") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey) or not isinstance(key.curve, ec.SECP256R1):
        raise Refused(400, "Invalid PrivateKey. Only EC keys on the curve P-256 are supported.")
    return pem_of(ec.derive_private_key(key.private_numbers().private_value, ec.SECP256R1()))


@lru_cache(4)
def signer(root_pem: str, key_pem: str) -> Pair:
    return Pair(x509.load_pem_x509_certificate(root_pem.encode()), _load_key(key_pem))


def root_certificate(
    key_pem: str, trust_domain: str, serial: int, validity: tuple[int, int], issuer: Pair | None = None
) -> str:
    """Return a self-signed root, or the same root signed by `issuer`."""
    key = _load_key(key_pem)
    # OpenSSL takes a certificate for self-signed if its subject is its issuer, so each root has its own name.
    name = x509.Name(
        [x509.NameAttribute(NameOID.COMMON_NAME, f"raftreg mesh CA {trust_domain[:8]} {serial}")]
    )
    uri = x509.UniformResourceIdentifier(f"spiffe://{trust_domain}")
    builder = _builder(name, key, serial, validity, is_ca=True)
    builder = builder.add_extension(x509.SubjectAlternativeName([uri]), critical=False)
    if issuer is None:
        return _sign(builder, name, key)
    return _sign(builder, issuer.certificate.subject, cast("ec.EllipticCurvePrivateKey", issuer.key))


def leaf_certificate(
    issuer: Pair, uri: str, dns_name: str, validity: tuple[int, int]
) -> tuple[str, str, str]:
    """Return a certificate, its key and its serial number. The same arguments always give the same bytes."""
    root = issuer.certificate
    root_key = cast("ec.EllipticCurvePrivateKey", issuer.key)
    secret = root_key.private_numbers().private_value.to_bytes(32)
    info = f"raftreg leaf 1\0{root.serial_number}\0{uri}\0{validity[0]}\0{validity[1]}".encode()
    seed = HKDF(hashes.SHA256(), SEED_BYTES + _SERIAL_BYTES, salt=None, info=info).derive(secret)
    key = key_from_seed(seed[:SEED_BYTES])
    serial = bytes([seed[SEED_BYTES] & 0x3F | 0x40]) + seed[SEED_BYTES + 1 :]
    names = [x509.UniformResourceIdentifier(uri), *([x509.DNSName(dns_name)] if dns_name else [])]
    # The subject is empty, because clients may take a common name for a host name.
    builder = (
        _builder(x509.Name([]), key, int.from_bytes(serial), validity, is_ca=False)
        .add_extension(x509.ExtendedKeyUsage(_SERVER_AND_CLIENT), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=True)
    )
    # Consul's clients expect "EC PRIVATE KEY".
    key_pem = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.TraditionalOpenSSL,
        serialization.NoEncryption(),
    )
    return _sign(builder, root.subject, root_key), key_pem.decode(), serial.hex(":")


@lru_cache(64)
def describe_root(pem: str) -> RootDetails:
    root = x509.load_pem_x509_certificate(pem.encode())
    return RootDetails(
        root.fingerprint(hashes.SHA1()).hex(":"),
        root.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value.digest.hex(":"),
        root.serial_number,
        int(root.not_valid_before_utc.timestamp()),
        int(root.not_valid_after_utc.timestamp()),
    )


def _load_key(pem: str) -> ec.EllipticCurvePrivateKey:
    return cast("ec.EllipticCurvePrivateKey", serialization.load_pem_private_key(pem.encode(), None))


def _builder(
    subject: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    serial: int,
    validity: tuple[int, int],
    *,
    is_ca: bool,
) -> x509.CertificateBuilder:
    begin, end = (datetime.fromtimestamp(time, UTC) for time in validity)
    return (
        x509.CertificateBuilder(None, subject, key.public_key(), serial, begin, end)
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=None), critical=True)
        .add_extension(key_usage(ca=is_ca), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _sign(builder: x509.CertificateBuilder, issuer: x509.Name, key: ec.EllipticCurvePrivateKey) -> str:
    identifier = x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key())
    builder = builder.issuer_name(issuer).add_extension(identifier, critical=False)
    certificate = builder.sign(key, hashes.SHA256(), ecdsa_deterministic=True)
    return certificate.public_bytes(serialization.Encoding.PEM).decode()
