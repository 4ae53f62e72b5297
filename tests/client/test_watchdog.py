"""The watchdog deregisters a server that was killed, and never gets in the way of one that runs."""

import signal
import sys

import pytest

from raftreg.client import Client
from raftreg.client.plugins.watchdog import Watchdog
from tests.client.test_registration import free_port

pytestmark = pytest.mark.newest


@pytest.mark.slow
def test_watchdog_survives_a_sigterm_to_all_processes_of_a_service(node):
    port = free_port()
    node.register("guarded", port, ID=f"guarded-127.0.0.1-{port}")
    with Client(node.address) as registry:
        process = Watchdog(registry, "guarded", port, None)._process
        process.terminate()
        process.stdin.close()  # as when the server dies
        assert 0 == process.wait(60)
        assert () == registry.lookup("guarded").all


def test_watchdog_shows_no_token_and_leaves_nothing_behind():
    watchdog = Watchdog(Client("127.0.0.1:1", token="secret"), "guarded", 1, None)
    watchdog.cancel()
    assert "secret" not in " ".join(watchdog._process.args)
    assert signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, ())
    assert -signal.SIGKILL == watchdog._process.returncode


def test_server_starts_even_if_its_watchdog_cannot(monkeypatch, tmp_path, caplog):
    broken_python = tmp_path / f"bin/python3.{sys.version_info.minor}"
    broken_python.parent.mkdir()
    broken_python.touch(0o755)
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    Watchdog(Client("127.0.0.1:1"), "guarded", 1, None).cancel()
    assert "guarded may stay registered for its TTL" in caplog.text
