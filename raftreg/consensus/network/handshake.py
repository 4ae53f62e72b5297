"""The handshake: two nodes exchange identities and prove that they hold the cluster key. No I/O, no clock.

    dialer   -> hello, challenge
    acceptor -> hello, challenge
    dialer   -> proof           HMAC-SHA256(key, "dialer", transcript)
    acceptor -> proof           HMAC-SHA256(key, "acceptor", transcript), if it accepts the dialer
    dialer   -> ready           if it accepts the acceptor
    arbiter  -> use, number     the connection is live

The transcript is the hash of both hello frames, each with a fresh challenge. A proof is thus bound to one connection
and one role, which prevents replay and reflection attacks. The key is never sent. A node may accept several keys: the
dialer proves its primary key, and the acceptor proves the same one. Without a key the empty key is used, and both sides
state whether they have one. At any step a side may send a one-line rejection and close. Rejections are diagnostics for
operators and prove nothing.

With a cluster key, everything runs over TLS (see `secure_channel`). Without one, or with a release that does not
encrypt, frames after the handshake are neither encrypted nor authenticated.

Each side sends its range of protocol versions, and the connection uses the highest common one. The first field of the
hello is the lowest version of the range, because older releases read only that field.

The node with the greater name is the arbiter: it sends `use`, whichever side dialed, with a number that increases for
the life of its process. Both sides keep the connection with the highest number, which resolves simultaneous dials.
"""

import asyncio
import hashlib
import hmac
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from raftreg import versions
from raftreg.consensus.network.frames import ProtocolError, encode_frame
from raftreg.structs import FrozenStruct

PROTOCOL: Final = "protocol"  # a key of Hello.advertise: the range of versions, such as 1..2
FEATURES: Final = "features"  # the range of feature levels, in the same form
TOO_OLD: Final = "too old: "
"""Prefix of rejections that an upgrade of the rejected node resolves. That node keeps retrying."""
CHALLENGE_BYTES: Final = 32
REFUSAL_CHARACTERS: Final = 400

KEYS_DIFFER: Final = "the cluster keys of the two nodes differ"
REFUSED: Final = "refused"
UNPROVED: Final = "unproved: "
"""Prefix added to rejections received from an unauthenticated peer."""
DIALER: Final = "dialer"
ACCEPTOR: Final = "acceptor"


class Hello(FrozenStruct, frozen=True):
    """The identity of a process. `nonce` is unique per process; `starts` counts starts on this data directory.

    `advertise` holds further attributes as strings, such as `log-end`, the index of the last log entry.
    """

    version: int
    cluster_id: str | None
    name: str
    incarnation: str
    nonce: str
    starts: int
    advertise: Mapping[str, str]

    @property
    def member_id(self) -> str:
        return f"{self.name}.{self.incarnation}"

    @property
    def levels(self) -> versions.Range:
        """The supported feature levels. Releases that advertise none support only level 1."""
        return versions.parse_range(self.advertise.get(FEATURES, ""), (1, 1))

    @property
    def protocols(self) -> versions.Range:
        return versions.parse_range(self.advertise.get(PROTOCOL, ""), (self.version, self.version))

    def encode(self) -> list[Any]:
        return [
            self.version,
            self.cluster_id,
            self.name,
            self.incarnation,
            self.nonce,
            self.starts,
            dict(self.advertise),
        ]


def _is_text(value: object, longest: int, *, empty: bool = False) -> bool:
    return isinstance(value, str) and (empty or value != "") and len(value) <= longest and value.isprintable()


def decode_hello(fields: object) -> Hello:
    """Decode a hello. Raises ProtocolError unless every field has the right type and a sane length."""
    if not isinstance(fields, list) or len(fields) != 7:
        raise ProtocolError("a malformed hello")
    version, cluster_id, name, incarnation, nonce, starts, advertise = fields
    is_valid = (
        type(version) is int
        and (cluster_id is None or _is_text(cluster_id, 128))
        and _is_text(name, 128)
        and _is_text(incarnation, 64)
        and _is_text(nonce, 64)
        and type(starts) is int
        and 0 <= starts < 1 << 63
        and isinstance(advertise, dict)
        and len(advertise) <= 16
        and all(_is_text(key, 32) and _is_text(text, 256, empty=True) for key, text in advertise.items())
    )
    if not is_valid:
        raise ProtocolError("a malformed hello")
    return Hello(version, cluster_id, name, incarnation, nonce, starts, advertise)


def common_protocol(name: str, theirs: versions.Range) -> int:
    """Return the highest common version. Raises HandshakeRefused, naming the node to upgrade."""
    mine = (versions.PROTOCOL_MIN, versions.PROTOCOL_MAX)
    common = min(mine[1], theirs[1])
    if common >= max(mine[0], theirs[0]):
        return common
    peer_is_older = theirs[1] < mine[0]
    upgrade_target = f"raftreg on {name}" if peer_is_older else f"the raftreg that does not talk to {name}"
    raise HandshakeRefused(
        f"{TOO_OLD if peer_is_older else ''}{name} speaks {_describe_range(theirs)}, "
        f"this node {_describe_range(mine)}: upgrade {upgrade_target}"
    )


def _describe_range(protocols: versions.Range) -> str:
    least, greatest = protocols
    return f"protocol version {least}" if least == greatest else f"protocol versions {least} to {greatest}"


