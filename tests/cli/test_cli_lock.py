"""`raftreg lock` and `raftreg session` against a node in memory."""

import json
import os
import pty
import select
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from raftreg.cli.common.environment import client_for
from raftreg.cli.common.transport import CommandFailed
from raftreg.cli.kv.lock import SessionLock
from raftreg.cli.root import raftreg
from raftreg.cli.supervisor import process_group
from raftreg.client.keys.lock_keys import LOCK_FLAG, SEMAPHORE_FLAG, acquire_operations
from tests.dev_node import DevNode
from tests.e2e.cluster import request, wait_until
from tests.processes import children, is_running, script_with_child, started_child

SHOW = "import json, os; print(json.dumps({k: v for k, v in os.environ.items() if k.startswith('RAFTREG_')}))"


@pytest.fixture(scope="module")
def node() -> Iterator[DevNode]:
    """One node for all tests here."""
    with DevNode(node="n1") as running:
        wait_until("the node", lambda: request(running.port, "GET", "/readyz").status == 200 or None)
        yield running


def process(node: DevNode, *arguments: str) -> "subprocess.Popen[str]":
    """The command line as a process of its own."""
    environ = os.environ | {"RAFTREG_HTTP_ADDR": node.address, "PYTHONPATH": os.pathsep.join(sys.path)}
    command = [sys.executable, "-m", "raftreg", *arguments]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environ)


def invoke(node: DevNode, *arguments: str) -> Result:
    """One command within this process."""
    return CliRunner(env={"RAFTREG_HTTP_ADDR": node.address}).invoke(raftreg, arguments)


def entry(node: DevNode, key: str) -> dict[str, Any] | None:
    """What is stored under a key."""
    reply = request(node.port, "GET", f"/v1/kv/{key}")
    return reply.json()[0] if reply.status == 200 else None


def session(node: DevNode, **body: object) -> str:
    """A session of somebody else."""
    created = request(node.port, "PUT", "/v1/session/create", json.dumps(body).encode())
    return str(created.json()["ID"])


def holder(node: DevNode, key: str) -> str | None:
    """The session that holds the lock of a key."""
    return (entry(node, key) or {}).get("Session")


def test_command_runs_under_the_lock_and_its_exit_code_is_passed_on(node: DevNode) -> None:
    """It finds key, count and fencing token in its environment; afterwards lock and session are free at once."""
    run = process(node, "lock", "one/", "--", sys.executable, "-c", SHOW)
    printed, errors = run.communicate(timeout=60)
    assert (0, "") == (run.returncode, errors)
    told = json.loads(printed)
    shown = entry(node, "one/.lock")
    assert shown is not None
    assert ("one/.lock", "1") == (told["RAFTREG_LOCK_KEY"], told["RAFTREG_LOCK_INDEX"])
    assert int(told["RAFTREG_FENCING_TOKEN"]) < shown["ModifyIndex"]
    assert "Session" not in shown
    again = process(node, "lock", "one", "--", sys.executable, "-c", SHOW + "; raise SystemExit(7)")
    printed, _ = again.communicate(timeout=60)
    assert 7 == again.returncode
    assert "2" == json.loads(printed)["RAFTREG_LOCK_INDEX"]
    assert int(json.loads(printed)["RAFTREG_FENCING_TOKEN"]) > int(told["RAFTREG_FENCING_TOKEN"])


def test_held_lock_is_awaited_until_the_timeout(node: DevNode) -> None:
    other = session(node, LockDelay="0s")
    assert request(node.port, "PUT", f"/v1/kv/two/.lock?acquire={other}").json() is True
    result = invoke(node, "lock", "two", "--timeout", "0s", "--", "true")
    assert 1 == result.exit_code
    assert f'timed out waiting for the lock "two/.lock", held by session {other}' in result.stderr
    waiting = process(node, "lock", "two", "--", "true")
    timer = threading.Timer(1.0, request, (node.port, "PUT", f"/v1/session/destroy/{other}"))
    timer.start()
    _, errors = waiting.communicate(timeout=60)
    assert (0, "") == (waiting.returncode, errors)


@pytest.mark.safety
def test_command_gets_sigterm_when_the_lock_is_lost(node: DevNode) -> None:
    run = process(node, "lock", "three", "--ttl", "10s", "--", "sleep", "60")
    held = wait_until("the lock", lambda: holder(node, "three/.lock"))
    assert 0 == invoke(node, "session", "destroy", held).exit_code
    _, errors = run.communicate(timeout=60)
    assert 1 == run.returncode
    assert 'the lock "three/.lock" was lost' in errors


def test_sigterm_is_forwarded_and_the_lock_released(node: DevNode) -> None:
    run = process(node, "lock", "four", "--", "sleep", "60")
    wait_until("the lock", lambda: holder(node, "four/.lock"))
    wait_until("the command", lambda: children(run.pid) or None)
    run.terminate()
    run.communicate(timeout=60)
    assert 128 + 15 == run.returncode
    assert holder(node, "four/.lock") is None


