"""TLS between nodes with a cluster key, on real loopback sockets."""

import asyncio
import logging
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from raftreg.consensus.network import connection, connections
from raftreg.consensus.network.cluster_keys import ClusterKeys
from raftreg.consensus.network.connections import HandshakeLimit
from raftreg.consensus.network.frames import FrameDecoder, ProtocolError, encode_frame
from raftreg.consensus.network.handshake import ACCEPTOR, DIALER, Handshake
from raftreg.consensus.network.secure_channel import SecureChannel
from tests.asynchronous import until
from tests.consensus.loops import on_loop
from tests.consensus.transport_nodes import Addresses, Stranger, Wire, addresses, running

pytestmark = pytest.mark.real_time

KEY, OTHER = b"k" * 32, b"o" * 32


def encrypted(name: str, known: Addresses, *keys: bytes) -> tuple[Wire, ClusterKeys]:
    """A node of a cluster in which all know TLS, and its keys."""
    held = ClusterKeys(keys or [KEY])
    held.allows_plaintext = False
    return Wire(name, known, key=held), held


@asynccontextmanager
async def relay(to: tuple[str, int], seen: bytearray) -> AsyncIterator[tuple[str, int]]:
    """Forward connections, recording all bytes in both directions."""
    tasks = []

    async def pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(65536):
            seen.extend(data)
            writer.write(data)
        writer.close()

    async def accepted(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection(*to)
        tasks.extend(
            asyncio.ensure_future(way) for way in (pump(reader, far_writer), pump(far_reader, writer))
        )

    async with await asyncio.start_server(accepted, "127.0.0.1", 0) as server:
        yield server.sockets[0].getsockname()
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


@pytest.mark.parametrize("allows_plaintext", [True, False])
@on_loop
async def test_messages_names_and_key_never_appear_in_plaintext(allows_plaintext: bool) -> None:
    seen = bytearray()
    known = addresses("alpha", "omega")
    alpha, keys = encrypted("alpha", known)
    keys.allows_plaintext = allows_plaintext
    async with relay(known["alpha"], seen) as through, running(alpha):
        omega, keys = encrypted("omega", {**known, "alpha": through})
        keys.allows_plaintext = allows_plaintext
        alpha.transport.aim([])
        async with running(omega):
            await omega.until_connected(alpha)
            assert omega.transport.send(alpha.id, ["a secret"])
            await until(lambda: bool(alpha.messages))
    assert len(seen) > 1000
    assert [] == [word for word in (b"secret", b"alpha", b"omega", KEY[:8]) if word in seen]


@on_loop
async def test_node_without_a_known_feature_level_joins_without_a_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    known = addresses("n1", "n2")
    (n1, _), n2 = encrypted("n1", known), Wire("n2", known, key=KEY)
    n1.transport.aim([])
    async with running(n1, n2):
        await n2.until_connected(n1)
    assert [] == caplog.messages


def stranger_context(key: bytes | None) -> ssl.SSLContext:
    """A TLS context that accepts any certificate, and presents one derived from a key, or none."""
    context = (
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT) if key is None else ClusterKeys([key]).context(accepts=False)
    )
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


async def answer_through_tls(address: tuple[str, int], key: bytes | None) -> bytes:
    """Send a hello over TLS, and return all that the node sends until it closes the connection."""
    try:
        reader, writer = await asyncio.open_connection(*address, ssl=stranger_context(key))
    except (ssl.SSLError, ConnectionError):
        return b""
    try:
        writer.write(encode_frame(["hello", Wire("n9", {}).hello.encode(), b"c" * 32, True]))
        return await reader.read()
    except (ssl.SSLError, ConnectionError):
        return b""
    finally:
        writer.transport.abort()


