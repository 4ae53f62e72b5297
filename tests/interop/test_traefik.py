"""Traefik 3.7.1: its routes are the tags of services in the catalog, or keys of the key-value store."""

import json
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.e2e.cluster import Cluster, free_ports, wait_until
from tests.interop.installed import TRAEFIK, needs

pytestmark = needs("traefik")


@pytest.fixture
def traefik(trio: Cluster, tmp_path: Path) -> Iterator[int]:
    """The port of a Traefik that reads the catalog from n2, watching it, and the keys under `traefik` from n3."""
    keys = {"providers.consul.endpoints": f"127.0.0.1:{trio['n3'].http}"}
    with running_traefik(tmp_path, trio["n2"].http, keys) as port:
        yield port


@contextmanager
def running_traefik(tmp_path: Path, catalog_port: int, more: dict[str, str]) -> Iterator[int]:
    (port,) = free_ports(1)
    options = {
        "entrypoints.web.address": f"127.0.0.1:{port}",
        "global.checknewversion": "false",
        "global.sendanonymoususage": "false",
        "providers.providersthrottleduration": "100ms",
        "providers.consulcatalog.endpoint.address": f"127.0.0.1:{catalog_port}",
        "providers.consulcatalog.exposedbydefault": "false",
        "providers.consulcatalog.watch": "true",
        **more,
    }
    with (tmp_path / "traefik.log").open("w") as log:
        process = subprocess.Popen(
            [str(TRAEFIK), *(f"--{name}={value}" for name, value in options.items())],
            stdout=log,
            stderr=log,
            cwd=tmp_path,
        )
    try:
        yield port
    finally:
        process.terminate()
        process.wait(timeout=30)


def routed(port: int, host: str) -> int | None:
    """Return the port of the backend for that host, or Traefik's own error status."""
    request = urllib.request.Request(f"http://127.0.0.1:{port}/", headers={"Host": host})
    try:
        with urllib.request.urlopen(request, timeout=5) as answer:
            return int(answer.read())
    except urllib.error.HTTPError as error:
        with error:
            return error.code
    except OSError:
        return None


def _ends_in(port: int, host: str, expected: int) -> bool:
    return wait_until(f"requests for {host} end in {expected}", lambda: routed(port, host) == expected, 60)


@pytest.mark.timeout(300)
def test_routes_follow_the_catalog(trio: Cluster, traefik: int, backends: list[int]) -> None:
    """Traefik's watch wakes only for new names, tags and checks, so it sees a new port through the check's output."""
    for backend in backends:
        _register_web(trio, backend, f"http://127.0.0.1:{backend}/")
        assert _ends_in(traefik, "web.example", backend)
    _register_web(trio, backends[1], f"http://127.0.0.1:{free_ports(1)[0]}/")
    assert _ends_in(traefik, "web.example", 404)
    _register_web(trio, backends[0], f"http://127.0.0.1:{backends[0]}/")
    assert _ends_in(traefik, "web.example", backends[0])
    trio["n1"].put("/v1/agent/service/deregister/web")
    assert _ends_in(traefik, "web.example", 404)


def _register_web(cluster: Cluster, port: int, asked: str) -> None:
    service = {
        "Name": "web",
        "Address": "127.0.0.1",
        "Port": port,
        "Tags": ["traefik.enable=true", "traefik.http.routers.web.rule=Host(`web.example`)"],
        "Check": {"HTTP": asked, "Interval": "500ms"},
    }
    assert 200 == cluster["n1"].put("/v1/agent/service/register", json.dumps(service).encode()).status


@pytest.mark.timeout(300)
def test_routes_follow_the_keys(trio: Cluster, traefik: int, backends: list[int]) -> None:
    """A route that is written as keys works at once, changes with them, and goes with them."""
    keys = {
        "routers/kv/rule": "Host(`kv.example`)",
        "routers/kv/service": "kv",
        "services/kv/loadbalancer/servers/0/url": "",
    }
    for backend in backends:
        keys["services/kv/loadbalancer/servers/0/url"] = f"http://127.0.0.1:{backend}"
        for key, value in keys.items():
            assert b"true" == trio["n1"].put(f"/v1/kv/traefik/http/{key}", value.encode()).body.strip()
        assert _ends_in(traefik, "kv.example", backend)
    trio["n1"].request("DELETE", "/v1/kv/traefik/?recurse")
    assert _ends_in(traefik, "kv.example", 404)
