"""The nodes that have a record of an id, and the ids that differ only in their ending."""

from typing import Final

MARK: Final = "~"  # between an id and the address that distinguishes its instances on one node
_FORMER_MARK: Final = "@"  # between an id and the name of a lost node, in former releases
_ENDINGS_MAX: Final = 3  # endings that are searched for, which limits the work for any id


class Whereabouts:
    """Folded names of nodes by id. Lookups sort them, so that thousands of nodes may share an id."""

    def __init__(self) -> None:
        self._places: dict[str, set[str]] = {}
        self._longer: dict[str, set[str]] = {}  # ids with an ending, by the part before it

    def add(self, record_id: str, place: str) -> None:
        """Note that the node has a record of that id."""
        places = self._places.get(record_id)
        if places is not None:
            places.add(place)
            return
        self._places[record_id] = {place}
        for head in _heads(record_id):
            self._longer.setdefault(head, set()).add(record_id)

    def remove(self, record_id: str, place: str) -> None:
        """Note that the node has no record of that id any more."""
        places = self._places[record_id]
        places.discard(place)
        if places:
            return
        del self._places[record_id]
        for head in _heads(record_id):
            self._longer[head].discard(record_id)
            if not self._longer[head]:
                del self._longer[head]

    def of(self, record_id: str) -> list[str]:
        """Return the nodes that have a record of that id, in order."""
        return sorted(self._places.get(record_id, ()))

    def only_place(self, record_id: str) -> str | None:
        """Return the node of the record with that ID, if no other record has the ID, with or without an ending."""
        places = self._places.get(record_id)
        if places is None or len(places) > 1 or record_id in self._longer:
            return None
        return next(iter(places))

    def like(self, record_id: str) -> list[str]:
        """Return the id, if a record has it, and then the ids that extend it by an ending, in order."""
        longer = sorted(self._longer.get(record_id, ()))
        return [record_id, *longer] if record_id in self._places else longer


def _heads(record_id: str) -> list[str]:
    """Return the part before each ending that the id may have."""
    heads = []
    for _ in range(_ENDINGS_MAX):
        end = max(record_id.rfind(MARK), record_id.rfind(_FORMER_MARK))
        if end < 0:
            break
        record_id = record_id[:end]
        heads.append(record_id)
    return heads
