"""Frees removed records in small steps, because freeing 100,000 at once would block the event loop.

Nothing is modified in place. A reader that still holds a list keeps it, and frees it when it is done.
"""

import gc
from collections import deque
from typing import Final

from raftreg.runtime.memory import untracked

AT_ONCE: Final = 1024  # records: about half a millisecond
_TABLES: Final = "raftreg.state."  # the modules with the types of tables; those of records are elsewhere
_RESULTS_MODULE: Final = "raftreg.state.commands"  # except for the results of commands


class _RemainingRecords(list[object]):
    """The records of a collection that still have to be freed. No reader holds this list."""

    __slots__ = ()


def free_some(debris: list[object]) -> None:
    """Free about AT_ONCE records of the list and remove them from it. Call this until the list is empty."""
    freed = 0
    while debris and freed < AT_ONCE:
        freed += _expand(debris.pop(), debris)


def _expand(obj: object, garbage: list[object]) -> int:
    """Push the contents of a large object onto the list, or drop a small one. Return the number of records."""
    if type(obj) is _RemainingRecords:
        del obj[-AT_ONCE:]
        garbage += [obj] if obj else []
        return AT_ONCE
    parts = _records(obj)
    if parts is None:
        if _is_table_object(obj):
            garbage += gc.get_referents(obj)
        return 1
    # A nested index, such as the instances by service and node, is large even if it has few keys.
    if parts and (type(parts[0]) is dict or _is_table_object(parts[0])):
        garbage += parts
    elif len(parts) > AT_ONCE:
        garbage.append(untracked(parts))
    return min(len(parts), AT_ONCE)


def _records(obj: object) -> _RemainingRecords | None:
    """Return the contents of a collection, or None for other objects. Dict keys are owned by their records."""
    match obj:
        case dict():
            return _RemainingRecords(dict.values(obj))  # An OrderedDict would look up each name.
        case list() | set() | tuple() | deque():
            return _RemainingRecords(obj)
    return None


def _is_table_object(obj: object) -> bool:
    module = type(obj).__module__
    return module.startswith(_TABLES) and module != _RESULTS_MODULE
