"""The feature level is raised once every member supports it, and gates newer commands."""

import asyncio
from dataclasses import replace

import pytest

from raftreg import versions
from raftreg.consensus import PeerStatus
from raftreg.duties.feature_levels import LevelDuty
from raftreg.errors import Refused
from raftreg.registry import advice_on
from raftreg.state import commands
from raftreg.state.commands import KVSet, LevelRaise
from tests.duties.in_memory import DutyStage

LEVEL = versions.LEVEL_MAX


def _stage(*known: tuple[int, int] | None) -> DutyStage[LevelDuty]:
    """A leader n1 of members that know these levels; None for one that is not connected."""
    stage = DutyStage(lambda registry, wake: LevelDuty(registry))
    leader, *others = (_peer(number, levels) for number, levels in enumerate(known, 1))
    stage.consensus.peers = (replace(leader, id=stage.consensus.status().id), *others)
    return stage


def _peer(number: int, levels: tuple[int, int] | None) -> PeerStatus:
    name, up = f"n{number}", levels is not None
    return PeerStatus(f"{name}.1", name, f"{name}:1", number < 3, up, 0.0, levels=levels)


def _level_after(stage: DutyStage[LevelDuty]) -> int:
    async def steps() -> None:
        await stage.consensus.start()
        await stage.at(0)
        await stage.at(10)

    asyncio.run(steps())
    return stage.registry.state.level


def test_level_is_raised_when_every_member_supports_it() -> None:
    assert LEVEL == _level_after(_stage((1, LEVEL), (1, LEVEL + 1), (2, LEVEL)))
    assert 2 == _level_after(_stage((1, LEVEL), (1, 2), (2, LEVEL)))


@pytest.mark.parametrize(
    ("third", "why"),
    [((1, 1), "n3 supports only level 1"), (None, "n3 is not connected")],
    ids=["older", "away"],
)
def test_level_waits_for_older_or_disconnected_members_and_learners(
    third: tuple[int, int] | None, why: str
) -> None:
    stage = _stage((1, LEVEL), (1, LEVEL), third)
    assert 1 == _level_after(stage)
    assert f"Feature level {LEVEL} is not active yet: {why}. Start or upgrade those nodes." in advice_on(
        stage.consensus.status()
    )
    stage.consensus.peers = tuple(replace(peer, levels=(1, LEVEL)) for peer in stage.consensus.peers)
    assert LEVEL == _level_after(stage)
    assert [] == [line for line in advice_on(stage.consensus.status()) if "level" in line]


def test_only_the_leader_raises_the_level() -> None:
    stage = _stage((1, 2), (1, 2))
    stage.consensus.role = "follower"
    assert 1 == _level_after(stage)


async def test_level_is_never_lowered() -> None:
    stage = _stage((1, 2))
    await stage.consensus.start()
    assert LEVEL == (await stage.registry.write(LevelRaise(LEVEL))).value
    assert LEVEL == (await stage.registry.write(LevelRaise(1))).value
    assert 3600.0 == await stage.at(0)
    assert LEVEL == stage.registry.state.level


async def test_command_of_a_higher_level_is_rejected_until_it_is_reached(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(commands.LEVEL_OF, KVSet, 2)
    stage = _stage((1, 2))
    await stage.consensus.start()
    with pytest.raises(Refused, match="KVSet needs feature level 2, and the cluster is at 1") as refused:
        await stage.registry.write(KVSet("a", b""))
    assert (409, 1) == (refused.value.status, stage.registry.state.index)
    await stage.at(0)
    assert (await stage.registry.write(KVSet("a", b""))).value is True


def test_release_supports_every_gated_level() -> None:
    assert versions.LEVEL_MIN <= versions.STANDBYS <= versions.LEVEL_MAX
