"""The prober: which checks it runs and when, and which results it writes to the Raft log."""

import asyncio
import errno
import logging
from dataclasses import replace

import pytest

from raftreg.checks import prober
from raftreg.checks.dial import NotProbed, ProbeFailed
from raftreg.checks.factory import Ask
from raftreg.checks.prober import Prober
from raftreg.checks.result import CheckOutcome
from raftreg.model import PASSED_AT, SERF_HEALTH, Check, Probe
from raftreg.state.commands import CheckUpdate, Deregister, KVSet, LevelRaise, Register, Rehome
from raftreg.state.queries import CheckById
from raftreg.state.silence import mark_of
from raftreg.versions import REMOVAL_HOLDS
from tests.asynchronous import async_test
from tests.checks.fake_prober import WEB, Scene, http_check, run


@async_test(run)
async def test_a_check_is_probed_once_per_interval(scene: Scene) -> None:
    """The first probe of a check without a status comes within a tenth of the interval."""
    await scene.web(http_check("a"))
    assert [[], [], ["a"]] == [await scene.at(time) for time in (1.0, 1.4, 1.6)]
    assert "passing" == scene.check("n1", "a").status
    assert [[], ["a"], [], [], ["a"]] == [await scene.at(time) for time in (11.4, 11.6, 12, 21.4, 21.6)]


@async_test(run)
async def test_first_probe_of_a_check_with_a_status_is_spread_over_the_interval(scene: Scene) -> None:
    await scene.web(http_check("a", status="passing"))
    assert [[], [], ["a"]] == [await scene.at(time) for time in (1, 5.9, 6.1)]


@async_test(run)
async def test_changes_of_status_are_written_and_changes_of_output_are_not(scene: Scene) -> None:
    await scene.web(http_check("a", 1.0))
    await scene.at(1)
    await scene.at(2)
    check = scene.check("n1", "a")
    assert ("passing", "well") == (check.status, check.output)
    index = scene.registry.state.index
    scene.answers["a"] = CheckOutcome("passing", "very well")
    await scene.at(3)
    assert (index, "well", "very well") == (
        scene.registry.state.index,
        scene.check("n1", "a").output,
        scene.shown["a"],
    )
    scene.answers["a"] = ProbeFailed("gone")
    await scene.at(4)
    check = scene.check("n1", "a")
    assert ("critical", "gone", index + 1) == (check.status, check.output, scene.registry.state.index)


@async_test(run)
async def test_first_failure_output_is_written(scene: Scene) -> None:
    await scene.web(http_check("a", 1.0))
    scene.answers["a"] = ProbeFailed("refused")
    await scene.at(1)
    await scene.at(2)
    index = scene.registry.state.index
    scene.answers["a"] = ProbeFailed("no route")
    await scene.at(3.2)
    assert ("refused", "no route") == (scene.check("n1", "a").output, scene.shown["a"])
    assert index == scene.registry.state.index


@async_test(run)
async def test_results_below_the_threshold_change_nothing(scene: Scene) -> None:
    await scene.web(http_check("a", 1.0, failures_before_critical=2))
    await scene.at(1)
    await scene.at(2)
    scene.answers["a"] = ProbeFailed("gone")
    await scene.at(3)
    assert ("passing", "well") == (scene.check("n1", "a").status, scene.shown["a"])
    await scene.at(4)
    assert "critical" == scene.check("n1", "a").status


@async_test(run)
async def test_check_warns_between_the_warning_and_critical_thresholds(scene: Scene) -> None:
    check = http_check("a", 1.0, failures_before_critical=3, success_before_passing=2)
    assert check.probe is not None
    probe = replace(check.probe, options={"HTTP": "a", "FailuresBeforeWarning": 2})
    await scene.web(replace(check, probe=probe))
    await scene.at(1)
    await scene.at(2)
    found = []
    for time, is_well in enumerate([False, False, False, True, False, False, True, True], start=3):
        scene.answers["a"] = CheckOutcome("passing", "well") if is_well else ProbeFailed("gone")
        assert ["a"] == await scene.at(time + 0.1)
        now = scene.check("n1", "a")
        found.append((now.status, now.output))
    warning, critical, passing = ("warning", "gone"), ("critical", "gone"), ("passing", "well")
    assert [passing, warning, *[critical] * 5, passing] == found


@async_test(run)
async def test_identical_registration_does_not_reset_probing(scene: Scene) -> None:
    await scene.web(http_check("a"))
    await scene.at(1)
    await scene.at(2)
    await scene.web(http_check("a"))
    assert [[], ["a"]] == [await scene.at(time) for time in (11.4, 11.6)]


