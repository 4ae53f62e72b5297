"""Live settings: maps the keys under a prefix to the fields of a dataclass or pydantic model."""

import logging
import math
import operator
import weakref
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from typing import Any, Final, Generic, TypeVar

import msgspec

from raftreg.client.configuration.model import SettingsModel, relative_key
from raftreg.client.configuration.validation import ValidSettings
from raftreg.client.core.blocking_queries import FollowedRows, Row, hidden_error, missing_permissions
from raftreg.client.core.cached_watch import CachedWatch
from raftreg.client.core.disk_cache import DiskCache
from raftreg.client.core.subscriptions import ChangeSubscription
from raftreg.client.core.transport import Requests
from raftreg.client.core.watch import run_validators
from raftreg.client.failover import RegistryRequest, Reply
from raftreg.client.keys.kv import KEYS, entry_of
from raftreg.client.records import Entry, plain_text
from raftreg.client.supervision import STALE_S
from raftreg.errors import Denied, RaftregError

log = logging.getLogger("raftreg.client")

T = TypeVar("T")

_REJECTED_MAX: Final = 500  # characters of keys in a URL
_LOOP_STOPPED: Final = (
    "This program was paused, or its event loop has stopped. "
    "If you have an `AsyncClient` in short-lived event loops, use `Client` instead"
)


class _SettingsRows(FollowedRows):
    """The keys of settings. A field must not silently get its default because its key is lost or hidden."""

    def __init__(
        self, requests: Requests, request: RegistryRequest, prefix: str, model: SettingsModel[Any]
    ) -> None:
        super().__init__(requests, request, replace(KEYS, refill_s=math.inf), f"key:read:{prefix}")
        self._prefix = prefix
        self._model = model

    def _is_needed(self, row: Row) -> bool:
        """Locks and folders are not. Keys without a field are, because other models share the disk cache's entry."""
        return bool(relative_key(entry_of(row), self._prefix))

    async def _why_incomplete(self, reply: Reply, current: list[Row]) -> Denied | None:
        """Return an error if ACLs may hide the key of a field that has no value in the response."""
        model = self._model
        if reply.is_filtered and not model.has_fixed_keys:
            return Denied(
                "key:read", text="ACLs hide some keys under the prefix, for which the token lacks key:read"
            )
        visible_fields = [model.find(relative_key(entry_of(row), self._prefix)) for row in current]
        unset_keys = [key for key in model.field_keys() if model.find(key) not in visible_fields]
        folder = f"{self._prefix}/" if self._prefix[-1:].isalnum() else self._prefix
        missing = await missing_permissions(self._requests, [f"key:read:{folder}{key}" for key in unset_keys])
        if missing:
            return hidden_error(missing)
        return None if model.has_fixed_keys else await super()._why_incomplete(reply, current)


class _SettingsUpdater(Generic[T]):
    """Passes the rows of a watch to the settings. It must not refer to `FollowedSettings`; see `OpenSettings`."""

    def __init__(
        self,
        requests: Requests,
        disk_cache: DiskCache,
        prefix: str,
        model: type[T],
        instance: str | None,
        settings: ValidSettings[T],
    ) -> None:
        self._settings = settings
        self._instance = instance
        self.is_stopped = False
        self._parameters: dict[str, object] = {"recurse": True, "instance": instance} | self._confirmation()
        path = "/v1/kv/" if instance is None else "/v1/raftreg/kv/value/"
        request = RegistryRequest("GET", path + prefix, self._parameters, accept=(200, 404))
        # Instances that share a cache must not load each other's staged values.
        cache_key = f"config {prefix}" if instance is None else f"staged {instance} {prefix}"
        self._disk_cache = disk_cache
        model_name = f"{getattr(model, '__module__', '')}.{getattr(model, '__qualname__', '')}"
        self.name = f"{model_name} {cache_key}"  # the same for calls of `config` with the same arguments
        self._valid_values_key = f"valid {self.name}"
        self.watch = CachedWatch(
            requests,
            subject=f'configuration under "{prefix}"',
            rows=_SettingsRows(requests, request, prefix, SettingsModel(model)),
            apply=self._apply,
            disk_cache=disk_cache,
            cache_key=cache_key,
            convert=lambda rows: [relative_key(entry_of(row), prefix) for row in rows],
            store_derived=self._store_valid_values,
        )

    async def stop(self) -> None:
        self.is_stopped = True
        await self.watch.stop()

    async def _apply(self, rows: list[Row]) -> None:
        entries = [entry_of(row) for row in rows]
        if not self.watch.has_data or not self._settings.has_value:
            await self._load_valid_values(entries)
        # The application's validators may be slow, and must not delay heartbeats.
        await run_validators(self._settings.update, entries)
        # The watch's request shares this dictionary, so its next query reports the outcome.
        self._parameters |= self._confirmation()
        rejected = [f"{key} is not in use: {reason}" for key, reason in self._settings.rejected.items()]
        self.watch.state.invalid_data = "; ".join(rejected) or None
        self.watch.state.consequence = ""

    async def _store_valid_values(self) -> None:
        """Let a replaced worker survive a bad value as this one does. If it raised, its whole server would stop."""
        if self._disk_cache.is_used and self._settings.has_value:
            await self._disk_cache.store(self._valid_values_key, msgspec.json.encode(self._settings.in_use))

    async def _load_valid_values(self, current: list[Entry]) -> None:
        stored = await self._disk_cache.load(self._valid_values_key)
        if stored is None:
            return
        body, _age_s = stored
        try:
            values = msgspec.json.decode(body, type=dict[str, bytes])
        except msgspec.DecodeError:
            self._disk_cache.report_damage(self._valid_values_key)
        else:
            await run_validators(self._settings.assume, values, current)

    def _confirmation(self) -> dict[str, object]:
        """Return the parameters that report which values are in use. A rejected value is no evidence for a rollout."""
        if self._instance is None:
            return {}
        rejected = list(self._settings.rejected)
        if sum(len(key) + 1 for key in rejected) > _REJECTED_MAX:
            # The list does not fit into the URL. With `peek`, the node takes this read as evidence for no key at all.
            return {"confirm": True, "peek": True, "rejected": None}
        return {"confirm": True, "peek": False, "rejected": rejected or None}


