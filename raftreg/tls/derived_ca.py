"""CAs derived from a secret, such as the cluster key, and in-memory certificates.

Every node with the secret derives the same CA, byte for byte, so the CA is never stored or sent.
"""

import ssl
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519
from cryptography.hazmat.primitives.asymmetric.types import CertificateIssuerPrivateKeyTypes
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftreg.structs import FrozenStruct
from raftreg.tls.private_files import private_file

NODES = "nodes"  # the CA for mutual TLS between nodes
CLIENTS = "raftreg clients"  # the CA that HTTPS clients trust

_UNIX_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_NEVER = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)  # RFC 5280, 4.1.2.5: no well-defined expiration date
_P256_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
SEED_BYTES = 48  # 16 bytes more than the curve order, to avoid modulo bias
_CLOCK_SKEW = timedelta(hours=1)


class Pair(FrozenStruct, frozen=True):
    """A certificate and its private key."""

    certificate: x509.Certificate
    key: CertificateIssuerPrivateKeyTypes

    @property
    def certificate_pem(self) -> str:
        return self.certificate.public_bytes(Encoding.PEM).decode()

    @property
    def key_pem(self) -> str:
        return pem_of(self.key)


def pem_of(key: CertificateIssuerPrivateKeyTypes) -> str:
    """Return a private key as unencrypted PKCS #8 PEM."""
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()


def key_from_seed(seed: bytes) -> ec.EllipticCurvePrivateKey:
    """Return the P-256 key for SEED_BYTES random bytes."""
    return ec.derive_private_key(int.from_bytes(seed) % (_P256_ORDER - 1) + 1, ec.SECP256R1())


def derived_ca(secret: bytes, purpose: str) -> Pair:
    """Derive a CA from the secret. Each purpose has its own CA, which never expires."""
    info = b"raftreg ca 1\0" + purpose.encode()
    seed = HKDF(hashes.SHA256(), SEED_BYTES, salt=None, info=info).derive(secret)
    key = key_from_seed(seed)
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"{purpose} CA")])
    identifier = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), 1, _UNIX_EPOCH, _NEVER)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(key_usage(ca=True), critical=True)
        .add_extension(identifier, critical=False)
        .sign(key, hashes.SHA256(), ecdsa_deterministic=True)
    )
    return Pair(certificate, key)


def issued(
    ca: Pair,
    names: Iterable[str] = (),
    *,
    now: float = 0.0,
    days: float | None = None,
    server_only: bool = False,
    common_name: str = "",
) -> Pair:
    """Return a new key with a certificate for these host names and IP addresses.

    It is valid for `days` from the Unix time `now`. Without `days` it never expires.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    begin = _UNIX_EPOCH if days is None else datetime.fromtimestamp(now, UTC) - _CLOCK_SKEW
    end = _NEVER if days is None else datetime.fromtimestamp(now, UTC) + timedelta(days=days)
    usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    alt_names = [_alt_name(name) for name in names]
    builder = (
        x509.CertificateBuilder()
        .subject_name(_name(common_name))
        .issuer_name(ca.certificate.subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(begin)
        .not_valid_after(end)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(key_usage(ca=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages[:1] if server_only else usages), critical=False)
        .add_extension(_authority_identifier(ca), critical=False)
    )
    if alt_names:  # Critical, since the subject is empty (RFC 5280, 4.1.2.6).
        builder = builder.add_extension(x509.SubjectAlternativeName(alt_names), critical=True)
    is_eddsa = isinstance(ca.key, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey)
    return Pair(builder.sign(ca.key, None if is_eddsa else hashes.SHA256()), key)


def _authority_identifier(ca: Pair) -> x509.AuthorityKeyIdentifier:
    """Copy the CA's own key identifier. OpenSSL finds the CA by it, and tools compute it in different ways."""
    try:
        own = ca.certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:
        return x509.AuthorityKeyIdentifier.from_issuer_public_key(ca.key.public_key())
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own)


def load_pair(context: ssl.SSLContext, pair: Pair) -> None:
    """Load the certificate and key into the context, through a temporary file because `ssl` requires one."""
    with private_file(pair.key_pem + pair.certificate_pem) as path:
        context.load_cert_chain(path)


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)] if common_name else [])


def _alt_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(name))
    except ValueError:
        return x509.DNSName(name)


def key_usage(*, ca: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=ca,
        crl_sign=ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
