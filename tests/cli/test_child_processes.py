"""`run`, `lock`, `watch` and `events` treat their child process alike. Each test runs for each row of COMMANDS."""

import os
import pty
import signal
import subprocess
import sys
import uuid
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from raftreg.cli.supervisor.child import supervise
from raftreg.cli.supervisor.process_group import ProcessGroup
from tests.e2e.cluster import request, wait_until
from tests.processes import children, is_running, started_child

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="processes are read from /proc")


class Row(NamedTuple):
    """A command line and its exit codes. With None, the command reports the child's code and goes on."""

    words: str
    success: int | None
    failure: int | None
    missing: int | None
    sigterm: int
    ctrl_c: int


_RUN = "run --service NAME --port 1 --check none --drain 0s --"
COMMANDS = {
    "run": Row(_RUN, success=0, failure=7, missing=127, sigterm=143, ctrl_c=130),
    "lock": Row("lock NAME --", success=0, failure=7, missing=1, sigterm=143, ctrl_c=130),
    "watch": Row("watch key NAME --", success=None, failure=None, missing=1, sigterm=-15, ctrl_c=0),
    "events": Row(
        "events --since 1 --under NAME --exec",
        success=None,
        failure=None,
        missing=None,
        sigterm=-15,
        ctrl_c=0,
    ),
}
SLEEP = "echo $$ >pid; exec sleep 60"
AT_TERMINAL = ("setsid", "--ctty", "env", "--default-signal=INT")
AS_PID_1 = ("unshare", "--map-root-user", "--pid", "--fork", "--kill-child")
# Its shutdown lasts until the file `finish` exists. A second signal would kill it.
SERVER = """
import os, pathlib, signal, time
stops = {signal.SIGTERM, signal.SIGINT}
signal.pthread_sigmask(signal.SIG_BLOCK, stops)
pathlib.Path("pid").write_text(str(os.getpid()))
signal.sigwait(stops)
signal.pthread_sigmask(signal.SIG_UNBLOCK, stops)
while not os.path.exists("finish"):
    time.sleep(0.02)
pathlib.Path("finished").touch()
"""


class Command:
    """One row's command, with a shell script as its child."""

    def __init__(self, row, node, folder):
        self.row = row
        self.name = uuid.uuid4().hex
        self.process = None
        self._node = node
        self._folder = folder
        self._keyboard, self._terminal = pty.openpty()

    def start(self, script, before=("setsid",), value=b"1"):
        if script is not None:
            (self._folder / "child").write_text(f"#!/bin/sh\n{script}\n")
            (self._folder / "child").chmod(0o700)
        request(self._node.port, "PUT", f"/v1/kv/{self.name}", value)
        words = self.row.words.replace("NAME", self.name).split()
        environ = {"RAFTREG_HTTP_ADDR": self._node.address, "PYTHONPATH": os.pathsep.join(sys.path)}
        with (self._folder / "log").open("wb") as log:
            self.process = subprocess.Popen(
                [*before, sys.executable, "-m", "raftreg", *words, "./child"],
                stdin=self._terminal,
                stderr=log,
                cwd=self._folder,
                env=os.environ | environ,
            )

    def type(self, keys):
        os.write(self._keyboard, keys)

    def foreground_group(self):
        return os.tcgetpgrp(self._keyboard)

    def log(self):
        return (self._folder / "log").read_text()

    def outcome(self):
        """Wait until the command has exited or has reported a failed child. Return its exit code, or None."""
        wait_until("the outcome", lambda: self.process.poll() is not None or "exited with code" in self.log())
        return self.process.poll()

    def close(self):
        if self.process is not None:
            self.process.kill()
            self.process.wait()
        os.close(self._keyboard)
        os.close(self._terminal)


@pytest.fixture(params=COMMANDS)
def command(request, node, tmp_path):
    running = Command(COMMANDS[request.param], node, tmp_path)
    yield running
    running.close()


def _has_pid_namespaces():
    return sys.platform == "linux" and not subprocess.run([*AS_PID_1, "true"], check=False).returncode


needs_pid_1 = pytest.mark.skipif(not _has_pid_namespaces(), reason="PID namespaces are not permitted")


