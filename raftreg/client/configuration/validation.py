"""Keeps a model valid while its keys change: an invalid value is reported, and the last valid one stays in use."""

import json
import logging
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final, Generic, TypeVar

from raftreg.client.configuration.model import (
    FieldPath,
    MissingFields,
    SettingsField,
    SettingsModel,
    contains_secret,
    pydantic_errors,
    relative_key,
    unsupported_type_text,
)
from raftreg.client.configuration.values import untyped
from raftreg.client.errors import InvalidSettings
from raftreg.client.records import Entry

log = logging.getLogger("raftreg.client")

T = TypeVar("T")

# The application's validation may raise anything. SystemExit would stop the event loop, and all watches with it.
_VALIDATION_ERRORS: Final = (Exception, SystemExit)


@dataclass(frozen=True, repr=False)
class _Setting:
    """A key whose value has the type of its field."""

    key: str
    stored: bytes
    value: Any = field(compare=False)
    fields: tuple[SettingsField, ...] = field(compare=False)  # its folders, then its own field


_Settings = dict[FieldPath, _Setting]


class ValidSettings(Generic[T]):
    """The latest valid model for the keys under a prefix."""

    value: T  # exists once `has_value` is true

    def __init__(self, prefix: str, model: type[T]) -> None:
        """Raises TypeError if the model is not supported."""
        self._prefix = prefix
        self._model = SettingsModel(model)
        self._in_use: _Settings = {}
        self._reported: set[tuple[str, bytes | None]] = set()  # keys and values that were logged
        self._unsupported: list[str] = []  # keys whose fields have a type that cannot be converted
        self.rejected: dict[str, str] = {}  # the keys whose current values are not in use, with the reasons
        self.has_value = False  # false while required fields lack a valid value
        self._why_no_value = ""

    @property
    def in_use(self) -> dict[str, bytes]:
        """The stored values from which `value` was built, by key."""
        return {setting.key: setting.stored for setting in self._in_use.values()}

    def require_value(self) -> None:
        """Raise InvalidSettings if a program must not start with the keys that it has."""
        if self.has_value and not self._unsupported:
            return
        reasons = [f"{key}: {reason}" for key, reason in self.rejected.items()]
        if not self.has_value and self._why_no_value:
            reasons.append(self._why_no_value)
        raise InvalidSettings(self._prefix, self._model.name, tuple(reasons))

    def assume(self, values: dict[str, bytes], current: Iterable[Entry]) -> None:
        """Begin with an earlier program's `in_use` as the last valid values, if they suit this model."""
        earlier = self._convert_all(values)
        if self._try(earlier) is not None:
            # This release of the program may require more keys, or have another type for one.
            self._try(self._convert_all({entry.key: entry.value for entry in current}) | earlier)

    def _convert_all(self, values: dict[str, bytes]) -> _Settings:
        settings: _Settings = {}
        for key, stored in values.items():
            if fields := self._model.find(relative_key(Entry(key, stored, modify_index=0), self._prefix)):
                settings |= self._convert(key, stored, fields)
        return settings

    def update(self, entries: Iterable[Entry]) -> bool:
        """Rebuild the model from all keys under the prefix, and return whether `value` changed.

        An invalid key keeps its last valid value, and a deleted key reverts to its default if it has one.
        """
        previous = self._in_use
        stored: dict[str, bytes] = {}
        self.rejected = {}
        self._unsupported = []
        settings: _Settings = {}
        unused: dict[str, str] = {}  # the keys that have no effect, with the reasons
        for entry in entries:
            name = relative_key(entry, self._prefix)
            if not name:
                continue
            stored[entry.key] = entry.value
            fields = self._model.find(name)
            if not fields:
                unused[entry.key] = "there is no such field"
                continue
            for path, setting in self._convert(entry.key, entry.value, fields).items():
                # Two keys, such as `dry-run` and `dry_run`, may name one field. The later valid one is used.
                earlier = settings.get(path)
                is_from_this_key = setting.key == entry.key  # Otherwise this key is invalid.
                if earlier is None:
                    settings[path] = setting
                elif is_from_this_key:
                    settings[path] = setting
                    if earlier.key != entry.key:
                        unused[earlier.key] = f"the key {entry.key!r} sets the same field"
        if settings != previous or not self.has_value:
            self._apply(settings)
        self._report(unused, stored)
        return self._in_use != previous

    def _convert(self, key: str, stored: bytes, fields: tuple[SettingsField, ...]) -> _Settings:
        """Return the setting for a key. If it has the wrong type, return the one in use, if any."""
        path = tuple(one.argument for one in fields)
        in_use = self._in_use.get(path)
        if in_use is not None and in_use.key == key and in_use.stored == stored:
            return {path: in_use}  # A large value is not converted again whenever another key changes.
        convert = fields[-1].convert
        if convert is None:
            self._unsupported.append(key)
            self.rejected[key] = unsupported_type_text(fields[-1])
            return {}
        try:
            return {path: _Setting(key, stored, convert(stored), fields)}
        except _VALIDATION_ERRORS as error:  # A nested model has its own validation.
            self.rejected[key] = _reason(error, [_Setting(key, stored, None, fields)])
            return _with_setting({}, self._in_use, path)

    def _apply(self, settings: _Settings) -> None:
        """Use the settings if they are valid as a whole. Otherwise use as many of the changes as are valid."""
        error = self._try(settings)
        if error is None:
            return
        old_and_new = self._in_use | settings
        changed = [path for path in old_and_new if settings.get(path) != self._in_use.get(path)]
        # Fields may depend on each other, so first look for a single culprit.
        for culprit in changed:
            if self._try(_with_setting(settings, self._in_use, culprit)) is None:
                self.rejected[old_and_new[culprit].key] = error
                return
        if not self.has_value:
            # There is no valid model to change yet, so begin with one that has only the required fields.
            required = {
                path: setting
                for path, setting in settings.items()
                if all(one.is_required for one in setting.fields)
            }
            if self._try(required) is not None:
                self._why_no_value = error
                return
        # The required fields of an optional folder are valid only together.
        for folder in dict.fromkeys(path[0] for path in changed if len(path) > 1):
            outside = {path: setting for path, setting in self._in_use.items() if path[0] != folder}
            inside = {path: setting for path, setting in settings.items() if path[0] == folder}
            self._try(outside | inside)
        # Apply one change after another, until none of the remaining ones is valid.
        while True:
            outcomes = {path: self._try(_with_setting(self._in_use, settings, path)) for path in changed}
            errors = {path: reason for path, reason in outcomes.items() if reason is not None}
            if len(errors) == len(changed):
                break
            changed = list(errors)
        for path, reason in errors.items():
            self.rejected[old_and_new[path].key] = reason

    def _try(self, settings: _Settings) -> str | None:
        """Put these settings in use, or return why the model rejects them."""
        try:
            value = self._model.build({path: setting.value for path, setting in settings.items()})
        except MissingFields as missing:
            folder = self._prefix.removesuffix("/") + "/" if self._prefix else ""
            keys = ", ".join(folder + "/".join(path) for path in missing.paths)
            return f"a valid value is required for {keys}"
        except _VALIDATION_ERRORS as error:
            return _reason(error, settings.values())
        if settings != self._in_use or not self.has_value:
            self.value = value
            self._in_use = settings
            self.has_value = True
        return None

    def _report(self, unused: dict[str, str], stored: dict[str, bytes]) -> None:
        """Log each unused key and each rejected value once."""
        problems = {(key, stored.get(key)): reason for key, reason in self.rejected.items()}
        problems |= {(key, None): reason for key, reason in unused.items()}
        for (key, content), reason in problems.items():
            if (key, content) not in self._reported:
                name = key if key.isprintable() else repr(key)
                log.warning("%s does not fit %s: %s", name, self._model.name, reason)
        self._reported = set(problems)


