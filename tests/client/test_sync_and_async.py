"""The sync and async clients have the same API, import no server code, and work with threads, loops and forks."""

import asyncio
import inspect
import os
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from raftreg.client import (
    AsyncClient,
    BlockingRegistration,
    BlockingSettings,
    Client,
    FollowedSettings,
    Get,
    RegisteredProgram,
)
from raftreg.client.keys.kv import AsyncKeyValues
from raftreg.client.process.loop_thread import shared_loop_thread
from raftreg.client.services.sync_http import Fetched
from raftreg.client.sync import KeyValues
from tests.client.following import Pool
from tests.client.listening import Program
from tests.client.scripts import IGNORE_FORK_WARNING

pytestmark = pytest.mark.quick

SHARED = {
    "addresses",
    "client",
    "clock",
    "errors",
    "_compat",
    "node_variables",
    "own_address",
    "targets",
    "tls",
}


@pytest.mark.parametrize(("one", "other"), [(AsyncClient, Client), (AsyncKeyValues, KeyValues)])
def test_sync_and_async_clients_have_the_same_signatures(one, other):

    def public(owner):
        return {name: value for name, value in vars(owner).items() if not name.startswith("_")}

    assert public(one).keys() == public(other).keys()
    for name, method in public(one).items():
        twin = public(other)[name]
        if callable(method):
            # As text, because each module has its own type variables.
            assert str(inspect.signature(method).parameters) == str(inspect.signature(twin).parameters)
        assert method.__doc__
        assert twin.__doc__
    assert inspect.signature(one).parameters == inspect.signature(other).parameters or one is AsyncKeyValues


def public_names(owner):
    return {name for name in dir(owner) if not name.startswith("_")}


@pytest.mark.parametrize(
    ("result", "twin"), [(FollowedSettings, BlockingSettings), (RegisteredProgram, BlockingRegistration)]
)
def test_each_member_of_a_result_has_a_synchronous_twin(result, twin):
    for name in public_names(result) - {"begin"}:  # which `config` calls
        member = getattr(result, name)
        if callable(member):
            assert (
                inspect.signature(member).parameters.keys()
                == inspect.signature(getattr(twin, name)).parameters.keys()
            )
        else:
            assert isinstance(getattr(twin, name), property)


def assert_synchronous(result):
    assert not inspect.isawaitable(result)
    assert not hasattr(result, "__aiter__")
    for name in public_names(type(result)):
        member = getattr(type(result), name)
        assert not inspect.iscoroutinefunction(member), member
        assert "Async" not in str(getattr(member, "__annotations__", {}).get("return")), member


def test_every_member_of_the_sync_client_works_and_returns_nothing_to_await(node):
    """A new member of the asynchronous client fails this test until it is called here."""
    node.put("/v1/raftreg/kv/rules/twins/", {})
    node.put("/v1/connect/ca/configuration", {})
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        Client(node.address) as registry,
        registry.registered("twins", port=server.getsockname()[1], drain=0) as me,
        registry.using("twins") as instance,
        registry.lock("twins-lock") as lock,
        registry.on_change("twins", len) as subscription,
    ):
        kv_results = {
            "put": registry.kv.put("twins/size", "1"),
            "update": registry.kv.update("twins/size", lambda old: b"2"),
            "get": registry.kv.get("twins/size"),
            "list": registry.kv.list("twins/"),
            "txn": registry.kv.txn([Get("twins/size")]),
            "watch": next(registry.kv.watch("twins/")),
            "history": registry.kv.history("twins/size"),
            "rollback": registry.kv.rollback("twins/size"),
            "delete": registry.kv.delete("twins/size"),
        }
        results = {
            "registered": me,
            "using": instance,
            "lock": lock,
            "on_change": subscription,
            "lookup": registry.lookup("twins"),
            "pick": registry.pick("twins"),
            "watch": next(registry.watch("twins")),
            "events": next(registry.events(since=kv_results["put"])),
            "config": registry.config("twins/", Pool),
            "http": registry.http("twins"),
            "identity": registry.identity("twins"),
            "leader": registry.leader("twins-leader")(lambda: None)(),
            "health": registry.health(),
            "stats": registry.stats,
        }
    results["close"] = registry.close()
    assert public_names(AsyncKeyValues) == kv_results.keys()
    assert public_names(AsyncClient) == results.keys()
    for result in (*results.values(), *kv_results.values()):
        assert_synchronous(result)


def test_sync_leave_deregisters(node):
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        Client(node.address) as registry,
        registry.registered("leaving", port=server.getsockname()[1], drain=0) as me,
    ):
        assert me.registered
        me.leave()
        assert not me.registered
        assert () == registry.lookup("leaving").all