def test_normal_exit_leaves_a_daemon_running(command, tmp_path):
    command.start("sleep 60 & echo $! >pid")
    daemon = started_child(tmp_path)
    try:
        if command.row.success is None:
            pid = command.process.pid
            below = Path(f"/proc/{pid}/task/{pid}/children")
            wait_until("the end of the child and its watchdog", lambda: not below.read_text())
            command.process.terminate()
            assert command.row.sigterm == command.outcome()
        else:
            assert command.row.success == command.outcome()
        assert is_running(daemon)
    finally:
        with suppress(ProcessLookupError):
            os.kill(daemon, signal.SIGKILL)


def test_failure(command):
    command.start("exit 7")
    assert command.row.failure == command.outcome()


def test_missing_program(command):
    command.start(None)
    assert command.row.missing == command.outcome()
    assert "./child" in command.log()


def test_sigterm_ends_a_child_that_is_paused_and_has_not_read_its_input(command, tmp_path):
    command.start(SLEEP, value=bytes(200_000))  # more than a pipe holds
    child = started_child(tmp_path)
    os.kill(child, signal.SIGSTOP)
    command.process.terminate()
    assert command.row.sigterm == command.outcome()
    assert not is_running(child)


def test_ctrl_c_also_ends_the_background_jobs_of_a_script(command, tmp_path):
    command.start(f"sh -c '{SLEEP}' & wait", AT_TERMINAL)
    child = started_child(tmp_path)
    command.type(b"\x03")
    assert command.row.ctrl_c == command.outcome()
    assert not is_running(child)


def test_ctrl_c_after_the_child_has_read_the_terminal(command, tmp_path):
    command.start(f"head -n 1 /dev/tty >typed; {SLEEP}", AT_TERMINAL)
    command.type(b"hello\n")
    started_child(tmp_path)
    assert "hello\n" == (tmp_path / "typed").read_text()
    command.type(b"\x03")
    assert command.row.ctrl_c == command.outcome()


@pytest.mark.safety
def test_sigkill(command, tmp_path):
    command.start(f"sh -c '{SLEEP}'; true")
    child = started_child(tmp_path)
    os.killpg(command.process.pid, signal.SIGKILL)
    assert wait_until("the end of the child", lambda: not is_running(child), 20)


def _supervise(prelude, *command, **options):
    """Supervise the command in a new process, which first runs `prelude`. Wait until its output is closed."""
    program = f"""
import os, signal, sys
from raftreg.cli.supervisor.child import run_handler
from raftreg.cli.supervisor.process_group import Watchdog
{prelude}
sys.exit(run_handler(sys.argv[1:], os.environ))
"""
    return subprocess.run(
        [sys.executable, "-c", program, *command], capture_output=True, timeout=60, check=False, **options
    )


@pytest.mark.safety
def test_child_never_runs_if_the_supervisor_is_killed_before_it_has_told_the_watchdog():
    result = _supervise("Watchdog.guard = lambda *_: os.kill(os.getpid(), signal.SIGKILL)", "echo", "running")
    assert (-signal.SIGKILL, b"", b"") == (result.returncode, result.stdout, result.stderr)


@pytest.mark.safety
def test_child_never_runs_if_its_time_is_up_at_the_start():
    """A lock can expire while `raftreg lock` is paused. An attempt to run this command would raise OSError."""
    assert supervise(["no-such-program"], os.environ, left_s=lambda: 0) is None


def test_child_runs_while_an_upgrade_replaces_the_launcher():
    prelude = "from raftreg.cli.supervisor import launcher; launcher.__file__ = '/removed/launcher.py'"
    assert b"running\n" == _supervise(prelude, "echo", "running").stdout


def test_signal_before_the_child_runs_gives_the_usual_exit_code():
    result = _supervise("Watchdog.guard = lambda _, group, *rest: group.send(signal.SIGTERM)", "sleep", "60")
    assert (128 + signal.SIGTERM, b"") == (result.returncode, result.stderr)


