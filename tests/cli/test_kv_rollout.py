"""`raftreg kv rollout wait` and `status`."""

import json
import shlex

import pytest

from tests.cli.test_kv_history import register, write
from tests.e2e.cluster import request

pytestmark = pytest.mark.quick


def start(cli, node, service, *options):
    register(node, service)
    write(cli, f"{service}/a", b"old")
    return json.loads(cli.output("kv", "rollout", "start", service, f"{service}/a=new", *options, "--json"))[
        "ID"
    ]


@pytest.mark.real_time
def test_wait_returns_after_the_promotion(cli, node):
    rollout = start(cli, node, "cart", "--steps", "50", "--wait", "10ms")
    assert "new\n" == cli.output("kv", "get", "cart/a", "--instance", "cart-1")
    assert "has not fetched" in cli.output("kv", "rollout", "status", rollout)
    request(node.port, "GET", "/v1/raftreg/kv/value/cart/a?instance=cart-1")
    row = cli.output("kv", "rollout", "status", rollout).splitlines()[-1].split()
    assert (["cart-1", "127.0.0.1"], True) == (row[:2], row[3].isdigit())
    lines = cli.output("kv", "rollout", "wait", rollout, "--timeout", "30s").splitlines()
    assert f"promoted rollout {rollout} of cart/a: all steps passed" == lines[-3]
    cli.output(*shlex.split(lines[-1])[1:])
    assert "old\n" == cli.output("kv", "get", "cart/a")


def test_wait_fails_after_a_timeout_and_after_an_abort(cli, node):
    rollout = start(cli, node, "mail", "--steps", "50,100", "--wait", "1h")
    result = cli.run("kv", "rollout", "wait", rollout, "--timeout", "10ms")
    assert (1, True) == (result.exit_code, "has not ended after 0.01s" in result.stderr)
    assert result.stdout.startswith('step 1 of 2 (50%), 1 instance: the instance "mail-1" has not fetched')
    cli.output("kv", "rollout", "abort", rollout, "--why", "too slow")
    result = cli.run("kv", "rollout", "wait", rollout, "--json")
    assert (1, "aborted") == (result.exit_code, json.loads(result.stdout)["Status"])
    assert "too slow" in result.stderr
    assert cli.failure("kv", "rollout", "wait", "0" * 8).startswith("no such rollout")
    assert "the ID is empty" in cli.run("kv", "rollout", "wait", "").stderr


def test_rollback_names_the_rollouts_that_it_aborts(cli, node):
    rollout = start(cli, node, "bill", "--percent", "50")
    index, _ = write(cli, "bill/b", b"1", b"2")
    assert (
        f"aborted rollout {rollout}"
        == cli.output("kv", "rollback", "bill/", "--to", str(index)).splitlines()[-1]
    )


def test_a_poll_with_fetch_is_evidence(cli, node):
    rollout = start(cli, node, "poll", "--steps", "50", "--wait", "10ms")
    assert "--fetch needs --instance" in cli.run("kv", "get", "poll/a", "--fetch").stderr
    assert "new\n" == cli.output("kv", "get", "poll/a", "--instance", "poll-1", "--fetch")
    assert "promoted" in cli.output("kv", "rollout", "wait", rollout, "--timeout", "30s")


def test_health_only_promotes_without_a_reader(cli, node, tmp_path):
    options = ("--steps", "50", "--wait", "10ms", "--health-only")
    rollout = start(cli, node, "plain", *options)
    assert "on health alone" in cli.output("kv", "rollout", "wait", rollout, "--timeout", "30s")
    (tmp_path / "a").write_text("synced")
    synced = json.loads(
        cli.output("kv", "sync", str(tmp_path), "plain/", "--rollout", "plain", *options, "--json")
    )
    assert json.loads(cli.output("kv", "rollout", "status", synced["Rollout"], "--json"))["HealthOnly"]


def test_the_abort_command_after_a_timeout_names_the_same_cluster(cli, node):
    rollout = start(cli, node, "far", "--steps", "50")
    options = f"--http-addr {cli.address} --dc dc1"
    result = cli.run("kv", "rollout", "wait", rollout, "--timeout", "1ms", *options.split())
    assert f"`raftreg kv rollout abort {rollout} {options}`" in result.stderr
