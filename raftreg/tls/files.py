"""Reads and validates PEM certificates and keys, with one-line error messages, and creates standalone CAs."""

import ssl
import stat
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final, cast

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificateIssuerPrivateKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftreg.errors import ConfigError
from raftreg.formats.text_files import decode_text
from raftreg.structs import FrozenStruct
from raftreg.tls.derived_ca import Pair, key_usage, pem_of
from raftreg.tls.private_files import private_file

_DER: Final = b"\x30"  # the first byte of a certificate or key without PEM around it
_CERT_HINT: Final = "Create a server certificate with `raftreg tls cert create --server`"


class FilePair(FrozenStruct, frozen=True):
    """A certificate with its chain and private key, as PEM. `doubts` are warnings to log."""

    certificate: x509.Certificate
    chain: str
    key: str
    doubts: tuple[str, ...]
    intermediates: tuple[x509.Certificate, ...] = ()

    def load(self, context: ssl.SSLContext) -> None:
        """Load the chain and key into the context. Raises ConfigError if OpenSSL rejects them."""
        try:
            with private_file(self.key + self.chain) as path:
                context.load_cert_chain(path)
        except ssl.SSLError as error:
            raise ConfigError(f"OpenSSL rejects the certificate: {error.reason or error}") from None


def read_pair(certificate_file: Path, key_file: Path, now: datetime | None = None) -> FilePair:
    """Read a server's certificate and key. Raises ConfigError with the file name and a remedy.

    `now` is ignored: `chain_faults` checks the validity period.
    """
    text = read_pem(certificate_file)
    chain = certificates_in(certificate_file, text)
    key, doubts = read_key(key_file)
    leaf = next((one for one in chain if public_of(one) == public_of(key)), None)
    if leaf is None:
        raise ConfigError(
            f"the key {key_file} does not belong to the certificate {certificate_file}. Use the two files "
            "that were created together"
        )
    if is_authority(leaf) and not names_of(leaf):
        raise ConfigError(f"{certificate_file} is the certificate of a CA, not of a server. {_CERT_HINT}")
    ordered = [leaf, *(one for one in chain if one is not leaf)]
    return FilePair(leaf, _text_of(ordered), pem_of(key), doubts, tuple(ordered[1:]))


def read_authorities(file: Path) -> str:
    """Return the certificates of the CAs in a file as PEM. Raises ConfigError like `read_pair`."""
    found = certificates_in(file, read_pem(file))
    if not any(is_authority(one) or one.issuer == one.subject for one in found):
        raise ConfigError(f"{file} holds no CA. Use the certificate of the CA that signs client certificates")
    return _text_of(found)


def certificates_in(file: Path, text: str) -> list[x509.Certificate]:
    """Return the certificates in the text of a file. Raises ConfigError if there is none."""
    if "-----BEGIN " not in text or "CERTIFICATE-----" not in text:
        what = "a private key" if "PRIVATE KEY-----" in text else "no PEM"
        raise ConfigError(f"{file} holds {what}, where a certificate (BEGIN CERTIFICATE) is expected")
    try:
        return x509.load_pem_x509_certificates(text.encode())
    except ValueError as error:
        raise ConfigError(f"{file} holds a damaged certificate: {error}") from None


def is_authority(certificate: x509.Certificate) -> bool:
    try:
        return certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except (x509.ExtensionNotFound, ValueError):
        return False


def read_key(file: Path) -> tuple[CertificateIssuerPrivateKeyTypes, tuple[str, ...]]:
    """Return the private key in a file, and warnings about its permissions. Raises ConfigError."""
    text = read_pem(file)
    if "PRIVATE KEY-----" not in text:
        what = "a certificate" if "CERTIFICATE-----" in text else "no PEM"
        raise ConfigError(f"{file} holds {what}, where a private key (BEGIN PRIVATE KEY) is expected")
    if "ENCRYPTED" in text:
        raise ConfigError(
            f"the key {file} has a passphrase, which is not supported. To remove it, run `openssl pkey "
            f"-in {file} -out new.pem`"
        )
    try:
        key = load_pem_private_key(text.encode(), None)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        raise ConfigError(f"{file} holds a damaged private key, or one of an unknown kind") from None
    mode = stat.S_IMODE(file.stat().st_mode)
    doubts: tuple[str, ...] = ()
    if mode & 0o027:  # Group read is allowed: Kubernetes mounts secrets that way.
        doubts = (f"the key {file} can be read by others (mode {mode:04o}). Run `chmod 600 {file}`",)
    return cast("CertificateIssuerPrivateKeyTypes", key), doubts


