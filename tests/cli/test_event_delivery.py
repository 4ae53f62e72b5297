"""`raftreg events --post` and `--exec`: the changes reach a URL or a command."""

import json
import signal
import time

import pytest

from tests.cli.receiver import Receiver
from tests.cli.test_streaming_commands import following, line_of
from tests.e2e.cluster import wait_until


def _sender(node, receiver, name, *more):
    return following(node.address, "events", "--post", receiver.url, "--name", name, *more)


def test_each_change_is_retried_until_accepted(cli, node):
    with Receiver(refusals=[500]) as receiver, _sender(node, receiver, "a b", "--kind", "key") as process:
        assert line_of(process).startswith("a b: sending changes after index ")
        for number in range(5):
            cli.output("kv", "put", f"post/{number}", "1")
        wait_until("all have arrived", lambda: len(receiver.events) == 5)
        wait_until(
            "the position is saved", lambda: cli.run("kv", "get", "raftreg/feeds/a b/position").stdout or None
        )
        cli.output("kv", "put", "post/last", "1")
        wait_until("the last one has arrived", lambda: "post/last" in receiver.changed())
    assert [*(f"post/{number}" for number in range(5)), "post/last"] == receiver.changed()
    assert {"application/cloudevents+json"} == {one["Content-Type"] for one in receiver.headers}
    assert {"/changes"} == set(receiver.paths)
    first = receiver.events[0]
    assert ("1.0", "raftreg.change", "/raftreg/a%20b") == (
        first["specversion"],
        first["type"],
        first["source"],
    )
    assert (first["id"], first["time"]) == (str(first["data"]["Index"]), first["data"]["Time"])


def test_sender_resumes_from_the_stored_position(cli, node):
    with Receiver() as receiver:
        with _sender(node, receiver, "f", "--under", "go/") as process:
            assert line_of(process)
            cli.output("kv", "put", "go/1", "1")
            wait_until("it has arrived", lambda: receiver.events or None)
            # A sender that stops before it has read the response delivers the event again.
            time.sleep(0.5)
        cli.output("kv", "put", "go/2", "1")
        with _sender(node, receiver, "f", "--under", "go/") as second:
            with _sender(node, receiver, "f", "--under", "go/"):
                wait_until("both are there", lambda: cli.output("session", "list").count("--name f") == 2)
                wait_until("one has sent", lambda: len(receiver.events) == 2)
            assert line_of(second)
            cli.output("kv", "put", "go/3", "1")
            wait_until("the other one has sent", lambda: len(receiver.events) == 3)
    assert ["go/1", "go/2", "go/3"] == receiver.changed()


def test_a_silent_sender_is_replaced_before_its_session_expires(cli, node):
    """That would take 10 s. The others see that it does not renew its session. It may go on later."""
    with Receiver() as receiver, _sender(node, receiver, "k", "--under", "kill/") as process:
        assert line_of(process)
        with _sender(node, receiver, "k", "--under", "kill/"):
            wait_until("both are there", lambda: cli.output("session", "list").count("--name k") == 2)
            process.send_signal(signal.SIGSTOP)
            cli.output("kv", "put", "kill/1", "1")
            wait_until("the other one has sent", lambda: receiver.changed() or None, 7)
            process.send_signal(signal.SIGCONT)


def test_position_from_another_cluster_triggers_a_reset(cli, node):
    """Restoring a snapshot into a new cluster can bring a position far in its future."""
    cli.output("kv", "put", "raftreg/feeds/old/position", "999999999")
    with Receiver() as receiver, _sender(node, receiver, "old", "--under", "r/") as process:
        assert line_of(process)
        wait_until("the reset has arrived", lambda: receiver.events or None)
        cli.output("kv", "put", "r/1", "1")
        wait_until("the change has arrived", lambda: receiver.changed() or None)
    assert ["raftreg.reset", "raftreg.change"] == [event["type"] for event in receiver.events]


def test_a_command_runs_once_for_each_burst(cli, node, tmp_path):
    """With all changes of the burst on its standard input."""
    seen = tmp_path / "seen"
    command = f"cat >>{seen}; echo end >>{seen}"
    for number in range(20):
        cli.output("kv", "put", f"burst/{number}", "1")
    with following(node.address, "events", "--since", "1", "--under", "burst/", "--exec", command):
        wait_until("it ran", lambda: seen.exists() and seen.read_text().endswith("end\n"))
        cli.output("kv", "put", "burst/last", "1")
        wait_until("it ran again", lambda: seen.read_text().count("end\n") == 2)
    *first, end, last, _ = seen.read_text().splitlines()
    assert (20, "end") == (len(first), end)
    assert "burst/last" == json.loads(last)["Changes"][0]["Key"]


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        (["--post", "http://127.0.0.1:1/"], "--post and --name must be used together"),
        (["--name", "a"], "--post and --name must be used together"),
        (["--post", "127.0.0.1:1", "--name", "a"], "expected a URL such as http://HOST:PORT/PATH"),
        (["--post", "http://127.0.0.1:x/", "--name", "a"], "expected a URL"),
        (["--post", "http://127.0.0.1:1/", "--name", "a/b"], "name without a slash"),
        (["--post", "http://127.0.0.1:1/", "--name", "a", "--exec", "true"], "cannot be used together"),
    ],
)
def test_usage_errors_are_one_line(cli, arguments, why):
    result = cli.run("events", *arguments)
    assert (2, "") == (result.exit_code, result.stdout)
    (line,) = result.stderr.splitlines()
    assert why in line
