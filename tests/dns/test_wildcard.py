"""A node that listens on all addresses."""

import asyncio
import socket

import pytest

from raftreg.formats.addresses import Address
from raftreg.http.tls_listener import TlsListener
from raftreg.tls.alerts import AlertingContext
from tests.dev_node import DevNode
from tests.dns.messages import make_query, parse
from tests.e2e.cluster import request

pytestmark = pytest.mark.real_time


def _has(host: str) -> bool:
    try:
        socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET).close()
    except OSError:
        return False
    return True


# Containers may lack IPv6, and macOS has only one loopback address.
HOSTS = [host for host in ("127.0.0.1", "127.0.0.2", "::1") if _has(host)]
WILDCARDS = ["0.0.0.0", "[::]"] if "::1" in HOSTS else ["0.0.0.0"]


@pytest.mark.parametrize("wildcard", WILDCARDS)
def test_each_address_is_served_and_replies_itself(wildcard: str) -> None:
    """Clients drop a reply from another address. `[::]` serves IPv4 too."""
    query = make_query("consul.service.consul")
    with DevNode(dns=f"{wildcard}:0", http=f"{wildcard}:0") as node:
        assert 200 == request(node.port, "GET", "/v1/status/leader").status
        assert 403 == request(node.port, "GET", "/v1/status/leader", Host="other.example").status
        for host in HOSTS if wildcard == "[::]" else [host for host in HOSTS if ":" not in host]:
            with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as udp:
                udp.settimeout(20)
                udp.bind(("::1" if ":" in host else "127.0.0.1", 0))
                udp.sendto(query, (host, node.dns_port))
                reply, source = udp.recvfrom(4096)
            assert (host, True) == (source[0], "qr" in parse(reply).flags)
            for port in (node.port, node.dns_port):
                with socket.create_connection((host, port), timeout=20) as connection:
                    # The node closes its side too, so none is still being accepted when it stops.
                    connection.shutdown(socket.SHUT_WR)
                    assert b"" == connection.recv(1)


@pytest.mark.parametrize("wildcard", WILDCARDS)
def test_https_serves_ipv4_on_either_wildcard(wildcard: str) -> None:
    """The port itself responds to plain HTTP."""

    async def scenario() -> bytes:
        port = TlsListener(Address(wildcard.strip("[]"), 0), AlertingContext)
        port.start(asyncio.Protocol)
        reader, writer = await asyncio.open_connection("127.0.0.1", port.port)
        writer.write(b"GET / HTTP/1.0\r\n\r\n")
        line = await reader.readline()
        writer.close()
        port.stop()
        return line

    assert asyncio.run(scenario()).startswith(b"HTTP/1.0 400")
