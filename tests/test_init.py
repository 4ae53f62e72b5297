"""`raftreg init`: one cluster in one empty directory, once."""

import asyncio
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftreg.cli.root import raftreg
from raftreg.clock import SystemClock
from raftreg.consensus.node import RaftNode, RaftSettings
from tests.consensus.fake_engines import ListMachine
from tests.e2e.cluster import free_ports


def init(path: Path, *more: str) -> tuple[int, str]:
    """Return the exit code and all output."""
    result = CliRunner(env={}).invoke(raftreg, ["init", "--node", "n1", "--data-dir", str(path), *more])
    return result.exit_code, result.output


@pytest.mark.real_time
def test_init_creates_a_single_voter_cluster(tmp_path: Path) -> None:
    address = ("127.0.0.1", free_ports(1)[0])
    code, told = init(tmp_path / "data", "--raft", f"127.0.0.1:{address[1]}")
    assert 0 == code, told
    assert f"raftreg agent --node n1 --data-dir {tmp_path / 'data'} --raft 127.0.0.1:{address[1]}" in told
    assert f"--join 127.0.0.1:{address[1]}" in told

    async def scenario() -> None:
        settings = RaftSettings("n1", tmp_path / "data", address, {}, None)
        node, moved = RaftNode(settings, ListMachine(), SystemClock(), lambda error: None), asyncio.Event()
        node.on_change(moved.set)
        await node.start()
        try:
            async with asyncio.timeout(10):
                while node.status().role != "leader":
                    await moved.wait()
                    moved.clear()
            await node.propose(b"x")
            assert node.status().cluster_id in told
            assert [f"127.0.0.1:{address[1]}"] == [peer.address for peer in node.status().peers]
        finally:
            await node.stop()

    asyncio.run(scenario())


def test_non_empty_directory_is_rejected(tmp_path: Path) -> None:
    assert 0 == init(tmp_path / "data")[0]
    before = (tmp_path / "data" / "meta").read_bytes()
    code, told = init(tmp_path / "data")
    assert 1 == code
    assert "If a node has run there, start that node instead" in told
    assert before == (tmp_path / "data" / "meta").read_bytes()


@pytest.mark.real_time
def test_directory_that_never_had_a_cluster_is_accepted(tmp_path: Path) -> None:
    settings = RaftSettings(
        "n1", tmp_path / "data", ("127.0.0.1", free_ports(1)[0]), {}, None, join=(("127.0.0.1", 1),)
    )

    async def wait_in_vain() -> None:
        node = RaftNode(settings, ListMachine(), SystemClock(), lambda error: None)
        await node.start()
        await node.stop()

    asyncio.run(wait_in_vain())
    code, told = init(tmp_path / "data")
    assert (0, True) == (code, "created cluster" in told)
    assert 1 == init(tmp_path / "data")[0]


def test_lost_and_found_does_not_count_as_content(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir()
    assert 0 == init(tmp_path)[0]
    assert {"lost+found", "lock", "meta"} == {file.name for file in tmp_path.iterdir()}


@pytest.mark.parametrize("variable", ["RAFTREG_PEERS", "RAFTREG_JOIN"])
def test_init_with_peers_configured_is_rejected(
    variable: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(variable, "n1=h:1,n2=h:2,n3=h:3" if variable == "RAFTREG_PEERS" else "h:1")
    code, told = init(tmp_path / "data")
    assert 2 == code
    assert "remove the peers and join settings" in told
    assert not (tmp_path / "data").exists()
