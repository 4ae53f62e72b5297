"""The wire format of the messages between nodes."""

import pytest

from raftreg.consensus import messages as m


@pytest.mark.parametrize(
    "message",
    [
        m.NewerTerm(term=3),
        m.PreVoteGranted(round=3),
        m.VoteGranted(term=3),
        m.TimeoutNow(term=3, disk_transfers=1),
        m.ReadIndexResponse(number=3, index=7),
    ],
    ids=repr,
)
def test_a_field_that_a_newer_release_appends_is_ignored(message):
    assert message == type(message).from_wire([*message.to_wire(), "new"])
