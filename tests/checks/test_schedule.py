"""Probe scheduling, concurrency slots and thresholds."""

import pytest

from raftreg.checks.schedule import Agenda, Slots, next_time
from raftreg.checks.thresholds import Thresholds
from raftreg.model import Probe, Status


def test_agenda_returns_due_checks_in_order() -> None:
    agenda: Agenda[str] = Agenda()
    for name, due in (("c", 3.0), ("a", 1.5), ("b", 2.0), ("a", 1.0)):
        agenda.add(name, due)
    assert (None, 1.0) == (agenda.take(0.9), agenda.next_due())
    assert ["a", "b", None] == [agenda.take(2.5) for _ in range(3)]
    agenda.discard("c")
    agenda.discard("a")
    assert (0, None) == (len(agenda), agenda.next_due())


@pytest.mark.parametrize(
    ("now", "expected"), [(100.0, 110.0), (109.9, 110.0), (110.0, 120.0), (137.0, 140.0), (95.0, 110.0)]
)
def test_schedule_does_not_drift_with_probe_duration(now: float, expected: float) -> None:
    assert expected == next_time(100.0, 10.0, now)


def test_slow_checks_get_at_most_half_of_the_slots() -> None:
    slots: Slots[str] = Slots(4)
    assert [True, True, False, False] == [slots.enter(f"slow{n}", slow=True) for n in range(4)]
    assert [True, True, False] == [slots.enter(f"quick{n}", slow=False) for n in range(3)]
    assert 4 == slots.taken
    assert ("quick2", False) == slots.leave(slow=True)
    assert ("slow2", True) == slots.leave(slow=False)
    assert None is slots.leave(slow=False)
    assert ("slow3", True) == slots.leave(slow=True)
    assert 3 == slots.taken


def counted(settled: bool, *statuses: Status) -> list[bool]:
    """Which of these results take effect, with thresholds of 2 successes and 3 failures."""
    probe = Probe("http", success_before_passing=2, failures_before_critical=3)
    thresholds = Thresholds(probe, settled=settled)
    return [thresholds.count(status) for status in statuses]


def test_status_changes_only_after_enough_consecutive_results() -> None:
    assert [True, False, False, True] == counted(False, "passing", "critical", "critical", "critical")
    assert [True, False, True, True] == counted(False, "critical", "warning", "passing", "passing")
    assert [True, False, False, False, False] == counted(
        False, "passing", "critical", "passing", "critical", "critical"
    )


def test_thresholds_apply_from_the_first_result_if_the_status_is_known() -> None:
    assert [False, False, True] == counted(True, "critical", "critical", "critical")


def test_failures_warn_before_they_are_critical() -> None:
    for options, expected in (
        ({"FailuresBeforeWarning": 2}, [False, True, True, False]),
        (None, [False] * 4),
    ):
        thresholds = Thresholds(Probe("http", failures_before_critical=4, options=options), settled=True)
        found = []
        for _ in range(4):
            thresholds.count("critical")
            found.append(thresholds.warns)
        assert expected == found