@pytest.mark.parametrize(("signal_count", "is_released"), [(1, True), (2, False)])
def test_only_a_second_stop_signal_interrupts_the_release(node, signal_count, is_released):
    """Without a release, the next holder waits for the TTL and the lock delay."""
    program = f"""
import signal
from raftreg.cli import main
from raftreg.cli.kv.lock import SessionLock

def give_back(self, original=SessionLock.give_back):
    for _ in range({signal_count}):
        signal.raise_signal(signal.SIGTERM)
    original(self)

SessionLock.give_back = give_back
main()
"""
    prefix = f"interrupted-{signal_count}"
    arguments = ["lock", "--http-addr", node.address, prefix, "--", "true"]
    result = subprocess.run([sys.executable, "-c", program, *arguments], timeout=60, check=False)
    assert -signal.SIGTERM == result.returncode
    assert is_released == (holder(node, f"{prefix}/.lock") is None)


@pytest.mark.parametrize(
    ("method", "path", "why"),
    [
        ("DELETE", "{key}", "its key was deleted"),
        ("PUT", "{key}?release={session}", "it was released"),
    ],
)
@pytest.mark.safety
def test_programs_of_a_script_end_when_the_key_is_lost(
    node: DevNode, tmp_path: Path, method: str, path: str, why: str
) -> None:
    """The session lives on, so renewals alone would not notice."""
    key = f"lost-{method}/.lock"
    run = process(node, "lock", f"lost-{method}", "--", *script_with_child(tmp_path))
    child = started_child(tmp_path)
    request(node.port, method, "/v1/kv/" + path.format(key=key, session=holder(node, key)))
    _, errors = run.communicate(timeout=30)
    assert (1, False) == (run.returncode, is_running(child))
    assert why in errors


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
@pytest.mark.safety
def test_programs_of_a_script_end_with_the_lock_command(node: DevNode, tmp_path: Path, number: int) -> None:
    """After SIGKILL nothing renews the lock, so the watchdog ends them."""
    run = process(node, "lock", f"killed-{number}", "--", *script_with_child(tmp_path))
    child = started_child(tmp_path)
    run.send_signal(number)
    run.communicate(timeout=30)
    assert wait_until("the end of the program", lambda: not is_running(child))


