"""Benchmarks and long-running tests. `python -m bench list` names them; see README.md."""

import sys
from importlib.machinery import ModuleSpec
from importlib.util import spec_from_file_location
from pathlib import Path

RENAMED = {
    "closing": "upgrade",
    "judging": "checker",
    "turns": "event_loop",
}


class _OldNames:
    """Keeps `python -m bench.NAME` working for the renamed benchmarks."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        package, _, old = name.partition(".")
        if package != __name__ or old not in RENAMED:
            return None
        new = Path(__file__).with_name(RENAMED[old])
        return spec_from_file_location(
            name, new.with_suffix(".py") if old != "turns" else new / "__main__.py"
        )


sys.meta_path.append(_OldNames())