@async_test(run)
async def test_changed_definition_takes_effect(scene: Scene) -> None:
    await scene.web(http_check("a", 600.0))
    await scene.at(1)
    await scene.web(http_check("a", 2.0))
    await scene.at(2)
    assert ["a"] == await scene.at(3.1)
    assert [[], ["a"]] == [await scene.at(time) for time in (4.0, 4.2)]
    probe = Probe("http", interval_s=2.0, options={"HTTP": "b"})
    await scene.web(replace(http_check("a"), probe=probe))
    await scene.at(6)
    assert ["b"] == await scene.at(7.5)
    assert "passing" == scene.check("n1", "a").status


@pytest.mark.parametrize(
    "command",
    [
        Deregister("n1", service_id="web"),
        Deregister("n1", check_id="a"),
        Deregister("n1"),
        Rehome("n1", "n2"),
    ],
)
@async_test(run)
async def test_removed_or_moved_check_is_not_probed(scene: Scene, *, command: Deregister | Rehome) -> None:
    """The result of a probe in flight is discarded."""
    await scene.web(http_check("a", 1.0))
    scene.hold = asyncio.Event()
    await scene.at(1)
    assert ["a"] == await scene.at(2)
    await scene.registry.write(command)
    await scene.at(2.1)
    index = scene.registry.state.index
    scene.hold.set()
    assert [[], []] == [await scene.at(time) for time in (3, 10)]
    assert (index, 0) == (scene.registry.state.index, len(scene.prober))


@async_test(run)
async def test_check_that_moves_here_is_probed_promptly(scene: Scene) -> None:
    check = http_check("a", 600.0, status="passing", failures_before_critical=2)
    await scene.web(replace(check, node="n2"), node="n2")
    assert [] == await scene.at(600)
    await scene.registry.write(Rehome("n2", "n1"))
    await scene.at(601)
    scene.answers["a"] = ProbeFailed("gone")
    assert ["a"] == await scene.at(601.5)
    assert "passing" == scene.check("n1", "a").status


@async_test(run)
async def test_probes_of_many_moved_checks_are_staggered(scene: Scene) -> None:
    checks = [replace(http_check(f"c{number:03}", 600.0), node="n2") for number in range(300)]
    await scene.web(*checks, node="n2")
    await scene.registry.write(Rehome("n2", "n1"))
    for _ in range(4):
        assert [] == await scene.at(1)
    assert 300 == len(scene.prober)
    counts = []
    for time in (1.2495, 2.2495, 4.3):
        asked = 0
        while found := await scene.at(time):
            asked += len(found)
        counts.append(asked)
    assert [0, 100, 200] == counts


def test_invalid_definition_does_not_stop_other_probes(caplog: pytest.LogCaptureFixture) -> None:

    async def scenario(scene: Scene) -> None:
        make = scene.make

        def fail(probe: Probe) -> Ask:
            if probe.options == {"HTTP": "a"}:
                raise KeyError("a bug")
            return make(probe)

        scene.make = fail  # type: ignore[method-assign]
        await scene.web(http_check("a", 1.0), http_check("b", 1.0))
        await scene.at(1)
        assert ["b"] == await scene.at(2)

    run(scenario)
    assert ["check a cannot be probed"] == [record.message for record in caplog.records if record.exc_info]


@async_test(run)
async def test_result_of_an_old_definition_is_discarded(scene: Scene) -> None:
    await scene.web(http_check("a", 1.0))
    scene.hold = asyncio.Event()
    scene.answers["a"] = CheckOutcome("warning", "old")
    await scene.at(1)
    assert ["a"] == await scene.at(2)
    probe = Probe("http", interval_s=100.0, options={"HTTP": "b"})
    await scene.web(replace(http_check("a"), probe=probe))
    scene.hold.set()
    await scene.settle()
    assert "critical" == scene.check("n1", "a").status


@async_test(run)
async def test_result_survives_a_change_that_keeps_the_definition(scene: Scene) -> None:
    await scene.web(http_check("a", 1.0))
    scene.hold = asyncio.Event()
    await scene.at(1)
    assert ["a"] == await scene.at(2)
    await scene.registry.write(Register("n1", service=replace(WEB, tags=("new",))))
    scene.hold.set()
    await scene.settle()
    check = scene.check("n1", "a")
    assert ("passing", ("new",)) == (check.status, check.service_tags)


@async_test(run)
async def test_only_probe_checks_of_this_node_are_run(scene: Scene) -> None:
    ttl = replace(http_check("ttl"), probe=Probe("ttl", ttl_s=10))
    await scene.web(ttl, replace(http_check("catalog"), probe=None))
    await scene.registry.write(
        Register(
            "n2", service=replace(WEB, id="other"), checks=(replace(http_check("x"), service_id="other"),)
        )
    )
    assert [[], []] == [await scene.at(time) for time in (1, 100)]
    assert 0 == len(scene.prober)


@async_test(run)
async def test_probes_of_one_check_never_overlap(scene: Scene) -> None:
    await scene.web(http_check("a", 1.0))
    scene.hold = asyncio.Event()
    await scene.at(1)
    assert [["a"], [], []] == [await scene.at(time) for time in (2, 3, 4.9)]
    scene.hold.set()
    await scene.settle()
    assert [[], ["a"], []] == [await scene.at(time) for time in (4.95, 6.3, 6.35)]


