"""Connects to the target of a health check: name resolution, TCP and TLS.

Error messages match those of Go's net and crypto packages, which operators know from Consul.
"""

import asyncio
import errno
import os
import socket
import ssl
from collections.abc import Awaitable, Callable
from itertools import product
from pathlib import Path
from typing import Final, TypeVar

from raftreg.checks.host_names import HostResolver
from raftreg.errors import ConfigError
from raftreg.formats.addresses import Address
from raftreg.model import Probe
from raftreg.structs import MutableStruct
from raftreg.tls.client import load_client_certificate, trust_like_go

T = TypeVar("T")

TIMED_OUT: Final = "i/o timeout"
# Errors that mean local resource exhaustion, not a failing target.
RESOURCE_ERRNOS: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EAGAIN})


class ProbeFailed(Exception):
    """The target is unreachable or did not respond properly. The message becomes the check's output."""

    def reworded(self, text: str) -> "ProbeFailed":
        """Return an error with another message that still shows whether the target was reached."""
        return TargetUnreachable(text) if isinstance(self, TargetUnreachable) else ProbeFailed(text)


class NotProbed(Exception):
    """This node lacks the resources to probe now. That says nothing about the target."""


class TargetUnreachable(ProbeFailed):
    """No connection to the target was opened. Another member may still reach it."""


class DialTimedOut(TargetUnreachable):
    """The connection was not established in time."""


class HandshakeTimedOut(ProbeFailed):
    """The target accepted the connection, but did not finish the TLS handshake in time."""


class Attempt(MutableStruct):
    """The stage that a connection attempt has reached, for the message of a timeout."""

    where: str


def split_target(network: str, text: str) -> Address:
    """Parse `host:port`, with IPv6 in brackets. Raises ProbeFailed with Go's error text."""
    host, colon, port = text.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ProbeFailed(f"dial {network}: address {text}: too many colons in address")
    if not colon:
        raise ProbeFailed(f"dial {network}: address {text}: missing port in address")
    return Address(host or "localhost", _port(network, port))


def _port(network: str, text: str) -> int:
    """Parse a port number, or the name of a service in /etc/services."""
    if text.isascii() and text.isdigit():
        if int(text) > 65535:
            raise ProbeFailed(f"dial {network}: address {text}: invalid port")
        return int(text)
    try:
        return socket.getservbyname(text, network)
    except (OSError, ValueError):
        raise ProbeFailed(f"dial {network}: address {network}/{text}: unknown port") from None


async def dial(
    resolver: HostResolver,
    network: str,
    target: Address,
    timeout_s: float,
    connect: Callable[[str], Awaitable[T]],
) -> T:
    """Call `connect` for each address of the target, and return the first successful result.

    If all fail or `timeout_s` expires, raises ProbeFailed with the first address's error. Raises NotProbed if this node
    is out of sockets.
    """
    attempt = Attempt(f"dial {network}: lookup {target.host}")
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    first: ProbeFailed | None = None
    try:
        async with asyncio.timeout_at(deadline):
            addresses = await _addresses(resolver, network, target.host)
        for number, address in enumerate(addresses):
            attempt.where = f"dial {network} {Address(address, target.port)}"
            share_s = (deadline - loop.time()) / (len(addresses) - number)
            try:
                async with asyncio.timeout(share_s):
                    return await connect(address)
            except TimeoutError as error:
                failed = DialTimedOut if error.errno is None else TargetUnreachable
                first = first or failed(f"{attempt.where}: {_reason(error)}")
            except ssl.SSLError:
                raise
            except OSError as error:
                if error.errno in RESOURCE_ERRNOS:
                    raise NotProbed(system_text(error)) from None
                failure = ProbeFailed if isinstance(error, ConnectionError) else TargetUnreachable
                first = first or failure(f"{attempt.where}: {_reason(error)}")
    except TimeoutError:
        raise TargetUnreachable(f"{attempt.where}: {TIMED_OUT}") from None
    raise first or ProbeFailed(f"dial {network}: lookup {target.host}: no such host")


async def _addresses(resolver: HostResolver, network: str, host: str) -> list[str]:
    try:
        return await resolver.addresses(host)
    except TimeoutError:
        raise
    except BlockingIOError as error:
        raise NotProbed(error.strerror) from None
    except OSError:
        check_files()
        raise TargetUnreachable(f"dial {network}: lookup {host}: no such host") from None


def check_files() -> None:
    """Raise NotProbed if the process is out of file descriptors, which the resolver reports as a lookup failure."""
    try:
        os.close(os.open(os.devnull, os.O_RDONLY))
    except OSError as error:
        raise NotProbed(system_text(error)) from None


def _reason(error: OSError) -> str:
    """Describe a connection error. Our own timeouts, and an EOF during a handshake, have no errno."""
    if error.errno is None:
        return TIMED_OUT if isinstance(error, TimeoutError) else str(error) or "EOF"
    return f"connect: {system_text(error)}"


