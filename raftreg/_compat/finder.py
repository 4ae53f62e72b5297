"""The import hook that resolves the old module paths and names in `names.txt`.

A module that exists is always loaded as it is; the table only supplies names that it lacks. The old path of a module
that simply moved yields the same module object. If names changed too, or a package is involved, it yields an alias that
forwards reads and writes, so that patches work and merged modules keep their own values for a name that both had.

An import costs one substring search in the table. Only the lines of a module whose old names are used are parsed.
"""

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

_PREFIX = "raftreg."
_HERE = os.path.dirname(__file__)
_ROOT = os.path.dirname(_HERE)

# A module, without the prefix, and a name in it.
_Place = tuple[str, str]


@cache
def _table() -> str:
    # Unlike `open`, the module's loader can read from a zip archive too.
    loader: Any = __spec__.loader
    content: bytes = loader.get_data(os.path.join(_HERE, "names.txt"))
    # Git may have checked the file out with CRLF line ends.
    return "\n" + "\n".join(content.decode().splitlines())


def _is_listed(module: str) -> bool:
    return f"\n{module} " in _table()


def _had_submodules(module: str) -> bool:
    return f"\n{module}." in _table()


def _entries(module: str) -> Iterator[list[str]]:
    """Yield the words after the module's name for each of its lines, including continuation lines."""
    for rest in _table().split(f"\n{module} ")[1:]:
        words: list[str] = []
        for number, line in enumerate(rest.split("\n")):
            if number and line[:1] not in ("", " ", "#"):
                break
            words += line.partition("#")[0].split()
        yield words


@cache
def _changes(module: str) -> tuple[list[str], dict[str, list[_Place]]]:
    """Return the modules that took over the module's contents, and the next places of its renamed names."""
    successors: list[str] = []
    renamed: dict[str, list[_Place]] = {}
    for new, *pairs in _entries(module):
        successor = module if new == "=" else new
        if successor not in (module, *successors):
            successors.append(successor)
        for pair in pairs:
            old_name, place = pair.split("=")
            other, _, name = place.rpartition(":")
            renamed.setdefault(old_name, []).append((other or successor, name))
    package, _, last = module.rpartition(".")
    if package and not successors and not _spec(module):
        successors = [f"{new}.{last}" for new in _changes(package)[0] if not new.startswith(f"{package}.")]
    return successors, renamed


def _spec(module: str) -> ModuleSpec | None:
    """Find a module of this release. A directory that a move left behind does not count."""
    spec = PathFinder.find_spec(_PREFIX + module, [os.path.join(_ROOT, *module.split(".")[:-1])])
    return spec if spec is not None and spec.origin is not None else None


def _destinations(module: str, seen: tuple[str, ...] = ()) -> list[str]:
    """Follow the moves of a module to modules that exist."""
    if _spec(module):
        return [module]
    successors = [new for new in _changes(module)[0] if new not in seen]
    return [found for new in successors for found in _destinations(new, (*seen, module))]


def _locate(module: str, name: str, seen: tuple[_Place, ...] = ()) -> tuple[ModuleType, str] | None:
    """Follow moves and renames to the module that has the name today, and the name there."""
    if (module, name) in seen:
        return None
    if _spec(module):
        loaded = import_module(_PREFIX + module)
        if name in vars(loaded) or name in getattr(loaded, "__all__", ()):
            return loaded, name
    successors, renamed = _changes(module)
    for place in renamed.get(name) or [(new, name) for new in successors]:
        if found := _locate(*place, (*seen, (module, name))):
            return found
    return None


def _missing(module: str, name: str) -> AttributeError:
    return AttributeError(f"module {_PREFIX + module!r} has no attribute {name!r}")


