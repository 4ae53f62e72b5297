"""Filters a query result once for all tokens that see the same part of it, whatever their rules are.

A filter asks whether a token may read the names in a result: those of its nodes, services or keys. Two tokens that may
read the same of these names see the same rows. So the names are collected once per result, and the readable ones are
the key under which the filtered rows and their encoded bodies are cached. Computing that key takes a binary search per
rule, however many rows the result has.

A few filters look at more than these names: those for secrets, prepared queries, intentions that are visible by their
source, and key listings with folders. That is detected while they run, and their results are shared only by tokens with
the same rules.
"""

import asyncio
from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple, cast

from msgspec.structs import replace

from raftreg.access.authorizer import Authorizer
from raftreg.access.rules import ResultFilter
from raftreg.model.acl_rules import PermissionSet, sorted_names
from raftreg.registry.read_cache import Encodings, ReadResult
from raftreg.state.commands import TxnOutcome

_ROW_BYTES: Final = 8  # memory per visible row: one pointer, since rows are shared
_NAME_BYTES: Final = 100  # memory per collected name
_CACHE_KEY: Final = "visible parts"
_NOTHING_HIDDEN: Final = ()

_Names = dict[str, dict[str, None]]  # by resource, in the order of the rows, which is cheap to sort


class VisiblePart(NamedTuple):
    """What some tokens see of a result. `missing` are the permissions that they lack, or would under default deny."""

    value: Any
    encodings: Encodings
    is_filtered: bool
    missing: tuple[str, ...] = ()


async def visible_part(rule: ResultFilter, authorizer: Authorizer, result: ReadResult[Any]) -> VisiblePart:
    """Return the part of a result that a token may see. Yields to the event loop during a long result."""
    parts = result.encodings.get(_CACHE_KEY)
    if not isinstance(parts, _VisibleParts):
        parts = _VisibleParts()
        result.encodings.keep(_CACHE_KEY, parts)
    permissions = authorizer.rights, authorizer.strict
    rows = parts.by_permissions.get(permissions)
    if rows is None:
        rows = parts.by_permissions[permissions] = await parts.find(rule, authorizer, result)
        result.encodings.charge(_CACHE_KEY, _ROW_BYTES)
    return VisiblePart(rows.value, rows.encodings or result.encodings, rows.is_filtered, rows.missing)


class _FilteredRows(NamedTuple):
    """A cached `VisiblePart`. `encodings` is None in place of those of the whole result, which would be a cycle."""

    value: Any
    encodings: Encodings | None
    is_filtered: bool
    missing: tuple[str, ...]


class _VisibleParts:
    """The filtered copies of one result."""

    __slots__ = (
        "_encodings",
        "_filtering",
        "_has_collected",
        "_names",
        "_rows",
        "_sorted_names",
        "by_permissions",
    )

    def __init__(self) -> None:
        self._filtering = asyncio.Lock()  # Watchers arrive together, and must not all begin the same work.
        self._has_collected = False
        self._names: _Names | None = None  # None if names alone do not decide
        self._sorted_names: dict[str, list[str]] = {}
        # By what is hidden now, and what would be under default deny.
        self._rows: dict[tuple[Hashable, Hashable], _FilteredRows] = {}
        self._encodings: dict[Hashable, Encodings] = {}  # by what is hidden now
        self.by_permissions: dict[Hashable, _FilteredRows] = {}  # saves computing the key for a repeated read

    async def find(
        self, rule: ResultFilter, authorizer: Authorizer, result: ReadResult[Any]
    ) -> _FilteredRows:
        if not self._has_collected:
            async with self._filtering:
                await self._collect_names(rule, result)
        while True:
            hidden = self._hidden_from(authorizer.rights)
            hidden_if_strict = hidden if authorizer.strict is None else self._hidden_from(authorizer.strict)
            if hidden == hidden_if_strict == _NOTHING_HIDDEN:
                return _FilteredRows(result.value, None, is_filtered=False, missing=())
            key = hidden, hidden_if_strict
            if key in self._rows:
                return self._rows[key]
            await self._filter(rule, authorizer, result, key)

    async def _collect_names(self, rule: ResultFilter, result: ReadResult[Any]) -> None:
        if self._has_collected:
            return
        collector = _NameCollector()
        with suppress(_NeedsRules):
            await filter_rows(rule, cast("Authorizer", collector), result.value)
            self._names = collector.names
            for resource, names in collector.names.items():
                self._sorted_names[resource] = sorted_names(resource, names)
                result.encodings.charge(resource, len(names) * _NAME_BYTES)
        self._has_collected = True

    def _hidden_from(self, permissions: PermissionSet) -> Hashable:
        """Return a key that two sets of permissions share only if they hide the same part of the result."""
        if self._names is None:
            return permissions
        hidden = []
        for resource, names in self._sorted_names.items():
            if bounds := permissions.unreadable_ranges(resource, names):
                hidden.append((resource, bounds))
        return tuple(hidden)

    async def _filter(
        self,
        rule: ResultFilter,
        authorizer: Authorizer,
        result: ReadResult[Any],
        key: tuple[Hashable, Hashable],
    ) -> None:
        """Cache the rows under `key`, unless it turns out that the names do not decide, which changes the key."""
        names = self._names  # as when the key was computed
        async with self._filtering:
            if key in self._rows:
                return
            own = Authorizer(authorizer.rights, authorizer.strict)
            limited = own if names is None else cast("Authorizer", _NamesOnly(own, names))
            try:
                value, is_filtered = await filter_rows(rule, limited, result.value)
            except _NeedsRules:
                self._names = None
                return
            hidden, _ = key
            if hidden != _NOTHING_HIDDEN and hidden not in self._encodings:
                self._encodings[hidden] = result.encodings.within(hidden)
            missing = tuple(map(str, own.lacks))
            self._rows[key] = _FilteredRows(value, self._encodings.get(hidden), is_filtered, missing)
        count = len(value) if isinstance(value, tuple | dict) else 1
        result.encodings.charge(key, count * _ROW_BYTES)


