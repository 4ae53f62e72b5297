"""Forwarding queries for other domains to a fake recursor."""

import asyncio
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from raftreg.dns import recursors
from raftreg.dns import server as dns_server
from tests.dev_node import DevNode
from tests.dns.messages import Message, encode_name, make_query, parse
from tests.dns.zones import Chance
from tests.e2e.cluster import request, wait_until

pytestmark = pytest.mark.real_time

Respond = Callable[[bytes], list[bytes]]


def _bind_both() -> tuple[socket.socket, socket.socket]:
    """A socket for datagrams and one for streams on the same port."""
    while True:
        stream = socket.create_server(("127.0.0.1", 0))
        udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        try:
            udp.bind(stream.getsockname())
        except OSError:
            udp.close()
            stream.close()
        else:
            return udp, stream


@contextmanager
def name_server(respond: Respond, *, tcp: bytes | None = None) -> Iterator[str]:
    """A server that answers each datagram with what `respond` makes of it, and each stream with `tcp`; its address."""
    udp, stream = _bind_both()
    port = udp.getsockname()[1]
    with udp, stream:

        def serve_datagrams() -> None:
            while True:
                query, client = udp.recvfrom(65535)
                if query == b"stop":
                    return
                for answer in respond(query):
                    udp.sendto(answer, client)

        def serve_streams() -> None:
            while tcp is not None:
                connection, _ = stream.accept()
                with connection:
                    query = connection.recv(65535)[2:]
                    if not query:
                        return
                    answer = query[:2] + tcp[2:]
                    connection.sendall(len(answer).to_bytes(2) + answer)

        threads = [threading.Thread(target=target) for target in (serve_datagrams, serve_streams)]
        for thread in threads:
            thread.start()
        try:
            yield f"127.0.0.1:{port}"
        finally:
            udp.sendto(b"stop", ("127.0.0.1", port))
            socket.create_connection(("127.0.0.1", port)).close()
            for thread in threads:
                thread.join(20)


def _answer(query: bytes, address: str = "192.0.2.1", flags: bytes = b"\x81\x80") -> bytes:
    """An A record under the name that was asked, behind an alias."""
    end = query.index(b"\0", 12) + 5
    target = encode_name("real.example.com")
    records = b"\xc0\x0c\0\5\0\1\0\0\0\x09" + len(target).to_bytes(2) + target
    records += target + b"\0\1\0\1\0\0\0\x09\0\4" + socket.inet_aton(address)
    return query[:2] + flags + b"\0\1\0\2\0\0\0\0" + query[12:end] + records


def _ask(node: DevNode, name: str, kind: str = "A", *, tcp: bool = False) -> Message:
    query = make_query(name, kind)
    if tcp:
        with socket.create_connection(("127.0.0.1", node.dns_port), timeout=20) as stream:
            stream.sendall(len(query).to_bytes(2) + query)
            size = int.from_bytes(stream.recv(2, socket.MSG_WAITALL))
            return parse(stream.recv(size, socket.MSG_WAITALL))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(20)
        sock.sendto(query, ("127.0.0.1", node.dns_port))
        return parse(sock.recv(65535))


FOUND = ["www.example.com. 9 CNAME real.example.com.", "real.example.com. 9 A 192.0.2.1"]


def test_other_domains_and_unknown_addresses_are_forwarded() -> None:
    with name_server(lambda query: [_answer(query)]) as server, DevNode(**{"dns-recursors": server}) as node:
        assert FOUND == _ask(node, "www.example.com").answer
        assert FOUND == _ask(node, "www.example.com", tcp=True).answer
        assert 2 == len(_ask(node, "9.9.9.9.in-addr.arpa", "PTR").answer)
        own = _ask(node, "none.service.consul")
        assert ("NXDOMAIN", "qr aa rd ra") == (own.rcode, own.flags)


def test_external_cname_target_is_resolved() -> None:
    with name_server(lambda query: [_answer(query)]) as server, DevNode(**{"dns-recursors": server}) as node:
        body = b'{"Node": "n", "Address": "10.0.0.1", "Service": {"Service": "web", "Address": "www.example.com"}}'
        assert 200 == request(node.port, "PUT", "/v1/catalog/register", body).status
        expected = ["web.service.consul. 0 CNAME www.example.com.", *FOUND]
        assert expected == _ask(node, "web.service.consul").answer


def test_first_valid_recursor_response_wins(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recursors, "TIMEOUT_S", 0.3)

    def forged(query: bytes) -> list[bytes]:
        wrong_number = bytes((query[0] ^ 1,)) + query[1:]
        return [_answer(wrong_number, "192.0.2.66"), _answer(make_query("x.example")), b"", query]

    with name_server(forged) as bad, name_server(lambda query: [_answer(query)]) as good:
        with DevNode(**{"dns-recursors": f"{bad},{good}"}) as node:
            assert FOUND == _ask(node, "www.example.com").answer
        with DevNode(**{"dns-recursors": bad}) as node:
            answer = _ask(node, "www.example.com")
            assert ("SERVFAIL", "qr rd ra") == (answer.rcode, answer.flags)


