"""Adds the example feature and uses it on three nodes. `test_features` runs this in a process of its own."""

import asyncio

import pytest

from raftreg.errors import Refused
from raftreg.registry import ReadOptions, Registry
from raftreg.registry.quota.growth import growth_of
from raftreg.state import State
from raftreg.state.commands import LevelRaise, WriteRequest
from raftreg.state.feature import add_feature
from raftreg.state.tables import size_of
from tests.fake_cluster import FakeCluster, run
from tests.state.example_feature import FEATURE, LEVEL, NamedSequence, SequenceGet, SequenceNext
from tests.state.restores import restore_commands

ORDERS = SequenceGet("orders")


async def check_replication(leader: Registry, follower: Registry) -> None:
    with pytest.raises(Refused, match="SequenceNext needs feature level"):
        await follower.write(SequenceNext("orders"))
    before = await leader.write(LevelRaise(LEVEL))
    waiting = asyncio.create_task(follower.read(ORDERS, ReadOptions("stale", index=1, wait_s=10)))
    await asyncio.sleep(0)
    expected_size = size_of(leader.state) + growth_of(leader.state, SequenceNext("orders"))
    assert 1 == (await follower.write(SequenceNext("orders"))).value
    assert NamedSequence("orders", before.index + 1, 1) == (await waiting).value
    assert size_of(State()) < size_of(leader.state) == expected_size
    assert leader.state.digest() == follower.state.digest()


def check_snapshot(state: State) -> None:
    loaded = State()
    loaded.load(state.dump())
    assert (ORDERS.run(state), state.dump()) == (ORDERS.run(loaded), loaded.dump())


async def check_restore(leader: Registry, follower: Registry) -> None:
    backup = b"".join(leader.state.freeze_archive()())
    with pytest.raises(ValueError, match="sequences"):
        State().check_archive([backup])
    assert 2 == (await leader.write(SequenceNext("orders"))).value
    for dump, value in ((backup, 1), (State().dump(), None)):
        for command in restore_commands(dump):
            written = await leader.write(command)
        found = await follower.read(ORDERS, ReadOptions())
        assert (written.index, value) == (found.index, found.value and found.value.value)


def dump_after_restore() -> bytes:
    state = State()
    for number, command in enumerate(restore_commands(State().dump())):
        state.apply(WriteRequest(b"%d" % number, 1, command))
    return state.dump()


async def scenario(cluster: FakeCluster) -> None:
    leader, follower = cluster.registry("a"), cluster.registry("b")
    await check_replication(leader, follower)
    check_snapshot(follower.state)
    await check_restore(leader, follower)


if __name__ == "__main__":
    without_feature = dump_after_restore()
    add_feature(FEATURE)
    assert without_feature == dump_after_restore(), "older releases can read snapshots until it is used"
    run(scenario)
    print("replicated, snapshotted and restored")
