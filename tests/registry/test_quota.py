"""Above the storage quota, or with too little disk space, only writes that grow the state are rejected."""

import asyncio
import os
import shutil
import threading
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftreg.api.schema.snapshot_archive import Meta, pack
from raftreg.config.parsers import AUTO, OFF, parse_quota
from raftreg.consensus import PeerStatus
from raftreg.consensus.storage.metrics import add_disk_gauges
from raftreg.duties.cluster_history import STATS_CALL, ClusterDuty, QuotaDuty
from raftreg.errors import Refused
from raftreg.model import Check, Service
from raftreg.model import Node as NodeRecord
from raftreg.model.acl import AclToken
from raftreg.registry import Registry
from raftreg.registry.event_buffer import EventBuffer
from raftreg.registry.quota import Quota
from raftreg.registry.quota.growth import MAY_GROW, NEVER_GROW
from raftreg.runtime import measurement, self_checks
from raftreg.runtime.metrics import Metrics
from raftreg.state import State
from raftreg.state.commands import COMMAND_TYPES, CheckUpdate, KVDelete, KVSet, Register, WriteRequest
from raftreg.state.features.acl import TokenDelete, TokenPut
from tests.api import trio
from tests.api.in_process import Node, run
from tests.asynchronous import async_test
from tests.state.test_transactions import applied

WEB = {"Name": "web", "Tags": ["a"], "Check": {"TTL": "1m"}}
HOST = {"Node": "h", "Address": "192.0.2.1", "Service": {"Service": "db"}}


def _check(status: str) -> dict[str, object]:
    return {"Check": {"Name": "c", "ServiceID": "db", "Status": status, "Output": status}}


def test_every_command_type_is_classified() -> None:
    """A new command type must say whether it can grow the state."""
    assert ({shape.kind for shape in COMMAND_TYPES.values()}, set()) == (
        MAY_GROW | NEVER_GROW,
        MAY_GROW & NEVER_GROW,
    )


