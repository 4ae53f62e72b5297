"""Reads setting values from the configuration file, environment, flags and secret files, and warns about mistakes."""

import os
import stat
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, TypeVar

from raftreg.config.settings import BY_NAME, SETTINGS, Setting
from raftreg.errors import ConfigError
from raftreg.formats.addresses import Address
from raftreg.formats.text_files import read_text

T = TypeVar("T")

# --- Warnings and spelling suggestions


def _close(word: str, candidates: Iterable[str], cutoff: float) -> list[str]:
    """Return a list with the closest match, or an empty list."""
    import difflib  # imported late, since it is rarely needed

    return difflib.get_close_matches(word, list(candidates), n=1, cutoff=cutoff)


def did_you_mean(word: str, known: Sequence[str]) -> str:
    """Return an error message suffix that suggests the closest known word, or else lists them all."""
    close = _close(word, known, 0.6)
    return f': did you mean "{close[0]}"?' if close else f"; known are {', '.join(known)}"


def misspelt_variables(environ: Mapping[str, str], known: Sequence[str]) -> Iterable[str]:
    """Yield a warning for each RAFTREG_ variable that looks like a misspelling of a known one."""
    for variable in sorted(environ):
        if variable.startswith("RAFTREG_") and variable not in known:
            close = _close(variable, known, 0.8)
            if close:
                yield f"the variable {variable} is not known and was ignored: did you mean {close[0]}?"


def doubtful_peers(peers: Mapping[str, Address]) -> Iterable[str]:
    """Yield a warning if there is only one peer or an even number of them."""
    count = len(peers)
    if count == 1:
        yield (
            "peers names this node alone: nothing is replicated, no failure is tolerated, and an empty data "
            "directory creates a new cluster. To start with one node, remove peers and run `raftreg init` once."
        )
    elif count and count % 2 == 0:
        yield (
            f"peers names {count} nodes, an even number: that survives no more failures than {count - 1} "
            f"and needs one more node for a majority; use {count - 1} or {count + 1}"
        )


class GivenValue(NamedTuple):
    """An unparsed value and its source, which error messages name."""

    text: str
    source: str


def file_of(environ: Mapping[str, str]) -> Path | None:
    return Path(environ["RAFTREG_CONFIG"]) if environ.get("RAFTREG_CONFIG") else None


def given_values(
    flags: Mapping[str, str | None], environ: Mapping[str, str], file: Path | None
) -> dict[str, "GivenValue"]:
    """Return the unparsed value of each given setting, from the source with the highest precedence."""
    file = file or file_of(environ)
    given = {} if file is None else _from_file(file)
    for setting in SETTINGS:
        if setting.variable in environ:
            given[setting.name] = GivenValue(environ[setting.variable], setting.variable)
    for name, text in flags.items():
        if text is not None:
            given[name] = GivenValue(text, BY_NAME[name].flag)
    return given


class SettingValues:
    def __init__(self, given: Mapping[str, GivenValue]) -> None:
        self._given = given
        self._parsed = {setting.name: self.parse(setting, given.get(setting.name)) for setting in SETTINGS}

    @staticmethod
    def parse(setting: Setting, given: GivenValue | None) -> object:
        """Parse the given value, or else the default. Raises ConfigError, naming the source."""
        if given is None:
            return None if setting.default is None else setting.parse(setting.default)
        if not given.text:
            raise ConfigError(f"{given.source}: the value is empty")
        try:
            return setting.parse(given.text)
        except ValueError as error:
            raise ConfigError(f"{given.source}: {error}") from None

    def optional(self, name: str, kind: type[T]) -> T | None:
        """Return the value, or None if it was not given."""
        value = self._parsed[name]
        assert value is None or isinstance(value, kind)
        return value

    def get(self, name: str, kind: type[T]) -> T:
        """Return the value. Raises ConfigError if it was not given and has no default."""
        value = self.optional(name, kind)
        if value is None:
            setting = BY_NAME[name]
            raise ConfigError(
                f"{name} is missing: give {setting.flag} {setting.metavar} (or {setting.variable}, "
                f"or {name} in the configuration file)"
            )
        return value

    def is_given(self, name: str) -> bool:
        """Return whether the setting was given explicitly, even with its default value."""
        return name in self._given

    def source(self, name: str) -> str:
        """Return the source of the value, for a message."""
        given = self._given.get(name)
        return BY_NAME[name].flag if given is None else given.source


def _from_file(path: Path) -> dict[str, GivenValue]:
    try:
        text = read_text(path.expanduser())
    except (OSError, RuntimeError) as error:
        raise ConfigError(f"{path}: cannot be read: {getattr(error, 'strerror', None) or error}") from None
    except ValueError as error:
        raise ConfigError(f"{path}: {error}") from None
    import tomllib  # imported late, for a faster start without a file

    try:
        table = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{path}: is not valid TOML: {error}") from None
    given: dict[str, GivenValue] = {}
    for key, value in table.items():
        source = f"{path}: {key}"
        if key in BY_NAME and not BY_NAME[key].has_flag:
            other = f"{key}-file or {BY_NAME[key].variable}"
            raise ConfigError(f"{source}: keep the {key.rpartition('-')[2]} out of this file; give {other}")
        if key not in BY_NAME:
            raise ConfigError(f'{path}: unknown key "{key}"{did_you_mean(key, list(BY_NAME))}')
        if key != "datacenters" or value != {}:
            given[key] = GivenValue(_as_text(value, source), source)
    return given


def _as_text(value: object, source: str) -> str:
    """Format a TOML value as on the command line. The peers may be a table, the datacenters a table of lists."""
    match value:
        case bool():
            return "true" if value else "false"
        case str() | int() | float():
            return str(value)
        case dict():
            lists = {name: one if isinstance(one, list) and one else [one] for name, one in value.items()}
            return ",".join(f"{name}={address}" for name, some in lists.items() for address in some)
        case list() if all(isinstance(item, str) for item in value):
            return ",".join(value)
    raise ConfigError(f"{source}: expected a string, a number, true or false")


def warn_if_readable(what: str, path: Path, warnings: list[str]) -> None:
    """Add a warning if other users can read a file with secrets. Raises OSError."""
    mode = stat.S_IMODE(os.stat(path).st_mode)
    if mode & 0o027:  # group read is fine: Kubernetes mounts secrets that way
        warnings.append(f"the {what} {path} can be read by others (mode {mode:04o}): chmod 600 {path}")


def read_secret(
    values: SettingValues,
    name: str,
    kind: type[T],
    parse: Callable[[str], T],
    warnings: list[str],
    create_command: str,
) -> T | None:
    """Return a secret from the environment, or from the file that the setting `NAME-file` names."""
    secret = values.optional(name, kind)
    what = name.replace("-", " ")
    path = values.optional(f"{name}-file", Path)
    if path is None:
        return secret
    source = values.source(f"{name}-file")
    if secret is not None:
        raise ConfigError(f"{source}: there is {BY_NAME[name].variable} as well; keep one of them")
    try:
        text = read_text(path)
        warn_if_readable(what, path, warnings)
    except OSError as error:
        raise ConfigError(
            f"{source}: {path} cannot be read: {error.strerror} ({create_command} {path} makes one)"
        ) from None
    except ValueError as error:
        raise ConfigError(
            f"{source}: {path} {error}, or make a new {what} with {create_command.rstrip(' >')}"
        ) from None
    try:
        return parse(text)
    except ValueError as error:
        raise ConfigError(f"{source}: {path} is {error}") from None
