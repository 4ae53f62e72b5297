"""What an absence and a loss do to the instances on a member's own machine, and to dead lock holders."""

from functools import partial

import pytest

from raftreg.checks.assignment import Assignment
from raftreg.checks.localhost import targets_localhost
from raftreg.model import Check, Node, Probe
from raftreg.model.probe_targets import is_local_check
from raftreg.state.commands import CheckUpdate, Deregister, Move, Register
from raftreg.state.member_machine import possibly_local_services
from raftreg.versions import LOCAL_INSTANCES
from tests.asynchronous import async_test
from tests.duties import test_absence
from tests.duties.test_absence import GRACE_S

run = partial(test_absence.run, level=LOCAL_INSTANCES)
LOCALHOST = Probe("tcp", options={"TCP": "localhost:80"})
NETWORK = Probe("tcp", options={"TCP": "n2:80"})


async def fail_n2(scene):
    scene.silent["n2"] = 0
    await scene.at(2)


@pytest.mark.parametrize(
    ("address", "probe", "stays_in_lookups"),
    [
        ("n2", None, False),
        ("n2", LOCALHOST, False),
        ("192.0.2.1", LOCALHOST, False),
        ("192.0.2.1", Probe("script"), False),
        ("n2", Probe("udp", options={"UDP": "n2:53"}), False),
        ("127.0.0.1", None, False),
        ("localhost", None, False),
        ("127.0.0.1", Probe("ttl", ttl_s=600), True),
        ("N2", NETWORK, True),
        ("n2", Probe("ttl", ttl_s=600), True),
    ],
)
@async_test(run)
async def test_instance_stays_and_moves_only_with_other_evidence(scene, *, address, probe, stays_in_lookups):
    await scene.add("n2", "a", address=address, probe=probe)
    await fail_n2(scene)
    assert stays_in_lookups == bool(scene.passing())
    survivor = Assignment("n1", present=("n1",), absent=("n2",))
    assert stays_in_lookups == survivor.includes(scene.registry.state.catalog, scene.check("n2", "c-a"))
    await scene.at(GRACE_S + 1, steps=3)
    await scene.registry.write(Move("n2", "n1", ("a",)))
    [(node, _, _)] = scene.lookup().value
    assert stays_in_lookups == (node.name != "n2")
    assert stays_in_lookups == bool(scene.passing())


@async_test(run)
async def test_instance_does_not_escape_the_maintenance_of_its_machine(scene):
    await scene.add("n2", "a", address="n2", probe=NETWORK)
    await scene.registry.write(Register("n2", checks=(Check("n2", "_node_maintenance", "m", "critical"),)))
    await fail_n2(scene)
    await scene.at(GRACE_S + 1, steps=3)
    assert not scene.passing()


@async_test(partial(test_absence.run, level=LOCAL_INSTANCES - 1))
async def test_entries_of_the_previous_level_keep_their_effect(scene):
    await scene.add("n2", "a", address="n2", probe=LOCALHOST)
    await fail_n2(scene)
    assert {"n2": 1} == scene.passing()
    await scene.registry.write(Move("n2", "n1", ("a",)))
    assert {"n1": 1} == scene.passing()


@async_test(run)
async def test_members_on_one_machine_stand_in_for_each_other(scene):
    await scene.registry.write(Register("n2", Node("n2", "", "127.0.0.1")))
    await scene.add("n2", "a", address="127.0.0.1", probe=LOCALHOST)
    await fail_n2(scene)
    assert scene.passing()


@async_test(run)
async def test_instance_is_independent_once_its_local_check_is_removed(scene):
    await scene.add("n2", "a", probe=LOCALHOST)
    await scene.registry.write(CheckUpdate("n2", "c-a", "warning", ""))
    await scene.registry.write(Deregister("n2", check_id="c-a"))
    await fail_n2(scene)
    assert scene.passing()


