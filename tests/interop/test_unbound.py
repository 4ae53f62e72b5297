"""unbound with QNAME minimisation (RFC 9156): it queries `consul.` and `service.consul` before longer names."""

import subprocess
from collections.abc import Iterator

import pytest

from tests.conformance.dns_client import ask
from tests.dev_node import DevNode
from tests.e2e.cluster import free_ports, request, wait_until
from tests.interop.installed import needs_program

# Queries outside the zone also go to the node, which refuses them, so nothing leaves this machine.
_CONFIG = """
server:
    interface: 127.0.0.1
    port: {port}
    username: ""
    chroot: ""
    directory: "{folder}"
    pidfile: ""
    use-syslog: no
    num-threads: 1
    module-config: "iterator"
    do-not-query-localhost: no
    qname-minimisation: yes
    qname-minimisation-strict: yes
    harden-below-nxdomain: yes
    local-zone: "10.in-addr.arpa." nodefault
remote-control:
    control-enable: no
forward-zone:
    name: "."
    forward-addr: 127.0.0.1@{dns}
stub-zone:
    name: "consul"
    stub-addr: 127.0.0.1@{dns}
forward-zone:
    name: "forwarded"
    forward-no-cache: yes
    forward-addr: 127.0.0.1@{dns}
stub-zone:
    name: "10.in-addr.arpa"
    stub-addr: 127.0.0.1@{dns}
"""
_BODY = b"""{"Node": "db.example.com", "Address": "10.0.0.1",
    "Service": {"Service": "web", "Port": 81, "Address": "10.0.0.2", "Tags": ["v1.2"],
                "TaggedAddresses": {"lan_ipv6": {"Address": "2001:db8::2", "Port": 81}}}}"""


@pytest.fixture(scope="module")
def resolver(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, int]]:
    """The address of an unbound that finds the zone at a node with a service."""
    folder = tmp_path_factory.mktemp("unbound")
    (port,) = free_ports(1)
    with DevNode(node="n1", **{"dns-domain": "forwarded"}) as node, (folder / "log").open("wb") as log:
        assert 200 == request(node.port, "PUT", "/v1/catalog/register", _BODY).status
        named = b'{"Name": "named", "Address": "db.example.com.node.consul", "Port": 82}'
        assert 200 == request(node.port, "PUT", "/v1/agent/service/register", named).status
        config = folder / "unbound.conf"
        config.write_text(_CONFIG.format(port=port, folder=folder, dns=node.dns_port))
        process = subprocess.Popen(["unbound", "-d", "-c", str(config)], stdout=log, stderr=log)
        try:
            wait_until("unbound answers", lambda: _answers(port), 30)
            yield "127.0.0.1", port
        finally:
            process.terminate()
            process.wait(timeout=30)


def _answers(port: int) -> bool:
    try:
        return bool(ask(("127.0.0.1", port), "consul", "SOA")["answer"])
    except OSError:
        return False


@needs_program("unbound")
@pytest.mark.parametrize(
    ("name", "kind", "data"),
    [
        ("web.service.consul", "A", "10.0.0.2"),
        ("web.service.dc1.consul", "AAAA", "2001:db8::2"),
        ("v1.2.web.service.consul", "A", "10.0.0.2"),
        ("db.example.com.node.consul", "A", "10.0.0.1"),
        ("1.0.0.10.in-addr.arpa", "PTR", "db.example.com.node.dc1.consul."),
    ],
)
def test_names_resolve_with_strict_qname_minimisation(
    resolver: tuple[str, int], name: str, kind: str, data: str
) -> None:
    answer = ask(resolver, name, kind)
    assert ("NOERROR", [data]) == (answer["rcode"], [record["data"] for record in answer["answer"]])


@needs_program("unbound")
def test_srv_records_and_their_targets_resolve(resolver: tuple[str, int]) -> None:
    (record,) = ask(resolver, "_web._tcp.service.consul", "SRV")["answer"]
    assert 81 == record["data"]["port"]
    (found,) = ask(resolver, record["data"]["target"], "AAAA")["answer"]
    assert "2001:db8::2" == found["data"]
    assert "NXDOMAIN" == ask(resolver, "none.service.consul", "A")["rcode"]


@needs_program("unbound")
@pytest.mark.parametrize("name", ["named.service.forwarded", "_named._tcp.service.consul"])
def test_srv_records_of_host_names_resolve(resolver: tuple[str, int], name: str) -> None:
    """With a forward zone, as in the manual. The form of RFC 2782 also works with a stub zone."""
    assert "NOERROR" == ask(resolver, name, "A")["rcode"]
    (record,) = ask(resolver, name, "SRV")["answer"]
    assert "SRV" == record["type"]
