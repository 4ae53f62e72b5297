"""The manual's samples run unchanged against three nodes and pass type checking."""

import asyncio
import subprocess
import sys
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

import pytest

from raftreg.client import AsyncClient, Client
from tests.client.listening import Program
from tests.client.samples import module, programs, samples, without_await
from tests.e2e.cluster import wait_until

ROOT = Path(__file__).parents[2]
SAMPLES = samples()


class Enough(Exception):
    """Raised to stop an endless sample once it has printed a line."""


@pytest.fixture(params=["async", "sync"])
def run(request, trio, tmp_path, monkeypatch):
    """Run the sample that contains a text. Return what it printed, and the URLs that it called."""
    monkeypatch.setenv("RAFTREG_HTTP_ADDR", trio.address)

    def run_sample(part, port=8080, **names):
        (code,) = [one for one in SAMPLES if part in one]
        text = module(code).replace("http://10.0.0.1:8500,http://10.0.0.2:8500", f"http://{trio.address}")
        text = text.replace("8080", str(port))
        is_async = request.param == "async" and "async def sample" in text
        (tmp_path / "sample.py").write_text(text if is_async else without_await(text))
        spec = spec_from_file_location("sample", tmp_path / "sample.py")
        found = module_from_spec(spec)
        spec.loader.exec_module(found)
        printed = []

        def show(*values):
            printed.append(" ".join(map(str, values)))
            if "for" in code:
                raise Enough

        found.print = show
        for name, function in names.items():
            setattr(found, name, _awaited(function) if is_async else function)
        try:
            if is_async:
                asyncio.run(_with_client(found.sample))
            else:
                with Client() as registry:
                    found.sample(registry)
        except Enough:
            pass
        return printed, found.called

    return run_sample


async def _with_client(sample):
    async with AsyncClient() as registry:
        await sample(registry)


def _awaited(function):
    async def wait():
        return await asyncio.to_thread(function)

    return wait


def test_type_checkers_accept_the_samples(tmp_path):
    """With mypy --strict: complete programs as they are, and fragments in both forms."""
    for number, code in enumerate(programs()):
        (tmp_path / f"program_{number}.py").write_text(code)
    for number, code in enumerate(SAMPLES):
        text = module(code)
        (tmp_path / f"sample_{number}.py").write_text(text)
        (tmp_path / f"sample_{number}_without.py").write_text(without_await(text))
    command = [sys.executable, "-m", "mypy", "--strict", "--cache-dir", ROOT / ".mypy_cache", tmp_path]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert 0 == done.returncode, done.stdout


def test_lookup_sample_calls_the_tagged_instance(run, trio):
    trio.register("web", 8081, Tags=["v2"])
    trio.register("web", 8082)
    assert ([], ["http://127.0.0.1:8081/"]) == run('tag="v2"')
    trio.put("/v1/agent/service/deregister/web-8082")


def test_script_sample_prints_its_lookup(run, trio):
    trio.register("web", 8081, Tags=["v2"])
    ((printed,), _) = run('print(registry.lookup("web"))')
    assert "web-8081 127.0.0.1:8081 passing" in printed


def test_outcomes_sample_calls_the_instance(run, trio):
    trio.register("web", 8081, Tags=["v2"])
    assert ([], ["127.0.0.1:8081"]) == run("using(")


def test_http_sample_reaches_an_instance(run, trio):
    with Program() as program:
        trio.register("web", program.port, ID="web-8081")
        run("http(")
    assert 1 == program.count


def test_registration_sample_is_registered_while_serving(run, trio):

    def serve():
        with Client(trio.address) as registry:
            wait_until("the registration", lambda: bool(registry.lookup("order", tag="v2")), 10)
            seen.append(registry.pick("order", prefer={"zone": "a"}).port)

    seen = []
    with Program() as program:
        run("registered(", port=program.port, serve=serve)
    assert [program.port] == seen


def test_keys_sample_updates_its_keys(run, trio):
    trio.put("/v1/kv/app/limit", 10)
    trio.put("/v1/kv/visits", 7)
    run('"app/limit"')
    with Client(trio.address) as registry:
        assert ("20", "8") == (registry.kv.get("app/limit").text, registry.kv.get("visits").text)


def test_settings_sample_reads_its_values(run, trio):
    assert ([], []) == run("config(")


def test_events_sample_prints_a_service_change(run, trio):
    trio.register("web", 8081, Tags=["v2"])
    ((printed,), _) = run("events(")
    assert printed.startswith("set ")


def test_watch_sample_starts_with_the_current_value(run, trio):
    trio.put("/v1/kv/app/limit", 10)
    assert (["app/limit b'10'"], []) == run("watch(")
