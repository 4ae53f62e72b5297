"""Requests share a response exactly if they agree in everything that the response depends on."""

import ast
import re
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import pytest

import raftreg
from raftreg.api.dispatch import body_limit
from raftreg.api.middleware import listener_calls
from raftreg.api.routes import EAGER
from raftreg.config.client_limits import ClientLimits
from raftreg.http import head_cache
from raftreg.http.head_cache import RELEVANT, HeadCache
from raftreg.http.listener import Listener
from raftreg.runtime.metrics import Metrics
from raftreg.state.commands import KVSet
from tests.api import local_api
from tests.asynchronous import async_test, until
from tests.http.test_bypass import Wire, turns
from tests.http.test_listener import get
from tests.http.test_response_cache import run

pytestmark = pytest.mark.real_time

ROOT = Path(raftreg.__file__).parent
# Headers that are read although they are not part of the key.
NOT_IN_THE_KEY = {
    "traceparent",  # by tracing, which turns the cache off
    "x-request-id",  # added to each response separately
    "if-none-match",  # these three by routes that are not eager
    "last-event-id",
    "x-envoy-expected-rq-timeout-ms",
    # by the route for a leaf certificate, which is not eager
    *("forwarded", "x-forwarded-for", "x-forwarded-proto"),
    # by Nacos's routes, which are not eager either
    "content-type",
    *("accesstoken", "betaips", "casmd5", "long-pulling-timeout", "long-pulling-timeout-no-hangup"),
}


def header_names(path):
    """Yield the constant names that a module looks up in `request.headers`, directly or through a variable."""
    tree = ast.parse(path.read_text("utf-8"))
    holders = {"request.headers", "self.headers"}
    if re.search(r"\bheaders\b.* = .*(request|self)\.headers", path.read_text("utf-8")):
        holders.add("headers")
    for node in ast.walk(tree):
        match node:
            case (
                ast.Call(func=ast.Attribute(value=holder, attr="get"), args=[name, *_])
                | ast.Subscript(value=holder, slice=name, ctx=ast.Load())
                | ast.Compare(left=name, ops=[ast.In() | ast.NotIn()], comparators=[holder])
            ) if ast.unparse(holder) in holders:
                if isinstance(name, ast.Constant):
                    yield name.value
                else:
                    module = ".".join(path.relative_to(ROOT.parent).with_suffix("").parts)
                    yield getattr(import_module(module), ast.unparse(name), None)


def test_every_header_that_a_handler_reads_is_part_of_the_key():
    paths = [path for package in ("api", "eureka", "nacos") for path in (ROOT / package).rglob("*.py")]
    paths += [ROOT / "http/message.py", ROOT / "http/origins.py"]
    names = {name.lower() for path in paths for name in header_names(path) if name}
    assert {"host", "x-consul-token", "idempotency-key", "cache-control"} <= names
    assert NOT_IN_THE_KEY == {name for name in names if not re.fullmatch("|".join(RELEVANT), name)}


def parser():
    return HeadCache(1024, lambda headers: set(headers) <= {"host", "content-length"})


def test_relevant_headers_change_the_key():
    names = ("Accept", "ACCEPT-ENCODING", "Authorization", "Origin", "X-Consul-Token", "x-raftreg-min-index")
    recognize = parser().recognize
    requests = [get("/a"), get("/b"), *(get("/a", f"{name}: {value}") for name in names for value in "ab")]
    keys = {recognize(request, scope).key for request in requests for scope in (b"", b"other")}
    assert 2 * len(requests) == len(keys)


@pytest.mark.parametrize(
    "header",
    ["traceparent: 1", "X-Request-Id: 1", "Connection: close", "X-Host: b", "X: Host: b", "Hosts: b"],
)
def test_other_headers_change_neither_the_key_nor_the_path_of_a_write(header):
    recognize = parser().recognize
    assert recognize(get("/a")).key == recognize(get("/a", header)).key
    assert recognize(get("/a", header).replace(b"GET", b"PUT")).is_usual


@pytest.mark.parametrize("name", ["Idempotency-Key", "X-Raftreg-Who", "X-Raftreg-Why", "Sec-Fetch-Site"])
def test_write_with_a_relevant_header_needs_its_handler(name):
    assert not parser().recognize(get("/a", f"{name}: 1").replace(b"GET", b"PUT")).is_usual


def test_parsed_headers_are_bounded(monkeypatch):
    monkeypatch.setattr(head_cache, "HEADS_MAX", 2)
    parsed = []
    heads = HeadCache(0, lambda headers: bool(parsed.append(headers["Accept"])))
    for value in "abbcba":
        heads.recognize(get("/a", f"Accept: {value}"))
    assert list("abca") == parsed


@async_test(run)
async def test_traced_requests_share_a_cached_response(cluster, leader, follower):
    for door in (leader, follower):
        first = await door.ask(get("/v1/kv/a?keys", "traceparent: 1", "X-Request-Id: one"))
        cached = door.answers.find(get("/v1/kv/a?keys"))
        client = Wire(door.known.connect())
        second = await door.ask(get("/v1/kv/a?keys", "X-Request-Id: two", "Connection: close"), client)
        assert door.answers.find(get("/v1/kv/a?keys")) is cached is not None
        assert second == first.replace(b"X-Request-Id: one", b"Connection: close\r\nX-Request-Id: two")
        assert (False, True) == (door.client.closed, client.closed)


@async_test(run)
async def test_traced_requests_share_a_blocking_query(cluster, leader, follower):
    await leader.registry.write(KVSet("a", b"old"))
    target = f"/v1/kv/a?raw&index={leader.registry.state.index}"
    clients = [Wire(leader.known.connect()) for _ in range(3)]
    for number, client in enumerate(clients):
        client.say(get(target, f"traceparent: {number}", f"X-Request-Id: r{number}"))
        await turns()
    assert 2 == leader.answers.waits.members
    await leader.registry.write(KVSet("a", b"new"))
    await until(lambda: all(client.answers.endswith(b"new") for client in clients))
    assert [[b"r0"], [b"r1"], [b"r2"]] == [re.findall(rb"Request-Id: (\w+)", one.answers) for one in clients]


@pytest.mark.parametrize("is_audited", [False, True])
def test_irrelevant_headers_are_parsed_only_for_those_who_need_them(is_audited):
    async def scenario(api):
        seen = []
        audit = SimpleNamespace(has_reads=False) if is_audited else None
        calls = listener_calls(api.context, Metrics(), ClientLimits(), audit)

        def answer(request):
            seen.extend(name.lower() for name in request.headers)
            return calls.answer(request)

        options = {"eager": EAGER, "needs_all_headers": calls.needs_all_headers}
        listener = Listener(answer, body_limit(), None, 0, **options)
        await listener.start()
        client = Wire(listener.connect())
        client.say(get("/v1/kv/a", "Accept: */*", "X-Request-Id: one"))
        await until(lambda: b"X-Request-Id: one" in client.answers)
        await listener.stop(0.1)
        assert ["host", "accept", *["x-request-id"] * is_audited] == seen

    local_api.run(scenario)
