"""Self-checks for `raftreg doctor`: event loop lag, disk latency, resource limits and name resolution."""

import asyncio
import os
import resource
import shutil
import socket
import tempfile
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Final

from msgspec import field

from raftreg.clock import Clock
from raftreg.config import ELECTION_TIMINGS, Config
from raftreg.runtime.connection_budget import ConnectionBudget
from raftreg.runtime.request_queues import RequestQueues
from raftreg.structs import FrozenStruct

_SAMPLES: Final = 7
_SLEEP_S: Final = 0.01
_TEST_BLOCK: Final = b"\0" * 4096
_DNS_TIMEOUT_S: Final = 2.0
# A DNS query for the SOA record of consul. (RFC 1035, 4.1).
_DNS_QUERY: Final = b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x06consul\x00\x00\x06\x00\x01"


class NodeSetup(FrozenStruct, frozen=True):
    """A node's start-up configuration. `settings` holds those that should match on all nodes."""

    data_dir: Path | None = None  # None for an in-memory node
    has_cluster_key: bool = False
    election_s: float = 0.0  # minimum election timeout
    settings: Mapping[str, str] = field(default_factory=dict)
    connections: ConnectionBudget = field(default_factory=ConnectionBudget)
    queues: RequestQueues = field(default_factory=RequestQueues)


def setup_of(config: Config) -> NodeSetup:
    """Return what `raftreg doctor` compares between nodes."""
    names = ("dc", "timing", "acl", "admit", "rejoin", "register_address", "agent_view", "agent_scope")
    settings = {name.replace("_", "-"): str(getattr(config, name)) for name in names}
    percent = config.hold_removals_above
    settings["hold-removals-above"] = "off" if percent is None else f"{percent:g}%"
    settings["trusted-proxies"] = ",".join(sorted(map(str, config.trusted_proxies)))
    dns = config.dns_options
    settings |= {"dns-domain": dns.domain or "", "dns-only-passing": str(dns.only_passing).lower()}
    return NodeSetup(
        data_dir=config.data_dir,
        has_cluster_key=config.cluster_key is not None,
        election_s=ELECTION_TIMINGS[config.timing][0],
        settings=settings,
    )


def median(values: Iterable[float]) -> float:
    """Return the median of an odd number of values. Avoids the slow import of `statistics`."""
    ordered = sorted(values)
    return ordered[len(ordered) // 2]


async def lateness_s(clock: Clock) -> float:
    """Return the event loop lag: the median overshoot of a few short sleeps."""
    found = []
    for _ in range(_SAMPLES):
        due = clock.now() + _SLEEP_S
        await asyncio.sleep(_SLEEP_S)
        found.append(clock.now() - due)
    return max(0.0, median(found))


def sync_s(clock: Clock, folder: Path) -> float:
    """Return the median latency of a small write plus fsync in `folder`. Blocks; run in a thread."""
    with tempfile.TemporaryFile(dir=folder) as file:
        return median(_took_s(clock, lambda: _store(file.fileno())) for _ in range(_SAMPLES))


def _store(descriptor: int) -> None:
    os.pwrite(descriptor, _TEST_BLOCK, 0)
    os.fsync(descriptor)


def _took_s(clock: Clock, do: Callable[[], object]) -> float:
    begun = clock.now()
    do()
    return clock.now() - begun


def free_bytes(folder: Path) -> int | None:
    """Return None if the file system reports no size. Blocks; run in a thread."""
    usage = shutil.disk_usage(folder)
    return usage.free if usage.total else None


def open_files_max() -> int:
    """Return the soft limit on open file descriptors."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def resolve(clock: Clock, host: str) -> dict[str, object]:
    """Resolve `host`, and return the time taken and any error. Blocks; run in a thread."""
    begun = clock.now()
    error = None
    try:
        socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError as failure:
        error = failure.strerror or type(failure).__name__
    return {"Seconds": round(clock.now() - begun, 3), "Error": error}


def ask_dns(host: str, port: int) -> str | None:
    """Query this node's DNS port; return the error, or None on success. Blocks; run in a thread."""
    target = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
    kind = socket.AF_INET6 if ":" in target else socket.AF_INET
    with socket.socket(kind, socket.SOCK_DGRAM) as client:
        client.settimeout(_DNS_TIMEOUT_S)
        try:
            client.connect((target, port))
            client.send(_DNS_QUERY)
            client.recv(512)
        except TimeoutError:
            return f"no answer within {_DNS_TIMEOUT_S:g} s"
        except OSError as error:
            return error.strerror or type(error).__name__
    return None
