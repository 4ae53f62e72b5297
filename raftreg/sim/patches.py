"""Monkey-patches module and class attributes for the duration of a run."""

from types import TracebackType
from typing import Any

_ABSENT = object()


class Patches:
    """A context manager that sets all attributes on entry, and restores them in reverse order."""

    def __init__(self) -> None:
        self._replacements: list[tuple[Any, str, Any]] = []
        self._originals: list[tuple[Any, str, Any]] = []

    def put(self, owner: Any, name: str, value: Any) -> None:
        """Replace an attribute within the context."""
        self._replacements.append((owner, name, value))

    def __enter__(self) -> "Patches":
        for owner, name, value in self._replacements:
            previous = vars(owner).get(name, _ABSENT) if hasattr(owner, "__dict__") else _ABSENT
            if name == "__kwdefaults__":
                previous = owner.__kwdefaults__
            self._originals.append((owner, name, previous))
            setattr(owner, name, value)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        while self._originals:
            owner, name, previous = self._originals.pop()
            if previous is _ABSENT:
                delattr(owner, name)
            else:
                setattr(owner, name, previous)