def test_hanging_targets_do_not_delay_other_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prober, "_slots_max", lambda: 4)

    async def scenario(scene: Scene) -> None:
        hanging = [f"h{number}" for number in range(6)]
        await scene.web(http_check("a", 1.0))
        await scene.at(1)
        assert ["a"] == await scene.at(2)
        scene.hold, scene.held = asyncio.Event(), set(hanging)
        await scene.web(http_check("a", 1.0), *(http_check(name, 1.0) for name in hanging))
        await scene.at(3)
        assert ["h0", "h1", "a"] == await scene.at(4.2)
        assert ["a"] == await scene.at(5.2)
        scene.hold.set()
        await scene.settle()
        assert {"a", *hanging[2:]} == set(scene.asked)

    run(scenario)


def test_a_bug_in_a_probe_is_critical_and_logged(caplog: pytest.LogCaptureFixture) -> None:

    async def scenario(scene: Scene) -> None:
        scene.answers["a"] = KeyError("a bug")
        await scene.web(http_check("a", 1.0), http_check("b", 1.0))
        await scene.at(1)
        assert ["a", "b"] == await scene.at(2)
        assert "internal error: KeyError" == scene.check("n1", "a").output
        assert ["a", "b"] == await scene.at(3.2)

    with caplog.at_level(logging.ERROR, "raftreg.checks"):
        run(scenario)
    assert 2 == len([record for record in caplog.records if record.exc_info])


@pytest.mark.parametrize(
    "want", [NotProbed("too many open files"), OSError(errno.EMFILE, "Too many open files")]
)
@async_test(run)
async def test_local_resource_exhaustion_leaves_the_status_unchanged(
    scene: Scene, *, want: Exception
) -> None:
    await scene.web(http_check("a", 1.0))
    await scene.at(1)
    await scene.at(2)
    scene.answers["a"] = want
    await scene.at(3.2)
    assert "passing" == scene.check("n1", "a").status
    assert ["a"] == await scene.at(4.4)


@async_test(run)
async def test_status_write_is_retried_until_it_succeeds(scene: Scene) -> None:
    await scene.web(http_check("a", 1.0))
    await scene.at(1)
    await scene.at(2)
    index = scene.check("n1", "a").modify_index
    # The record changes behind the prober's back, as a write that was thought lost does.
    scene.answers["a"] = CheckOutcome("warning", "hm")
    await scene.registry.write(CheckUpdate("n1", "a", "critical", "late", index))
    await scene.at(3.2)
    assert ("warning", "hm") == (scene.check("n1", "a").status, scene.check("n1", "a").output)


@async_test(run)
async def test_existing_checks_are_probed_after_a_restart(scene: Scene) -> None:
    await scene.web(http_check("a"))
    later = Scene()
    later.registry = scene.registry
    later.prober = Prober(scene.registry, later._note, later)
    await later.prober.start()
    await later.settle()
    later.clock = scene.clock
    assert [[], [], ["a"]] == [await later.at(time) for time in (1, 4.9, 5.1)]
    await later.prober.stop()


@async_test(run)
async def test_probing_follows_a_restored_state(scene: Scene) -> None:
    await scene.web(http_check("a", 1.0))
    saved = scene.registry.state.dump()
    await scene.web(http_check("b", 1.0))
    await scene.at(1)
    assert ["b"] == await scene.at(2)
    scene.registry._replica.load(saved)
    await scene.at(3)
    assert ["a"] == await scene.at(4)


@async_test(run)
async def test_no_timer_is_set_without_checks(scene: Scene) -> None:
    await scene.registry.write(KVSet("key", b"value"))
    assert None is scene.prober._timer
    await scene.web(http_check("a"))
    assert scene.prober._timer is not None
    await scene.registry.write(Deregister("n1", service_id="web"))
    await scene.at(1)
    await scene.at(100)
    assert None is scene.prober._timer
    assert None is scene.registry.local(CheckById("n1", "a")).value


@async_test(run)
async def test_the_first_success_while_the_registration_node_is_down_is_written(scene: Scene) -> None:
    """It shows that this node reaches the instance, so a later failure starts the removal delay."""
    await scene.registry.write(LevelRaise(REMOVAL_HOLDS))
    await scene.web(http_check("a", 1.0, status="passing", deregister_after_s=60), node="n2")
    await scene.registry.write(Rehome("n2", "n1"))
    await scene.register("n2", Check("n2", SERF_HEALTH, "serf", "critical"))
    index = scene.registry.state.index
    for time in range(1, 6):
        await scene.at(time)
    assert index + 1 == scene.registry.state.index == mark_of(scene.check("n1", "a"), PASSED_AT)
