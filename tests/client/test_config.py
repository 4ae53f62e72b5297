"""Typed settings that follow keys and retain the last valid values."""

import asyncio
import json
import logging
import socket
import threading
from dataclasses import dataclass, field

import pytest

from raftreg.client import AsyncClient, Client, Unavailable
from raftreg.client.process.threads import application_threads
from tests.asynchronous import until
from tests.e2e.cluster import request, wait_until

pytestmark = pytest.mark.quick


@dataclass(frozen=True)
class Limits:
    """A sample settings class."""

    requests: int = 10
    rate: float = 0.5
    open: bool = False
    name: str = "shop"
    zones: list[str] = field(default_factory=list)
    sizes: dict[str, int] = field(default_factory=dict)
    key: bytes = b""
    top: int | None = None


def test_values_have_the_types_of_the_fields(node):
    """Keys with hyphens too; what is not there has its default."""
    values = {
        "requests": "20",
        "rate": "2",
        "open": "yes",
        "zones": '["a", "b"]',
        "sizes": '{"a": 1}',
        "key": "k",
        "top": "5",
    }
    with Client(node.address) as registry:
        for name, value in values.items():
            registry.kv.put(f"typed/{name}", value)
        found = registry.config("typed/", Limits).value
        assert Limits(20, 2.0, True, "shop", ["a", "b"], {"a": 1}, b"k", 5) == found


def test_invalid_value_is_ignored_and_logged_by_key(node, caplog):
    """The value is not logged, because it may be a secret."""
    with Client(node.address) as registry, caplog.at_level(logging.WARNING, "raftreg.client"):
        registry.kv.put("bad/requests", "30")
        settings = registry.config("bad/", Limits)
        assert 30 == settings.value.requests
        registry.kv.put("bad/requests", "hunter2")
        registry.kv.put("bad/other", "hunter2")
        registry.kv.put("bad/rate", "7")
        wait_until("the settings", lambda: settings.value.rate == 7, 10)
        assert 30 == settings.value.requests
        assert "bad/requests does not fit Limits: expected int" in caplog.text
        assert "bad/other does not fit Limits: there is no such field" in caplog.text
        assert "hunter2" not in caplog.text
        registry.kv.delete("bad/requests")
        wait_until("the settings", lambda: settings.value.requests == 10, 10)


def test_offline_start_uses_the_disk_cache_then_defaults(node, tmp_path):
    with Client(node.address, cache_dir=tmp_path) as registry:
        registry.kv.put("kept/requests", "40")
        registry.config("kept/", Limits)
        wait_until("the cache file", lambda: bool(list(tmp_path.glob("config-kept*.json"))), 10)
        (kept,) = tmp_path.glob("config-kept*.json")
        assert 0o600 == kept.stat().st_mode & 0o777, "settings may be secrets"
    with Client("127.0.0.1:1", cache_dir=tmp_path, timeout=0.1) as registry:
        assert 40 == registry.config("kept/", Limits).value.requests
        assert Limits() == registry.config("never seen/", Limits).value


def test_pydantic_style_models_validate_their_values(node):

    class Model:
        """Stands for a pydantic model."""

        def __init__(self, size="1", parts=()):
            self.size, self.parts = int(size), list(parts)

    with Client(node.address) as registry:
        registry.kv.put("model/size", "many")
        registry.kv.put("model/parts", "[1, 2]")
        found = registry.config("model/", Model).value
        assert (1, [1, 2]) == (found.size, found.parts)


def test_a_required_field_needs_its_key(node):

    @dataclass
    class Needy:
        size: int

    with Client(node.address) as registry:
        with pytest.raises(TypeError, match="needy/size"):
            registry.config("needy/", Needy)
        registry.kv.put("needy/size", "3")
        assert Needy(3) == registry.config("needy/", Needy).value


@dataclass
class Timeouts:
    connect: int = 1
    read: int = 10
    retries: int = 0

    def __post_init__(self):
        if self.connect > self.read or self.retries < 0:
            raise ValueError("out of range")


def test_values_are_validated_as_a_whole(node, caplog):
    with Client(node.address) as registry, caplog.at_level(logging.WARNING, "raftreg.client"):
        for name, value in {"connect": "20", "read": "60", "retries": "-1", "typo": "1"}.items():
            registry.kv.put(f"whole/{name}", value)
        settings = registry.config("whole/", Timeouts)
        assert Timeouts(20, 60, 0) == settings.value
        # Neither the new value nor the default fits the other field.
        for retries, change in enumerate((lambda key: registry.kv.put(key, "5"), registry.kv.delete), 1):
            change("whole/read")
            registry.kv.put("whole/retries", str(retries))
            wait_until("the settings", lambda retries=retries: settings.value.retries == retries)
            assert Timeouts(20, 60, retries) == settings.value
        registry.kv.put("whole/connect", "2")
        wait_until("the settings", lambda: settings.value == Timeouts(2, 10, 2))
        assert "whole/read does not fit Timeouts: out of range" in caplog.text
        assert 1 == caplog.text.count("whole/typo")


