"""A shell script that starts another program, for tests of signals to process groups."""

from contextlib import suppress
from pathlib import Path

from tests.e2e.cluster import wait_until


def script_with_child(folder: Path, first: str = "true") -> tuple[str, ...]:
    """Return the command. The child runs `first`, writes its PID into the folder, and sleeps."""
    (folder / "child.sh").write_text(f"{first}; echo $$ >{folder}/pid; exec sleep 60\n")
    return "sh", "-c", f"sh {folder}/child.sh; echo finished"


def started_child(folder: Path) -> int:
    """Wait for the child, and return its PID."""
    file = folder / "pid"
    return int(wait_until("the child", lambda: (file.exists() and file.read_text()) or None))


def is_running(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        return "State:\tZ" not in Path(f"/proc/{pid}/status").read_text(encoding="utf-8")
    except (FileNotFoundError, ProcessLookupError):
        return False


def children(pid: int) -> list[int]:
    """Return the processes that the main thread has started or inherited, except watchdogs (Linux)."""
    found = []
    with suppress(FileNotFoundError, ProcessLookupError):
        for child in Path(f"/proc/{pid}/task/{pid}/children").read_text(encoding="ascii").split():
            with suppress(FileNotFoundError, ProcessLookupError):
                if b"watchdog.py" not in Path(f"/proc/{child}/cmdline").read_bytes():
                    found.append(int(child))
    return found
