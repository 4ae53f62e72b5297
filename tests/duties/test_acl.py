"""The leader applies the ACL settings and deletes expired tokens."""

from raftreg.duties.acl import AclDuty
from raftreg.model.acl import MANAGEMENT, AclToken
from raftreg.state.commands import LevelRaise
from raftreg.state.features.acl import AclBootstrap, TokenPut
from raftreg.versions import LEVEL_MAX
from tests.duties.in_memory import DutyStage

SECRET = "cccccccc-2222-3333-4444-555555555555"


async def test_leader_raises_the_acl_mode_to_its_setting():
    stage = DutyStage(lambda registry, wake: AclDuty(registry, "deny", SECRET))
    await stage.consensus.start()
    await stage.at(0)
    acl = stage.registry.state.acl
    assert ("off", None) == (acl.mode, acl.find(SECRET))
    await stage.registry.write(LevelRaise(LEVEL_MAX))
    await stage.at(1)
    token = acl.find(SECRET)
    assert ("deny", True) == (acl.mode, token is not None and acl.is_management(token))


async def test_management_token_is_created_after_a_concurrent_bootstrap(monkeypatch):
    stage = DutyStage(lambda registry, wake: AclDuty(registry, "deny", SECRET))
    await stage.consensus.start()
    write = stage.registry.write
    await write(LevelRaise(LEVEL_MAX))

    async def after_a_bootstrap(command, **options):
        monkeypatch.undo()
        await write(AclBootstrap(AclToken("first", "first", policies=(MANAGEMENT,))))
        return await write(command, **options)

    monkeypatch.setattr(stage.registry, "write", after_a_bootstrap)
    await stage.at(0)
    await stage.at(1)
    assert stage.registry.state.acl.find(SECRET) is not None


async def test_follower_does_not_apply_its_acl_setting():
    stage = DutyStage(lambda registry, wake: AclDuty(registry, "deny", SECRET))
    await stage.consensus.start()
    await stage.registry.write(LevelRaise(LEVEL_MAX))
    stage.consensus.role = "follower"
    await stage.at(0)
    assert "off" == stage.registry.state.acl.mode


async def test_expired_tokens_are_deleted():
    stage = DutyStage(lambda registry, wake: AclDuty(registry, "off", None))
    await stage.consensus.start()
    await stage.registry.write(LevelRaise(LEVEL_MAX))
    now = round(stage.clock.wall() * 1e9)
    for name, end in (("old", now - 1), ("new", now + 60 * 10**9), ("for good", 0)):
        await stage.registry.write(TokenPut(AclToken(name, name, expires_ns=end), is_new=True))
    await stage.at(0)
    assert {"new", "for good"} <= set(stage.registry.state.acl.tokens)
    assert "old" not in stage.registry.state.acl.tokens


YEAR_S = 365 * 86_400


async def _single_node(**lifetimes):
    """Return a stage whose wall clock is `offset_s` off, with tokens of (creation, expiry) in seconds from now."""
    stage = DutyStage(lambda registry, wake: AclDuty(registry, "off", None))
    stage.offset_s = 0
    stage.clock.wall = lambda: stage.clock.time + stage.offset_s
    await stage.consensus.start()
    await stage.registry.write(LevelRaise(LEVEL_MAX))
    for name, times in lifetimes.items():
        created, expires = (round((stage.clock.wall() + time) * 1e9) for time in times)
        token = AclToken(name, name, created_ns=created, expires_ns=expires)
        await stage.registry.write(TokenPut(token, is_new=True))
    return stage


async def test_a_single_node_deletes_no_token_right_after_its_clock_jumped():
    """Tokens are deleted only once the new time has been stable."""
    stage = await _single_node(valid=(0, 3600))
    for seconds, offset_s, exists in (
        (0, 0, True),
        (10, YEAR_S, True),
        (20, 0, True),
        (30, YEAR_S, True),
        (700, YEAR_S, False),
    ):
        stage.offset_s = offset_s
        await stage.at(seconds)
        assert exists == ("valid" in stage.registry.state.acl.tokens), seconds


async def test_a_token_that_was_dated_in_the_future_lasts_for_its_lifetime():
    """A clock that was a year ahead issued it for a minute."""
    stage = await _single_node(future=(YEAR_S, YEAR_S + 60))
    for seconds, exists in ((0, True), (55, True), (65, False)):
        await stage.at(seconds)
        assert exists == ("future" in stage.registry.state.acl.tokens), seconds
