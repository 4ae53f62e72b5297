"""What the leader does while a member is absent, when it is lost, and when it returns."""

import asyncio
from collections import Counter
from unittest.mock import patch

import pytest

from raftreg.duties import node_health
from raftreg.duties.checks import CheckDuty
from raftreg.duties.messages import Heartbeat
from raftreg.duties.node_health import LivenessDuty, OwnNodeDuty
from raftreg.duties.sessions import SessionDuty
from raftreg.model import SERF_HEALTH, Check, Probe, Service, ServiceQuery, Session
from raftreg.model.instances import is_passing, select
from raftreg.state.absence import CHECKS_MAX
from raftreg.state.commands import Deregister, KVLock, LevelRaise, Register, SessionCreate
from raftreg.state.outages import outage_of
from raftreg.state.placement import MOVED_MAX
from raftreg.state.queries import ServiceHealth, ServiceTags, StateChecks
from raftreg.versions import KEY_RULES, MEMBER_GRACE
from tests.asynchronous import async_test
from tests.duties.in_memory import Stage
from tests.state.restores import restore_commands

NAMES = ("n1", "n2", "n3")
GRACE_S = 60
OLD_ID = "11111111-1111-1111-1111-111111111111"
NEW_ID = "22222222-1111-1111-1111-111111111111"


class Scene(Stage):
    """Three members, n1 leading. `silent` has the time since which a member has not been heard."""

    def __init__(self):
        super().__init__()
        self.sessions = SessionDuty(self.registry, lambda: None)
        self.checks = CheckDuty(self.registry, lambda: None)
        self.duties = [LivenessDuty(self.registry, 1.0, GRACE_S, self.sessions), self.sessions, self.checks]
        for duty in self.duties:
            self.registry.on_topics(duty.on_topics)
        self.members, self.silent = NAMES, {}

    async def at(self, time, steps=1):
        self.clock.time = 1000.0 + time
        self.consensus.peers = tuple(
            self.peer(one, time - self.silent.get(one, time)) for one in self.members
        )
        for _ in range(steps):
            for duty in self.duties:
                await duty.step()

    async def start(self, name, node_id="", address=""):
        """Do what a member does after its start."""
        self.silent.pop(name, None)
        self.registry.node_name = name
        await OwnNodeDuty(
            self.registry, node_id=node_id, address=address or name, raft_port=1, http_address="a:1"
        ).step()
        self.registry.node_name = "n1"

    async def add(self, node, service_id, name="web", address="192.0.2.1", probe=None):
        check = Check(node, f"c-{service_id}", "c", "passing", service_id=service_id, probe=probe)
        service = Service(node, service_id, name, address=address)
        await self.registry.write(Register(node, service=service, checks=(check,), moves=True))

    async def lock(self, session_id, ttl_s, checks=(SERF_HEALTH,), node="n2"):
        await self.registry.write(SessionCreate(Session(session_id, node, ttl_s=ttl_s, node_checks=checks)))
        await self.registry.write(KVLock(session_id, b"", 0, session_id))

    def holders(self):
        return {session.id: session.node for session in self.registry.state.sessions.all()}

    def lookup(self, name="web"):
        return self.registry.local(ServiceHealth(name))

    def passing(self, name="web"):
        return Counter(node.name for node, _, checks in self.lookup(name).value if is_passing(checks))


def run(scenario, level=MEMBER_GRACE):
    async def main():
        scene = Scene()
        await scene.consensus.start()
        await scene.registry.write(LevelRaise(level))
        for name in NAMES:
            await scene.start(name)
        await scene.at(0)
        await scenario(scene)

    asyncio.run(main())


@async_test(run)
async def test_short_absence_changes_no_lookup_and_no_session(scene):
    await scene.add("n2", "a", probe=Probe("ttl", ttl_s=600, deregister_after_s=60))
    await scene.lock("s", 0)
    before = scene.lookup().index, scene.registry.local(ServiceTags()).index, scene.holders()
    scene.silent["n2"] = 0
    await scene.at(1.1)
    assert outage_of(scene.registry.state.catalog, "n2") is not None
    await scene.checks.on_heartbeat("n3", Heartbeat("n2", "c-a", "passing", "new output").payload())
    await scene.at(GRACE_S - 1)
    await scene.start("n2")
    await scene.at(GRACE_S + 10, steps=3)
    assert before == (scene.lookup().index, scene.registry.local(ServiceTags()).index, scene.holders())
    assert [] == list(scene.registry.local(StateChecks("critical")).value)


