"""Size limits and truncation of DNS answers."""

import pytest

from raftreg.dns import ZoneSettings
from tests.dev_node import DevNode
from tests.dns.messages import make_query, parse
from tests.dns.test_server import ask_udp
from tests.dns.zones import Zone
from tests.e2e.cluster import request


def _zone(count: int, settings: ZoneSettings | None = None, name: str = "node") -> Zone:
    zone = Zone(settings)
    for number in range(count):
        zone.node(f"{name}-{number}", f"10.0.{number // 256}.{number % 256}")
        zone.service("web", f"{name}-{number}")
    return zone


def test_udp_without_edns_returns_three_random_answers() -> None:
    zone = _zone(12)
    seen = set()
    for _ in range(60):
        answer = zone.ask("web.service.consul")
        assert (3, "qr aa rd") == (len(answer.answer), answer.flags)
        seen.update(answer.answer)
    assert 12 == len(seen)
    assert 3 == len(zone.ask("web.service.consul", edns=512).answer)
    assert (12, "qr aa rd") == (len(zone.ask("web.service.consul", edns=1232).answer), answer.flags)
    assert 12 == len(zone.ask("web.service.consul", udp=False).answer)


def test_answers_are_shuffled_uniformly() -> None:
    zone = _zone(4)
    for udp in (True, False):
        firsts = [zone.ask("web.service.consul", udp=udp).answer[0] for _ in range(400)]
        assert all(60 < firsts.count(row) < 140 for row in set(firsts)), firsts
        assert 4 == len(set(firsts))


def test_answer_limit_is_configurable() -> None:
    """0 means as many as fit into 512 bytes."""
    assert 5 == len(_zone(12, ZoneSettings(udp_answer_limit=5)).ask("web.service.consul").answer)
    answer = _zone(60, ZoneSettings(udp_answer_limit=0)).ask("web.service.consul")
    assert 20 < len(answer.answer) < 60
    assert answer.size <= 512


def test_udp_response_stays_within_the_clients_size_and_the_setting() -> None:
    for size_max, edns, expected in (
        (1232, 4096, 1232),
        (4096, 4096, 4096),
        (4096, 1232, 1232),
        (512, 4096, 512),
    ):
        zone = _zone(300, ZoneSettings(udp_size_max=size_max, udp_size_is_given=True))
        for kind in ("A", "SRV"):
            answer = zone.ask("web.service.consul", kind, edns=edns)
            assert expected - 60 < answer.size <= expected
            assert "qr aa rd" == answer.flags
    assert 40 == len(_zone(40, ZoneSettings()).ask("web.service.consul", "SRV", edns=8192).answer)
    assert 300 == len(zone.ask("web.service.consul", udp=False).answer)


def test_the_default_size_limits_only_clients_that_retry_over_tcp() -> None:
    assert 40 == len(_zone(40, ZoneSettings()).ask("web.service.consul", "SRV", edns=4096).answer)
    zone = _zone(40, ZoneSettings(enable_truncate=True))
    truncated = zone.ask("web.service.consul", "SRV", edns=4096)
    assert truncated.size <= 1232
    assert "qr aa tc rd" == truncated.flags
    assert 40 == len(zone.ask("web.service.consul", "SRV", edns=8192).answer)


def test_tc_flag_marks_omitted_answers_when_enabled() -> None:
    zone = _zone(100, ZoneSettings(enable_truncate=True))
    zone.service("three", "node-1")
    assert ("qr aa tc rd", 3) == _flags_and_count(zone, None)
    assert "qr aa tc rd" == zone.ask("web.service.consul", "SRV", edns=1232).flags
    assert "qr aa rd" == zone.ask("web.service.consul", udp=False).flags
    assert "qr aa rd" == zone.ask("three.service.consul").flags
    assert "qr aa rd" == zone.ask("none.service.consul").flags
    assert ("qr aa rd", 60) == _flags_and_count(_zone(60, ZoneSettings(enable_truncate=True)), 1232)


