"""The optional `cas` of the commands for ACL records, intentions and key rules."""

from typing import Protocol

from raftreg.errors import Refused
from raftreg.versions import RECORD_CAS


class IndexedRecord(Protocol):
    @property
    def modify_index(self) -> int: ...


def check_cas(cas: int | None, record: IndexedRecord | None) -> None:
    """Raise Refused (409) if `cas` is given and is not the record's index. A missing record has the index 0."""
    index = 0 if record is None else record.modify_index
    if cas is not None and cas != index:
        raise Refused(
            409,
            f"Nothing was written, because the record was changed or deleted in the meantime (its index is {index}, "
            f"not {cas}). Check its current state, and try again.",
        )


def levels_of_cas(cas: int | None) -> list[tuple[str, int]]:
    """Return the feature level that `cas` needs, as for `Command.needed_levels`."""
    return [] if cas is None else [("cas", RECORD_CAS)]
