"""Encryption between real nodes, and rotation of the cluster key."""

import asyncio
import base64
import signal
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftreg.config.settings import parse_cluster_key
from raftreg.consensus.network.cluster_keys import ClusterKeys
from raftreg.consensus.network.frames import encode_frame
from raftreg.consensus.network.handshake import Hello
from raftreg.verify import proxies
from raftreg.verify.proxies import FaultProxies, Gate
from raftreg.versions import ENCRYPTION
from tests.e2e.cluster import Cluster, Node, wait_until
from tests.e2e.proxies import lay
from tests.e2e.witness import acks_again, under_writes

WRITES = 50
OLD, NEW = (base64.b64encode(bytes([number]) * 32).decode() for number in (7, 8))


@pytest.fixture(scope="module")
def seen() -> bytearray:
    """Every byte that passed between the nodes."""
    return bytearray()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, seen: bytearray) -> Iterator[Cluster]:
    """Three nodes connected through relays that record every byte."""
    folder = tmp_path_factory.mktemp("encrypted")

    async def keep(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, gate: Gate) -> None:
        while data := await reader.read(65536):
            seen.extend(data)
            writer.write(data)

    key = folder / "cluster.key"
    key.write_text(OLD)
    key.chmod(0o600)
    with pytest.MonkeyPatch.context() as patch, FaultProxies() as relays:
        patch.setattr(proxies, "_pump", keep)
        with Cluster(folder, cluster_key_file=str(key)) as nodes:
            lay(relays, nodes)
            nodes.start()
            wait_until(
                "the level",
                lambda: all(node.status()["FeatureLevel"] >= ENCRYPTION for node in nodes.running()),
            )
            yield nodes


def test_traffic_between_nodes_contains_no_plaintext(cluster, seen):
    before = len(seen)
    for number in range(WRITES):
        node = cluster[f"n{number % 3 + 1}"]
        assert 200 == node.put(f"/v1/kv/secret-key-{number}", f"secret-value-{number}".encode()).status
    service = b'{"Name": "secret-service", "Port": 1}'
    assert 200 == cluster["n1"].put("/v1/agent/service/register", service).status
    assert len(seen) - before > WRITES * 100
    identities = [peer["ID"].encode() for peer in cluster["n1"].status()["Peers"]]
    cluster_key = parse_cluster_key(OLD)
    words = [
        b"secret",
        b"127.0.0.1",
        OLD.encode(),
        cluster_key,
        cluster_key.hex().encode(),
        *identities,
    ]
    assert [] == [word for word in words if word in seen]


def hello() -> bytes:
    """What a peer says first."""
    return encode_frame(["hello", Hello(1, None, "n9", "0", "0", 1, {}).encode(), b"c" * 32, True])


def answer(node: Node, context: ssl.SSLContext | None, said: bytes) -> bytes:
    """What the Raft port sends to a peer without the key, over TLS if there is a context."""
    with socket.create_connection(("127.0.0.1", node.raft), timeout=20) as plain:
        try:
            with plain if context is None else context.wrap_socket(plain) as connection:
                connection.sendall(said)
                return connection.recv(65536)
        except (ssl.SSLError, ConnectionError):
            return b""


@pytest.mark.parametrize(
    ("who", "reason"),
    [
        ("plain HTTP", "it does not encrypt"),
        ("a plain peer", "it does not encrypt"),
        ("a peer without a certificate", "it presented no certificate"),
        ("a peer with the certificate of another CA", "the cluster keys of the two nodes differ"),
    ],
)
def test_peer_without_the_key_gets_no_response(cluster, who, reason):
    node, context = cluster["n1"], None
    if "certificate" in who:
        other = ClusterKeys([b"another"]).context(accepts=False)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT) if "without" in who else other
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    said = b"GET / HTTP/1.1\r\nHost: n1\r\n\r\n" if "HTTP" in who else hello()
    assert b"" == answer(node, context, said)
    line = wait_until(
        "a line in the log", lambda: next((x for x in node.said().splitlines() if reason in x), None)
    )
    assert "cluster key" in line


def test_cluster_key_is_rotated_under_load(cluster):
    key = Path(cluster["n1"].arguments[cluster["n1"].arguments.index("--cluster-key-file") + 1])

    def rotate(witness):
        for step, lines in enumerate(([OLD, NEW], [f"{NEW}  # größer", "", OLD], [NEW]), 1):
            key.write_text("\n".join(lines))
            for node in cluster.running():
                node.signal(signal.SIGHUP)
            for node in cluster.running():
                wait_until(
                    "the change", lambda node=node, step=step: step == node.said().count(": cluster keys, ")
                )
        acks_again(witness, 60, count=300)

    assert not under_writes(cluster, rotate).failures
    old = ClusterKeys([parse_cluster_key(OLD)]).context(accepts=False)
    old.verify_mode = ssl.CERT_NONE
    assert b"" == answer(cluster["n1"], old, hello())
    wait_until(  # Those with the old key were closed.
        "new connections",
        lambda: all(peer["Connected"] for node in cluster.running() for peer in node.status()["Peers"]),
    )
