"""Reloads certificates, keys, tokens and settings at run time.

SIGHUP, `PUT /v1/agent/reload` and file changes all call `Reloads.run`. Each component registers a function that
receives the current settings and rereads its files. A component that fails keeps its old state and does not affect the
others.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Final

from msgspec.structs import fields

from raftreg.config import Config
from raftreg.errors import RaftregError
from raftreg.structs import FrozenStruct

log = logging.getLogger(__name__)
POLL_S: Final = 5.0  # file polling interval
SETTLE_S: Final = 0.5  # files unchanged for this long are assumed to be fully written

# Config fields that are reloadable, or derived from other fields.
_RELOADABLE: Final = frozenset(
    {
        "audit",
        "check_ca_file",
        "check_cert_file",
        "check_key_file",
        "cluster_key",
        "cluster_key_file",
        "file",
        "hold_removals_above",
        "https",
        "links",
        "log_level",
        "management_token",
        "management_token_file",
        "max_feature_level",
        "max_state_bytes",
        "other_cluster_keys",
        "warnings",
    }
)
Read = Callable[[Config], Awaitable[str]]
Files = Callable[[Config], Iterable[Path | None]]


class _Part(FrozenStruct, frozen=True):
    name: str
    read: Read
    files: Files


class Reloads:
    """The reloadable components of a node, and the watcher of their files."""

    def __init__(self, config: Config, load: Callable[[], Config] | None = None) -> None:
        """`load` rereads the settings and runs in a thread. Without it, only files are reloaded."""
        self._config = self._startup_config = config
        self._load = load
        self._parts: list[_Part] = []
        self._lock = asyncio.Lock()
        self._requested = asyncio.Event()
        self._reason = ""
        self._seen: dict[Path, tuple[int, ...]] = {}
        self._watch_task: asyncio.Task[None] | None = None

    def add(self, name: str, read: Read, files: Files = lambda config: ()) -> None:
        """Register a reloadable component.

        `read` returns a description of what changed, or "". To reject the change, it keeps its old state and raises
        RaftregError, OSError or ValueError with a message for the operator. It must not block the event loop. A change
        to any of `files` triggers a reload; None entries are ignored. Changes count from this call on, so that a file
        that is replaced while the node starts is not missed.
        """
        fingerprints = {file: _fingerprint(file) for file in files(self._config) if file is not None}
        self._seen = fingerprints | self._seen
        self._parts.append(_Part(name, read, files))

    def request(self, reason: str) -> None:
        """Schedule a reload. For signal handlers."""
        self._reason = reason
        self._requested.set()

    async def run(self, reason: str) -> list[str]:
        """Reload all components and log what changed. Return one message per failure."""
        async with self._lock:
            refusals: list[str] = []
            if self._load is not None:
                try:
                    self._config = await asyncio.to_thread(self._load)
                except RaftregError as error:
                    refusals.append(f"the old settings stay in use: {error}")
            self._seen = await self._stat_files()
            changes = []
            for part in self._parts:
                try:
                    changed = await part.read(self._config)
                except (RaftregError, OSError, ValueError) as error:
                    refusals.append(f"the old {part.name} stays in use: {error}")
                except Exception as error:  # a bug in one component must not stop the others from reloading
                    log.exception("reading %s again failed unexpectedly", part.name)
                    refusals.append(f"the old {part.name} stays in use: {type(error).__name__}")
                else:
                    changes += [changed] if changed else []
            waiting = ", ".join(_needing_restart(self._startup_config, self._config))
            changes += [f"from the next start on: {waiting}"] if waiting else []
        log.info("reloaded (%s): %s", reason, "; ".join(changes) or "nothing changed")
        for refusal in refusals:
            log.error("reload (%s): %s", reason, refusal)
        return refusals

    async def start(self) -> None:
        self._watch_task = asyncio.create_task(self._watch())

    async def stop(self) -> None:
        if self._watch_task is not None:
            self._watch_task.cancel()

    async def _watch(self) -> None:
        while True:
            try:
                async with asyncio.timeout(POLL_S):
                    await self._requested.wait()
            except TimeoutError:
                if await self._has_changed():
                    await self.run("changed files")
            else:
                self._requested.clear()
                await self.run(self._reason)

    async def _has_changed(self) -> bool:
        """Return whether files changed since the last reload, after waiting for them to stop changing."""
        found = await self._stat_files()
        if found == self._seen:
            return False
        while True:
            await asyncio.sleep(SETTLE_S)
            previous = found
            found = await self._stat_files()
            if found == previous:
                return True

    async def _stat_files(self) -> dict[Path, tuple[int, ...]]:
        files = {file for part in self._parts for file in part.files(self._config) if file is not None}
        return await asyncio.to_thread(lambda: {file: _fingerprint(file) for file in files})


def _needing_restart(old: Config, new: Config) -> list[str]:
    """Return the changed settings that take effect only after a restart."""
    names = [field.name for field in fields(Config) if field.name not in _RELOADABLE]
    changed = (name for name in (*names, "https_address") if getattr(old, name) != getattr(new, name))
    return [name.replace("_", "-") for name in changed]


def _fingerprint(file: Path) -> tuple[int, ...]:
    """Return a fingerprint of the file's metadata. Follows symlinks, because Kubernetes swaps them."""
    try:
        state = file.stat()
    except OSError:
        return ()
    return state.st_dev, state.st_ino, state.st_size, state.st_mtime_ns
