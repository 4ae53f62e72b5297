"""Removes versions of all keys under a prefix, in batches that do not block the event loop."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from itertools import chain
from typing import Final

from raftreg.registry.registry import Registry
from raftreg.runtime.event_loop import paced
from raftreg.state.commands import Ok
from raftreg.state.configuration.history import HistoryPurge, HistoryTrim, KeyHistory
from raftreg.state.queries import Nothing
from raftreg.state.tombstones import as_name
from raftreg.versions import HISTORY_GAPS

_SCANNED_AT_ONCE: Final = 1000
_BATCH_KEYS: Final = 128
_BATCH_CHARACTERS: Final = 64 * 1024


async def _histories(registry: Registry, prefix: str) -> AsyncIterator[KeyHistory]:
    await registry.whole.read(Nothing())
    name = as_name(prefix)
    table = registry.state.kv_history
    deleted = [history for key, history in table.deleted.items() if key.startswith(name)]
    async for history in paced(chain(table.live.under(name).rows, deleted), _SCANNED_AT_ONCE):
        yield history


async def keys_with_history(registry: Registry, prefix: str) -> list[str]:
    """Return the existing and deleted keys under the prefix that have a stored history."""
    return [history.key async for history in _histories(registry, prefix)]


async def purge_histories(registry: Registry, keys: Sequence[str]) -> Ok:
    """Purge the earlier versions of at least one key. After an error, some of the keys may still have theirs."""
    for begin in range(0, len(keys), _BATCH_KEYS):
        writes = [registry.write(HistoryPurge(key)) for key in keys[begin : begin + _BATCH_KEYS]]
        results = await asyncio.gather(*writes)
    return max(results, key=lambda result: result.index)


async def trim_histories(registry: Registry, prefix: str) -> None:
    """Free the versions under the prefix that their rules no longer keep, if the feature level allows it."""
    batch: list[str] = []
    characters = 0
    async for history in _histories(registry, prefix):
        rule = registry.state.kv_rules.index.find(as_name(history.key))
        if rule is None or len(history.versions) <= rule.history + 1 or registry.state.level < HISTORY_GAPS:
            continue
        batch.append(history.key)
        characters += len(history.key)
        if len(batch) == _BATCH_KEYS or characters > _BATCH_CHARACTERS:
            await registry.write(HistoryTrim(tuple(batch)))
            batch = []
            characters = 0
    if batch:
        await registry.write(HistoryTrim(tuple(batch)))