def test_sync_settings_can_be_watched_until_they_are_closed(node):
    with Client(node.address) as registry:
        settings = registry.config("closing/", Pool)
        values = settings.watch()
        assert Pool() == next(values)
        registry.kv.put("closing/size", "2")
        assert Pool(size=2) == next(values)
        settings.close()
        assert [] == list(values)
        assert () == registry.health().watches


def test_client_needs_no_package_but_aiohttp_and_msgspec(node):
    program = f"""
import dataclasses, ssl, sys
import aiohttp.web, msgspec
before = set(sys.modules)
from raftreg.client import *
from raftreg.client import plugins
with Client("{node.address}") as registry, registry.lock("imports"):
    registry.lookup("consul")
    registry.identity("imports").client_context("db").wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO())
    registry.config("imports/", dataclasses.make_dataclass("Settings", [("size", int, 0)]))
print(*set(sys.modules) - before)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    packages = {name.partition(".")[0] for name in done.stdout.split() if not name.startswith("_")}
    assert {"raftreg"} == packages - sys.stdlib_module_names - {"aiohttp", "msgspec"}


def test_client_imports_no_server_code():
    program = "import sys, raftreg.client; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    loaded = set(done.stdout.split())
    assert SHARED >= {name.split(".")[1] for name in loaded if name.startswith("raftreg.")}
    assert not loaded & {
        "click",
        "msgpack",
        "pysyncobj",
        "uvloop",
        "h2",
        "re2",
        "prometheus_client",
        "cryptography",
    }


def test_sync_client_reads_writes_and_watches_keys(node):
    with Client(node.address) as registry:
        assert registry.kv.get("both/none") is None
        index = registry.kv.put("both/a b?/../c", "1", flags=3)
        entry = registry.kv.get("both/a b?/../c")
        assert (b"1", "1", index, 3) == (entry.value, entry.text, entry.modify_index, entry.flags)
        registry.kv.put("both/n", b"4", cas=0)
        assert b"5" == registry.kv.update("both/n", lambda old: str(int(old or 0) + 1).encode())
        assert ["both/a b?/../c", "both/n"] == [one.key for one in registry.kv.list("both/")]
        changes = registry.kv.watch("both/")
        assert ["both/a b?/../c", "both/n"] == [next(changes).key, next(changes).key]
        registry.kv.delete("both/n")
        change = next(changes)
        assert ("both/n", True) == (change.key, change.deleted)
        changes.close()


def test_concurrent_updates_from_threads_are_not_lost(node):
    with Client(node.address, timeout=60) as registry, ThreadPoolExecutor(8) as pool:
        add = lambda _: registry.kv.update("both/count", lambda old: str(int(old or 0) + 1).encode())  # noqa: E731
        assert 80 == len(set(pool.map(add, range(80))))
        assert "80" == registry.kv.get("both/count").text


def test_sync_client_works_inside_a_running_loop(node):

    async def cell():
        with Client(node.address) as registry:
            return len(registry.lookup("consul"))

    assert 1 == asyncio.run(cell())


def test_blocking_call_on_the_clients_own_loop_raises(node):
    """It would deadlock."""

    async def call_on_the_loop():
        registry.kv.get("both/y")

    with (
        Client(node.address) as registry,
        pytest.raises(RuntimeError, match="cannot be used inside a callback"),
    ):
        shared_loop_thread().run(call_on_the_loop())


def test_client_works_in_both_processes_after_a_fork(node):
    with Client(node.address) as registry:
        registry.kv.put("both/fork", "1")
        registry.lookup("consul")
        assert "raftreg client" in {thread.name for thread in threading.enumerate()}
        reader, writer = os.pipe()
        child = os.fork()
        if child == 0:
            try:
                said = [registry.lookup("consul")[0].name, registry.kv.get("both/fork").text]
                os.write(writer, " ".join(said).encode())
            finally:
                os._exit(0)
        os.close(writer)
        with os.fdopen(reader) as pipe:
            assert "consul 1" == pipe.read()
        assert 0 == os.waitpid(child, 0)[1]
        assert "1" == registry.kv.get("both/fork").text


def test_unclosed_client_exits_quietly(node):
    program = f"""
import os, sys
from raftreg.client import Client
registry = Client("{node.address}")
registry.lookup("consul")
if os.fork():
    os.wait()
