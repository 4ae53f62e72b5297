"""The DNS settings."""

import pytest

from raftreg.config import load
from raftreg.config.dns import (
    OFF,
    DnsOptions,
    parse_datagram_size,
    parse_domain,
    parse_limit,
    parse_listen,
    parse_servers,
    parse_service_ttls,
    parse_ttl,
)
from raftreg.errors import ConfigError
from raftreg.formats.addresses import Address


def test_defaults_match_the_documentation() -> None:
    config = load({}, {}, in_dev=True)
    assert (Address("127.0.0.1", 8600), False) == (config.dns, config.dns_is_given)
    assert DnsOptions(service_ttls={"*": 0}) == config.dns_options


def test_every_setting_works_as_flag_and_variable() -> None:
    flags = {
        "dns": "[::1]:53",
        "dns-domain": "SVC.Example.",
        "dns-service-ttl": "web=10s, db*=1m, 5s",
        "dns-node-ttl": "30s",
        "dns-udp-size-max": "512",
        "dns-enable-truncate": "true",
        "dns-recursors": "10.0.0.53,[2001:db8::53]:5353,::1",
    }
    environ = {"RAFTREG_DNS_ONLY_PASSING": "true", "RAFTREG_DNS_UDP_ANSWER_LIMIT": "0"}
    config = load(flags, environ, in_dev=True)
    assert (Address("::1", 53), True) == (config.dns, config.dns_is_given)
    expected = DnsOptions(
        domain="svc.example",
        service_ttls={"web": 10, "db*": 60, "*": 5},
        node_ttl=30,
        only_passing=True,
        recursors=(Address("10.0.0.53", 53), Address("2001:db8::53", 5353), Address("::1", 53)),
        udp_answer_limit=0,
        enable_truncate=True,
        udp_size_max=512,
        udp_size_is_given=True,
    )
    assert expected == config.dns_options
    assert load({"dns": "off"}, {}, in_dev=True).dns is None
    assert OFF == parse_listen("OFF")


@pytest.mark.parametrize(
    "text", ["", ".", "consul", "CONSUL.", "a..b", "in-addr.arpa", "a b", "ä.example", "a" * 64]
)
def test_invalid_domains_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"^bad domain"):
        parse_domain(text)


@pytest.mark.parametrize("text", ["10", "-1s", "x", "1000000h", "web=", "=5s", "a*b=5s"])
def test_invalid_ttls_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"^bad"):
        parse_service_ttls(text)


def test_ttl_is_truncated_to_whole_seconds() -> None:
    assert (0, 1, 90) == (parse_ttl("999ms"), parse_ttl("1.9s"), parse_ttl("1m30s"))


@pytest.mark.parametrize("text", ["", ",", "a:b", "[::1]:x", "1.1.1.1:70000"])
def test_invalid_servers_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"bad address|no server"):
        parse_servers(text)


@pytest.mark.parametrize("text", ["", "-1", "x", "1001", "1.5"])
def test_invalid_limits_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="not an integer"):
        parse_limit(text)


@pytest.mark.parametrize("text", ["", "511", "65536", "x", "1" * 5000])
def test_out_of_range_udp_sizes_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="not a number of bytes"):
        parse_datagram_size(text)


def test_error_names_the_flag() -> None:
    with pytest.raises(ConfigError, match=r"^--dns: bad address"):
        load({"dns": "nowhere"}, {}, in_dev=True)
