"""Client-side TLS: trusted CAs, client certificates, and explanations of handshake failures."""

import ssl
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftreg.errors import ConfigError

_NO_TLS = frozenset(
    {"WRONG_VERSION_NUMBER", "HTTP_REQUEST", "PACKET_LENGTH_TOO_LONG", "RECORD_LAYER_FAILURE"}
)
# By OpenSSL's verification code: what is wrong with the node's certificate, and what to do.
_RENEW_HINT: Final = "Renew it, or check the clocks."
_NAME_MISMATCH_HINT: Final = "Connect to a name in the certificate, or pass one with `{server_name}`."
_VERIFY_ERRORS: Final = {
    9: ("is not valid yet", "Check the clocks."),
    10: ("or one of its CAs has expired", _RENEW_HINT),
    26: ("is not meant for a server", "Create a server certificate with `raftreg tls cert create --server`."),
    62: ("is for another name", _NAME_MISMATCH_HINT),
    64: ("is for another address", _NAME_MISMATCH_HINT),
}
_UNTRUSTED: Final = (
    "is not trusted",
    "Pass the CA certificate with `{ca}`. To get it from the cluster key, run "
    "`raftreg tls ca show --cluster-key-file FILE`.",
)
# By the TLS alert that the node sent.
_ALERTS: Final = {
    "CERTIFICATE_REQUIRED": "The node requires a client certificate. Pass one with {client}.",
    "CERTIFICATE_EXPIRED": f"The client certificate or one of its CAs has expired. {_RENEW_HINT}",
    "UNKNOWN_CA": "The node does not trust the CA of the client certificate. Check its `tls-client-ca-file`.",
    "UNSUPPORTED_CERTIFICATE": (
        "The key usage of the client certificate lacks clientAuth. Create one with `raftreg tls cert create "
        "--client`."
    ),
    "BAD_CERTIFICATE": "The node requires a valid client certificate from a CA that it trusts. Pass one with {client}.",
    "DECRYPT_ERROR": "The node cannot verify the signature of the client certificate. Check its `tls-client-ca-file`.",
}
_OPTIONS: Final = {
    "ca": "--ca-file",
    "server_name": "--tls-server-name",
    "client": "--client-cert and --client-key",
}
_VARIABLES: Final = {
    "ca": "RAFTREG_CACERT",
    "server_name": "RAFTREG_TLS_SERVER_NAME",
    "client": "RAFTREG_CLIENT_CERT and RAFTREG_CLIENT_KEY",
}


@dataclass(frozen=True, slots=True)
class ClientTls:
    """A client's TLS settings. `server_name` overrides the host name expected in the server's certificate."""

    context: ssl.SSLContext
    server_name: str | None = None


def client_tls(
    ca_file: str | None = None,
    ca_path: str | None = None,
    certificate: str | None = None,
    key: str | None = None,
    server_name: str | None = None,
    *,
    verify: bool = True,
) -> ClientTls:
    """Build TLS settings from files. Without CAs, the system trust store is used.

    Raises ConfigError if a file is unusable.
    """
    for name in filter(None, (ca_file, ca_path, certificate, key)):
        if not Path(name).exists():
            raise ConfigError(f"The certificate or key file {name} does not exist.")
    try:
        context = ssl.create_default_context(cafile=ca_file, capath=ca_path)
    except ssl.SSLError:
        raise ConfigError(f"{ca_file} contains no CA in PEM (BEGIN CERTIFICATE)") from None
    except OSError as error:
        raise ConfigError(f"{ca_file} cannot be read: {error.strerror}") from None
    if ca_path:
        _trust_folder(context, Path(ca_path))
    trust_like_go(context)
    if not verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    if certificate or key:
        load_client_certificate(context, certificate or str(key), key or str(certificate))
    return ClientTls(context, server_name)


def _trust_folder(context: ssl.SSLContext, folder: Path) -> None:
    """Trust the PEM files in a folder and below it. OpenSSL itself finds only files that are named by their hash."""
    if not folder.is_dir():
        raise ConfigError(f"{folder} is not a folder. To trust a single file, use `--ca-file`.")
    has_certificate = False
    for file in sorted(filter(Path.is_file, folder.rglob("*"))):
        try:
            context.load_verify_locations(file)
        except OSError:
            # The folder may also hold keys, notes, or files that this user cannot read.
            continue
        has_certificate = True
    if not has_certificate:
        raise ConfigError(f"{folder} contains no readable CA in PEM (BEGIN CERTIFICATE)")


def trust_like_go(context: ssl.SSLContext) -> None:
    """Accept the same certificates as Go clients, on every Python version.

    Python 3.13 and later reject CAs without a key usage extension, and earlier versions do not accept an intermediate
    certificate as a trust anchor. Go allows both.
    """
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN


def load_client_certificate(context: ssl.SSLContext, certificate: str, key: str) -> None:
    def refuse_passphrase() -> str:
        raise ConfigError(
            f"The key {key} has a passphrase. To remove it, run `openssl pkey -in {key} -out new.pem`."
        )

    try:
        context.load_cert_chain(certificate, key, refuse_passphrase)
    except ssl.SSLError as error:
        fits = error.reason != "KEY_VALUES_MISMATCH"
        why = "one of them is not a PEM file of the right kind" if fits else "they do not belong together"
        raise ConfigError(f"{certificate} and {key} cannot be used: {why}") from None
    except OSError as error:
        raise ConfigError(f"{certificate} or {key} cannot be read: {error.strerror}") from None


def rejects_client(error: BaseException | None) -> bool:
    """Return whether the node rejected the client's certificate, and so has not seen the request.

    In TLS 1.3 a client learns that only when it reads the response.
    """
    return isinstance(error, ssl.SSLError) and (error.reason or "").partition("ALERT_")[2] in _ALERTS


def why_refused(error: ssl.SSLError, *, use_env_names: bool = False) -> str:
    """Explain a failed handshake and suggest a fix, naming flags or, with `use_env_names`, environment variables."""
    names = _VARIABLES if use_env_names else _OPTIONS
    if isinstance(error, ssl.SSLCertVerificationError):
        what, remedy = _VERIFY_ERRORS.get(error.verify_code, _UNTRUSTED)
        return (
            f"The node's certificate {what} ({error.verify_message.rstrip('.')}). {remedy.format_map(names)}"
        )
    reason = error.reason or ""
    if reason in _NO_TLS:
        return "That port serves plain HTTP. Use `http://` instead of `https://`."
    if rejects_client(error):
        return _ALERTS[reason.partition("ALERT_")[2]].format_map(names)
    return f"The TLS handshake failed ({reason.lower().replace('_', ' ') or error})."