@async_test(run)
async def test_instances_of_an_absent_member_are_searched_again_only_after_a_change(scene):
    scene.silent["n2"] = 0
    await scene.at(1.1)
    with patch.object(node_health, "unmarked_services", wraps=node_health.unmarked_services) as search:
        await scene.at(2, steps=5)
    search.assert_not_called()
    await scene.add("n2", "late", "local", address="")
    await scene.at(3)
    assert {} == scene.passing("local")


@async_test(run)
async def test_what_runs_on_the_members_machine_is_critical_until_the_member_says_it_is_back(scene):
    for number in range(CHECKS_MAX + 1):
        await scene.add("n2", f"l{number}", "local", address="")
    scene.silent["n2"] = 0
    await scene.at(1.1)
    assert ({}, {"n1": 1, "n3": 1}) == (scene.passing("local"), scene.passing("consul"))
    critical = {check.service_name for _, check in scene.registry.local(StateChecks("critical")).value}
    assert {"local", "consul"} == critical
    ignoring = ServiceQuery("local", only_passing=True, ignore_check_ids=(SERF_HEALTH,))
    assert CHECKS_MAX + 1 == len(select(ignoring, scene.lookup("local").value))
    del scene.silent["n2"]
    await scene.at(2)
    assert {} == scene.passing("local")
    await scene.start("n2")
    assert ({"n2": CHECKS_MAX + 1}, 3) == (scene.passing("local"), scene.passing("consul").total())


@async_test(run)
async def test_lost_members_instances_are_spread_in_batches_and_return_with_it(scene):
    for number in range(300):
        await scene.add(NAMES[number % 3], f"w{number}")
    scene.silent["n2"] = 0
    await scene.at(GRACE_S)
    assert (300, 100 - MOVED_MAX) == (scene.passing().total(), scene.passing()["n2"])
    await scene.at(GRACE_S + 1, steps=2)
    assert ({"n1": 150, "n3": 150}, "critical") == (scene.passing(), scene.check("n2", SERF_HEALTH).status)
    await scene.start("n2")
    await scene.at(GRACE_S + 2)
    assert MOVED_MAX == scene.passing()["n2"]
    await scene.at(GRACE_S + 3, steps=2)
    assert dict.fromkeys(NAMES, 100) == scene.passing()


@async_test(run)
async def test_no_instance_moves_to_a_member_in_maintenance(scene):
    await scene.add("n2", "a")
    await scene.add("n2", "b")
    await scene.registry.write(Register("n3", checks=(Check("n3", "_node_maintenance", "m"),)))
    scene.silent["n2"] = 0
    await scene.at(GRACE_S, steps=2)
    await scene.registry.write(Register("n2", checks=(Check("n2", "_node_maintenance", "m"),)))
    await scene.start("n2")
    await scene.at(GRACE_S + 1, steps=2)
    assert {"n1": 2} == scene.passing()


@async_test(run)
async def test_instance_does_not_return_if_that_would_end_a_session(scene):
    await scene.add("n2", "a")
    scene.silent["n2"] = 0
    await scene.at(GRACE_S, steps=2)
    await scene.add("n1", "l", "local", address="")
    await scene.lock("s", 0, ("c-a", "c-l"), "n1")
    await scene.start("n2")
    await scene.at(GRACE_S + 1, steps=2)
    assert ({"n1": 1}, {"s": "n1"}) == (scene.passing(), scene.holders())


@async_test(run)
async def test_instance_that_shares_a_session_with_a_returning_one_stays_too(scene):
    await scene.add("n2", "a")
    scene.silent["n2"] = 0
    await scene.at(GRACE_S, steps=2)
    await scene.add("n1", "b")
    await scene.lock("s", 0, ("c-a", "c-b"), "n1")
    await scene.start("n2")
    await scene.at(GRACE_S + 1, steps=2)
    assert ({"n1": 2}, {"s": "n1"}) == (scene.passing(), scene.holders())


