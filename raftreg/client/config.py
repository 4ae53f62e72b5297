"""Live settings: maps the keys under a prefix to the fields of a dataclass or pydantic model."""

import asyncio
import contextlib
import dataclasses
import inspect
import json
import logging
import types
from collections.abc import Mapping
from typing import Any, Final, Generic, TypeVar, Union, get_args, get_origin, get_type_hints

from raftreg.client.discovery import DiskCache
from raftreg.client.failover import RegistryRequest
from raftreg.client.kv import entry_of
from raftreg.client.transport import Requests, follow
from raftreg.errors import RaftregError, Refused

log = logging.getLogger("raftreg.client")

T = TypeVar("T")

_DISK_FALLBACK_S: Final = 0.5  # wait for a node this long before using the disk cache
_REJECTED_MAX: Final = 500  # characters of keys in a URL
_ABSENT: Final = object()
_BOOLEANS: Final = {
    **dict.fromkeys(("true", "1", "yes", "on"), True),
    **dict.fromkeys(("false", "0", "no", "off"), False),
}


class FollowedSettings(Generic[T]):
    """Settings that follow a key prefix. `value` is the latest valid model."""

    def __init__(
        self, requests: Requests, kept: DiskCache, prefix: str, model: type[T], instance: str | None = None
    ) -> None:
        self._requests, self._disk_cache, self._prefix, self._model = requests, kept, prefix, model
        self._instance = instance
        self._last_valid: dict[str, Any] = {}
        self._unknown_keys: set[str] = set()  # keys without a field, about which there was a warning
        self._keys: dict[str, str] = {}  # by field
        self._rejected_keys: list[str] = []  # keys whose current values are not in use
        self.value: T = model()
        self._loaded = asyncio.Event()
        self._task = asyncio.create_task(self._follow(), name=f"raftreg: {prefix}")

    async def begin(self, timeout_s: float) -> None:
        """Wait for the first response. Fall back to the disk cache, then to the defaults."""
        if self._disk_cache.is_used and not await self._wait_until_loaded(_DISK_FALLBACK_S):
            stored = await self._disk_cache.load(self._name)
            if stored is not None and not self._loaded.is_set():
                self._take(json.loads(stored[0]))
                return
        if not await self._wait_until_loaded(timeout_s):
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
        fits = sum(len(key) + 1 for key in self._rejected_keys) <= _REJECTED_MAX
        return {"confirm": True, "peek": not fits, "rejected": (fits and self._rejected_keys) or None}

    def _on_refusal(self, refusal: RaftregError) -> None:
        log.warning("%s; the settings stay as they are", refusal)
        self._loaded.set()

    def _take(self, rows: list[dict[str, Any]]) -> None:
        """Rebuild the model. An invalid key keeps its last valid value; a deleted key reverts to its default."""
        values: dict[str, Any] = {}
        keys: dict[str, str] = {}
        unknown: set[str] = set()
        self._rejected_keys = []
        for entry in map(entry_of, rows):
            name = entry.key.removeprefix(self._prefix).strip("/").replace("-", "_")
            if not name:
                continue
            if not _accepts(self._model, name):
                unknown.add(entry.key)
                continue
            keys[name] = entry.key
            try:
                values[name] = _read(self._model, name, entry.value)
            except (TypeError, ValueError) as error:
                self._reject(entry.key, _reason(error))
                if name in self._last_valid:
                    values[name] = self._last_valid[name]
        for key in sorted(unknown - self._unknown_keys):
            self._warn(key, "there is no such field")
        self._unknown_keys = unknown
        # A deletion can be rejected too, so the keys of earlier responses are needed.
        self._keys = {name: key for name, key in self._keys.items() if name in self._last_valid} | keys
        self._apply(values, self._keys)

    def _apply(self, values: dict[str, Any], keys: dict[str, str]) -> None:
        """Use the values if they are valid as a whole. Otherwise use as many of the changes as can be validated."""
        error = self._try(values)
        if error is None:
            return
        names = [*values, *(name for name in self._last_valid if name not in values)]
        changed = [name for name in names if values.get(name, _ABSENT) != self._last_valid.get(name, _ABSENT)]
        # Fields may depend on each other, so first look for a single culprit, then apply one change after another.
        for culprit in changed:
            if self._try(_with_field(values, self._last_valid, culprit)) is None:
                self._reject(keys.get(culprit, self._prefix + culprit), error)
                return
        while True:
            errors = {name: self._try(_with_field(self._last_valid, values, name)) for name in changed}
            if all(errors.values()):
                break
            changed = [name for name in changed if errors[name]]
        for name, reason in errors.items():
            self._reject(keys.get(name, self._prefix + name), reason or error)

    def _try(self, values: dict[str, Any]) -> str | None:
        """Make these the current values, or return why the model rejects them."""
        try:
            self.value, self._last_valid = self._model(**values), values
        except (TypeError, ValueError) as error:
            return _reason(error) or type(error).__name__
        return None

    def _reject(self, key: str, reason: str) -> None:
        self._rejected_keys.append(key)
        self._warn(key, reason)

    def _warn(self, key: str, reason: str) -> None:
        log.warning("%s does not fit %s: %s", key, self._model.__name__, reason)


