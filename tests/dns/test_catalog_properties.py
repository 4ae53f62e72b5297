"""Random catalogs with addresses, host names and aliases. dnspython reads every answer."""

import random

import dns.edns
import dns.flags
import dns.message
import dns.rdatatype
import pytest

from raftreg.dns import ZoneSettings
from raftreg.model import ServiceQuery
from tests.dns.zones import Zone

TYPES = ("A", "AAAA", "SRV", "TXT", "CNAME", "MX", "HTTPS", "PTR", "ANY")
NO_EDNS = 0
TCP = 65_535
SIZES = (NO_EDNS, 512, 700, 1232, 8192, TCP)
# For each service, the forms of its instances' addresses.
FORMS = {
    "v4": ["10.1.0.{}"],
    "v6": ["fd00::{}"],
    "hosts": ["app{}.example"],
    "mixed": ["10.2.0.{}", "app{}.example"],
    "alias": ["v4.service.consul", "V6.service.consul", "hosts.service.consul", "n1.node.consul"],
    "old": ["v4.service.consul"],
    "older": ["old.service.consul"],
    "loop": ["alias.service.consul", "loop.service.dc1.consul"],
}
OTHER_NAMES = ("n1.node.consul", "alias.node.consul", "0a000001.addr.consul", "1.0.0.10.in-addr.arpa")
WITH_ADDRESSES = {
    "A": {"v4.service.consul", "old.service.consul", "older.service.consul", "alias.node.consul"},
    "AAAA": {"v6.service.consul"},
}


def catalog(seed, sizes):
    """Return a zone, and the addresses of each service's healthy instances by port."""
    chance = random.Random(seed)
    zone = Zone(ZoneSettings(udp_answer_limit=chance.choice([0, 1, 3])))
    zone.clock.token = chance.randbytes
    zone.node("n1", "10.0.0.1", meta={"rack": "a"})
    zone.node("alias", "v4.service.consul", meta={"rack": "b"})
    healthy = {name: {} for name in FORMS}
    for name, forms in FORMS.items():
        for port in range(1, chance.choice(sizes) + 1):
            address = chance.choice(forms).format(port)
            status = "passing" if port == 1 or chance.random() < 0.8 else "critical"
            zone.service(name, service_id=f"{name}-{port}", address=address, port=port, status=status)
            if status == "passing":
                healthy[name][port] = address
    return zone, healthy


def ask(zone, name, kind, size=NO_EDNS):
    query = dns.message.make_query(name, kind, use_edns=size != NO_EDNS, payload=size)
    data = zone.answerer.answer(query.to_wire(), udp=size != TCP)
    assert len(data) <= max(size, 512)
    return dns.message.from_wire(data, one_rr_per_rrset=True)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_every_answer_fits_and_has_only_the_requested_type(seed):
    zone, _ = catalog(seed, sizes=[1, 2, 5, 20, 40, 230])
    services = [f"{name}.service.consul" for name in FORMS]
    for name in (*services, *OTHER_NAMES):
        for kind in TYPES:
            for size in SIZES:
                response = ask(zone, name, kind, size)
                types = {dns.rdatatype.to_text(record.rdtype) for record in response.answer}
                assert not response.flags & dns.flags.TC, response
                assert kind == "ANY" or types <= {kind, "CNAME"}, response
                if name in WITH_ADDRESSES.get(kind, ()):
                    assert response.resolve_chaining().answer, response
                if name in services and kind in ("SRV", "ANY"):
                    assert response.answer, response


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_each_healthy_instance_comes_first_at_times(seed):
    zone, healthy = catalog(seed, sizes=[3, 6])

    def records(service, kind, position=0):
        return [ask(zone, f"{service}.service.consul", kind).answer[position][0] for _ in range(80)]

    for name, instances in healthy.items():
        assert set(instances) == {record.port for record in records(name, "SRV")}
        # Beside IP addresses, host names appear only in SRV answers.
        expected = {one for one in instances.values() if one.startswith("10.")} or set(instances.values())
        assert expected == {
            str(record).rstrip(".") for record in records(name, "AAAA" if name == "v6" else "A")
        }
    assert set(healthy["v4"].values()) == set(map(str, records("old", "A", position=1)))


@pytest.fixture
def caches():
    zone = Zone()
    for number in range(1, 10):
        zone.node(f"n{number}", f"10.0.0.{number}")
        zone.service("cache", f"n{number}", port=number)
        zone.service("named", f"n{number}", address=f"cache{number}.example")
    for name in ("cache", "named"):
        zone.prepare(name, ServiceQuery(name, near="_ip"))
    return zone


@pytest.mark.parametrize(
    ("name", "kind", "first"),
    [
        ("cache", "A", "10.0.0.{0}"),
        ("named", "A", "cache{0}.example."),
        ("_cache._tcp", "SRV", "1 1 {0} n{0}."),
    ],
)
@pytest.mark.parametrize("through_resolver", [False, True])
def test_near_ip_puts_the_clients_instance_first(caches, name, kind, first, through_resolver):
    for number in range(1, 10):
        client = f"10.0.0.{number}"
        options = [dns.edns.ECSOption(client, 32)] if through_resolver else None
        query = dns.message.make_query(f"{name}.query.consul", kind, options=options)
        reply = caches.answerer.reply(query.to_wire(), client="10.0.0.1" if through_resolver else client)
        records = [str(one[0]) for one in dns.message.from_wire(reply.data, one_rr_per_rrset=True).answer]
        assert records[0].startswith(first.format(number))
        assert len(set(records)) == len(records)


def test_srv_form_of_a_prepared_query_and_its_parents_exist(caches):
    caches.prepare("eu.db", ServiceQuery("cache"))
    caches.prepare("_literal._tcp", ServiceQuery("cache"))
    for name in ("_eu.db._tcp", "_literal._tcp"):
        assert caches.answers(f"{name}.query.consul", "SRV")
    for name in ("db._tcp", "_tcp"):
        assert "NOERROR" == caches.ask(f"{name}.query.consul").rcode
    assert "NXDOMAIN" == caches.ask("_none._tcp.query.consul").rcode


def test_only_trimmed_answers_are_counted(caches):
    caches.service("alias", address="cache.service.consul")
    for count, name in enumerate(("cache", "alias"), 1):
        caches.ask(f"{name}.service.consul", edns=4096)
        caches.ask(f"{name}.service.consul")
        assert count == caches.answerer.trimmed


def test_alias_avoids_a_target_without_healthy_instances(caches):
    caches.clock.token = random.Random(0).randbytes
    for color in ("blue", "green"):
        caches.service("shop", service_id=f"shop-{color}", address=f"{color}.service.consul")
    caches.service("blue", address="10.1.0.1")

    def addresses():
        return {str(ask(caches, "shop.service.consul", "A").answer[-1][0]) for _ in range(20)}

    assert {"10.1.0.1"} == addresses()
    caches.service("green", address="10.1.0.2")
    assert {"10.1.0.1", "10.1.0.2"} == addresses()
    caches.service("blue", address="10.1.0.1", status="critical")
    assert {"10.1.0.2"} == addresses()


def test_answers_for_an_alias_are_cached(caches):
    caches.service("alias", address="cache.service.consul")
    query = dns.message.make_query("alias.service.consul", "A").to_wire()
    plans = [caches.answerer.reply(query).plan for _ in range(30)]
    assert len(set(map(id, plans))) <= 9  # one for each instance
