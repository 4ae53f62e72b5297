"""The setting trusted-proxies: its syntax, the forwarded headers, and what a node does with the address."""

import http.client
import json
from contextlib import ExitStack, closing

import pytest
from multidict import CIMultiDict

from raftreg.config import load
from raftreg.config.proxies import parse_proxies
from raftreg.errors import ConfigError
from raftreg.http.message import Request
from raftreg.http.proxies import TrustedProxies
from raftreg.runtime.self_checks import setup_of
from tests.api.trio import Line
from tests.dev_node import DevNode
from tests.e2e.cluster import wait_until

LIST, RFC = "X-Forwarded-For", "Forwarded"
PROXY, ONE, TWO = "127.0.0.11", "192.0.2.1", "192.0.2.2"


def identified(sender, headers):
    request = Request("GET", "/", "/", headers=CIMultiDict(headers), connection=Line(sender, "10.0.0.1"))
    TrustedProxies(parse_proxies("10.5.0.1, 10.5.0.2,10.6.0.0/16,fd00::/64")).identify(request)
    return request


@pytest.mark.parametrize(
    ("headers", "client"),
    [
        ([], ""),
        ([(LIST, ONE)], ONE),
        ([(LIST, f"{TWO}, {ONE}:4711, 10.6.1.1")], ONE),
        ([(LIST, TWO), ("x-forwarded-for", ONE)], ONE),
        ([(LIST, "2001:DB8:0::1")], "2001:db8::1"),
        ([(LIST, f"::ffff:{ONE}")], ONE),
        ([(LIST, "10.6.1.2, 10.6.1.1")], "10.6.1.2"),
        ([(LIST, "10.5.0.2")], ""),
        ([(LIST, "x" * 60_000 + f", {ONE}")], ONE),
        *(
            ([(LIST, f"{TWO}, {last}")], "")
            for last in ("unknown", "", "127.0.0.1", "::1", "0.0.0.0", "fe80::1%x")
        ),
        ([(RFC, f'for={TWO}, proto=http;For="[2001:db8::1]:80", for=10.5.0.2')], "2001:db8::1"),
        ([(RFC, f'for="{TWO}, for={ONE}')], ONE),
        ([(RFC, f'for={ONE};host="a\\",for={TWO};b="')], ONE),
        ([(RFC, f"for={TWO}, for=_hidden")], ""),
        ([(RFC, f"for={TWO}, proto=https")], ""),
        ([(RFC, f"for={TWO}"), (LIST, ONE)], ONE),
    ],
    ids=lambda value: str(value)[-60:],
)
def test_client_is_the_last_address_that_is_not_a_proxy(headers, client):
    request = identified("10.5.0.1", headers)
    assert (True, client, client or "10.5.0.1") == (request.is_proxied, request.forwarded_for, request.peer)


@pytest.mark.parametrize(
    ("sender", "peer"), [("10.5.0.3", "10.5.0.3"), ("::ffff:10.6.0.9", ONE), ("fd00::5", ONE), ("::1", "::1")]
)
def test_only_trusted_senders_can_forward(sender, peer):
    assert peer == identified(sender, [(LIST, ONE)]).peer


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("lb.example", "without host names"),
        ("10.0.0.1:80", "or ports"),
        ("10.0.0.7/8", "10.0.0.0/8 for the range"),
    ],
)
def test_invalid_setting_says_what_to_write(text, advice):
    with pytest.raises(ConfigError, match=advice):
        load({"trusted-proxies": text}, {}, in_dev=True)


def test_doctor_compares_the_setting_in_one_spelling():
    config = load({"trusted-proxies": "10.1.0.0/24, ::ffff:10.0.0.7"}, {}, in_dev=True)
    assert "10.0.0.7/32,10.1.0.0/24" == setup_of(config).settings["trusted-proxies"]


def connect(node, source=PROXY):
    return closing(http.client.HTTPConnection("127.0.0.1", node.port, timeout=20, source_address=(source, 0)))


def send(connection, client, method, target, body=None):
    connection.request(method, target, None if body is None else json.dumps(body), {LIST: client})
    response = connection.getresponse()
    return response.status, response.read()


@pytest.fixture(scope="module")
def node():
    with DevNode(**{"trusted-proxies": PROXY, "http-max-conns-per-client": "2"}) as node:
        yield node


@pytest.mark.real_time
def test_hosts_on_one_connection_do_not_share_cached_responses(node):
    with connect(node) as proxy:
        for client in (ONE, TWO):
            body = {"Name": "web", "Check": {"TTL": "1m"}}
            assert 200 == send(proxy, client, "PUT", "/v1/agent/service/register", body)[0]
        for client, ids in [(ONE, ["web", f"web~{TWO}"]), (TWO, [f"web~{ONE}", "web"])] * 3:
            rows = json.loads(send(proxy, client, "GET", "/v1/health/checks/web")[1])
            assert ids == [row["ServiceID"] for row in rows]


@pytest.mark.real_time
def test_key_history_has_the_forwarded_address(node):
    with connect(node) as proxy:
        assert 200 == send(proxy, ONE, "PUT", "/v1/raftreg/kv/rules/app/", {"History": 5})[0]
        assert 200 == send(proxy, TWO, "PUT", "/v1/kv/app/a", 1)[0]
        assert TWO.encode() in send(proxy, ONE, "GET", "/v1/raftreg/kv/history/app/a")[1]


@pytest.mark.real_time
@pytest.mark.parametrize(("source", "last"), [(PROXY, 404), ("127.0.0.12", 429)])
def test_proxy_is_exempt_from_the_connection_limit(node, source, last):
    with ExitStack() as stack:
        statuses = [
            send(stack.enter_context(connect(node, source)), ONE, "GET", "/v1/kv/x")[0] for _ in range(3)
        ]
    assert [404, 404, last] == statuses


@pytest.mark.real_time
def test_rate_limit_and_audit_log_use_the_forwarded_address(tmp_path):
    file = tmp_path / "audit.log"
    settings = {"trusted-proxies": PROXY, "client-rate": "0.1", "audit-file": str(file)}
    with DevNode(**settings) as node, connect(node) as proxy, connect(node, "127.0.0.12") as other:
        sent = [(proxy, ONE), (proxy, ONE), (proxy, TWO), (other, ONE), (other, TWO)]
        assert [200, 429, 200, 200, 429] == [send(*pair, "PUT", "/v1/kv/a", 1)[0] for pair in sent]
        wait_until("the audit log", lambda: file.read_text().count("/v1/kv/a") == len(sent))
    remotes = [json.loads(line)["remote"] for line in file.read_text().splitlines() if "/v1/kv/a" in line]
    assert [ONE, ONE, TWO, "127.0.0.12", "127.0.0.12"] == remotes