registry.lookup("consul")
registry.kv.get("a")
"""
    done = subprocess.run(
        [sys.executable, "-X", "dev", IGNORE_FORK_WARNING, "-c", program],
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert (0, "", "") == (done.returncode, done.stdout, done.stderr)


@pytest.mark.parametrize("method", ["pick", "using", "http"])
def test_a_custom_policy_does_not_run_on_the_background_loop(node, method):
    on_loop = []

    def first(instances, calls):
        on_loop.append(shared_loop_thread().is_current)
        return instances[0]

    service = f"policy-{method}"
    with Program() as program, Client(node.address) as registry:
        node.register(service, program.port)
        if method == "pick":
            registry.pick(service, by=first)
        elif method == "using":
            with registry.using(service, by=first):
                pass
        else:
            registry.http(service, by=first).get("/")
    assert [False] == on_loop


def test_a_custom_policy_that_finds_nothing_fails_the_request(node):
    node.register("policy-empty", 1)
    with Client(node.address) as registry, pytest.raises(RuntimeError, match="StopIteration"):
        registry.http("policy-empty", by=lambda instances, calls: next(iter(()))).get("/")


@pytest.mark.parametrize(
    ("content_type", "encoding"),
    [
        ("text/plain; charset=ISO-8859-1", "latin-1"),
        ('text/plain;Charset="utf-16-le"', "utf-16-le"),
        ("text/plain; charset=unknown", "utf-8"),
        ("text/plain", "utf-8"),
        ("", "utf-8"),
    ],
)
def test_the_text_of_a_response_follows_its_charset(content_type, encoding):
    assert "café" == Fetched(200, {"Content-Type": content_type}, "café".encode(encoding)).text


@pytest.mark.parametrize("method", ["lock", "leader"])
def test_lock_rejects_a_coroutine_function_behind_another_decorator(node, method):
    def decorated():
        return asyncio.sleep(0)

    with Client(node.address) as registry:
        with pytest.raises(TypeError, match="after the lock is released"):
            getattr(registry, method)(f"hidden/{method}")(decorated)()
        assert registry.kv.get(f"hidden/{method}") is None


def test_coroutine_from_ready_does_not_run_on_the_background_loop(node):
    calls = []

    async def check(name):
        calls.append(name)
        return True

    with socket.create_server(("127.0.0.1", 0)) as server, Client(node.address) as registry:
        port = server.getsockname()[1]
        with registry.registered("hidden-ready", port=port, drain=0, ready=lambda: check("database")):
            assert ["critical"] == [instance.status for instance in registry.lookup("hidden-ready").all]
    assert [] == calls


def test_sync_client_keeps_time_while_a_test_has_frozen_the_clock(run):
    """freezegun replaces `time.monotonic`, which asyncio's timers use."""
    program = """
        from raftreg.client import Busy

        signal.alarm(20)
        registry = Client()
        time.monotonic = lambda: 1e9
        try:
            with registry.lock(KEY), registry.lock(KEY, wait=0.1):
                pass
        except Busy:
            print("busy")
    """
    assert "busy" == run(program)


def test_failed_copy_of_a_client_raises_only_once(run):
    program = """
        import copy
        import gc
        import sys

        sys.unraisablehook = lambda unraisable: print(unraisable.exc_value)
        try:
            copy.deepcopy(Client().kv)
        except Exception:
            print("not copied")
        gc.collect()
    """
    assert "not copied" == run(program)


@pytest.mark.parametrize("is_reloaded", [False, True])
def test_client_reports_an_asyncio_that_was_imported_twice(run, is_reloaded):
    """ddtrace does that if gevent is installed. The first timeout would end the heartbeats without a message."""
    unload = """
import asyncio, sys
for name in [name for name in sys.modules if "asyncio" in name]:
    del sys.modules[name]
"""
    program = """
        import logging, sys

        logging.basicConfig(stream=sys.stdout)
        Client()
    """
    is_broken = is_reloaded and sys.version_info < (3, 12)
    output = run(program, first=unload if is_reloaded else "")
    assert is_broken == ("DD_UNLOAD_MODULES_FROM_SITECUSTOMIZE" in output)


def test_sync_head_does_not_follow_a_redirect_as_in_aiohttp(node):
    class Redirect(BaseHTTPRequestHandler):
        def do_HEAD(self):
            self.send_response(302 if self.path == "/old" else 200)
            self.send_header("Location", "/new")
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Redirect) as server, Client(node.address) as registry:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            with registry.registered("head", port=server.server_port, drain=0):
                assert 302 == registry.http("head").head("/old").status
        finally:
            server.shutdown()


def test_first_sync_lookup_works_if_a_tracer_wraps_the_coroutines_of_tasks(node, monkeypatch):
    """OpenTelemetry and ddtrace do that by default."""
    create_task = asyncio.create_task

    async def traced(coroutine):
        return await coroutine

    monkeypatch.setattr(
        asyncio, "create_task", lambda coroutine, **named: create_task(traced(coroutine), **named)
    )
    with Client(node.address) as registry:
        assert not registry.lookup("traced")
        assert not registry.lookup("traced", max_age=0)