@pytest.mark.parametrize(
    "said",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        encode_frame(["hello", Wire("n9", {}).hello.encode(), b"c" * 32, True]),
        b"\x16junk",
    ],
    ids=["http", "plain peer", "junk"],
)
@on_loop
async def test_plaintext_peer_gets_no_response_and_is_logged(
    said: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    known = addresses("n1")
    n1, _ = encrypted("n1", known)
    async with running(n1):
        stranger = await Stranger.to(known["n1"])
        stranger.writer.write(said)
        if said.startswith(b"\x16"):
            assert len(await stranger.rest()) < 10  # an alert
        else:
            assert b"" == await stranger.rest()
        await stranger.close()
    assert ["refused 127.0.0.1: "] == [line[:19] for line in caplog.messages]
    assert "cluster key" in caplog.text


@pytest.mark.parametrize(
    ("key", "text"),
    [
        (None, "it presented no certificate, so it does not hold the cluster key"),
        (OTHER, "the cluster keys of the two nodes differ"),
    ],
)
@on_loop
async def test_peer_needs_a_certificate_from_the_cluster_ca(
    key: bytes | None, text: str, caplog: pytest.LogCaptureFixture
) -> None:
    known = addresses("n1")
    n1, _ = encrypted("n1", known)
    async with running(n1):
        assert b"" == await answer_through_tls(known["n1"], key)
    assert [f"refused 127.0.0.1: {text}"] == caplog.messages


@on_loop
async def test_certificate_contains_no_names_or_addresses() -> None:
    known = addresses("n1")
    n1, _ = encrypted("n1", known)
    async with running(n1):
        _, writer = await asyncio.open_connection(*known["n1"], ssl=stranger_context(None))
        certificate = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        writer.transport.abort()
    text = ssl.DER_cert_to_PEM_cert(certificate)
    from cryptography import x509

    shown = x509.load_pem_x509_certificate(text.encode())
    assert [] == list(shown.subject)
    assert "nodes CA" == shown.issuer.rfc4514_string().removeprefix("CN=")
    with pytest.raises(x509.ExtensionNotFound):
        shown.extensions.get_extension_for_class(x509.SubjectAlternativeName)


@on_loop
async def test_handshake_timeout_includes_the_tls_handshake(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "HANDSHAKE_TIMEOUT_S", 0.2)
    monkeypatch.setattr(connections, "PENDING_HANDSHAKES_MAX", 3)
    known = addresses("n1")
    n1, _ = encrypted("n1", known)
    async with running(n1):
        strangers = [await Stranger.to(known["n1"]) for _ in range(8)]
        for stranger in strangers:
            stranger.writer.write(b"\x16\x03\x01")
        for stranger in strangers:
            assert b"" == await stranger.rest()
            assert len(n1.transport._exchange.connections) <= 3
            await stranger.close()


def test_unauthenticated_handshakes_are_rate_limited():
    now = 0.0
    limit = HandshakeLimit(lambda: now)
    assert int(connections.BURST) == sum(limit.take("a") for _ in range(1000))
    assert limit.take("b")
    now = 1.0
    assert int(connections.PER_SECOND) == sum(limit.take("a") for _ in range(1000))
    for _ in range(1000):
        assert limit.take("b")
        limit.give_back("b")
    assert sum(limit.take(f"{number}") for number in range(1000)) < connections.ALL_BURST


@on_loop
async def test_rate_limited_peer_gets_no_response(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(connections, "BURST", 1.0)
    monkeypatch.setattr(connections, "PER_SECOND", 0.0)
    known = addresses("n1")
    n1, _ = encrypted("n1", known)
    async with running(n1):
        for _ in range(3):
            assert b"" == await answer_through_tls(known["n1"], OTHER)
    assert 1 == caplog.text.count("too many connections that did not prove the cluster key")


@on_loop
async def test_key_is_rotated_in_three_steps() -> None:
    known = addresses("n1", "n2")
    # Only n2 dials. If both did, a second handshake with the old key could still be under way during the rotation.
    n1, keys1 = encrypted("n1", {"n1": known["n1"]})
    n2, keys2 = encrypted("n2", known)
    async with running(n1, n2):
        await n1.until_connected(n2)
        first = n1.transport._exchange.live[n2.id]
        for step in ([KEY, OTHER], [OTHER, KEY]):
            for keys in (keys1, keys2):
                assert keys.replace(step)
                assert not keys.replace(step)
                n1.transport._exchange.sweep()
                assert first is n1.transport._exchange.live[n2.id]
        keys1.replace([OTHER])
        await until(lambda: n1.transport._exchange.live.get(n2.id) not in (first, None))
        assert OTHER == n1.transport._exchange.live[n2.id].key
        late, _ = encrypted("n3", {"n1": known["n1"]}, KEY)
        async with running(late):
            await until(lambda: bool(late.told))
        assert ("n1", "unproved: the cluster keys of the two nodes differ") == late.told[0]


def test_tampered_data_is_detected_and_not_delivered():
    keys = ClusterKeys([KEY])
    sides = [SecureChannel(keys.context(accepts=accepts), accepts=accepts) for accepts in (False, True)]
    passed = b""
    for side in sides * 2:
        assert b"" == side.receive(passed)
        passed = side.due()
    dialer, acceptor = sides
    assert b"whole" == acceptor.receive(dialer.encrypt(b"whole"))
    *begin, last = dialer.encrypt(b"changed")
    with pytest.raises(ProtocolError, match="modified in transit"):
        acceptor.receive(bytes([*begin, last ^ 1]))


def test_encryption_cannot_be_toggled_at_runtime():
    for before, after in (([], [KEY]), ([KEY], [])):
        keys = ClusterKeys(before)
        with pytest.raises(ValueError, match="restart all nodes"):
            keys.replace(after)
        assert tuple(before) == keys.accepted


class Former:
    """Imitates the handshake of a release without encryption."""

    def __init__(self, name: str) -> None:
        self.hello = Wire(name, {}).hello
        self.done = asyncio.Event()

    async def talk(self, role: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Shake hands over a connection."""
        handshake, decoder = Handshake(role, self.hello, KEY, b"f" * 32, lambda _: None), FrameDecoder()
        writer.write(handshake.begin())
        while not handshake.done and (data := await reader.read(65536)):
            decoder.feed(data)
            for message in decoder.take():
                writer.write(handshake.receive(message))
        if handshake.done:
            self.done.set()
        writer.close()


@on_loop
async def test_older_release_gets_plaintext_until_all_members_support_tls(
    caplog: pytest.LogCaptureFixture,
) -> None:
    known = addresses("n1", "n2")
    dialed, dials, n1 = Former("n2"), Former("n2"), Wire("n1", known, key=KEY)
    async with (
        await asyncio.start_server(lambda *ends: dialed.talk(ACCEPTOR, *ends), *known["n2"]),
        running(n1),
    ):
        async with asyncio.timeout(10):
            await dialed.done.wait()
            await dials.talk(DIALER, *await asyncio.open_connection(*known["n1"]))
        assert dials.done.is_set()
    assert [] == caplog.messages


@on_loop
async def test_node_without_the_key_reports_why_it_cannot_join(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    known = addresses("n1", "n2")
    (n1, _), n2 = encrypted("n1", known), Wire("n2", known)
    n1.transport.aim([])
    with caplog.at_level(logging.WARNING):
        async with running(n1, n2):
            await until(lambda: bool(n2.told))
    host, port = known["n1"]
    why = "no response; the cluster key may be missing or wrong"
    assert f"n1 ({host}:{port}) rejected this node: {why}" in caplog.messages
    assert ("n1", f"unproved: {why}") == n2.told[0]