class HandshakeRefused(Exception):
    """This side rejects the peer. `text` is sent to the peer and logged."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text[:REFUSAL_CHARACTERS]


class Handshake:
    """One side of a handshake. Pass it each received message and send the bytes that it returns.

    `peer` is set by the peer's hello, before authentication, and `proved` by a valid proof. `done` is set when the
    dialer has sent, or the acceptor has received, `ready`.
    """

    def __init__(
        self,
        role: str,
        own: Hello,
        key: bytes,
        challenge: bytes,
        judge: Callable[[Hello], str | None],
        others: Sequence[bytes] = (),
    ) -> None:
        """`judge` is called with the authenticated peer's hello and returns None or a rejection reason.

        `others` are further keys to accept from the peer.
        """
        self.peer: Hello | None = None
        self.version = 0  # the negotiated protocol version, set by the peer's hello
        self.proved = False
        self.done = False
        self._role = role
        self.key = key  # after authentication, the key that the peer used
        self._others = others
        self._admit_peer = judge
        self._own_frame = encode_frame(["hello", own.encode(), challenge, bool(key)])
        self._transcript = b""

    def begin(self) -> bytes:
        """Return the first frame to send; the acceptor has none."""
        return self._own_frame if self._role == DIALER else b""

    def receive(self, message: list[Any]) -> bytes:
        """Return the reply to a message. Raises HandshakeRefused or ProtocolError."""
        match message:
            case ["hello", fields, bytes(challenge), bool(has_key)] if self.peer is None:
                return self._on_hello(message, fields, challenge, has_key)
            case ["proof", bytes(proof)] if self.peer is not None and not self.proved:
                return self._on_proof(self.peer, proof)
            case ["ready"] if self.proved and self._role == ACCEPTOR and not self.done:
                self.done = True
                return b""
        raise ProtocolError("an unexpected message during the handshake")

    def refusal(self, text: str) -> bytes:
        """Return a rejection frame. It carries a MAC if the peer has authenticated."""
        text = text[:REFUSAL_CHARACTERS]
        return encode_frame([REFUSED, text, self._mac(self._role, text) if self.proved else b""])

    def told(self, message: list[Any]) -> tuple[str, bool]:
        """Return the peer's rejection reason, truncated and sanitized, and whether its MAC is valid.

        Raises ProtocolError.
        """
        match message:
            case ["refused", str(text), bytes(mac)]:
                peer_role = ACCEPTOR if self._role == DIALER else DIALER
                authentic = bool(self._transcript) and hmac.compare_digest(self._mac(peer_role, text), mac)
                excerpt = text[:REFUSAL_CHARACTERS]
                return "".join(letter if letter.isprintable() else " " for letter in excerpt), authentic
        raise ProtocolError("a malformed refusal")

    def _on_hello(self, message: list[Any], fields: object, challenge: bytes, has_key: bool) -> bytes:
        version = fields[0] if isinstance(fields, list) and fields else None
        try:
            hello = decode_hello(fields)
        except ProtocolError:
            if type(version) is int and version > versions.PROTOCOL_MAX:  # the hello format may have changed
                common_protocol("the peer", (version, version))
            raise
        self.version = common_protocol(hello.name, hello.protocols)
        if len(challenge) != CHALLENGE_BYTES:
            raise ProtocolError("a malformed challenge")
        self.peer = hello
        if has_key != bool(self.key):
            mine, peer_has = ("a", "none") if self.key else ("no", "one")
            raise HandshakeRefused(f"this node has {mine} cluster key and {hello.name} has {peer_has}")
        peer_frame = encode_frame(message)
        dialer, acceptor = (
            (self._own_frame, peer_frame) if self._role == DIALER else (peer_frame, self._own_frame)
        )
        # Frames are length-prefixed, so the concatenation is unambiguous.
        self._transcript = hashlib.sha256(b"raftreg handshake 1\0" + dialer + acceptor).digest()
        return self._proof(DIALER) if self._role == DIALER else self._own_frame

    def _on_proof(self, peer: Hello, proof: bytes) -> bytes:
        other = ACCEPTOR if self._role == DIALER else DIALER
        for key in (self.key, *self._others):
            if hmac.compare_digest(self._mac(other, key=key), proof):
                self.key = key
                break
        else:
            raise HandshakeRefused(KEYS_DIFFER)
        self.proved = True
        refusal = self._admit_peer(peer)
        if refusal is not None:
            raise HandshakeRefused(refusal)
        if self._role == ACCEPTOR:
            return self._proof(ACCEPTOR)
        self.done = True
        return encode_frame(["ready"])

    def _mac(self, role: str, refusal: str | None = None, *, key: bytes | None = None) -> bytes:
        """Return the proof for a role or, given `refusal`, the MAC of that rejection."""
        purpose = b"proof\0" if refusal is None else b"refusal\0" + refusal.encode()
        return hmac.digest(
            self.key if key is None else key, role.encode() + b"\0" + self._transcript + purpose, "sha256"
        )

    def _proof(self, role: str) -> bytes:
        return encode_frame(["proof", self._mac(role)])


# --- Detection of peers that run a release without encryption

# Sent in plaintext, so it contains no identity.
_PROBE_HELLO = Hello(
    1, None, "a later release", "0", "0", 0, {FEATURES: f"{versions.ENCRYPTION}..{versions.ENCRYPTION}"}
)
PLAINTEXT_PROBE = encode_frame(["hello", _PROBE_HELLO.encode(), bytes(CHALLENGE_BYTES), True])


async def accepts_plaintext(address: tuple[str, int]) -> bool:
    """Return whether the peer replies to a plaintext hello. Releases that encrypt close the connection.

    Raises OSError if the peer is unreachable.
    """
    reader, writer = await asyncio.open_connection(*address)
    try:
        writer.write(PLAINTEXT_PROBE)
        return await reader.read(1) != b""
    except ConnectionError:
        return False
    finally:
        writer.close()
