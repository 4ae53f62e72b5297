"""Stores responses on disk, so that a program can start while no node is reachable."""

import asyncio
import contextlib
import hashlib
import json
import logging
import os
import threading
from pathlib import Path
from typing import Final
from urllib.parse import quote

from raftreg.client.core.watch import run_blocking
from raftreg.client.environment import anchored_path
from raftreg.clock import Clock

log = logging.getLogger("raftreg.client")

_NAME_MAX: Final = 100  # characters of the cache key in the file name


class DiskCache:
    """Stores one file per response. Its modification time is when a node last confirmed the response."""

    def __init__(self, directory: str | Path | None, clock: Clock) -> None:
        self._directory = None if directory is None else anchored_path(directory)
        self._clock = clock
        self._failing: set[str] = set()  # the entries whose last write failed, so that each is logged once
        self._turns = asyncio.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None  # the one that `_turns` belongs to

    @property
    def is_used(self) -> bool:
        """Whether a cache directory is configured."""
        return self._directory is not None

    async def store(self, name: str, body: bytes) -> None:
        """Write a response, or touch its file if it is unchanged. I/O errors are only logged."""
        if self._directory is not None:
            await self._wait_for_turn()
            try:
                await run_blocking(self._store, self._file(name), body)
            except OSError as error:
                if name not in self._failing:
                    log.warning("cannot cache %s in %s: %s", name, self._directory, error.strerror)
                self._failing.add(name)
            else:
                self._failing.discard(name)

    async def load(self, name: str) -> tuple[bytes, float] | None:
        """Return a cached response and its age in seconds, or None."""
        if self._directory is None:
            return None
        try:
            return await run_blocking(self._load, self._file(name))
        except FileNotFoundError:
            return None
        except OSError as error:
            log.warning("%s cannot be read from %s: %s", name, self._directory, error.strerror)
            return None
        except ValueError:
            self.report_damage(name)
            return None

    def report_damage(self, name: str) -> None:
        """Log that an entry cannot be used."""
        log.warning("%s is damaged in %s, and not used", name, self._directory)

    async def _wait_for_turn(self) -> None:
        """Let only one write begin in each iteration of the event loop.

        Starting its thread blocks the loop while other threads have the GIL. The responses of all watches arrive
        together, so their writes would hold up heartbeats and the renewals of locks for seconds.
        """
        loop = asyncio.get_running_loop()
        if self._loop is not loop:  # The client has moved, or this is a forked child.
            self._turns = asyncio.Lock()
            self._loop = loop
        async with self._turns:
            await asyncio.sleep(0)

    def _file(self, name: str) -> Path:
        """Return the path for a cache key, which may contain any character."""
        assert self._directory is not None
        digest = hashlib.sha256(name.encode()).hexdigest()[:16]
        readable = quote(name, safe=" ")[:_NAME_MAX].replace(" ", "-")
        return self._directory / f"{readable}-{digest}.json"

    @staticmethod
    def _store(file: Path, body: bytes) -> None:
        """Replace the file atomically. If it has this body already, only reset its age, which is its mtime."""
        with contextlib.suppress(FileNotFoundError, PermissionError):
            if file.read_bytes() == body:  # Another process may have written an older response.
                os.utime(file)
                return
        file.parent.mkdir(parents=True, exist_ok=True)
        # Another process or client may be writing the same entry.
        temporary = file.with_suffix(f".{os.getpid()}-{threading.get_ident()}")
        # Settings may be secrets.
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            with open(descriptor, "wb") as handle:
                handle.write(body)
            temporary.replace(file)
        except OSError:
            temporary.unlink(missing_ok=True)
            raise

    def _load(self, file: Path) -> tuple[bytes, float]:
        body = file.read_bytes()
        json.loads(body)  # a power failure may have corrupted the file
        return body, max(0.0, self._clock.wall() - file.stat().st_mtime)
