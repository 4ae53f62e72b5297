"""`raftreg demo` runs nodes and services, survives the loss of its leader, and leaves nothing behind."""

import itertools
import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftreg.cli.common.transport import Client, CommandFailed
from raftreg.cli.root import raftreg
from raftreg.cli.trials import demo_shop
from raftreg.errors import StartRefused
from raftreg.formats.addresses import Address
from raftreg.runtime.startup import check_free
from tests.dev_node import DevNode
from tests.e2e.cluster import free_ports, request, wait_until
from tests.failures import SetupFailed


def free_base() -> int:
    """Return a port followed by 23 free ones."""
    for port in free_ports(40):
        with suppress(StartRefused):
            for number in range(24):
                check_free(Address("127.0.0.1", port + number), "")
            return port
    raise SetupFailed("no run of free ports")


def check_shop(port: int) -> None:
    """Check the sample data through the printed address."""

    def get(path: str):
        return json.loads(request(port, "GET", f"/v1/{path}").text)

    assert 8 == len(get("catalog/services").keys() - {"consul"})
    assert "kernel upgrade" in str(get("health/checks/cart"))
    assert [90, 10] == [split["Weight"] for split in get("config/service-splitter/payment")["Splits"]]
    assert get("kv/locks/mailer/leader")[0]["LockIndex"] >= 1
    assert get("kv/stats/orders")
    versions = get("raftreg/kv/history/config/payment/settings.json")
    assert ["rollback", "set", "set", "set"] == [one["Kind"] for one in versions[-4:]]
    assert get("raftreg/kv/rollouts")


def test_the_demo_shows_services_and_a_new_leader(tmp_path: Path) -> None:
    """Ctrl-C ends everything, and no file is left."""
    base = free_base()
    words = [sys.executable, "-m", "raftreg", "demo", "--base-port", str(base), "--kill-every", "1s"]
    environ = {**os.environ, "TMPDIR": str(tmp_path), "PYTHONUNBUFFERED": "1"}
    with subprocess.Popen(words, env=environ, stdout=subprocess.PIPE, text=True) as demo:
        try:
            assert demo.stdout is not None
            lines = [demo.stdout.readline() for _ in range(4)]
            assert f"the web UI is at http://127.0.0.1:{base}/ui/\n" in lines[0]
            assert f"a canary and a rollout: http://127.0.0.1:{base}/ui/service?name=payment" in lines[2]
            assert lines[3].startswith(("killed the leader n2", "killed the leader n3"))
            check_shop(base)
            assert "failed" in lines[3]
            assert request(base + 22, "GET", "/").text in ("order-1 asked user-1", "order-1 asked user-2")
        finally:
            demo.send_signal(signal.SIGINT)
        assert "stopped all nodes and services\n" == demo.stdout.read().splitlines(keepends=True)[-1]
        assert 0 == demo.wait(30)
    assert [] == list(tmp_path.iterdir())
    for number in range(24):
        check_free(Address("127.0.0.1", base + number), "")


@pytest.mark.slow
def test_the_first_rollout_is_promoted_and_the_second_aborts_itself(node, monkeypatch) -> None:
    monkeypatch.setattr(demo_shop, "_STEP_WAIT", "1s")
    client = Client(Address("127.0.0.1", node.port))
    shop = demo_shop.Shop(client)
    shop.fill()
    elapsed_s = itertools.count(step=5)

    def outcomes() -> list[str]:
        shop.step(next(elapsed_s))
        rollouts = reversed(client.get("/v1/raftreg/kv/rollouts").rows())
        return [one["Status"] for one in rollouts if one["Status"] != "running"]

    wait_until("the first rollout has ended", outcomes)
    wait_until("the second rollout has ended", lambda: len(outcomes()) >= 2)
    assert ["promoted", "aborted"] == outcomes()[:2]


@pytest.mark.slow
def test_the_shop_goes_on_after_a_visitor_has_deleted_parts_of_it() -> None:
    with DevNode() as running:
        client = Client(Address("127.0.0.1", running.port))
        shop = demo_shop.Shop(client)
        shop.fill()
        client.call("DELETE", "/v1/kv/config/payment/settings.json")
        client.call("PUT", "/v1/agent/service/deregister/payment-1")
        with pytest.raises(CommandFailed, match="no healthy instance"):
            shop.step(0)  # The next rollout cannot start.
        shop.step(0)
        checks = client.get("/v1/health/checks/payment").rows()
        assert ["the settings have no valid timeout_ms"] * 3 == [check["Output"] for check in checks]
        assert client.get("/v1/kv/stats/orders").rows()


def test_the_demo_touches_no_node_that_runs_already() -> None:
    """Its leader would be taken for one of the demo."""
    base = free_base()
    with socket.create_server(("127.0.0.1", base)):
        result = CliRunner().invoke(raftreg, ["demo", "--base-port", str(base)])
    assert (1, "") == (result.exit_code, result.stdout)
    assert f"the demo (--base-port): 127.0.0.1:{base} is taken" in result.stderr