@async_test(run)
async def test_instance_that_could_not_return_leaves_a_lost_member(scene):
    await scene.add("n1", "l1", "local", address="")
    await scene.add("n2", "a")
    scene.silent["n2"] = 0
    await scene.at(GRACE_S, steps=2)
    await scene.add("n3", "l3", "local", address="")
    await scene.lock("s", 0, ("c-a", "c-l3"), "n3")
    await scene.start("n2")
    await scene.at(GRACE_S + 1, steps=2)
    scene.silent["n3"] = GRACE_S + 1
    await scene.at(2 * GRACE_S + 1, steps=2)
    assert ({"n2": 1}, {}) == (scene.passing(), scene.holders())
    assert "critical" == scene.check("n3", SERF_HEALTH).status


@async_test(run)
async def test_instance_that_registers_elsewhere_during_the_return_stays_there(scene):
    for number in range(MOVED_MAX + 1):
        await scene.add("n2", f"w{number}")
    scene.silent["n2"] = 0
    await scene.at(GRACE_S, steps=3)
    await scene.start("n2")
    await scene.at(GRACE_S + 1)
    (last,) = (service for node, service, _ in scene.lookup().value if node.name != "n2")
    await scene.add(last.node, last.id)
    await scene.at(GRACE_S + 2, steps=2)
    assert {"n2": MOVED_MAX, last.node: 1} == scene.passing()


@async_test(run)
async def test_after_the_grace_period_only_sessions_renewed_meanwhile_stay(scene):
    for name, ttl_s in (("renewed", 600), ("renewed before", 600), ("idle", 0), ("renewed, no TTL", 0)):
        await scene.lock(name, ttl_s)
    await scene.lock("no checks", 600, ())
    await scene.at(1)
    await scene.sessions.on_renewal("n2", "renewed before")
    scene.silent["n2"] = 2
    await scene.at(10)
    for name in ("renewed", "renewed, no TTL"):
        await scene.sessions.on_renewal("n3", name)
    await scene.at(GRACE_S + 1)
    assert 5 == len(scene.holders())
    await scene.at(GRACE_S + 2, steps=2)
    assert {"renewed": "n1", "renewed, no TTL": "n1", "no checks": "n2"} == scene.holders()
    assert "renewed" == scene.registry.state.kv.get("renewed").session


def test_log_says_that_a_session_ended_with_its_member_and_not_by_its_ttl(caplog):
    async def scenario(scene):
        await scene.lock("s", 600)
        scene.silent["n2"] = 0
        await scene.at(GRACE_S - 1)
        await scene.at(GRACE_S)

    with caplog.at_level("INFO"):
        run(scenario)
    assert "session s of node n2 ended: the node is lost, and no renewal has arrived since" in caplog.messages


@async_test(run)
async def test_restore_restarts_the_grace_period(scene):
    await scene.lock("s", 600)
    backup = b"".join(scene.registry.state.freeze_archive()())
    scene.silent["n2"] = 0
    await scene.at(GRACE_S - 2)
    await scene.sessions.on_renewal("n3", "s")
    for command in restore_commands(backup):
        await scene.registry.write(command)
    await scene.at(GRACE_S - 1)
    await scene.at(2 * GRACE_S - 2, steps=2)
    assert {"s": "n2"} == scene.holders()
    await scene.at(2 * GRACE_S, steps=2)
    assert {} == scene.holders()


@async_test(run)
async def test_removed_members_sessions_with_a_ttl_move_at_once(scene):
    await scene.lock("ttl", 15)
    await scene.lock("no checks", 15, checks=())
    await scene.lock("no TTL", 0)
    await scene.add("n2", "a")
    scene.members = ("n1", "n3")
    await scene.at(1, steps=2)
    assert ({"ttl": "n1", "no checks": "n1"}, {"n1": 1}) == (scene.holders(), scene.passing())
    assert scene.registry.state.catalog.host("n2") is None


