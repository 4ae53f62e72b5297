"""Starts a node. A usual command line of `raftreg agent` needs no `click` for that, which takes long to load."""

import gc
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NoReturn

from raftreg.config import load
from raftreg.config.clients import raise_open_files
from raftreg.config.settings import SETTINGS
from raftreg.errors import RaftregError

_CONFIG = "config"


def run_node(file: Path | None, flags: Mapping[str, str | None], *, in_dev: bool) -> NoReturn:
    """Run a node in this process, and exit when it stops. `flags` are texts by the names of settings."""
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # until the node takes it as a request to reload
    raise_open_files()  # Settings depend on it.
    read = partial(load, flags, dict(os.environ), file, in_dev=in_dev)
    configuration = read()
    gc.disable()  # until the node has started, because those objects stay (`raftreg.runtime.garbage`)
    # Imported here, because the other commands need neither the server nor its libraries.
    from raftreg.server import run

    sys.exit(run(configuration, read))


def read_flags(words: Sequence[str]) -> dict[str, str] | None:
    """Return the settings of a command line that only has flags of `raftreg agent`, each with its value.

    Return None for any other one, such as a wrong one, or one that asks for help.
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
    """Run the node that a command line describes. Return if that is for `click` to read or to refuse."""
    flags = read_flags(words)
    if flags is None:
        return
    file = flags.pop(_CONFIG, None)
    try:
        run_node(None if file is None else Path(file), flags, in_dev=False)
    except RaftregError as error:
        # Imported here, because a node that starts has no error to show.
        from raftreg.cli.root import show_error

        sys.exit(show_error(error))
    except KeyboardInterrupt:
        sys.exit("Aborted!")