@pytest.mark.parametrize("full", ["at the quota", "far above it", "disk"])
def test_only_growth_is_rejected(full: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A rejected write never reaches the Raft log, and writes are accepted again once there is room."""
    disk = SimpleNamespace(free=0, total=1 << 30)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: disk)

    async def scenario(node: Node) -> None:
        registry, quota = node.registry, node.registry.quota
        await node.put("/v1/kv/large", bytes(100_000))
        await node.put("/v1/kv/a", b"1")
        await node.put("/v1/agent/service/register", WEB)
        await node.put("/v1/catalog/register", HOST | _check("passing"))
        session = (await node.put("/v1/session/create", {"TTL": "60s"})).json["ID"]
        await node.sessions.step()
        if full == "disk":
            quota.configure(OFF, tmp_path)
        else:
            quota.configure(quota.used // (1 if full == "at the quota" else 2))
        index = registry.state.index
        for target, body in [
            ("kv/new", b""),
            ("kv/a", b"longer"),
            (f"kv/lock?acquire={session}", b""),
            ("txn", [{"KV": {"Verb": "set", "Key": "new"}}]),
            ("agent/service/register", {"Name": "other"}),
            ("catalog/register", HOST | {"Node": "other"}),
            ("session/create", {}),
            ("query", {"Name": "q", "Service": {"Service": "web"}}),
            ("config", {"Kind": "service-defaults", "Name": "web"}),
        ]:
            reply = await node.call("POST" if target == "query" else "PUT", f"/v1/{target}", body)
            assert (507, True) == (
                reply.status,
                ("disk" if full == "disk" else "max-state-bytes") in reply.text,
            )
        assert (index, 9) == (registry.state.index, quota.rejected)
        for target, body in [
            ("kv/a", b"2"),
            (f"kv/a?acquire={session}", b"2"),
            (f"kv/a?release={session}", b"2"),
            (f"session/renew/{session}", None),
            ("agent/service/register", WEB),
            ("agent/check/pass/service:web?note=fine", None),
            ("agent/check/update/service:web", {"Status": "critical", "Output": "x" * 4000}),
            ("catalog/register", HOST | _check("critical")),
            ("txn", [{"KV": {"Verb": "delete", "Key": "a"}}]),
            ("agent/service/deregister/web", None),
            (f"session/destroy/{session}", None),
        ]:
            assert 200 == (await node.put(f"/v1/{target}", body)).status, target
        assert 200 == (await node.get("/v1/kv/large")).status
        assert 200 == (await node.call("DELETE", "/v1/kv/large")).status
        disk.free = disk.total
        await quota.measure()
        assert 200 == (await node.put("/v1/kv/new")).status

    run(scenario)


@async_test(run)
async def test_health_change_without_room_keeps_its_status_and_loses_output(node: Node) -> None:
    """The node's own record can be written as well."""
    registry = node.registry
    registry.quota.configure(1)
    await registry.write(CheckUpdate("n1", "serfHealth", "critical", "é" * 4000))
    check = registry.state.catalog.hosts["n1"].checks["serfHealth"]
    assert ("critical", True) == (check.status, len(check.output) < 256)
    assert 200 == (await node.put("/v1/catalog/deregister", {"Node": "n1"})).status
    await node.register_itself()
    assert "n1" in registry.state.catalog.hosts


@async_test(run)
async def test_concurrent_writes_and_copied_tags_count(node: Node) -> None:
    """Writes in flight take their room at once, and snapshots repeat a service's tags in each check."""
    quota, checks = node.registry.quota, [Check("n1", str(n), "", service_id="s") for n in range(100)]
    await node.registry.write(Register("n1", service=Service("n1", "s", "s"), checks=tuple(checks)))
    quota.configure(quota.used + 250_000)
    with pytest.raises(Refused, match="quota"):
        await node.registry.write(Register("n1", service=Service("n1", "s", "s", ("t" * 10_000,))))
    for key in "ab":
        quota.admit(KVSet(key, bytes(100_000)), key.encode(), 100_000)
    with pytest.raises(Refused, match="quota"):
        quota.admit(KVSet("c", bytes(100_000)), b"c", 100_000)


async def _exchange(cluster: trio.Trio) -> dict[str, Registry]:
    registries = {name: context.registry for name, context in cluster.contexts.items()}
    peers = tuple(PeerStatus(name, name, "", True, True, 0.0) for name in registries)
    for registry in registries.values():
        registry.consensus.status = partial(replace, registry.consensus.status(), peers=peers)
        registry.on_leader_call(STATS_CALL, ClusterDuty(registry).on_figures)
    # Two rounds are usually enough. But a report that the machine delays looks newer than it is, until the next round.
    for _ in range(10):
        await asyncio.gather(*(QuotaDuty(registry).step() for registry in registries.values()))
        first, *others = map(_known_limits, registries.values())
        if all(other == first for other in others):
            return registries
    raise AssertionError("The nodes do not agree on their quotas.")


def _known_limits(registry: Registry) -> dict[str, tuple[int | None, bool]]:
    return {
        name: (limit, is_disk_low) for name, (limit, is_disk_low, _age_s) in registry.quota.reports().items()
    }


@async_test(trio.run)
async def test_smallest_quota_applies_at_every_node(cluster: trio.Trio) -> None:
    """Tokens can still be restricted and deleted."""
    large = cluster.contexts["b"].registry
    await large.write(TokenPut(AclToken("t", "secret"), is_new=True))
    cluster.contexts["c"].registry.quota.configure(large.quota.used)
    await _exchange(cluster)
    for name in trio.NODES:
        reply = await cluster.ask(name, "PUT", "/v1/kv/a", "value")
        assert (507, True) == (reply.status, "of node c" in reply.text)
    await large.write(TokenPut(AclToken("t", "secret", policies=("deny",)), is_new=False))
    await large.write(TokenDelete("t"))
    cluster.contexts["c"].registry.quota.configure(OFF)
    await _exchange(cluster)
    await cluster.put("b", "/v1/kv/a", "x" * 10_000)


def test_low_disks_stop_growth_once_no_quorum_has_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One full disk of three does not stop the cluster. The gauge reaches 1 when a disk is low."""
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=1 << 20, total=1 << 30))

    async def scenario(cluster: trio.Trio) -> None:
        for name, status in (("c", 200), ("a", 507)):
            quota = cluster.contexts[name].registry.quota
            quota.configure(OFF, tmp_path)
            await _exchange(cluster)
            assert status == (await cluster.ask("b", "PUT", f"/v1/kv/{name}", "value")).status
        metrics = Metrics()
        quota.add_metrics(metrics)
        assert (tmp_path / "quotas.json").exists()
        values = {source.name: source.read() for source in metrics.sources}
        assert (quota.used, True) == (values["raftreg_state_bytes"], values["raftreg_disk_usage_ratio"] > 1)

    trio.run(scenario)


def _quota_of(voters: str) -> Quota:
    """Return the quota of the node `a`, in a cluster with one voter for each letter."""
    peers = tuple(PeerStatus(name, name, "", True, True, 0.0) for name in voters)
    return Quota(State(), SimpleNamespace(status=lambda: SimpleNamespace(peers=peers)), "a", lambda: 0.0)


def _rejection(quota: Quota) -> str:
    try:
        quota.admit(KVSet("new", bytes(2000)), b"id", 2000)
    except Refused as refused:
        return refused.text
    return ""


@pytest.mark.parametrize(
    ("others", "expected"),
    [
        (["low", "ok"], ""),
        (["ok", "silent"], ""),
        (["low", "silent"], "on b (bytes or inodes). Free some space there, or restart c."),
        (["low", "unknown"], "on b "),
        (["low", "ok", "ok", "silent"], ""),
        (["low", "ok", "silent", "silent"], "on b "),
        (["low", "low", "ok"], "on b, c "),
        # Without a quorum the problem is not the disk.
        (["low", "silent", "silent", "silent"], ""),
    ],
)
def test_only_reachable_voters_count_as_having_space(others: list[str], expected: str) -> None:
    quota = _quota_of("abcde"[: len(others) + 1])
    reports = zip("bcde", others, strict=False)
    quota.learn(
        {
            name: [None, one == "low", 60.0 if one == "silent" else 1.0]
            for name, one in reports
            if one != "unknown"
        }
    )
    assert (bool(expected), True) == (bool(_rejection(quota)), expected in _rejection(quota))


@pytest.mark.parametrize(
    ("size", "inodes", "free_inodes", "is_low"),
    [(0, 0, 0, False), (0, 100, 3, True), (1 << 30, 100, 3, True), (1 << 30, 0, 0, False)],
)
def test_a_disk_without_a_size_is_not_full_and_one_without_free_inodes_is(
    size: int, inodes: int, free_inodes: int, is_low: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = os.statvfs_result((1, 1, size, size, size, inodes, free_inodes, free_inodes, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda path: found)
    quota = _quota_of("a")
    quota.configure(OFF, tmp_path)
    quota.admit(KVDelete("old"), b"id", 10)
    assert (is_low, is_low) == (bool(_rejection(quota)), (quota.disk_usage() or 0) >= 1)
    assert (size or None) == quota.free_bytes() == self_checks.free_bytes(tmp_path)


async def test_the_quota_of_a_stopped_member_applies_after_a_restart(tmp_path: Path) -> None:
    """It ends when the member reports another quota, or is removed."""
    before = _quota_of("abc")
    before.configure(OFF, tmp_path)
    before.learn({"b": [None, False, 0.0], "c": [1000, False, 0.0]})
    await before.save()
    restarted, without_c = _quota_of("abc"), _quota_of("ab")
    for quota in (without_c, restarted):
        quota.configure(OFF, tmp_path)
        await quota.save()
    assert (True, "") == ("of node c" in _rejection(restarted), _rejection(without_c))
    assert not restarted.has_heard_from_all()
    restarted.learn({"c": [1 << 20, False, 5.0]})
    assert "" == _rejection(restarted)


async def test_a_damaged_or_unwritable_file_of_quotas_causes_one_warning_each(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "quotas.json").write_text('{"b": "x"}')
    (tmp_path / "quotas.new").mkdir()
    quota = _quota_of("ab")
    quota.configure(OFF, tmp_path)
    quota.learn({"b": [1000, False, 0.0]})
    await quota.save()
    await quota.save()
    assert ["ignoring", "cannot"] == [message.split()[0] for message in caplog.messages]
    (tmp_path / "quotas.new").rmdir()
    await quota.save()
    assert '{"b": 1000}' == (tmp_path / "quotas.json").read_text()


def test_a_disk_that_hangs_blocks_nothing_and_writes_count_against_its_last_measurement(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk, threads, resume = SimpleNamespace(free=65 << 20, total=1 << 30), [], threading.Event()

    def hang(path: Path) -> object:
        threads.append(threading.current_thread())
        resume.wait(5)
        return disk

    async def scenario(node: Node) -> None:
        quota, metrics = node.registry.quota, Metrics()
        monkeypatch.setattr(shutil, "disk_usage", lambda path: disk)
        quota.configure(OFF, tmp_path)
        quota.add_metrics(metrics)
        monkeypatch.setattr(shutil, "disk_usage", hang)
        monkeypatch.setattr(measurement, "WAIT_S", 0.01)
        statuses = []
        for _ in range(4):
            await QuotaDuty(node.registry).step()
            statuses.append((await node.put("/v1/kv/a", bytes(400_000))).status)
        assert b"raftreg_disk_usage_ratio 0.9" in metrics.render()
        resume.set()
        assert (200, 507) == (statuses[0], statuses[-1])
        assert [False] == [thread is threading.current_thread() for thread in threads]

    run(scenario)


async def test_the_sizes_of_files_are_read_before_a_scrape_and_not_during_it(tmp_path: Path) -> None:
    metrics = Metrics()
    add_disk_gauges(metrics, tmp_path, tmp_path / "log")
    (tmp_path / "snapshot-1").write_bytes(b"abc")
    await metrics.refresh()
    (tmp_path / "snapshot-1").unlink()
    assert b"raftreg_raft_snapshot_bytes 3.0" in metrics.render()


def test_recent_changes_count_names_and_tags() -> None:
    """They outlive their records."""
    state, recent = State(), EventBuffer(1)
    recent.bytes_max = 100_000
    applied(state, Register("n", NodeRecord("n", "", "")))
    for number in range(10):
        command = Register("n", service=Service("n", "s", "s", (str(number) * 40_000,)))
        recent.add([state.apply(WriteRequest(b"r%d" % number, state.index, command))], 0)
    assert 2 == len(list(recent.after(0)))


def test_quota_setting_accepts_bytes_with_or_without_a_unit() -> None:
    texts = ("auto", "off", "0", "1000", "512MiB", "2 GB")
    assert [AUTO, OFF, OFF, 1000, 512 << 20, 2 * 10**9] == [parse_quota(text) for text in texts]
    for text in ("", "-1", "1.5GiB", "MiB", "1x"):
        with pytest.raises(ValueError, match="is not a size"):
            parse_quota(text)


@async_test(run)
async def test_a_backup_that_uses_the_headroom_is_restored(node: Node) -> None:
    """A backup that writes could not have produced under the quota is still rejected."""
    quota = node.registry.quota
    await node.put("/v1/kv/large", bytes(400_000))
    size = quota.used
    backup = b"".join(pack(Meta(1, 1, (), 0.0), node.registry.state.freeze_archive()()))
    quota.configure(size // 2)
    assert 200 == (await node.put("/v1/snapshot", backup)).status, "no larger than the current state"
    await node.registry.write(KVDelete("large"))
    assert 507 == (await node.put("/v1/snapshot", backup)).status
    quota.configure(int(size / 1.25))
    assert 200 == (await node.put("/v1/snapshot", backup)).status
    assert bytes(400_000) == node.registry.state.kv.get("large").value