def read_pem(file: Path) -> str:
    """Return the text of a PEM file. Raises ConfigError if it is unreadable or binary."""
    try:
        content = file.read_bytes()
    except OSError as error:
        raise ConfigError(f"{file} cannot be read: {error.strerror}") from None
    if content.startswith(_DER):
        raise ConfigError(
            f"{file} is DER, where PEM is expected. Convert it with `openssl x509` or `openssl pkey`, and "
            "the options `-inform DER -outform PEM`"
        )
    try:
        return decode_text(content)
    except ValueError as error:
        raise ConfigError(f"{file} {error}") from None


def chain_member(certificate: x509.Certificate, file: Path) -> str:
    """Describe a CA certificate in the server's chain file, for messages."""
    return f'the CA certificate "{certificate.subject.rfc4514_string()}" in {file}'


def chain_faults(pair: FilePair, file: Path, now: datetime) -> list[str]:
    """Return the reasons why clients would reject this chain now, each with a remedy."""
    faults = []
    for one in (pair.certificate, *pair.intermediates):
        is_leaf = one is pair.certificate
        what = f"the certificate {file}" if is_leaf else chain_member(one, file)
        if one.not_valid_after_utc <= now:
            remedy = "renew it" if is_leaf else "replace it, or remove it from the file"
            faults.append(f"{what} expired on {one.not_valid_after_utc:%Y-%m-%d %H:%M} UTC: {remedy}")
        elif one.not_valid_before_utc > now:
            begins = f"{one.not_valid_before_utc:%Y-%m-%d %H:%M:%S} UTC"
            faults.append(f"{what} is not valid before {begins}: wait, or check the clocks")
        if not _allows_servers(one, is_leaf=is_leaf):
            faults.append(f"{what} has a key usage that excludes TLS servers (serverAuth). {_CERT_HINT}")
    return faults


def lost_parts(old: Sequence[x509.Certificate], new: Sequence[x509.Certificate], now: datetime) -> list[str]:
    """Return what clients need from the old chain that the new one lacks. Each chain starts with its leaf."""
    lost = []
    if names_of(old[0]) and not names_of(new[0]):
        lost.append(
            f"the new certificate has no subject alternative name, which clients require. {_CERT_HINT}"
        )
    issuer = new[0].issuer
    if all(one.subject != issuer for one in new) and any(
        one.subject == issuer != one.issuer and one.not_valid_after_utc > now for one in old[1:]
    ):
        lost.append(
            f'the new chain lacks the intermediate CA "{issuer.rfc4514_string()}": append it to the file'
        )
    return lost


def _allows_servers(certificate: x509.Certificate, *, is_leaf: bool) -> bool:
    """Apply OpenSSL's rule for servers. A missing extension allows every usage."""
    try:
        extensions = [extension.value for extension in certificate.extensions]
    except ValueError:
        # OpenSSL accepts some encodings that `cryptography` cannot parse.
        return True
    for value in extensions:
        if isinstance(value, x509.ExtendedKeyUsage) and ExtendedKeyUsageOID.SERVER_AUTH not in value:
            return False
        if (
            is_leaf
            and isinstance(value, x509.KeyUsage)
            and not (value.digital_signature or value.key_encipherment or value.key_agreement)
        ):
            return False
    return True


def names_of(certificate: x509.Certificate) -> tuple[str, ...]:
    """Return the certificate's subject alternative names: host names and IP addresses."""
    try:
        found = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (x509.ExtensionNotFound, ValueError):
        return ()
    return (*found.get_values_for_type(x509.DNSName), *map(str, found.get_values_for_type(x509.IPAddress)))


def public_of(owner: x509.Certificate | CertificateIssuerPrivateKeyTypes) -> bytes:
    """Return the public key, to compare a certificate with a private key."""
    return owner.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def _text_of(certificates: Sequence[x509.Certificate]) -> str:
    return "".join(one.public_bytes(Encoding.PEM).decode("ascii") for one in certificates)


# --- Standalone CAs


def new_authority(name: str, *, now: float, days: int, only_below: Iterable[str] = ()) -> Pair:
    """Return a new CA. `only_below` adds name constraints that limit it to these domains."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    begin = datetime.fromtimestamp(now, UTC)
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(begin - timedelta(hours=1))
        .not_valid_after(begin + timedelta(days=days))
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(key_usage(ca=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )
    domains = [x509.DNSName(domain) for domain in only_below]
    if domains:
        builder = builder.add_extension(x509.NameConstraints(domains, None), critical=True)
    return Pair(builder.sign(key, hashes.SHA256()), key)


def read_authority(certificate_file: Path, key_file: Path) -> Pair:
    """Load a CA and its key. Raises ConfigError with the file name and a remedy."""
    certificate = certificates_in(certificate_file, read_pem(certificate_file))[0]
    key, _ = read_key(key_file)
    if not is_authority(certificate):
        raise ConfigError(f"{certificate_file} is not a CA. Create one with `raftreg tls ca create`")
    if public_of(certificate) != public_of(key):
        raise ConfigError(f"the key {key_file} does not belong to the CA {certificate_file}")
    return Pair(certificate, key)