@pytest.mark.parametrize(
    "words",
    [
        pytest.param(["ls", "/proc/self/fd"], id="descriptors"),
        pytest.param(["env"], id="environment"),
        pytest.param(["sh", "-c", "yes | head -n 1"], id="sigpipe"),
        pytest.param(["printf", "<%s>", "", "-c", "a b", b"\xff"], id="arguments"),
    ],
)
def test_child_inherits_the_same_as_without_a_supervisor(words):
    environ = {"PATH": os.defpath, "LC_ALL": "C", "spring.profile": "test"}
    with open(os.devnull, "rb") as inherited:
        options = {"pass_fds": [inherited.fileno()], "env": environ}
        direct = subprocess.run(words, capture_output=True, check=True, **options)
        supervised = _supervise("", *words, **options)
    assert (direct.stdout, direct.stderr) == (supervised.stdout, supervised.stderr)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_shutdown_behind_a_start_script_is_awaited(command, tmp_path, number):
    (tmp_path / "server.py").write_text(SERVER)
    command.start(f"{sys.executable} -S server.py; true", AT_TERMINAL)
    started_child(tmp_path)
    command.process.send_signal(number)
    with pytest.raises(subprocess.TimeoutExpired):
        command.process.wait(0.4)
    (tmp_path / "finish").touch()
    assert (command.row.sigterm if number == signal.SIGTERM else command.row.ctrl_c) == command.outcome()
    assert (tmp_path / "finished").exists()


@pytest.mark.parametrize("command", ["run"], indirect=True)
def test_a_server_that_only_sets_terminal_modes_does_not_get_the_terminal(command, tmp_path):
    """Otherwise Ctrl-C would skip the drain, and a background job would be paused."""
    command.start(f"stty -echo && {{ {SLEEP}; }}", AT_TERMINAL)
    started_child(tmp_path)
    assert command.process.pid == command.foreground_group()


@needs_pid_1
@pytest.mark.parametrize(
    "words", ["snapshot save backups/ --every 1h --then", "mesh certs web --dir . --exec"]
)
def test_other_commands_with_a_handler_reap_orphans_as_pid_1(cli, node, tmp_path, words):
    assert 0 == cli.run("mesh", "enable").exit_code
    with closing(Command(COMMANDS["watch"]._replace(words=words), node, tmp_path)) as command:
        command.start("(sleep 0.5 &); echo $$ >pid", AS_PID_1)
        started_child(tmp_path)
        (pid_1,) = children(command.process.pid)
        assert wait_until("the orphan is reaped", lambda: not children(pid_1), 20)


@needs_pid_1
def test_pid_1_reaps_orphans_and_exits_at_sigterm(command, tmp_path):
    """A handler has finished by the time that its orphan exits."""
    is_handler = command.row.success is None
    command.start(f"(sleep 0.3 &); {'echo $$ >pid' if is_handler else SLEEP}", AS_PID_1)
    started_child(tmp_path)
    (pid_1,) = children(command.process.pid)
    wait_until("the orphan is reaped", lambda: len(children(pid_1)) == (0 if is_handler else 1), 20)
    os.kill(pid_1, signal.SIGTERM)
    assert 128 + signal.SIGTERM == command.outcome()


@needs_pid_1
@pytest.mark.parametrize("command", ["lock"], indirect=True)
def test_standby_as_pid_1_exits_at_sigterm(command, node):
    def has_session():
        return command.name in request(node.port, "GET", "/v1/session/list").text

    holder = request(node.port, "PUT", "/v1/session/create").json()["ID"]
    request(node.port, "PUT", f"/v1/kv/{command.name}/.lock?acquire={holder}")
    command.start("true", AS_PID_1)
    wait_until("the standby", has_session)
    (pid_1,) = children(command.process.pid)
    os.kill(pid_1, signal.SIGTERM)
    assert 128 + signal.SIGTERM == command.outcome()


def test_a_zombie_that_nobody_reaps_does_not_prolong_a_shutdown():
    group = ProcessGroup(["true"], os.environ, guard=lambda _: None)
    wait_until("the zombie", lambda: not is_running(group.pid))
    assert not group.is_running()
    os.waitpid(group.pid, 0)
