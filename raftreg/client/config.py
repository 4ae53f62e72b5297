"""Live settings: maps the keys under a prefix to the fields of a dataclass or pydantic model."""

import asyncio
import contextlib
import json
import logging
from typing import Any, Final, Generic, TypeVar

from raftreg.client.discovery import DiskCache
from raftreg.client.errors import Unavailable
from raftreg.client.failover import RegistryRequest
from raftreg.client.kv import entry_of
from raftreg.client.transport import Requests, follow
from raftreg.client.valid_settings import ValidSettings
from raftreg.errors import RaftregError, Refused

log = logging.getLogger("raftreg.client")

T = TypeVar("T")

_DISK_FALLBACK_S: Final = 0.5  # wait for a node this long before using the disk cache
_REJECTED_MAX: Final = 500  # characters of keys in a URL


class FollowedSettings(Generic[T]):
    """Settings that follow a key prefix. `value` is the latest valid model."""

    def __init__(
        self, requests: Requests, kept: DiskCache, prefix: str, model: type[T], instance: str | None = None
    ) -> None:
        self._settings = ValidSettings(prefix, model)
        self._requests = requests
        self._disk_cache = kept
        self._prefix = prefix
        self._instance = instance
        self._loaded = asyncio.Event()
        self._task = asyncio.create_task(self._follow(), name=f"raftreg: {prefix}")

    @property
    def value(self) -> T:
        """The latest valid model."""
        return self._settings.value

    @value.setter
    def value(self, value: T) -> None:
        self._settings.value = value

    async def begin(self, timeout_s: float) -> None:
        """Wait for the first values. Raises InvalidSettings if a required one is missing."""
        try:
            await self._load(timeout_s)
            self._settings.require_value()
        except BaseException:
            await self.close()
            raise

    async def _load(self, timeout_s: float) -> None:
        """Wait for the first response. Fall back to the disk cache, then to the defaults."""
        if self._disk_cache.is_used and not await self._wait_until_loaded(_DISK_FALLBACK_S):
            stored = await self._disk_cache.load(self._name)
            if stored is not None and not self._loaded.is_set():
                self._take(json.loads(stored[0]))
                return
        if not await self._wait_until_loaded(timeout_s):
            if not self._settings.has_value:
                raise Unavailable(f"the settings under {self._prefix}", timeout_s)
            log.warning("no node is reachable, so the settings under %s use their defaults", self._prefix)

    async def close(self) -> None:
        """Stop watching. `value` remains readable."""
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    @property
    def _name(self) -> str:
        """The name in the disk cache. Instances that share a cache must not load each other's staged values."""
        return (
            f"config {self._prefix}" if self._instance is None else f"staged {self._instance} {self._prefix}"
        )

    async def _wait_until_loaded(self, timeout_s: float) -> bool:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._loaded.wait(), timeout_s)
        return self._loaded.is_set()

    async def _follow(self) -> None:
        path = "/v1/kv/" if self._instance is None else "/v1/raftreg/kv/value/"
        parameters: dict[str, object] = {"recurse": True, "instance": self._instance}
        request = RegistryRequest("GET", path + self._prefix, parameters, accept=(200, 404))
        last = None
        parameters |= self._confirmation()
        async for reply in follow(self._requests, request, self._on_refusal):
            body = reply.body if reply.status == 200 else b"[]"
            if body != last:
                last = body
                try:
                    self._take(json.loads(body))
                except (KeyError, TypeError, ValueError):
                    self._on_refusal(Refused(502, f"{reply.node} did not return a valid registry response"))
                    parameters["peek"] = self._instance is not None
                    continue
                parameters |= self._confirmation()
            self._loaded.set()
            await self._disk_cache.store(self._name, body)

    def _confirmation(self) -> dict[str, object]:
        """Return the parameters that report which values are in use. A rejected value is no evidence for a rollout."""
        if self._instance is None:
            return {}
        rejected = list(self._settings.rejected)
        fits = sum(len(key) + 1 for key in rejected) <= _REJECTED_MAX
        return {"confirm": True, "peek": not fits, "rejected": (fits and rejected) or None}

    def _on_refusal(self, refusal: RaftregError) -> None:
        log.warning("%s; the settings stay as they are", refusal)
        self._loaded.set()

    def _take(self, rows: list[dict[str, Any]]) -> None:
        self._settings.update(map(entry_of, rows))