class FollowedSettings(Generic[T]):
    """Settings that follow a key prefix. `value` is the latest valid model."""

    def __init__(
        self, requests: Requests, kept: DiskCache, prefix: str, model: type[T], instance: str | None = None
    ) -> None:
        # The text of a registration or a function would never match a rollout. That of a UUID may.
        if (hasattr(instance, "id") or callable(instance)) and not isinstance(instance, str):
            raise TypeError(
                f"`instance` must be an instance's ID, such as `me.id`, not {type(instance).__name__}"
            )
        prefix = plain_text(prefix)
        self._settings = ValidSettings(prefix, model)
        self._watches = requests.watches
        self._clock = requests.clock
        self._created_at = requests.clock.now()
        self._has_tried_defaults = False
        self._updater = _SettingsUpdater(requests, kept, prefix, model, instance, self._settings)
        self._watch = self._updater.watch

    @property
    def value(self) -> T:
        """The latest valid model."""
        self._watches.before_use()
        state = self._watch.state
        # A watch that does not run cannot report that itself.
        if state.age > STALE_S and state.failure is None and not self._updater.is_stopped:
            is_new = self._clock.now() - self._created_at < STALE_S  # Its age is that of the disk cache.
            if not is_new:
                state.fail(_LOOP_STOPPED)
        return self._settings.value

    @value.setter
    def value(self, value: T) -> None:
        self._settings.value = value

    @property
    def age(self) -> float:
        """The seconds since a node confirmed the keys, or since the start if none has."""
        self._watches.before_use()
        return self._watch.state.age

    def watch(self) -> AsyncIterator[T]:
        """Yield `value` now and after each change, until the settings are closed. Rapid changes may be coalesced."""
        self._watches.before_use()
        return self._watch.values(lambda: self._settings.value, operator.is_)

    def on_change(self, callback: Callable[[T], object]) -> ChangeSubscription:
        """Call a function with `value` now and after each change, in a thread of its own."""
        self._watches.before_use()
        return self._watch.subscribe(lambda: self._settings.value, operator.is_, callback)

    async def begin(self, timeout_s: float) -> None:
        """Start watching, and wait for the first values. Raises InvalidSettings if a required one is missing."""
        self._updater.is_stopped = False  # Closed settings may begin again.
        if not self._has_tried_defaults:
            # The model's constructor may block, or use the synchronous client.
            await run_validators(self._build_defaults)
        self._require_open()
        if self._settings.has_value:
            self._watch.state.consequence = "The settings use their defaults."
        self._watches.start(self._watch.state, self._watch.follow)
        try:
            await self._load(timeout_s)
            self._require_open()
            self._settings.require_value()
        except BaseException:
            await self.close()
            raise

    def _require_open(self) -> None:
        if self._updater.is_stopped:
            raise RuntimeError(f"The client was closed while it loaded the {self._watch.state.subject}.")

    def _build_defaults(self) -> None:
        self._settings.update([])
        self._has_tried_defaults = True

    async def _load(self, timeout_s: float) -> None:
        """Wait for the first response. Fall back to the disk cache, then to the defaults."""
        state = self._watch.state
        try:
            await self._watch.load_current(timeout_s, is_usable=lambda: self._settings.has_value)
        except RaftregError as error:
            self._require_open()
            if not self._settings.has_value:
                raise
            state.fail(error)
        if isinstance(state.failure, Denied) and not self._settings.has_value:
            raise state.failure

    async def close(self) -> None:
        """Stop watching. `value` remains readable."""
        await self._updater.stop()


class OpenSettings:
    """The settings of one client. Each has a connection, so those of repeated `config` calls must not add up."""

    def __init__(self) -> None:
        self._settings: dict[_SettingsUpdater[Any], weakref.ref[FollowedSettings[Any]]] = {}

    async def add(self, new: FollowedSettings[Any]) -> None:
        """Add settings, and stop earlier ones with the same arguments that the program has dropped.

        Other dropped settings stay open, since they keep the disk cache current, and their validators may have effects.
        An iterator or a subscription refers to its settings, so those are not dropped.
        """
        for updater, reference in list(self._settings.items()):
            if updater.is_stopped:
                self._settings.pop(updater, None)
            elif reference() is None and updater.name == new._updater.name:
                self._settings.pop(updater, None)
                await updater.stop()
        self._settings[new._updater] = weakref.ref(new)

    async def close(self) -> None:
        """Close all settings."""
        while self._settings:
            updater, _reference = self._settings.popitem()
            await updater.stop()