def _flags_and_count(zone: Zone, edns: int | None) -> tuple[str, int]:
    answer = zone.ask("web.service.consul", edns=edns)
    return answer.flags, len(answer.answer)


def test_response_never_exceeds_the_clients_size() -> None:
    zone = _zone(200, name="a-node-with-quite-a-long-name-for-a-node")
    for size in (512, 600, 1232, 4096):
        answer = zone.ask("web.service.consul", "SRV", edns=size)
        assert answer.size <= max(size, 512)
        assert len(answer.answer) == len(answer.additional) > 0
        targets = {row.split()[-1] for row in answer.answer}
        assert targets == {row.split()[0] for row in answer.additional}
    whole = zone.ask("web.service.consul", "SRV", udp=False)
    assert 200 == len(whole.answer) == len(whole.additional)


def test_metadata_is_dropped_before_further_answers() -> None:
    zone = Zone()
    for number in range(15):
        zone.node(f"node-{number}", f"10.0.0.{number}", meta={"key": "x" * 50})
        zone.service("web", f"node-{number}")
    answer = zone.ask("web.service.consul", "SRV", edns=1232)
    assert (15, 15) == (len(answer.answer), len(answer.additional))
    assert 30 == len(zone.ask("web.service.consul", "SRV", udp=False).additional)


def test_tcp_response_is_truncated_at_64_kib() -> None:
    answer = _zone(1200, name="a-node-with-quite-a-long-name-for-a-node").ask(
        "web.service.consul", "SRV", udp=False
    )
    assert 60_000 < answer.size <= 65_535
    assert answer.answer


def test_soa_record_fits_with_the_longest_name() -> None:
    domain = ".".join(["a" * 60] * 3)
    zone = Zone(ZoneSettings(alternative_domain=domain))
    zone.node("n1", "10.0.0.1", meta={f"key{number}": "x" * 80 for number in range(5)})
    for name in ("none", "n1.node"):
        answer = zone.ask(f"{name}.{domain}", "AAAA", edns=512)
        assert [
            f"{domain}. 0 SOA ns.{domain}. hostmaster.{domain}. 1000 3600 600 86400 0"
        ] == answer.authority


def test_large_metadata_is_dropped_before_the_answer() -> None:
    zone = Zone()
    zone.node("n1", "10.0.0.1", meta={"key": "x" * 700})
    zone.service("web")
    answer = zone.ask("n1.node.consul")
    assert (["n1.node.consul. 0 A 10.0.0.1"], [], "qr aa rd") == (
        answer.answer,
        answer.additional,
        answer.flags,
    )
    assert 1 == len(zone.ask("web.service.consul", "SRV").answer)
    assert "qr aa tc rd" == zone.ask("n1.node.consul", "TXT").flags
    (text,) = zone.ask("n1.node.consul", "TXT", udp=False).answer
    assert "key=" + "x" * 700 == text.split(" TXT ")[1].replace("|", "")


def test_edns_query_gets_an_opt_record_or_badvers() -> None:
    zone = _zone(1)
    assert "." == zone.ask("web.service.consul", edns=1232).opt[0]
    assert "" == zone.ask("web.service.consul").opt
    query = bytearray(make_query("web.service.consul", edns=1232))
    query[-5] = 1
    answer = parse(zone.answerer.answer(bytes(query)))
    assert ([], ". 16777216 OPT") == (answer.answer, answer.opt)


@pytest.mark.real_time
def test_size_settings_are_applied() -> None:
    body = b'{"Node": "n%d", "Address": "10.0.0.%d", "Service": {"Service": "web"}}'
    with DevNode(**{"dns-udp-size-max": "512", "dns-enable-truncate": "true"}) as node:
        for number in range(40):
            place = (number, number)
            assert 200 == request(node.port, "PUT", "/v1/catalog/register", body % place).status
        answer = ask_udp(node.dns_port, make_query("web.service.consul", edns=4096))
    assert (answer.size <= 512, "qr aa tc rd") == (True, answer.flags)
