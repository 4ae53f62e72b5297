"""`raftreg top` shows members, load and the worst services first."""

import pytest
from click.testing import CliRunner

from raftreg.cli.cluster import top as module
from raftreg.cli.root import raftreg
from tests.dev_node import DevNode
from tests.e2e.cluster import request


def test_top_shows_the_worst_services_first() -> None:
    """Ten of them; the others are counted."""
    with DevNode(node="n1") as node:

        def run(*words: str) -> str:
            result = CliRunner().invoke(raftreg, [*words, "--http-addr", node.address])
            assert (0, "") == (result.exit_code, result.stderr)
            return result.stdout

        for number in range(10):
            run("services", "register", f"s{number}", "--address", "127.0.0.1")
        run("services", "register", "web", "--address", "127.0.0.1", "--ttl", "9m")
        request(node.port, "PUT", "/v1/agent/check/fail/service:web")
        lines = run("top", "--once").splitlines()
        assert lines[0].startswith("leader n1, term ")
        place = next(number for number, line in enumerate(lines) if line.startswith("Service"))
        assert ["web", "1", "0"] == lines[place + 1].split()[:3]
        assert "and 1 more" in lines[-1] or "and 2 more" in lines[-1]
        assert any(line.split()[:3] == ["n1", "voter", "yes"] for line in lines)


def test_top_keeps_running_while_no_node_responds(monkeypatch: pytest.MonkeyPatch) -> None:
    looks: list[int] = []

    def pause() -> None:
        looks.append(1)
        if len(looks) == 3:
            raise KeyboardInterrupt

    monkeypatch.setattr(module, "_pause", pause)
    result = CliRunner().invoke(raftreg, ["top", "--http-addr", "127.0.0.1:1"])
    assert (0, 3) == (result.exit_code, result.stdout.count("cannot reach http://127.0.0.1:1"))
