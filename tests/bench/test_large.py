"""The verdicts of `bench.large`."""

import signal
import time
from contextlib import ExitStack

import pytest

from bench import large
from bench.harness.worker import worker
from bench.large import Operation, Plan, Row, Scenario
from tests.e2e.cluster import Node
from tests.web_server import WebServer

PAUSE_S = 1.0  # several election timeouts
STEADY = [0.01] * 100


@pytest.mark.parametrize(
    ("row", "verdict"),
    [
        (Row("a", 1, [1.0], STEADY, [0.02] * 9), ""),
        (Row("a", 1, [1.0], STEADY, [0.021] * 9), "p99 ROSE 2.1 TIMES"),
        (
            Row("a", 2, [1.0], STEADY, STEADY, failed=1, elections=1),
            "ELECTION, FAILED WRITES, 1 RESPONSES MISSING",
        ),
        (Row("a", 1, [1.0], STEADY, []), "FAILED: no write completed"),
        (Row("a", error="OSError"), "FAILED: OSError"),
    ],
)
def test_the_verdict_lists_every_failed_condition(row: Row, verdict: str) -> None:
    """The p99 latency may double."""
    assert verdict == row.verdict()
    assert large.format_row(row).rstrip(" |").endswith(verdict or "ok")


def test_an_election_fails_the_run(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Pausing the leader for a second causes an election."""

    def prepare(leader: Node, plan: Plan, stack: ExitStack) -> Operation:
        def pause(leader: Node) -> list[float]:
            leader.signal(signal.SIGSTOP)
            time.sleep(PAUSE_S)
            leader.signal(signal.SIGCONT)
            return [PAUSE_S]

        return pause

    monkeypatch.setitem(large.SCENARIOS, "delete", Scenario(prepare, lambda plan: 1))
    assert 1 == large.main(["--only", "delete", "--seconds", "0.5"])
    *_, line, last = capsys.readouterr().out.splitlines()
    assert "ELECTION" in line
    assert "1 of 1 scenarios failed" == last


def test_damaged_responses_are_not_counted() -> None:
    """One response has a wrong byte, and one is truncated."""
    bodies = [b"whole", b"whole", b"whale", b"whol", b"whole"]

    with WebServer() as server:
        server.respond = lambda _: (200, bodies.pop(0), {"Content-Length": "5"})
        address = "127.0.0.1", server.server_port
        first = large.read_digest(address, "/")
        assert first is not None
        assert 5 == first[0]
        with worker(large.read_repeatedly, address, 4, first) as pipe:
            assert 2 == len(pipe.recv())