def system_text(error: OSError) -> str:
    """Return the system's text for an error, as Go writes it."""
    if isinstance(error, ssl.SSLError):  # Its `errno` is a code of OpenSSL.
        return tls_text(error, "")
    return os.strerror(error.errno).lower() if error.errno is not None else str(error)


# --- TLS contexts and errors

_EXPIRED: Final = (9, 10)  # X509_V_ERR_CERT_NOT_YET_VALID, X509_V_ERR_CERT_HAS_EXPIRED
_WRONG_HOST: Final = (62, 64)  # X509_V_ERR_HOSTNAME_MISMATCH, X509_V_ERR_IP_ADDRESS_MISMATCH
# No trusted authority signed it: X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT, ..._DEPTH_ZERO_SELF_SIGNED_CERT,
# ..._SELF_SIGNED_CERT_IN_CHAIN, ..._UNABLE_TO_GET_ISSUER_CERT_LOCALLY, ..._UNABLE_TO_VERIFY_LEAF_SIGNATURE.
_UNKNOWN_AUTHORITY: Final = (2, 18, 19, 20, 21)
_NO_HANDSHAKE: Final = frozenset(
    {"wrong version number", "http request", "packet length too long", "record layer failure"}
)
NOT_TLS: Final = "tls: first record does not look like a TLS handshake"


class TLSContexts:
    """Shared TLS contexts. Without `load`, each is built on first use, in a thread, because loading CAs is slow."""

    def __init__(self, ca_file: Path | None = None) -> None:
        """`ca_file`: certificates to trust besides those that the system trusts."""
        self._ca_file = ca_file
        self._context_tasks: dict[tuple[bool, bool], asyncio.Task[ssl.SSLContext]] = {}
        self._loaded: dict[tuple[bool, bool], ssl.SSLContext] = {}
        self._loaded_contents: list[bytes | None] = [None, None, None]

    def load(self, ca_file: Path | None, cert_file: Path | None, key_file: Path | None) -> bool:
        """Use these files from now on, and return whether their contents have changed. Blocks.

        Raises ConfigError, and then keeps the previous contexts.
        """
        if (cert_file is None) != (key_file is None):
            raise ConfigError("Set both check-cert-file and check-key-file, or neither.")
        files = {"check-ca-file": ca_file, "check-cert-file": cert_file, "check-key-file": key_file}
        contents = [_read_file(setting, file) for setting, file in files.items()]
        if contents == self._loaded_contents:
            return False
        contexts = {}
        for skip_verify, http2 in product((False, True), repeat=2):
            context = make_context(ca_file, skip_verify=skip_verify, http2=http2)
            if cert_file is not None:
                load_client_certificate(context, str(cert_file), str(key_file))
            contexts[skip_verify, http2] = context
        self._loaded = contexts
        self._loaded_contents = contents
        return True

    async def get(self, *, skip_verify: bool, http2: bool = False) -> ssl.SSLContext:
        """Return a client context. `skip_verify` disables verification, and `http2` offers h2 through ALPN.

        Raises NotProbed if the CA certificates have become unreadable.
        """
        key = (skip_verify, http2)
        if self._loaded:
            return self._loaded[key]
        if key not in self._context_tasks:
            check_files()  # Without a free file descriptor, Python silently loads no CAs.
            making = asyncio.to_thread(make_context, self._ca_file, skip_verify=skip_verify, http2=http2)
            self._context_tasks[key] = asyncio.create_task(making)
        made = self._context_tasks[key]
        try:
            return await asyncio.shield(made)
        except ConfigError as error:
            if self._context_tasks.get(key) is made:
                del self._context_tasks[key]
            raise NotProbed(str(error)) from None


def _read_file(setting: str, file: Path | None) -> bytes | None:
    try:
        return None if file is None else file.read_bytes()
    except OSError as error:
        raise ConfigError(f"{setting}: {file} cannot be read: {error.strerror}") from None


def make_context(ca_file: Path | None, *, skip_verify: bool, http2: bool = False) -> ssl.SSLContext:
    """Make a client context. Raises ConfigError if the file has no certificates."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT) if skip_verify else ssl.create_default_context()
    trust_like_go(context)
    if http2:
        context.set_alpn_protocols(["h2"])
    if skip_verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    elif ca_file is not None:
        try:
            context.load_verify_locations(ca_file)
        except OSError as error:
            reason = error.strerror if not isinstance(error, ssl.SSLError) else "it is not a PEM file"
            raise ConfigError(f"check-ca-file: {ca_file} cannot be read: {reason}") from None
    return context


def tls_text(error: ssl.SSLError, host: str) -> str:
    """Describe a TLS error. For certificate errors, OpenSSL's more precise reason is appended."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"x509: {_certificate_text(error.verify_code, host)} ({error.verify_message.rstrip('.')})"
    reason = (error.reason or "").lower().replace("_", " ")
    return NOT_TLS if reason in _NO_HANDSHAKE else f"tls: {reason or error}"


