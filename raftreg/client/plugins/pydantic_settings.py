"""A source for pydantic-settings, which reads the keys under a prefix when the settings are created."""

import logging
from collections.abc import Sequence
from contextlib import nullcontext
from typing import Any

from pydantic.fields import FieldInfo
from pydantic_settings import BaseSettings, PydanticBaseSettingsSource

from raftreg.client.client import AsyncClient
from raftreg.client.configuration.model import SettingsField, SettingsModel, contains_secret, relative_key
from raftreg.client.configuration.values import untyped
from raftreg.client.core.blocking_queries import why_empty
from raftreg.client.errors import InvalidSettings
from raftreg.client.failover import RegistryRequest
from raftreg.client.keys.kv import entry_of
from raftreg.client.process.loop_thread import shared_loop_thread
from raftreg.client.records import Entry, plain_text
from raftreg.client.sync import Client

__all__ = ["RegistrySource"]

log = logging.getLogger("raftreg.client")


class RegistrySource(PydanticBaseSettingsSource):
    """Maps keys to fields as `config` does. Raises Unavailable or Denied instead of leaving the defaults in place."""

    def __init__(
        self, settings_cls: type[BaseSettings], prefix: str, *, registry: Client | None = None
    ) -> None:
        """Without `registry`, the source connects as the environment variables say, and disconnects after reading."""
        super().__init__(settings_cls)
        if not isinstance(registry, Client | None):
            raise TypeError("`registry` must be a `Client`, because pydantic-settings is synchronous")
        self._prefix = prefix
        self._registry = registry
        self._model = SettingsModel(settings_cls)

    def __call__(self) -> dict[str, Any]:
        with Client() if self._registry is None else nullcontext(self._registry) as registry:
            entries = shared_loop_thread().run(_read(registry._wrapped(), self._prefix))
        values: dict[str, Any] = {}
        for entry in entries:
            name = relative_key(entry, self._prefix)
            if not name:
                continue
            fields = self._model.find(name)
            if not fields:
                log.warning("%r does not fit %s: there is no such field", entry.key, self._model.name)
                continue
            convert = fields[-1].convert or untyped
            try:
                value = convert(entry.value)
            except ValueError as error:
                raise InvalidSettings(self._prefix, self._model.name, (f"{entry.key}: {error}",)) from None
            if contains_secret(fields[-1].hint):
                value = _masked(value)
            _insert(values, fields, value, self.current_state)
        return values

    def get_field_value(self, field: FieldInfo, field_name: str) -> tuple[Any, str, bool]:
        """Return the value, its name, and whether it still needs decoding. The base class requires this method."""
        name = self._model.find(field_name)[0].argument
        return self().get(name), name, False


def _insert(values: dict[str, Any], fields: Sequence[SettingsField], value: Any, earlier: Any) -> None:
    """Store a value in nested dictionaries, under the names that the earlier sources have used for these fields.

    pydantic-settings merges sources by name, so they could not override a value that is under another alias.
    """
    field, *inner = fields
    if not isinstance(earlier, dict):
        earlier = {}
    name = next((one for one in (*field.aliases, field.name) if one in earlier), field.argument)
    if not inner:
        values[name] = value
        return
    if not isinstance(values.get(name), dict):
        values[name] = {}
    _insert(values[name], inner, value, earlier.get(name))


async def _read(registry: AsyncClient, prefix: str) -> list[Entry]:
    """Like `kv.list`, but raise Denied if ACLs hide the prefix."""
    prefix = plain_text(prefix)
    request = RegistryRequest("GET", f"/v1/kv/{prefix}", {"recurse": True}, accept=(200, 404))
    reply = await registry._requests.send(request, registry._timeout_s)
    rows = reply.json() if reply.status == 200 else []
    if not rows and (denied := await why_empty(registry._requests, reply, f"key:read:{prefix}")):
        raise denied
    if reply.is_filtered:
        log.warning("ACLs hide some keys under %r. Give the token key:read for all of its settings.", prefix)
    return [entry_of(row) for row in rows]


class _MaskedText(str):
    def __repr__(self) -> str:
        return "'***'"


class _MaskedBytes(bytes):
    def __repr__(self) -> str:
        return "b'***'"


def _masked(value: Any) -> Any:
    """Hide a secret from pydantic's ValidationError, which quotes all input even if another field is missing."""
    if isinstance(value, dict):
        return {name: _masked(item) for name, item in value.items()}
    if isinstance(value, list):
        return [_masked(item) for item in value]
    if isinstance(value, bytes):
        return _MaskedBytes(value)
    return _MaskedText(value) if isinstance(value, str) else value
