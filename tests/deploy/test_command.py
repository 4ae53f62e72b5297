"""How `raftreg run` manages COMMAND, with or without a registry."""

import ctypes
import os
import pty
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.deploy.running import Running
from tests.dev_node import DevNode
from tests.e2e.cluster import free_ports, request, wait_until

NOBODY = ["127.0.0.1:1"]
SUBREAPER = 36  # PR_SET_CHILD_SUBREAPER of Linux: the process inherits orphans, as process 1 does


def test_command_runs_without_a_registry_and_is_registered_when_one_comes(tmp_path):
    """The log has one line for each change, not for each try."""
    (port,) = free_ports(1)
    with Running(tmp_path, [f"127.0.0.1:{port}"], NODES="") as running:
        wait_until("COMMAND answers", lambda: _answers(running.port))
        wait_until("a line about the registry", lambda: running.said() or None)
        time.sleep(2.5)  # some tries
        assert 1 == len(running.said())
        assert f"is not up to date. cannot reach http://127.0.0.1:{port}" in running.said()[0]
        with DevNode(http=f"127.0.0.1:{port}"):
            path = "/v1/health/service/web?passing"
            wait_until("the instance", lambda: request(port, "GET", path).json() or None)
            running.process.send_signal(signal.SIGTERM)
            assert 3 == running.process.wait(60)
    assert [
        f"registered {running.id} at 127.0.0.1, port {running.port}",
        f"The registration of {running.id} has recovered.",
        f"deregistered {running.id}",
    ] == [line.removeprefix("raftreg: ") for line in running.said()[1:]]


def _answers(port):
    try:
        return request(port, "GET", "/").status == 200
    except OSError:
        return False


@pytest.mark.parametrize(
    ("command", "code"),
    [
        (("sh", "-c", "exit 7"), 7),
        (("sh", "-c", "kill -9 $$"), 137),
        (("no-such-program",), 127),
        (("/",), 126),
    ],
)
def test_exit_code_is_that_of_the_command(tmp_path, command, code):
    """As in a shell: 128 + N for a signal, 127 if not found, 126 if not executable."""
    with Running(tmp_path, NOBODY, command=command) as running:
        assert code == running.process.wait(60)
        if code in (126, 127):
            (line,) = running.said()
            assert line.startswith(f"raftreg: {command[0]} cannot be run: ")


def test_other_signals_are_forwarded_immediately(tmp_path):
    with Running(tmp_path, NOBODY, "--drain", "1h") as running:
        wait_until("COMMAND answers", lambda: _answers(running.port))
        running.process.send_signal(signal.SIGUSR1)
        assert 4 == running.process.wait(60)


def test_signal_that_nohup_ignores_stays_ignored(tmp_path):
    """The service outlives its terminal, as it would without raftreg."""
    with Running(tmp_path, NOBODY, before=("nohup",), NODES="") as running:
        wait_until("COMMAND answers", lambda: _answers(running.port))
        running.process.send_signal(signal.SIGHUP)
        time.sleep(0.5)
        assert _answers(running.port)


def test_command_that_was_never_registered_is_stopped_without_a_drain(tmp_path):
    """No client can hold its address."""
    with Running(tmp_path, NOBODY, "--drain", "1h", NODES="") as running:
        wait_until("COMMAND answers", lambda: _answers(running.port))
        running.process.send_signal(signal.SIGTERM)
        assert 3 == running.process.wait(60)


def test_terminal_ctrl_c_reaches_the_command_only_through_raftreg(tmp_path):
    """Otherwise it would stop before it is deregistered."""
    ready = tmp_path / "ready"
    program = f"""
import pathlib, signal, sys, time
signal.signal(signal.SIGINT, lambda *_: sys.exit(5))
pathlib.Path({str(ready)!r}).touch()
time.sleep(60)
"""
    flags = ("--service", "typed", "--port", "1", "--check", "none", "--drain", "2s")
    with DevNode() as node:
        terminal, side = pty.openpty()
        process = subprocess.Popen(
            [sys.executable, "-m", "raftreg", "run", *flags, "--", sys.executable, "-c", program],
            stdin=side,
            stdout=side,
            stderr=side,
            env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "RAFTREG_HTTP_ADDR": node.address},
            start_new_session=True,
            preexec_fn=lambda: os.close(
                os.open(os.ttyname(0), os.O_RDWR)
            ),  # which makes it the terminal of the session
        )
        os.close(side)
        try:
            path = "/v1/health/service/typed"
            wait_until("the instance", lambda: request(node.port, "GET", path).json() or None)
            wait_until("the signal handler", ready.exists)
            os.write(terminal, b"\x03")
            wait_until("it is deregistered", lambda: not request(node.port, "GET", path).json())
            time.sleep(0.5)
            assert process.poll() is None
            assert 5 == process.wait(60)
        finally:
            process.kill()
            process.wait()
            os.close(terminal)


@pytest.mark.skipif(sys.platform != "linux", reason="the states of processes are read from /proc")
def test_ctrl_z_pauses_the_command_too(tmp_path):
    """Both go on with `fg`."""

    def states():
        pids = (running.process.pid, *running.children())
        return [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] for pid in pids]

    with Running(tmp_path, NOBODY) as running:
        wait_until("COMMAND answers", lambda: _answers(running.port))
        running.process.send_signal(signal.SIGTSTP)
        wait_until("both are paused", lambda: states() == ["T", "T"])
        running.process.send_signal(signal.SIGCONT)
        wait_until("both go on", lambda: "T" not in states())
        assert _answers(running.port)


@pytest.mark.skipif(sys.platform != "linux", reason="orphans are given to process 1 alone")
def test_orphans_are_reaped(tmp_path):
    """As process 1 of a container has to: otherwise they would fill the table of processes."""
    prctl = ctypes.CDLL(None).prctl
    script = "(sleep 0.1 & echo $! >orphan); touch gone; exec sleep 60"
    process = subprocess.Popen(
        [sys.executable, "-m", "raftreg", "run", "--service", "web", "--port", "1", "--", "sh", "-c", script],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "RAFTREG_HTTP_ADDR": NOBODY[0]},
        preexec_fn=lambda: prctl(SUBREAPER, 1),
    )
    try:
        wait_until("the orphan", (tmp_path / "gone").exists)
        orphan = int((tmp_path / "orphan").read_text())
        wait_until("it is reaped", lambda: not Path(f"/proc/{orphan}").exists(), 20.0)
        assert process.poll() is None
    finally:
        process.terminate()
        assert 128 + signal.SIGTERM == process.wait(60)
