"""Sans-I/O TLS for one connection."""

import ssl

from raftreg.consensus.network.frames import ProtocolError
from raftreg.consensus.network.handshake import KEYS_DIFFER

TLS_BEGINS = 0x16  # the first byte of a TLS handshake; a frame begins with 0x00
NOT_ENCRYPTED = "it does not encrypt: peers need the cluster key and a release that supports encryption"
NO_CERTIFICATE = "it presented no certificate, so it does not hold the cluster key"

_RECORD_BYTES = 16 << 10
# Suffixes of the peer's TLS alerts. The prefix depends on the OpenSSL version.
_CERTIFICATE_ALERTS = ("ALERT_UNKNOWN_CA", "ALERT_DECRYPT_ERROR", "ALERT_BAD_CERTIFICATE")


class PeerRefused(ProtocolError):
    """The peer failed to authenticate with a cluster key. The message is for the log."""


class SecureChannel:
    """One side of a TLS connection. It is `open` once this side has finished the TLS handshake."""

    def __init__(self, context: ssl.SSLContext, *, accepts: bool) -> None:
        self.open = False
        self._from_peer = ssl.MemoryBIO()
        self._to_peer = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._from_peer, self._to_peer, server_side=accepts)

    def receive(self, data: bytes) -> bytes:
        """Decrypt received bytes; pass b"" to start the handshake. Raises PeerRefused or ProtocolError.

        Afterwards, even on error, `due` may have bytes to send.
        """
        self._from_peer.write(data)
        chunks = []
        try:
            if not self.open:
                self._tls.do_handshake()
                self.open = True
            while (self._from_peer.pending or self._tls.pending()) and (
                chunk := self._tls.read(_RECORD_BYTES)
            ):
                chunks.append(chunk)
        except ssl.SSLWantReadError:
            pass  # The rest of a record is still to come.
        except ssl.SSLError as error:
            raise self._protocol_error(error) from error
        return chunks[0] if len(chunks) == 1 else b"".join(chunks)

    def encrypt(self, data: bytes) -> bytes:
        written = self._tls.write(data)  # one record
        while written < len(data):
            written += self._tls.write(memoryview(data)[written:])
        return self._to_peer.read()

    def due(self) -> bytes:
        """Return pending TLS handshake data or alerts to send to the peer."""
        return self._to_peer.read()

    def _protocol_error(self, error: ssl.SSLError) -> ProtocolError:
        """Restate an OpenSSL error in terms of the cluster key, since the original would mislead operators."""
        reason = error.reason or ""
        if reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
            return PeerRefused(NO_CERTIFICATE)
        if isinstance(error, ssl.SSLCertVerificationError) or reason.endswith(_CERTIFICATE_ALERTS):
            return PeerRefused(KEYS_DIFFER)
        description = reason.lower().replace("_", " ") or str(error)
        if self.open:
            return ProtocolError(f"encrypted data was modified in transit ({description})")
        return PeerRefused(f"TLS 1.3 handshake with the cluster key failed ({description})")