@async_test(run)
async def test_sessions_outlive_a_node_of_another_cluster(scene):
    await scene.start("old", OLD_ID)
    await scene.lock("serf", 15, node="old")
    await scene.lock("no checks", 15, checks=(), node="old")
    await scene.lock("permanent", 0, checks=(), node="old")
    await scene.at(1, steps=3)
    assert {"serf": "n1", "no checks": "n1", "permanent": "n1"} == scene.holders()
    assert scene.registry.state.catalog.host("old") is None


@async_test(run)
async def test_recovered_member_keeps_its_instances_and_its_sessions_with_a_ttl(scene):
    await scene.start("n2", OLD_ID)
    await scene.add("n2", "local", address="")
    await scene.lock("ttl", 15)
    await scene.lock("no TTL", 0)
    await scene.start("n2", NEW_ID)
    assert {"ttl": "n2"} == scene.holders()
    assert {"n2": 1} == scene.passing()
    assert outage_of(scene.registry.state.catalog, "n2") is None


@pytest.mark.parametrize("is_noticed", [True, False])
def test_name_on_another_machine_revives_no_instance_of_the_old_one(is_noticed):
    async def scenario(scene):
        await scene.start("n2", OLD_ID)
        await scene.add("n2", "no address", address="")
        await scene.add("n2", "old machine", address="n2")
        await scene.add("n2", "elsewhere")
        await scene.lock("ttl", 15)
        if is_noticed:
            scene.silent["n2"] = 0
        await scene.at(2)
        await scene.start("n2", NEW_ID, address="new-machine")
        assert ["elsewhere"] == [service.id for _, service, _ in scene.lookup().value]
        assert {"ttl": "n2"} == scene.holders()

    run(scenario)


@async_test(run)
async def test_member_with_a_new_disk_keeps_its_sessions(scene):
    await scene.start("n2", "11111111-1111-1111-1111-111111111111")
    await scene.lock("s", 15)
    scene.silent["n2"] = 0
    await scene.at(2)
    await scene.start("n2", "22222222-1111-1111-1111-111111111111")
    assert {"s": "n2"} == scene.holders()


@async_test(run)
async def test_member_whose_server_record_was_deleted_is_lost_at_once(scene):
    await scene.add("n2", "a")
    scene.silent["n2"] = 0
    await scene.registry.write(Deregister("n2", "consul"))
    await scene.at(2)
    assert {"n1": 1} == scene.passing()


@pytest.mark.parametrize(
    ("through", "silent", "ends_at"), [("n2", "n2", 18), ("n3", "n2", 18), ("n2", "", 10.3)]
)
@async_test(run)
async def test_holder_behind_a_silent_member_keeps_its_lock_until_its_query_has_failed(
    scene, *, through, silent, ends_at
):
    await scene.lock("s", 10)
    await scene.at(0)
    await scene.sessions.on_renewal(through, "s")
    scene.silent[silent] = 5
    await scene.at(ends_at - 0.2)
    assert "s" in scene.holders()
    await scene.at(ends_at)
    assert {} == scene.holders()


@async_test(run)
async def test_pause_of_the_leader_restarts_ttls_and_the_wait_for_members(scene):
    await scene.lock("s", 10)
    await scene.add("n2", "a", probe=Probe("ttl", ttl_s=10))
    await scene.at(0.1)
    pauses = scene.registry.standing.pauses
    await pauses.start()
    scene.silent = {"n2": 0, "n3": 0}
    await scene.at(100)
    await pauses.stop()
    assert 3 == scene.passing("consul").total()
    scene.silent = {}
    await scene.at(109.9)
    assert ({"n2": 1}, {"s": "n2"}) == (scene.passing(), scene.holders())
    await scene.at(110.3)
    assert ({}, {}) == (scene.passing(), scene.holders())


def test_below_the_feature_level_an_absent_member_is_lost_at_once():
    async def scenario(scene):
        await scene.add("n2", "a")
        scene.silent["n2"] = 0
        await scene.at(1.1)
        assert ({"n1": 1}, "critical") == (scene.passing(), scene.check("n2", SERF_HEALTH).status)

    run(scenario, KEY_RULES)
