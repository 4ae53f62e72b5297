"""`raftreg init --from-snapshot` and `raftreg recover`, on data directories without a running node."""

import asyncio
import os
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftreg.access.resolver import FILE as AGENT_TOKENS
from raftreg.api.schema.snapshot_archive import Meta, pack
from raftreg.cli.root import raftreg
from raftreg.clock import SystemClock
from raftreg.consensus.cluster.identity import open_data_dir
from raftreg.consensus.core.member import ROLLED_BACK_HINT
from raftreg.registry.recovery import RecoveryDirectory
from raftreg.state import State
from raftreg.state.restore import first_index_at
from tests.registry.test_recovery import contents, on_node, write_some

INIT = "init --node n1 --data-dir data --from-snapshot backup.snap"
NOBODY = 65534


@pytest.fixture(autouse=True)
def backup(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    file = Path("backup.snap")
    file.write_bytes(b"".join(pack(Meta(1, 1, [], 0.0), State().freeze_archive()())))
    return file


def run(line, exit_code=0):
    result = CliRunner().invoke(raftreg, line.split())
    assert exit_code == result.exit_code, result.output
    return result.output


def recover():
    with RecoveryDirectory(Path("data"), SystemClock()) as directory:
        cluster_id = directory.survivor.cluster_id
    run(f"recover --from-this-node --data-dir data --yes-i-understand {cluster_id}")


def test_a_damaged_snapshot_creates_nothing(backup):
    backup.write_bytes(backup.read_bytes()[:-20])
    assert "backup.snap cannot be restored" in run(INIT, exit_code=1)
    assert not Path("data").exists()


def test_a_directory_with_data_is_left_unchanged():
    run(INIT)
    before = contents(Path("data"))
    assert "data is not empty" in run(INIT, exit_code=1)
    assert before == contents(Path("data"))


def test_the_new_cluster_respects_the_maximum_feature_level(monkeypatch):
    monkeypatch.setenv("RAFTREG_MAX_FEATURE_LEVEL", "11")
    run(INIT)
    with RecoveryDirectory(Path("data"), SystemClock()) as directory:
        assert 11 == directory.state.level


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can write to another user's directory")
def test_root_leaves_all_files_to_the_owner_of_the_directory():
    def owners():
        return {path.stat().st_uid for path in Path("data").rglob("*")}

    Path("data").mkdir()
    os.chown("data", NOBODY, NOBODY)
    run(INIT)
    assert {NOBODY} == owners()
    recover()
    assert {NOBODY} == owners()


def test_a_recovered_node_keeps_its_agent_tokens():
    run(INIT)
    tokens = Path("data", AGENT_TOKENS)
    tokens.write_text('{"dns": "secret"}')
    recover()
    assert '{"dns": "secret"}' == tokens.read_text()


def test_only_a_comparison_calls_a_directory_the_newest():
    run(INIT)
    shutil.copytree("data", "copy")
    assert "newest" not in run("recover --data-dir data")
    assert "n1 has the newest" in run("recover --data-dir data --data-dir copy")


@pytest.mark.real_time
def test_an_outvoted_survivor_is_preferred_to_an_image_with_a_higher_term():
    run(INIT)
    shutil.copytree("data", "image")
    on_node(Path("image"), write_some)
    survivor = open_data_dir(Path("data"), "n1", SystemClock())
    survivor.halt(ROLLED_BACK_HINT)
    asyncio.run(survivor.close())

    assert "--from-this-node --data-dir data`" in run("recover --data-dir image --data-dir data")
    command = f"recover --from-this-node --yes-i-understand {survivor.identity.cluster_id}"
    assert "Recover from data" in run(f"{command} --data-dir image --data-dir data", exit_code=1)
    assert "is the only voter" in run(f"{command} --data-dir data --data-dir image")


@pytest.mark.parametrize("wall_s", [0.0, 1e12])
def test_a_wrong_clock_gives_an_index_that_json_can_hold(wall_s):
    assert 0 <= first_index_at(wall_s) <= 2**52