@pytest.mark.parametrize("change", [{"Value": "many"}, {"Value": "5"}, {"Delete": True}])
def test_a_rejected_value_is_no_evidence_for_a_rollout(node, change, tmp_path):
    name = tmp_path.name

    def call(method, path, body=None):
        return request(node.port, method, f"/v1/raftreg/kv/{path}", body and json.dumps(body).encode()).json()

    def start(**changes):
        rows = [{"Key": f"{name}/{key}", **one} for key, one in changes.items()]
        return (
            "rollouts/" + call("POST", "rollouts", {"Service": name, "Changes": rows, "Percent": 100})["ID"]
        )

    node.register(name, 1)
    call("PUT", f"rules/{name}/", {"History": 1})
    with Client(node.address) as registry:
        registry.kv.put(f"{name}/connect", "20")
        registry.kv.put(f"{name}/read", "60")
        settings = registry.config(f"{name}/", Timeouts, instance=f"{name}-1")
        bad, good = start(read=change), start(retries={"Value": "3"})
        wait_until("the valid value", lambda: call("GET", good)["Targets"][0]["Version"], 5)
        assert Timeouts(20, 60, 3) == settings.value
        assert "has rejected" in call("GET", bad)["Waiting"]


def test_repeated_calls_leave_open_only_the_settings_that_are_in_use(registry):
    kept = registry.config("repeated/", Limits)
    called_back = []
    registry.config("repeated/", Limits).on_change(called_back.append)
    iterator = registry.config("repeated/", Limits).watch()
    registry.config("repeated-once/", Limits)
    for _ in range(20):
        assert 10 == registry.config("repeated/", Limits).value.requests
    subjects = [watch.subject for watch in registry.health().watches]
    assert 1 == subjects.count('configuration under "repeated-once/"')
    assert 4 == subjects.count('configuration under "repeated/"'), "three in use, and the latest"

    registry.kv.put("repeated/requests", "11")
    wait_until("the change", lambda: kept.value.requests == 11 and called_back[-1].requests == 11)
    assert any(limits.requests == 11 for limits in iterator)


def test_a_callback_gets_a_change_for_which_no_thread_could_start(registry, monkeypatch, short_waits):
    def start_unless_first(function, name):
        if "configuration" in name and not refused:
            refused.append(name)
            raise RuntimeError("can't start new thread")
        start(function, name)

    seen = []
    refused = []
    registry.config("no-thread/", Limits).on_change(lambda limits: seen.append(limits.requests))
    wait_until("the first call", lambda: seen == [10])
    application_threads.join(20)
    start = application_threads.start
    monkeypatch.setattr(application_threads, "start", start_unless_first)
    registry.kv.put("no-thread/requests", "11")
    wait_until("the change", lambda: seen == [10, 11], 20)
    assert refused


def test_two_keys_for_one_field_cause_a_warning(registry, caplog):
    @dataclass
    class Job:
        dry_run: bool = False

    registry.kv.put("two-keys/dry-run", "true")
    registry.kv.put("two-keys/dry_run", "false")
    assert registry.config("two-keys/", Job).value.dry_run is False
    wait_until("the warning", lambda: "'two-keys/dry_run' sets the same field" in caplog.text, 20)


def test_an_invalid_second_key_does_not_freeze_the_valid_one(registry):
    @dataclass
    class Job:
        max_tries: int = 0

    registry.kv.put("frozen/max-tries", "1")
    registry.kv.put("frozen/max_tries", "many")
    job = registry.config("frozen/", Job)
    assert 1 == job.value.max_tries
    registry.kv.put("frozen/max-tries", "2")
    wait_until("the change", lambda: job.value.max_tries == 2, 20)


def test_settings_are_loaded_even_if_no_thread_can_start(registry, monkeypatch):
    def refuse(function, name):
        raise RuntimeError("can't start new thread")

    registry.kv.put("task-limit/requests", "11")
    monkeypatch.setattr(application_threads, "start", refuse)
    assert 11 == registry.config("task-limit/", Limits).value.requests


@pytest.mark.parametrize("slow_value", [10, 11], ids=["during the defaults", "during the first values"])
async def test_config_raises_if_its_client_is_closed_meanwhile(node, slow_value):
    @dataclass
    class Slow:
        requests: int = 10

        def __post_init__(self):
            if self.requests == slow_value:
                is_validating.set()
                is_closed.wait(20)

    is_validating = threading.Event()
    is_closed = threading.Event()
    node.put("/v1/kv/closed-meanwhile/requests", 11)
    async with AsyncClient(node.address, timeout=1) as registry:
        loading = asyncio.create_task(registry.config("closed-meanwhile/", Slow))
        await asyncio.to_thread(is_validating.wait, 20)
        await registry.close()
        is_closed.set()
        with pytest.raises(RuntimeError, match="closed while it loaded the configuration"):
            await loading
        assert () == registry.health().watches


async def test_closed_settings_can_begin_again(node):
    async with AsyncClient(node.address) as registry:
        limits = await registry.config("begun-again/", Limits)
        await limits.close()
        await registry.kv.put("begun-again/requests", "11")
        await limits.begin(20)
        assert 11 == limits.value.requests


async def test_close_ends_calls_that_wait_for_their_first_response():
    @dataclass
    class Required:
        size: int

    with socket.create_server(("127.0.0.1", 0)) as silent:
        registry = AsyncClient(f"127.0.0.1:{silent.getsockname()[1]}", timeout=None)
        calls = asyncio.gather(registry.config("a/", Required), registry.lookup("a"), return_exceptions=True)
        await until(lambda: len(registry.health().watches) == 2)
        await registry.close()
        config_error, lookup_error = await asyncio.wait_for(calls, 20)
        assert isinstance(config_error, RuntimeError)
        assert isinstance(lookup_error, Unavailable)
        assert "the client was closed" in str(lookup_error)