def _with_field(values: dict[str, Any], source: dict[str, Any], name: str) -> dict[str, Any]:
    """Return the values with one field as it is in `source`, where it may be absent."""
    others = {other: value for other, value in values.items() if other != name}
    return others | {name: source[name]} if name in source else others


def _accepts(model: type[Any], name: str) -> bool:
    """Return whether the model has a field with this name or alias, or takes any name."""
    if dataclasses.is_dataclass(model):
        return any(field.name == name and field.init for field in dataclasses.fields(model))
    fields = getattr(model, "model_fields", None)
    if fields is not None:
        # pydantic ignores unknown names silently. Paths and choices of aliases are left to it.
        aliases = [field.validation_alias for field in fields.values() if field.validation_alias is not None]
        is_open = model.model_config.get("extra") == "allow" or not all(
            isinstance(one, str) for one in aliases
        )
        return is_open or name in fields or name in aliases
    parameters = inspect.signature(model).parameters
    return name in parameters or any(one.kind is one.VAR_KEYWORD for one in parameters.values())


def _read(model: type[Any], name: str, value: bytes) -> Any:
    """Convert a key's value to the type of its field. Raises ValueError if it is invalid."""
    if not dataclasses.is_dataclass(model):
        text = value.decode()
        # pydantic converts strings itself, except to lists and dicts.
        return json.loads(text) if text.lstrip()[:1] in ("[", "{") else text
    hints = get_type_hints(model)
    return value if hints[name] is bytes else _convert(value.decode(), hints[name])


def _convert(value: Any, hint: Any) -> Any:
    """Convert a string or a JSON value to the annotated type."""
    origin, arguments = get_origin(hint), get_args(hint)
    if origin in (Union, types.UnionType):
        return _convert_union(value, arguments)
    if hint is Any or (isinstance(hint, type) and type(value) is hint):
        return value
    if hint is bool and str(value).strip().lower() in _BOOLEANS:
        return _BOOLEANS[str(value).strip().lower()]
    if hint in (int, float) and isinstance(value, str | int | float) and not isinstance(value, bool):
        with contextlib.suppress(ValueError):
            return hint(value)
    if hint is type(None) and value in ("", "null", None):
        return None
    if isinstance(value, str) and (origin or hint) in (list, tuple, set, frozenset, dict):
        value = json.loads(value)
    if (origin or hint) in (list, tuple, set, frozenset) and isinstance(value, list):
        return (origin or hint)(_convert(one, arguments[0]) if arguments else one for one in value)
    if (origin or hint) is dict and isinstance(value, Mapping):
        return {key: _convert(one, arguments[1]) if arguments else one for key, one in value.items()}
    raise ValueError(f"expected {getattr(hint, '__name__', hint)}")


def _convert_union(value: Any, hints: tuple[Any, ...]) -> Any:
    """Convert to the first matching type of a union. None is tried first, and str last since it always matches."""
    for hint in sorted(hints, key=lambda one: (one is str) - (one is type(None))):
        with contextlib.suppress(ValueError):
            return _convert(value, hint)
    raise ValueError(f"expected one of {', '.join(getattr(one, '__name__', str(one)) for one in hints)}")


def _reason(error: Exception) -> str:
    """Describe a validation error without the value, which may be a secret."""
    found = error.errors() if hasattr(error, "errors") else ()
    if found:
        return "; ".join(str(one["msg"]) for one in found)
    return "it is not valid JSON" if isinstance(error, json.JSONDecodeError) else str(error)
