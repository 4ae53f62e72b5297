"""Nodes that are not ready when a run starts."""

import asyncio
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftreg.cli.root import raftreg
from raftreg.clock import SystemClock
from raftreg.formats.addresses import Address
from raftreg.verify import run
from raftreg.verify.client import SharedRun
from raftreg.verify.history import RunRecord, VerdictKind, all_passed
from raftreg.verify.options import CannotVerify, VerifyOptions
from raftreg.verify.remote_cluster import Remote
from raftreg.verify.run import RECOVERY, verify
from raftreg.verify.summary import document
from tests.e2e.cluster import free_ports
from tests.failures import DeadlineMissed
from tests.verify.server import Cluster

pytestmark = [pytest.mark.slow, pytest.mark.real_time]


class WithAbsent(Cluster):
    """A correct cluster of three, and the address of a fourth node at which nothing listens."""

    async def open(self) -> None:
        await super().open()
        self.urls = {**self.urls, "n4": Address("127.0.0.1", free_ports(1)[0])}


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the wait for unreachable nodes."""
    monkeypatch.setattr(run, "ABSENT_S", 0.2)
    monkeypatch.setattr(run, "START_TIMEOUT_S", 1.0)


def test_unreachable_cluster_exits_with_1_and_no_report(tmp_path: Path) -> None:
    one, other = free_ports(2)
    page = tmp_path / "page.html"
    arguments = ["verify", "--http", f"127.0.0.1:{one},127.0.0.1:{other}", "--report", str(page)]
    clock = SystemClock()
    began = clock.now()
    result = CliRunner().invoke(raftreg, arguments)
    assert 1 == result.exit_code
    for port in (one, other):
        assert f"nothing listens at http://127.0.0.1:{port} (connection refused)" in result.output
    assert "is a node running there?" in result.output
    if clock.now() - began > 30.0:
        raise DeadlineMissed("the command kept waiting for the nodes")
    assert not page.exists()


@pytest.mark.usefixtures("impatient")
def test_run_continues_without_one_unreachable_node() -> None:
    cluster = WithAbsent()
    options = VerifyOptions(
        1.0, workloads=("set",), rate=0.0, settle_s=0.5, urls={"n1": Address("127.0.0.1", 1)}
    )
    finished = verify(options, cluster, lambda progress: None)
    outcomes = {verdict.check: verdict.outcome for verdict in finished.verdicts}
    assert VerdictKind.EMPTY == outcomes.pop(RECOVERY)
    assert {VerdictKind.PASS} == set(outcomes.values())
    assert not all_passed(finished.verdicts)
    (text,) = [verdict.text for verdict in finished.verdicts if verdict.check == RECOVERY]
    assert f"n4 did not take part: nothing listens at http://{cluster.urls['n4']}" in text
    told = document(finished.run, finished.verdicts, None)
    assert (["n1", "n2", "n3"], ["n4"]) == (told["nodes"], list(told["absent"]))


@pytest.mark.usefixtures("impatient")
def test_reachable_node_that_is_not_ready_aborts_with_its_error() -> None:

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 500 Oops\r\nContent-Length: 17\r\nConnection: close\r\n\r\nNo cluster leader")
        writer.close()

    async def work() -> None:
        server = await asyncio.start_server(serve, "127.0.0.1", 0)
        address = Address("127.0.0.1", server.sockets[0].getsockname()[1])
        target = Remote({"n1": address})
        world = SharedRun(target.nodes, SystemClock(), RunRecord(), 1.0, "p")
        async with server:
            await run.wait_until_served(world, target, may_be_absent=True)

    with pytest.raises(CannotVerify, match="does not serve within 1 s: it returns 500: No cluster leader"):
        asyncio.run(work())


def test_an_untrusted_certificate_is_reported_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async def why_absent(*_: object) -> str:
        return "its certificate is not trusted"

    monkeypatch.setattr(run, "_why_absent", why_absent)
    target = Remote(dict.fromkeys(("n1", "n2"), Address("127.0.0.1", 0)))
    world = SharedRun(target.nodes, SystemClock(), RunRecord(), 1.0, "p")
    with pytest.raises(CannotVerify, match=r"^its certificate is not trusted$"):
        asyncio.run(run.wait_until_served(world, target, may_be_absent=True))


def test_permission_error_is_reported_immediately() -> None:
    heads = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        heads.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 17\r\n\r\nPermission denied")
        writer.close()

    async def work() -> None:
        server = await asyncio.start_server(serve, "127.0.0.1", 0)
        address = Address("127.0.0.1", server.sockets[0].getsockname()[1])
        target = Remote({"n1": address})
        world = SharedRun(target.nodes, SystemClock(), RunRecord(), 1.0, "p", "the-token")
        async with server:
            await run.wait_until_served(world, target, may_be_absent=True)

    with pytest.raises(CannotVerify, match="rejected the request: Permission denied; set RAFTREG_HTTP_TOKEN"):
        asyncio.run(work())
    assert b"\r\nX-Consul-Token: the-token\r\n" in heads[0]