def _with_setting(settings: _Settings, source: _Settings, path: FieldPath) -> _Settings:
    """Return the settings with one of them as it is in `source`, where it may be absent."""
    others = {other: setting for other, setting in settings.items() if other != path}
    return others | {path: source[path]} if path in source else others


def _reason(error: BaseException, settings: Iterable[_Setting]) -> str:
    """Describe a validation error. The application's validators may quote a secret, so those are masked."""
    # The text of pydantic's error quotes the whole input. Its details do not.
    details = [
        f"{'/'.join(map(str, one['loc']))}: {one['msg']}".removeprefix(": ") for one in pydantic_errors(error)
    ]
    reason = "; ".join(details) or str(error) or type(error).__name__
    for setting in settings:
        if contains_secret(setting.fields[-1].hint):
            # Longest first, or masking a part of a secret would leave the rest of it visible.
            for spelling in sorted(filter(None, _spellings(setting.stored)), key=len, reverse=True):
                reason = reason.replace(spelling, "***")
    return reason


def _spellings(stored: bytes) -> Iterator[str]:
    """Yield the ways in which a message may quote a value, or a string inside a JSON value."""
    yield _without_quotes(repr(stored.strip()).removeprefix("b"))
    text = stored.decode("utf-8-sig", "replace")
    remaining = [text, untyped(text.encode())]
    while remaining:
        value = remaining.pop()
        if isinstance(value, dict):
            remaining += value.values()
        elif isinstance(value, list):
            remaining += value
        elif isinstance(value, str):
            value = value.strip()
            yield value
            yield _without_quotes(repr(value))
            yield _without_quotes(json.dumps(value))


def _without_quotes(literal: str) -> str:
    return literal[1:-1]