class _NeedsRules(Exception):
    """A filter has asked for more than whether the names in the result are readable."""


class _WithoutRules:
    """Stands in for an `Authorizer`, and stops a filter that looks at the rules."""

    @property
    def rights(self) -> PermissionSet:
        raise _NeedsRules


class _NameCollector(_WithoutRules):
    """Allows every read, and records the names."""

    def __init__(self) -> None:
        self.names: _Names = defaultdict(dict)

    def may(self, resource: str, access: str, name: str = "") -> bool:
        if access != "read":
            raise _NeedsRules
        self.names[resource][name] = None
        return True


class _NamesOnly(_WithoutRules):
    """Decides only reads of the collected names, so that the filtered rows can depend on nothing else."""

    def __init__(self, authorizer: Authorizer, names: _Names) -> None:
        self._may = authorizer.may
        self._names = names

    def may(self, resource: str, access: str, name: str = "") -> bool:
        if access != "read" or name not in self._names.get(resource, ()):
            raise _NeedsRules
        return self._may(resource, access, name)


async def filter_rows(rule: ResultFilter, authorizer: Authorizer, value: Any) -> tuple[object, bool]:
    """Return the visible part of a result, and whether anything was hidden. Yields during long results."""
    if isinstance(value, TxnOutcome):
        results, is_filtered = await filter_rows(replace(rule, form="rows"), authorizer, value.results)
        return replace(value, results=cast("Any", results)), is_filtered
    if rule.form == "one" or isinstance(value, Mapping) or not value:
        return filter_rows_now(rule, authorizer, value)
    allowed_rows: list[object] = []
    assert rule.row is not None
    count = 0
    for count, row in enumerate(value if rule.rows is None else rule.rows(authorizer, value), 1):
        visible = rule.row(authorizer, row)
        if visible is not None:
            allowed_rows.append(visible)
        if count % rule.at_once == 0:
            await asyncio.sleep(0)
    return tuple(allowed_rows), len(allowed_rows) < count


def filter_rows_now(rule: ResultFilter, authorizer: Authorizer, value: Any) -> tuple[object, bool]:
    row = rule.row
    assert row is not None
    if rule.form == "one":
        visible = None if value is None else row(authorizer, value)
        return visible, visible is None and value is not None
    rows: Iterable[Any] = value.items() if isinstance(value, Mapping) else value
    filtered = [row(authorizer, one) for one in (rows if rule.rows is None else rule.rows(authorizer, value))]
    allowed_rows = [one for one in filtered if one is not None]
    if isinstance(value, Mapping):
        return dict(cast("list[tuple[str, object]]", allowed_rows)), len(allowed_rows) < len(filtered)
    return tuple(allowed_rows), len(allowed_rows) < len(filtered)
