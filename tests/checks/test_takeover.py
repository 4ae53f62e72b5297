"""Probing for an absent member, and results that a pause or a partition may have spoiled."""

import asyncio
from dataclasses import replace

import pytest

from raftreg.checks import reports
from raftreg.checks.assignment import Assignment, probe_from
from raftreg.checks.result import CheckOutcome
from raftreg.errors import NoLeader
from raftreg.model import SERVER_SERVICE, Check, Node, Probe, Service
from raftreg.runtime.pauses import PauseDetector
from raftreg.state.commands import AbsenceSet, LevelRaise, Register
from raftreg.versions import MEMBER_GRACE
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


@pytest.mark.parametrize(
    ("address", "target"),
    [("10.0.0.2", "10.0.0.2:80"), ("10.0.0.1", "localhost:80"), ("127.0.0.2", "localhost:80")],
)
@async_test(run)
async def test_localhost_still_means_the_machine_of_the_absent_member(scene, *, address, target):
    await scene.registry.write(Register("n2", Node("n2", "", address)))
    check = Check("n2", "c", "c", probe=Probe("tcp", options={"TCP": "localhost:80"}))
    assert {"TCP": target} == probe_from(scene.registry.state.catalog, "n1", check).options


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