class _Alias(ModuleType):
    """The old path of a module or package. Its names are read and written where they are today."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        # Remembered because `unittest.mock` ends a patch by deleting the name and setting it again.
        vars(self)["_places"] = {}

    def _place(self, name: str) -> tuple[ModuleType, str]:
        places: dict[str, tuple[ModuleType, str]] = vars(self)["_places"]
        if name not in places:
            module = self.__name__.removeprefix(_PREFIX)
            found = None if name.startswith("__") else _locate(module, name)
            # A submodule of the new package need not be the one that had this name in the old package.
            if found is None or (_is_listed(f"{module}.{name}") and isinstance(getattr(*found), ModuleType)):
                raise _missing(module, name)
            places[name] = found
        return places[name]

    def __getattr__(self, name: str) -> Any:
        if name == "__all__":
            return [name for name in dir(self) if not name.startswith("_")]
        return getattr(*self._place(name))

    def __setattr__(self, name: str, value: object) -> None:
        is_submodule = value is sys.modules.get(f"{self.__name__}.{name}", self)
        if name.startswith("__") or name in vars(self) or not (name in self._places or hasattr(self, name)):
            super().__setattr__(name, value)
        elif not is_submodule:
            setattr(*self._place(name), value)

    def __delattr__(self, name: str) -> None:
        if name in vars(self):
            super().__delattr__(name)
        else:
            delattr(*self._place(name))

    def __dir__(self) -> list[str]:
        module = self.__name__.removeprefix(_PREFIX)
        names = {name for new in _destinations(module) for name in dir(import_module(_PREFIX + new))}
        return sorted(
            name for name in {*names, *_changes(module)[1]} if name != "__all__" and hasattr(self, name)
        )


class _KeepsItsNames(ModuleType):
    """A module in which the import of an old submodule must not replace a function or class of the same name."""

    def __setattr__(self, name: str, value: object) -> None:
        if name not in vars(self) or value is not sys.modules.get(f"{self.__name__}.{name}", self):
            super().__setattr__(name, value)


def _only_moved(module: str) -> str | None:
    """Return the module that can stand for an old one: no name changed on the way, and neither is a package."""
    seen = set()
    while not (spec := _spec(module)):
        successors, renamed = _changes(module)
        if len(successors) != 1 or renamed or _had_submodules(module) or module in seen:
            return None
        seen.add(module)
        module = successors[0]
    return module if spec.submodule_search_locations is None else None


class _OldPathLoader:
    """Loads a module that no longer exists."""

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return _Alias(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        package, _, last = module.__name__.rpartition(".")
        parent = sys.modules[package]
        if last in vars(parent) and type(parent) is ModuleType:
            parent.__class__ = _KeepsItsNames
        if new := _only_moved(module.__name__.removeprefix(_PREFIX)):
            sys.modules[module.__name__] = import_module(_PREFIX + new)


class _OldNamesLoader:
    """Loads a module that exists, and gives it a `__getattr__` for the names that it lost."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        self._loader.exec_module(module)
        path = module.__name__.removeprefix(_PREFIX)
        own = vars(module).get("__getattr__")

        def old_name(name: str) -> Any:
            # Python imports submodules only from what has a path.
            if name == "__path__" and _had_submodules(path):
                return []
            if own is not None:
                with suppress(AttributeError):
                    return own(name)
            # `from package import submodule` asks here before it imports the submodule.
            found = None if name.startswith("__") or _spec(f"{path}.{name}") else _locate(path, name)
            if found is None or found == (module, name):
                raise _missing(path, name)
            return getattr(*found)

        vars(module)["__getattr__"] = old_name


class _Finder:
    """The entry in `sys.meta_path`."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        module = name.removeprefix(_PREFIX)
        # Only old packages have an empty path.
        if module == name or not (_is_listed(module) or _had_submodules(module) or not path):
            return None
        if path and (spec := _spec(module)):
            if _is_listed(module) or spec.submodule_search_locations is None:
                spec.loader = _OldNamesLoader(spec.loader)  # type: ignore[assignment]
            return spec
        if _is_listed(module) or _had_submodules(module) or _destinations(module):
            return ModuleSpec(name, _OldPathLoader(), is_package=True)  # type: ignore[arg-type]
        return None


def install() -> None:
    """Make old import paths work in this process."""
    sys.meta_path.insert(0, _Finder())
