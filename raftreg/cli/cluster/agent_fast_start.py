"""Starts a node. Simple `raftreg agent` command lines are parsed without click, which is slow to import."""

import gc
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import NoReturn

from raftreg.config import load
from raftreg.config.client_limits import raise_open_files
from raftreg.config.settings import SETTINGS
from raftreg.errors import RaftregError

_CONFIG = "config"
_CA_FILE_VARIABLE = "SSL_CERT_FILE"  # OpenSSL reads the system's CA certificates from this file


def run_node(file: Path | None, flags: Mapping[str, str | None], *, in_dev: bool) -> NoReturn:
    """Run a node in this process, and exit when it stops. `flags` maps setting names to unparsed values."""
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # until the node installs its reload handler
    raise_open_files()  # Some defaults depend on this limit.
    read = partial(load, flags, dict(os.environ), file, in_dev=in_dev)
    configuration = read()
    gc.disable()  # until startup completes, because startup objects are long-lived
    _import_aiohttp()
    if configuration.data_dir is not None:
        _import_pysyncobj()
    # Imported here, because the other commands need neither the server nor its libraries.
    from raftreg.server.node import run

    sys.exit(run(configuration, read))


# These two run only in a process of `raftreg agent` or `raftreg dev`. A program that embeds a node may use the
# libraries itself, so it gets them unchanged.


def _import_aiohttp() -> None:
    """Import aiohttp without the system's CA certificates, which it would parse twice for its default contexts.

    A node never uses those contexts: each of its HTTPS clients builds its own when it needs one.
    """
    configured = os.environ.get(_CA_FILE_VARIABLE)
    os.environ[_CA_FILE_VARIABLE] = os.devnull
    try:
        import_module("aiohttp")
    finally:
        if configured is None:
            del os.environ[_CA_FILE_VARIABLE]
        else:
            os.environ[_CA_FILE_VARIABLE] = configured


def _import_pysyncobj() -> None:
    """Import pysyncobj without `cryptography`. That is optional, for a kind of encryption that a node does not use."""
    if "cryptography" in sys.modules:
        return
    # None makes an import fail.
    sys.modules["cryptography"] = None  # type: ignore[assignment]
    try:
        import_module("pysyncobj")
    finally:
        del sys.modules["cryptography"]


def read_flags(words: Sequence[str]) -> dict[str, str] | None:
    """Parse a command line that has only `--flag value` options of `raftreg agent`.

    Return None for anything else, such as --help or an invalid flag.
    """
    names = {setting.flag: setting.name for setting in SETTINGS if setting.has_flag and not setting.is_switch}
    names[f"--{_CONFIG}"] = _CONFIG
    found = {}
    rest = iter(words)
    for word in rest:
        flag, has_value, value = word.partition("=")
        if not has_value:
            value = next(rest, "-")
        if flag not in names or value.startswith("-"):
            return None
        found[names[flag]] = value
    return found


def run_agent(words: Sequence[str]) -> None:
    """Run a node without click. Returns only if click has to parse the command line."""
    flags = read_flags(words)
    if flags is None:
        return
    file = flags.pop(_CONFIG, None)
    try:
        run_node(None if file is None else Path(file), flags, in_dev=False)
    except RaftregError as error:
        # Imported late, because it loads click.
        from raftreg.cli.root import show_error

        sys.exit(show_error(error))
    except KeyboardInterrupt:
        sys.exit("Aborted!")
