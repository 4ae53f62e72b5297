"""Commands that follow a node until Ctrl-C: `raftreg watch` and `raftreg monitor`."""

import json
import logging
import os
import select
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

from tests.cli.test_cli import Runner, Stranger
from tests.dev_node import DevNode
from tests.e2e.cluster import request, wait_until


@contextmanager
def following(address: str, *arguments: str) -> Iterator["subprocess.Popen[str]"]:
    """A command as a process of its own, which Ctrl-C ends with exit code 0 and no unread warning."""
    environ = os.environ | {
        "RAFTREG_HTTP_ADDR": address,
        "PYTHONPATH": os.pathsep.join(sys.path),
    }
    command = [sys.executable, "-m", "raftreg", *arguments]
    process = subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environ, bufsize=1
    )
    try:
        yield process
        process.send_signal(signal.SIGINT)
        assert (0, "") == (process.wait(timeout=30), process.communicate()[1])
    finally:
        process.kill()
        process.communicate()


def line_of(process: "subprocess.Popen[str]") -> str:
    """The next line that it prints."""
    assert process.stdout is not None
    return process.stdout.readline()


def test_watch_prints_the_current_value_and_each_change(cli: Runner, node: DevNode) -> None:
    with following(node.address, "watch", "key", "w/a") as process:
        assert "null\n" == line_of(process)
        cli.output("kv", "put", "w/a", "1")
        assert "MQ==" == json.loads(line_of(process))["Value"]
    with following(node.address, "watch", "prefix", "w/") as process:
        assert ["w/a"] == [entry["Key"] for entry in json.loads(line_of(process))]
        cli.output("kv", "delete", "w/a")
        assert "[]\n" == line_of(process)
    with (
        following(node.address, "watch", "service", "web") as process,
        following(node.address, "watch", "services") as all_of,
    ):
        assert ("[]\n", ["consul"]) == (line_of(process), list(json.loads(line_of(all_of))))
        cli.output("services", "register", "web", "--ttl", "30s")
        assert "web" == json.loads(line_of(process))[0]["Service"]["ID"]
        assert ["consul", "web"] == sorted(json.loads(line_of(all_of)))
    for words in (("checks",), ("checks", "web")):
        with following(node.address, "watch", *words) as process:
            assert "service:web" in [check["CheckID"] for check in json.loads(line_of(process))]


def test_watch_pipes_the_result_to_a_handler(cli: Runner, node: DevNode, tmp_path: Path) -> None:
    seen = tmp_path / "seen"
    script = f'cat >>{seen}; echo "$CONSUL_INDEX $0" >>{seen}; exit 3'
    with following(node.address, "watch", "key", "c", "--", "sh", "-c", script, "--http-addr") as process:
        assert "exited with code 3" in process.stderr.readline()
        cli.output("kv", "put", "c", "1")
        assert "exited with code 3" in process.stderr.readline()
        lines = seen.read_text().splitlines()
    entry = json.loads(lines[2])
    assert ("null", "MQ==", f"{entry['ModifyIndex']} --http-addr") == (lines[0], entry["Value"], lines[3])
    missing = cli.failure("watch", "key", "c", "--", "/nowhere/at-all")
    assert "/nowhere/at-all cannot be run: No such file or directory" == missing


def test_monitor_streams_the_log(node: DevNode) -> None:
    is_over = threading.Event()

    def keep_logging() -> None:
        while not is_over.wait(0.05):
            logging.getLogger("raftreg.test").info("hello")

    thread = threading.Thread(target=keep_logging)
    thread.start()
    try:
        with following(node.address, "monitor", "--log-level", "info") as process:
            assert line_of(process).endswith("INFO    test: hello\n")
        with following(node.address, "monitor", "--json") as process:
            assert "hello" == json.loads(line_of(process))["message"]
    finally:
        is_over.set()
        thread.join()


def test_events_prints_each_change(cli: Runner, node: DevNode) -> None:
    """One line for each, or JSON; what does not pass the filter is left out."""
    with (
        following(node.address, "events", "--under", "e/") as process,
        following(node.address, "events", "--since", "1", "--under", "e/", "--json") as as_json,
    ):
        values = count(100)
        wait_until(
            "it reads", lambda: cli.output("kv", "put", "e/a b", str(next(values))) and _has_line(process)
        )
        cli.output("kv", "put", "f", "1")
        cli.output("kv", "delete", "e/a b")
        lines = [line_of(process)]
        while "delete" not in lines[-1]:
            lines.append(line_of(process))
        assert lines[0].split()[-5:] == ["key", "set", "e/a", "b", "Size=3"]
        assert "e/a b" == json.loads(line_of(as_json))["Changes"][0]["Key"]


def test_events_as_json_has_a_line_for_a_reset() -> None:
    with DevNode() as node:
        backup = request(node.port, "GET", "/v1/snapshot").body
        request(node.port, "PUT", "/v1/kv/app/a", b"1")
        with following(node.address, "events", "--since", "1", "--under", "app/", "--json") as process:
            change = json.loads(line_of(process))
            request(node.port, "PUT", "/v1/snapshot", backup)
            assert "was reset" in process.stderr.readline()
            request(node.port, "PUT", "/v1/kv/app/b", b"1")
            reset = json.loads(line_of(process))
    assert reset["Reset"] is True
    assert [] == reset["Changes"]
    assert change.keys() == reset.keys() - {"Reset"}


class _DyingNode(Stranger):
    """Its event stream ends within the message that follows the first one."""

    def respond(self, request):
        status, _, headers = super().respond(request)
        index = int(parse_qs(urlsplit(request.path).query).get("since", ["1000"])[0]) + 1
        data = json.dumps({"Index": index, "Changes": []})
        body = f'id: {index}\nevent: change\ndata: {data}\n\nid: {index + 1}\nevent: change\ndata: {{"In'
        return status, body.encode(), headers


def test_events_misses_nothing_when_a_node_dies_within_a_message() -> None:
    with _DyingNode(b"") as dying, following(dying.address, "events", "--since", "3", "--json") as process:
        assert [4, 5, 6] == [json.loads(line_of(process))["Index"] for _ in range(3)]


def _has_line(process: "subprocess.Popen[str]") -> bool:
    assert process.stdout is not None
    return bool(select.select([process.stdout], [], [], 0.1)[0])


def test_explain_shows_why_an_instance_is_unhealthy(cli: Runner, node: DevNode) -> None:
    cli.output("services", "register", "explained", "--ttl", "30s")
    port = int(node.address.rpartition(":")[2])
    assert 200 == request(port, "PUT", "/v1/agent/check/fail/service:explained?note=disk+full").status
    told = cli.output("explain", "explained")
    assert "explained: 0 of 1 instances in, 1 out (heartbeat)" == told.splitlines()[0]
    assert "output: disk full" in told
    assert "out" == json.loads(cli.output("explain", "explained", "--json"))["Instances"][0]["Verdict"]
    assert "no such service explaned; did you mean explained?" == cli.failure("explain", "explaned")
    assert "no such instance x of explained" == cli.failure("explain", "explained", "x")