@async_test(run)
async def test_registration_through_another_node_does_not_carry_a_local_check_away(scene):
    await scene.add("n2", "a")
    check = Check("n2", "extra", "extra", "passing", service_id="a", probe=LOCALHOST)
    await scene.registry.write(Register("n2", checks=(check,)))
    await scene.add("n1", "a")
    assert {"n2": 1} == scene.passing()


@async_test(run)
async def test_flapping_member_postpones_an_expiry_only_once(scene):
    await scene.lock("dead", 10, node="n1")
    await scene.at(0)
    scene.silent["n2"] = 10
    await scene.at(11)
    assert "dead" in scene.holders()
    warned_at = 10 + scene.registry.standing.detection_s
    scene.silent["n2"] = warned_at - 1
    await scene.at(warned_at + 0.1)
    assert "dead" not in scene.holders()


@pytest.mark.parametrize(
    "host",
    [
        "localhost",
        "LocalHost.",
        "127.8.0.1",
        "0.0.0.0",
        "[::1]",
        "[::]",
        "[::2]",
        "localhost.example",
        "10.0.0.1",
    ],
)
def test_the_state_and_the_api_agree_on_what_localhost_is(host):
    for option, target in (
        ("HTTP", f"https://{host}"),
        ("HTTP", f"http://localhost:secret@{host}:80/a@localhost"),
        ("GRPC", f"{host}:80/health"),
        ("TCP", ":80"),
    ):
        check = Check("n", "c", "c", probe=Probe(option.lower(), options={option: target}))
        assert targets_localhost(check) == is_local_check(check), target


@pytest.mark.parametrize("address", ["n2", "127.0.0.1"])
@async_test(run)
async def test_only_its_own_instances_return_to_a_member_in_maintenance(scene, *, address):
    await scene.add("n2", "own", address=address, probe=NETWORK)
    await scene.add("n2", "remote")
    await fail_n2(scene)
    await scene.at(GRACE_S + 1, steps=3)
    await scene.registry.write(Register("n2", checks=(Check("n2", "_node_maintenance", "m", "critical"),)))
    await scene.start("n2")
    await scene.at(GRACE_S + 2, steps=3)
    assert "own" in scene.registry.state.catalog.host("n2").services
    assert 1 == scene.passing().total()
    await scene.registry.write(Deregister("n2", check_id="_node_maintenance"))
    await scene.at(GRACE_S + 3, steps=3)
    assert {"n2": 2} == scene.passing()


@pytest.mark.parametrize("address", ["n3", "127.0.0.1"])
@async_test(run)
async def test_moved_instance_does_not_belong_to_the_machine_that_stores_it(scene, *, address):
    await scene.add("n3", "a", address=address, probe=Probe("ttl", ttl_s=600))
    await scene.registry.write(Move("n3", "n2", ("a",)))
    await scene.registry.write(Register("n2", checks=(Check("n2", "_node_maintenance", "m", "critical"),)))
    await scene.registry.write(Move("n2", "n1", ("a",)))
    assert {"n1": 1} == scene.passing()


@async_test(run)
async def test_absence_finds_the_local_instances_without_visiting_the_others(scene):
    for number in range(10):
        await scene.add("n2", f"remote{number}")
    await scene.add("n2", "old-address", address="n2")
    await scene.add("n2", "new-address", address="Other")
    await scene.start("n2", address="other")
    await scene.add("n2", "no-address", address="")
    await scene.add("n2", "loopback", address="127.0.0.1")
    await scene.add("n2", "local-check", probe=LOCALHOST)
    await scene.add("n2", "removed", address="")
    await scene.registry.write(Deregister("n2", "removed"))
    await scene.registry.write(Register("n2", checks=(Check("n2", "disk", "d", "passing", probe=LOCALHOST),)))
    visited = [service.id for service in possibly_local_services(scene.registry.state.catalog.host("n2"))]
    assert ["consul", "local-check", "loopback", "new-address", "no-address"] == visited
    await fail_n2(scene)
    assert {"n2": 11} == scene.passing(), "the remote instances, and the one at the old address"