def test_deadline_counts_from_when_the_renewal_was_sent(
    node: DevNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first response is late and no other comes. A program that ignores SIGTERM is killed."""
    client, renewals, never = client_for(node.address), [], threading.Event()
    held, call = SessionLock(client, "hangs/.lock", 4.0), client.call

    def slow_call(method: str, path: str, *arguments: Any, **named: Any) -> Any:
        if "/renew/" in path:
            renewals.append(held._clock.now())
            never.wait(0.5 if len(renewals) == 1 else None)
        return call(method, path, *arguments, **named)

    monkeypatch.setattr(client, "call", slow_call)
    monkeypatch.setattr(process_group, "GRACE_S", 0.1)
    held.create("hangs", "10s")
    held.acquire(0)
    with pytest.raises(CommandFailed, match="could not be renewed"):
        held.run(script_with_child(tmp_path, "trap '' TERM"))
    assert held._renewed_at <= renewals[0]
    assert not is_running(started_child(tmp_path))
    never.set()
    held.give_back()


def test_command_uses_the_terminal(node: DevNode) -> None:
    """Under a shell with job control it reads input, stops at Ctrl-Z, continues after fg, and ends at Ctrl-C."""
    environ = os.environ | {"RAFTREG_HTTP_ADDR": node.address, "PYTHONPATH": os.pathsep.join(sys.path)}
    lock = f"{sys.executable} -m raftreg lock terminal -- sed s/^/got-/"
    terminal, side = pty.openpty()
    command = ["setsid", "--ctty", "bash", "--norc", "-mc", f"{lock}; echo stopped-$?; fg; echo ended-$?"]
    shell = subprocess.Popen(command, stdin=side, stdout=side, stderr=side, env=environ)
    try:
        for typed, expected in (
            (b"one\n", b"got-one"),
            (b"\x1a", b"stopped-148"),
            (b"two\n", b"got-two"),
            (b"\x03", b"ended-130"),
        ):
            os.write(terminal, typed)
            shown = b""
            while expected not in shown:
                assert select.select([terminal], [], [], 30)[0], (expected, shown)
                shown += os.read(terminal, 4096)
    finally:
        os.close(terminal)
        os.close(side)
        shell.kill()
        shell.wait()
    assert holder(node, "terminal/.lock") is None


def test_key_gets_the_flag_of_consul_and_a_semaphore_is_left_alone(node: DevNode) -> None:
    """A key without flags is from an earlier release."""
    request(node.port, "PUT", "/v1/kv/old/.lock", b"")
    assert 0 == invoke(node, "lock", "old", "--", "true").exit_code
    assert LOCK_FLAG == (entry(node, "old/.lock") or {})["Flags"]
    request(node.port, "PUT", f"/v1/kv/shared/.lock?flags={SEMAPHORE_FLAG}", b'{"Limit":2}')
    before = entry(node, "shared/.lock")
    result = invoke(node, "lock", "shared", "--", "true")
    assert 1 == result.exit_code
    assert "belongs to a semaphore" in result.stderr
    # A contender that read the key before the semaphore was created.
    late = json.dumps(acquire_operations("shared/.lock", session(node), 0)).encode()
    assert 409 == request(node.port, "PUT", "/v1/txn", late).status
    assert before == entry(node, "shared/.lock")


@pytest.mark.parametrize("flags", [0, 7])
def test_the_key_keeps_its_data(node: DevNode, flags: int) -> None:
    request(node.port, "PUT", f"/v1/kv/stock/.lock?flags={flags}", b"apples 40")
    assert 0 == invoke(node, "lock", "stock", "--", "true").exit_code
    assert b"apples 40" == request(node.port, "GET", "/v1/kv/stock/.lock?raw").body
    assert flags == (entry(node, "stock/.lock") or {})["Flags"]
    assert holder(node, "stock/.lock") is None


@pytest.mark.parametrize("flags", [0, LOCK_FLAG])
def test_a_value_that_is_stored_under_the_lock_is_kept(node: DevNode, flags: int) -> None:
    key = f"stored-{flags}/.lock"
    for is_first in (True, False):
        held = SessionLock(client_for(node.address), key, 10)
        held.create("test", "10s")
        held.acquire(0)
        if is_first:
            request(node.port, "PUT", f"/v1/kv/{key}?flags={flags}", b"apples 40")
        held.give_back()
        assert b"apples 40" == request(node.port, "GET", f"/v1/kv/{key}?raw").body


def test_a_lock_that_a_rule_rejects_fails_at_once(node: DevNode) -> None:
    request(node.port, "PUT", "/v1/raftreg/kv/rules/ruled/", b'{"Format": "json"}')
    result = invoke(node, "lock", "ruled/job", "--timeout", "1s", "--", "true")
    assert (1, True) == (result.exit_code, "`raftreg kv rule set ruled/job/.lock`" in result.stderr)
    request(node.port, "PUT", "/v1/raftreg/kv/rules/ruled/job/.lock", b"{}")
    assert 0 == invoke(node, "lock", "ruled/job", "--", "true").exit_code


@pytest.mark.parametrize(
    ("words", "passed_on", "taken"),
    [
        ("-avh from to", "-avh from to", None),
        ("-h db --help", "-h db --help", None),
        ("--dc dc2 --all=1 -", "--dc dc2 --all=1 -", None),
        ("a --ttl 20s -h", "a -h", "--ttl"),
        ("--timeout=9s a", "a", "--timeout"),
        ("-- --ttl 20s -- a", "--ttl 20s -- a", None),
    ],
)
def test_command_keeps_its_options_without_a_separator(node, capfd, words, passed_on, taken):
    result = invoke(node, "lock", "--name", "-h", "options", "printf", "%s ", *words.split())
    assert 0 == result.exit_code
    assert passed_on == capfd.readouterr().out.strip()
    if taken:
        assert f"{taken} is taken as an option of `raftreg lock`, not of printf. Put `--`" in result.stderr
    else:
        assert "" == result.stderr


@pytest.mark.safety
def test_losing_the_lock_cuts_a_shutdown_short(node, tmp_path):
    run = process(node, "lock", "stubborn", "--", *script_with_child(tmp_path, "trap '' TERM"))
    child = started_child(tmp_path)
    run.terminate()
    assert "Waiting for the processes that sh started" in run.stderr.readline()
    assert is_running(child), "5 s have passed"
    assert holder(node, "stubborn/.lock")
    request(node.port, "DELETE", "/v1/kv/stubborn/.lock")
    _, errors = run.communicate(timeout=30)
    assert 1 == run.returncode
    assert "Killed the processes of sh" in errors
    assert not is_running(child)


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (("lock", "x", "--ttl", "abc", "--", "true"), '--ttl: time: invalid duration "abc"'),
        (("lock", "x", "--ttl", "0s", "--", "true"), "--ttl must be at least 10s"),
        (("lock", "x", "--ttl", "1s", "--", "true"), "Invalid Session TTL"),
        (("lock", "x", "--", "/nowhere/at-all"), "/nowhere/at-all cannot be run: No such file or directory"),
        (("session", "destroy", "11111111-2222-3333-4444-555555555555"), "no such session 11111111"),
        (("session", "destroy", "nope"), "UUID must be 36 characters"),
    ],
)
def test_errors_are_one_line(node: DevNode, arguments: tuple[str, ...], said: str) -> None:
    result = invoke(node, *arguments)
    assert 1 == result.exit_code
    (line,) = result.stderr.splitlines()
    assert said in line


def test_sessions_are_listed(node: DevNode) -> None:
    session_id = session(node, Name="shown", TTL="20s", LockDelay="1500ms", Behavior="delete")
    listed = invoke(node, "session", "list").stdout
    (line,) = [line for line in listed.splitlines() if session_id in line]
    assert [session_id, "shown", "n1", "20s", "delete", "1.5s"] == line.split()
    assert session_id not in invoke(node, "session", "list", "--node", "none").stdout
    assert 0 == invoke(node, "session", "destroy", session_id).exit_code
    assert session_id not in invoke(node, "session", "list").stdout
