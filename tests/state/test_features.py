"""A replicated feature needs nothing but its declaration, and faulty declarations are rejected."""

import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftreg.model import Autopilot, Event
from raftreg.state import State
from raftreg.state.codec import shape_of
from raftreg.state.commands import COMMAND_TYPES, Command, WriteRequest, command_type
from raftreg.state.feature import FEATURES, add_feature
from raftreg.state.features import autopilot, config_entries, events
from raftreg.state.sections import LAYOUT
from raftreg.structs import FrozenStruct


def test_feature_in_one_file_is_replicated_snapshotted_and_restored():
    """It also wakes blocking queries, counts towards the quota, and waits for its feature level."""
    command = [sys.executable, "-m", "tests.state.example_feature_run"]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    assert "replicated, snapshotted and restored\n" == done.stdout, done.stderr


def test_command_section_and_counter_numbers_have_no_gaps():
    """The header is an array, so a counter's number is its position."""
    for numbers in (COMMAND_TYPES, LAYOUT.sections, LAYOUT.counters):
        assert list(range(len(numbers))) == sorted(numbers)


def test_sections_outside_the_quota_stay_within_their_limit():
    """A table whose size is not counted must not grow without limit."""
    state = State()
    for number in range(events.EVENTS_MAX + 1):
        for command in (events.FireEvent(Event("id", "name", b"")), autopilot.AutopilotSet(Autopilot())):
            state.apply(WriteRequest(f"{number} {type(command)}".encode(), 1, command))
    # tests/configuration fills the gaps of histories, and tests/mesh replaces the CA.
    elsewhere = ("kv_history", "mesh_ca")
    bounded = [one for one in LAYOUT.sections.values() if one.rows_max and one.feature not in elsewhere]
    assert [one.rows_max for one in bounded] == [len(list(one.copy(one.table(state)))) for one in bounded]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"name": "config"}, "feature config is declared twice"),
        ({}, f"section 11 is declared twice; use {len(LAYOUT.sections)}"),
        ({"sections": ()}, "counter 11 is declared twice"),
        ({"sections": (replace(config_entries.FEATURE.sections[0], size=""),)}, "could grow without limit"),
    ],
)
def test_faulty_feature_is_rejected(changes, message):
    """The mistake shows at import, not in a snapshot."""
    before = list(FEATURES)
    with pytest.raises(ValueError, match=message):
        add_feature(replace(config_entries.FEATURE, **{"name": "other", **changes}))
    assert before == FEATURES


@pytest.mark.parametrize("number", [0, 128])
def test_command_number_must_be_free_and_fit_one_byte(number):
    """Otherwise logs would be decoded as the wrong command."""

    class Other(Command, frozen=True):
        pass

    with pytest.raises(ValueError, match="taken or out of range"):
        command_type(number)(Other)


def test_field_that_cannot_be_encoded_is_rejected():
    """Records are immutable, so they have tuples instead of lists."""

    class WithList(FrozenStruct, frozen=True):
        names: list[str]

    with pytest.raises(TypeError, match=r"field of type list\[str\]"):
        shape_of(WithList)
