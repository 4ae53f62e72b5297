"""Probing for an absent member, and results that a pause or a partition may have spoiled."""

import asyncio
from dataclasses import replace

import pytest

from raftreg.checks import reports
from raftreg.checks.assignment import Assignment
from raftreg.checks.result import CheckOutcome
from raftreg.errors import NoLeader
from raftreg.model import SERVER_SERVICE, Check, Node, Service
from raftreg.runtime.pauses import PauseDetector
from raftreg.state.commands import AbsenceSet, Deregister, LevelRaise, Move, Register
from raftreg.versions import LOCAL_INSTANCES, MEMBER_GRACE
from tests.asynchronous import async_test
from tests.checks.fake_prober import http_check, run

DOWN = CheckOutcome("critical", "timed out")


async def form_cluster(scene, *names):
    await scene.registry.write(LevelRaise(MEMBER_GRACE))
    scene.consensus.peers = tuple(scene.peer(name, 0.0) for name in names)
    for name in names:
        await scene.register(name, service=Service(name, SERVER_SERVICE, SERVER_SERVICE))


@async_test(run)
async def test_probes_of_an_absent_member_are_taken_over_until_it_returns(scene):
    await form_cluster(scene, "n1", "n2")
    await scene.web(http_check("web", status="passing"), node="n2")
    local = replace(http_check("local", status="passing"), service_id="local")
    await scene.register("n2", local, service=Service("n2", "local", "local"))
    assert [] == await scene.at(1) + await scene.at(20)
    await scene.registry.write(AbsenceSet("n2", True))
    scene.answers["web"] = DOWN
    assert ["web"] == await scene.at(21) + await scene.at(21.5)
    assert ("critical", 1) == (scene.check("n2", "web").status, len(scene.prober))
    await scene.registry.write(AbsenceSet("n2", False))
    assert ([], 0) == (await scene.at(22) + await scene.at(60), len(scene.prober))


@async_test(run)
async def test_probe_that_outlasts_the_absence_is_still_reported(scene):
    await form_cluster(scene, "n1", "n2")
    await scene.web(http_check("web", status="passing"), node="n2")
    await scene.registry.write(AbsenceSet("n2", True))
    scene.answers["web"], scene.hold = DOWN, asyncio.Event()
    assert ["web"] == await scene.at(1) + await scene.at(2)
    await scene.registry.write(AbsenceSet("n2", False))
    await scene.at(3)
    scene.hold.set()
    await scene.at(4)
    assert ("critical", 0) == (scene.check("n2", "web").status, len(scene.prober))


@async_test(run)
async def test_each_check_of_an_absent_member_goes_to_exactly_one_survivor(scene):
    checks = [Check("n2", f"c{n}", "c", service_id=f"web-{n}") for n in range(100)]
    for check in checks:
        await scene.register("n2", check, service=Service("n2", check.service_id, "web", address="192.0.2.1"))
    catalog, present = scene.registry.state.catalog, ("n1", "n3")
    first, second = (
        {check.id for check in checks if Assignment(name, present, ("n2",)).includes(catalog, check)}
        for name in present
    )
    assert (set(), 100) == (first & second, len(first | second))
    assert 40 <= len(first) <= 60


@pytest.mark.parametrize("disturbance", ["pause", "absence", "no leader"])
@pytest.mark.parametrize("is_down", [False, True])
@async_test(run)
async def test_failure_during_a_disturbance_is_probed_again_first(
    scene, *, monkeypatch, disturbance, is_down
):
    await form_cluster(scene, "n1", "n2")
    await scene.web(http_check("web", 600, "passing"))
    scene.answers["web"], scene.hold = DOWN, asyncio.Event()
    assert ["web"] == await scene.at(1) + await scene.at(400)
    if disturbance == "pause":
        scene.registry.standing.pauses = PauseDetector(scene.clock)
        await scene.registry.standing.pauses.start()
    elif disturbance == "absence":
        await scene.registry.write(AbsenceSet("n1", True))
        await scene.registry.write(AbsenceSet("n1", False))
    else:
        errors, read_index = [NoLeader("cut off")], scene.consensus.read_index

        async def fail_once(**options):
            if errors:
                raise errors.pop()
            return await read_index(**options)

        monkeypatch.setattr(scene.consensus, "read_index", fail_once)
        monkeypatch.setattr(reports, "RETRY_S", 0)
    scene.hold.set()
    await scene.at(403)
    assert "passing" == scene.check("n1", "web").status
    if not is_down:
        del scene.answers["web"]
    assert ["web"] == await scene.at(403.5)
    assert ("critical" if is_down else "passing") == scene.check("n1", "web").status


@async_test(run)
async def test_probe_that_began_during_the_own_absence_changes_no_status(scene):
    await form_cluster(scene, "n1", "n2")
    await scene.web(http_check("web", status="passing"))
    await scene.registry.write(AbsenceSet("n1", True))
    scene.answers["web"] = DOWN
    assert ["web"] == await scene.at(1) + await scene.at(7)
    assert "passing" == scene.check("n1", "web").status


@pytest.mark.parametrize("has_survived", [True, False])
@async_test(run)
async def test_instance_returns_with_its_member_only_after_its_probes_succeed(scene, *, has_survived):
    await form_cluster(scene, "n1", "n2")
    await scene.registry.write(LevelRaise(LOCAL_INSTANCES))
    targets = ["http://localhost/a", "http://localhost/b"]
    await scene.web(*(http_check(target, 600, "passing", failures_before_critical=3) for target in targets))
    assert targets == await scene.at(0) + await scene.at(300)
    await scene.registry.write(AbsenceSet("n1", True))
    await scene.registry.write(AbsenceSet("n1", False))
    host = scene.registry.state.catalog.host("n1")
    assert ["_member_absent:web"] == list(host.failing)
    if not has_survived:
        scene.answers[targets[1]] = DOWN
    assert targets == await scene.at(301) + await scene.at(302)
    assert has_survived == (not host.failing)


@async_test(run)
async def test_localhost_check_of_a_removed_member_is_not_probed(scene):
    await form_cluster(scene, "n1", "n2")
    await scene.web(http_check("http://localhost/", status="passing"), node="n2")
    await scene.registry.write(Move("n2", "n1", ("web",)))
    await scene.registry.write(Deregister("n2"))
    assert [] == await scene.at(1) + await scene.at(20)
    assert "Register the instance again" in scene.check("n1", "http://localhost/").output


@pytest.mark.parametrize("event", [AbsenceSet("n2", True), Move("n2", "n1", ("web",))])
@async_test(run)
async def test_localhost_means_the_members_address_until_the_upgrade_is_complete(scene, *, event):
    await form_cluster(scene, "n1", "n2")
    await scene.registry.write(Register("n2", Node("n2", "", "10.0.0.2")))
    await scene.web(http_check("http://localhost/", status="passing"), node="n2")
    await scene.registry.write(event)
    assert ["http://10.0.0.2/"] == await scene.at(1) + await scene.at(20)
