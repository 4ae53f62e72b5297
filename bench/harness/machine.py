"""CPU, memory and disk use of processes, and scheduling delays. Linux only."""

import ctypes
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

SLEEP_S = 0.005
_LIBC = ctypes.CDLL(None)


def cpu_s(*pids: int) -> float:
    """Return the user and system CPU time of the processes together."""
    return sum(time.clock_gettime(_cpu_clock(pid)) for pid in pids)


def _cpu_clock(pid: int) -> int:
    """/proc counts CPU time in steps of 10 ms, which is too coarse for a round of one second."""
    clock = ctypes.c_int()
    if error := _LIBC.clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(error, f"{os.strerror(error)}: {pid}")
    return clock.value


def cpu_meter(pids: Sequence[int]) -> Callable[[], list[float]]:
    """Return a function that gives the CPU use of each process since this call, in percent of a core."""
    began, before = time.monotonic(), [cpu_s(pid) for pid in pids]

    def percents() -> list[float]:
        elapsed = time.monotonic() - began
        return [100 * (cpu_s(pid) - used) / elapsed for pid, used in zip(pids, before, strict=True)]

    return percents


def steal_meter(stat: Path = Path("/proc/stat")) -> Callable[[], float]:
    """Return a function that gives the percentage of all CPU time since this call that the hypervisor withheld."""

    def ticks() -> list[int]:
        return [int(word) for word in stat.read_text("ascii").split()[1:9]]

    before = ticks()

    def percent() -> float:
        passed = [now - then for now, then in zip(ticks(), before, strict=True)]
        return 100 * passed[-1] / max(1, sum(passed))

    return percent


def resident_mib(pid: int, field: str = "VmRSS") -> float:
    """The field `VmHWM` gives the peak."""
    return int(Path(f"/proc/{pid}/status").read_text("ascii").partition(f"{field}:")[2].split()[0]) / 1024


def disk_mib(folder: Path) -> float:
    total = 0
    for path in folder.rglob("*"):
        # A log segment may be deleted meanwhile.
        with suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512
    return total / (1 << 20)


@contextmanager
def scheduling_delays() -> Iterator[list[float]]:
    """Record by how many seconds a thread oversleeps during the block. This shows how busy the machine is."""
    delays, stop = [0.0], threading.Event()

    def sleep() -> None:
        before = time.monotonic()
        while not stop.wait(SLEEP_S):
            delays.append((now := time.monotonic()) - before - SLEEP_S)
            before = now

    # A daemon, because Ctrl-C can interrupt `start`, and then nothing stops the thread.
    thread = threading.Thread(target=sleep, name="scheduling delays", daemon=True)
    thread.start()
    try:
        yield delays
    finally:
        stop.set()
        thread.join()