def _certificate_text(code: int, host: str) -> str:
    if code in _EXPIRED:
        return "certificate has expired or is not yet valid"
    if code in _WRONG_HOST:
        return f"certificate is not valid for {host}"
    return "certificate signed by unknown authority" if code in _UNKNOWN_AUTHORITY else "certificate refused"


# --- Connecting


class TLSFailed(ProbeFailed):
    """The target accepted the connection, but the TLS handshake failed."""


class Connector:
    """Connects to the targets of one check. TLSServerName and TLSSkipVerify apply to every kind of check."""

    def __init__(
        self, probe: Probe, resolver: HostResolver, contexts: TLSContexts, *, speaks_http2: bool = False
    ) -> None:
        """`speaks_http2` offers h2 through ALPN, which many HTTP/2 servers require."""
        options = probe.options or {}
        self._skip_verify = bool(options.get("TLSSkipVerify"))
        self._server_name = str(options.get("TLSServerName", ""))
        self._speaks_http2 = speaks_http2
        self._resolver = resolver
        self._contexts = contexts
        self._slow_host = ""  # set if the last lookup took more than half of the time

    def timed_out(self, text: str) -> ProbeFailed:
        """Return the error for a timeout on the last connection: the target's fault, unless the lookup was slow."""
        if self._slow_host:
            return TargetUnreachable(f"{text}: lookup {self._slow_host} took most of the timeout")
        return ProbeFailed(text)

    async def connect(
        self,
        protocol: Callable[[], asyncio.Protocol],
        target: Address,
        deadline: float,
        *,
        tls: bool,
        host_name: str = "",
    ) -> asyncio.Transport:
        """Connect, with TLS if `tls` is set. `deadline` is in event loop time.

        `host_name` is the name that the certificate must have, if that is not the target's host.
        Raises TLSFailed, HandshakeTimedOut, and the errors of `dial`.
        """
        loop = asyncio.get_running_loop()
        context = None
        name = None
        if tls:
            name = self._server_name or host_name or target.host
            _check_name(name)
            context = await self._contexts.get(skip_verify=self._skip_verify, http2=self._speaks_http2)

        halfway = (loop.time() + deadline) / 2
        is_resolved = False
        is_open = False

        async def connect(address: str) -> asyncio.Transport:
            nonlocal is_resolved, is_open
            if not is_resolved:
                is_resolved = True
                self._slow_host = target.host if address != target.host and loop.time() > halfway else ""
            if context is None:
                transport, _ = await loop.create_connection(protocol, address, target.port)
                return transport
            # Two steps, to tell an unreachable target from one that hangs in the handshake.
            transport, handshake = await loop.create_connection(_Handshake, address, target.port)
            is_open = True
            return await handshake.run(transport, protocol(), context, name)

        try:
            return await dial(self._resolver, "tcp", target, deadline - loop.time(), connect)
        except ssl.SSLError as error:
            raise TLSFailed(tls_text(error, name or "")) from None
        except DialTimedOut as error:
            if is_open:
                raise HandshakeTimedOut(str(error)) from None
            raise


class _Handshake(asyncio.Protocol):
    """Starts TLS on a connection, and holds back what arrives until the probe's protocol has its transport."""

    def __init__(self) -> None:
        self._received = b""
        self._protocol: asyncio.Protocol | None = None

    async def run(
        self, plain: asyncio.Transport, protocol: asyncio.Protocol, context: ssl.SSLContext, name: str | None
    ) -> asyncio.Transport:
        if self._received:  # A TLS server never speaks first.
            plain.abort()
            raise TLSFailed(NOT_TLS)
        if plain.is_closing():
            raise ConnectionResetError
        transport = await asyncio.get_running_loop().start_tls(plain, self, context, server_hostname=name)
        if transport is None or plain.is_closing():
            # The server closed right after the handshake. The protocol decides whether that is a failure.
            protocol.connection_lost(None)
            return plain
        self._protocol = protocol
        protocol.connection_made(transport)
        if self._received:
            protocol.data_received(self._received)
        return transport

    def data_received(self, data: bytes) -> None:
        if self._protocol is None:
            self._received += data
        else:
            self._protocol.data_received(data)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._protocol is not None:
            self._protocol.connection_lost(exc)


def _check_name(name: str) -> None:
    """Raise TLSFailed for an invalid server name, on which `ssl` would fail mid-handshake."""
    try:
        is_valid = b"\0" not in name.encode("idna")
    except UnicodeError:
        is_valid = False
    if not is_valid:
        raise TLSFailed(f"tls: {name!r} cannot be the name of a server: correct TLSServerName")