def test_truncated_response_is_retried_over_tcp_for_tcp_clients() -> None:
    whole = _answer(make_query("www.example.com"))

    def cut(query: bytes) -> list[bytes]:
        return [query[:2] + b"\x83\x80\0\1\0\0\0\0\0\0" + query[12:]]

    with name_server(cut, tcp=whole) as server, DevNode(**{"dns-recursors": server}) as node:
        assert "qr tc rd ra" == _ask(node, "www.example.com").flags
        assert FOUND == _ask(node, "www.example.com", tcp=True).answer


def test_oversized_recursor_response_is_truncated() -> None:

    def large(query: bytes) -> list[bytes]:
        answer = _answer(query)
        return [answer[:7] + b"\x32" + answer[8:] + b"\xc0\x0c\0\1\0\1\0\0\0\x09\0\4\xc0\0\2\1" * 48]

    with name_server(large) as server, DevNode(**{"dns-recursors": server}) as node:
        answer = _ask(node, "www.example.com")
        assert ("NOERROR", "qr tc rd ra", []) == (answer.rcode, answer.flags, answer.answer)
        assert 50 == len(_ask(node, "www.example.com", tcp=True).answer)


@pytest.mark.parametrize(("rcode", "expected"), [(2, FOUND), (5, FOUND), (3, [])])
def test_the_next_server_is_queried_after_a_failure(rcode: int, expected: list[str]) -> None:
    """SERVFAIL and REFUSED are failures, but NXDOMAIN is an answer."""

    def fail(query: bytes) -> list[bytes]:
        return [query[:2] + bytes((0x81, 0x80 | rcode)) + query[4:]]

    with (
        name_server(fail) as first,
        name_server(lambda query: [_answer(query)]) as second,
        DevNode(**{"dns-recursors": f"{first},{second}"}) as node,
    ):
        assert expected == _ask(node, "www.example.com").answer


@pytest.mark.parametrize(("aliases", "addresses"), [(7, 1), (1, 40), (30, 1)])
def test_all_records_of_a_host_name_are_added(aliases: int, addresses: int) -> None:
    """Over UDP those that fit are, with the TC flag if no address does."""

    def chain(query: bytes) -> list[bytes]:
        name, records = query[12:-4], b""
        for number in range(aliases):
            target = encode_name(f"h{number}.example")
            records += name + b"\0\5\0\1\0\0\0\x09" + len(target).to_bytes(2) + target
            name = target
        for number in range(addresses):
            records += name + b"\0\1\0\1\0\0\0\x09\0\4\xc0\0\2" + bytes((number,))
        return [
            query[:2] + b"\x81\x80\0\1\0" + bytes((aliases + addresses, 0, 0, 0, 0)) + query[12:] + records
        ]

    with name_server(chain) as server, DevNode(**{"dns-recursors": server}) as node:
        body = b'{"Node": "n", "Address": "www.example.com", "Service": {"Service": "web"}}'
        assert 200 == request(node.port, "PUT", "/v1/catalog/register", body).status
        for name in ("web.service.consul", "n.node.consul"):
            assert 1 + aliases + addresses == len(_ask(node, name, tcp=True).answer)
            short = _ask(node, name)
            assert (aliases == 30) == ("tc" in short.flags) != (" A 192.0.2." in short.answer[-1])


def test_silent_recursor_is_skipped_until_it_is_tried_again(monkeypatch: pytest.MonkeyPatch) -> None:
    queried = []
    silent = {"first"}

    async def query_udp(address: str, query: bytes) -> bytes:
        queried.append(address)
        if address in silent:
            raise TimeoutError
        return _answer(query)

    def order() -> list[str]:
        queried.clear()
        assert asyncio.run(client._query(make_query("www.example.com"), udp=True))
        return queried

    monkeypatch.setattr(recursors, "_query_udp", query_udp)
    clock = Chance()
    client = recursors.Recursors(["first", "second"], clock)
    assert ["first", "second"] == order()
    assert ["second"] == order()
    silent.clear()
    clock.moment += recursors.RETURN_S
    assert ["first"] == order()
    assert ["first"] == order()


def test_waiting_recursions_leave_room_for_local_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dns_server, "FORWARDED_MAX", 1)
    monkeypatch.setattr(recursors, "TIMEOUT_S", 60)
    received = []

    def respond(query: bytes) -> list[bytes]:
        received.append(query)
        return [] if b"hangs" in query else [_answer(query)]

    with name_server(respond) as server, DevNode(**{"dns-recursors": server}) as node:
        body = b'{"Name": "web", "Address": "www.example.com"}'
        assert 200 == request(node.port, "PUT", "/v1/agent/service/register", body).status
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.sendto(make_query("hangs.example"), ("127.0.0.1", node.dns_port))
        wait_until("the only slot is taken", lambda: received)
        assert "SERVFAIL" == _ask(node, "www.example.com").rcode
        assert FOUND == _ask(node, "web.service.consul").answer[1:]
        assert ["web.service.consul. 0 CNAME www.example.com."] == _ask(
            node, "web.service.consul", "TXT"
        ).answer
