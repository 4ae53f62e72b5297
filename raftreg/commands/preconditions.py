"""The precondition of a write: the facts by which the receiving node authorized it.

A node authorizes a write against its local state, which may lag behind the Raft log. So the request names what the
decision depended on, and the state machine rejects it with OUTDATED if any of that differs at the request's position
in the log. The node then authorizes the write again. The state machine never evaluates ACL rules itself, so a later
release may parse or enforce them differently and still replay an old log to the same state.
"""

from typing import Final, NamedTuple

import msgspec

OUTDATED: Final = (
    "the permissions of this request changed before it was applied: nothing was changed, send it again"
)
OUTDATED_STATUS: Final = 409

# A record that the write would replace or remove, and who owned it: kind, node, ID, owner ("" if it did not exist).
Ownership = tuple[str, str, str, str]


class Precondition(NamedTuple):
    """The token of a write, the version of its permissions (`AclTable.version_of`), and the records it may replace."""

    accessor: str
    version: int
    owners: tuple[Ownership, ...] = ()


ACLS_OFF: Final = Precondition("", 0)  # for writes that were accepted because ACLs were disabled


def precondition_of(row: object) -> Precondition:
    """Convert an unpacked array, or raise ValueError."""
    try:
        return msgspec.convert(row, Precondition)
    except msgspec.ValidationError as error:
        raise ValueError(f"precondition: {error}") from None
