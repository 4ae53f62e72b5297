"""The options of a run: workloads, faults, the cluster, and durations."""

from dataclasses import dataclass, field
from pathlib import Path

from raftreg.errors import RaftregError
from raftreg.formats.addresses import Address, HttpsAddress, parse_address
from raftreg.tls.client import ClientTls

WORKLOADS = ("registers", "set", "bank", "locks", "services")
# Against an existing cluster `tokens` runs only if named: it creates ACL objects outside the run's prefix.
ALL_WORKLOADS = (*WORKLOADS, "tokens")
_PORTS = {"http": 80, "https": 443}  # by scheme
NODE_COUNTS = (3, 5)
FAULT_DRIVERS = ("pids", "systemd", "docker", "kubectl")  # fault drivers for an existing cluster
FAULTS = {
    "kill": "kill -9 of the leader, of another node, or of a minority",
    "stop": "SIGTERM, as in a rolling upgrade",
    "pause": "SIGSTOP, like a long GC or VM pause",
    "partition": "one node isolated, minority and majority, a bridge, a ring, or all isolated",
    "one-way": "a node can send but not receive, or the reverse",
    "slow": "5 to 60 ms of delay on the links of a node",
    "restart-all": "kill -9 of all nodes at once",
    "wipe": "kill -9 and disk loss; the node rejoins empty",
    "remove": "a member, possibly the leader, is removed and rejoins empty",
    "add": "a temporary extra member",
    "replace": "a spare node replaces a member, which then rejoins empty",
    "disk-full": "the files of a node cannot grow (RLIMIT_FSIZE)",
}


class ConflictingOptions(RaftregError):
    """The options contradict each other."""


class CannotVerify(RaftregError):
    """The run cannot take place, because the cluster is unreachable or a node does not start."""


@dataclass(frozen=True, slots=True)
class VerifyOptions:
    """The options of one run. `faults` and `workloads` are names, in the order of their tables."""

    seconds: float = 30.0
    seed: int = 1
    nodes: int = 3  # size of the cluster to start, if `urls` is empty
    urls: dict[str, Address] = field(default_factory=dict)  # of an existing cluster, by node
    faults: tuple[str, ...] = ()
    workloads: tuple[str, ...] = WORKLOADS
    clients: int = 15  # over all workloads
    rate: float = 600.0  # maximum total requests per second
    timeout_s: float = 3.0  # per request
    settle_s: float = 30.0  # time allowed for the replicas to converge
    report: Path | None = None
    data: Path | None = None  # parent directory for the data of a temporary cluster
    keep: bool = False  # keep data and logs, or the keys in an existing cluster
    token: str = field(default="", repr=False)  # sent with every request
    tls: ClientTls | None = None  # for nodes that speak HTTPS
    waits_for_recovery: bool = False  # before each fault, even if some kinds then get no time
    stale_rate: float = 0.0  # extra ?stale reads per second on each node, to measure their age


def parse_urls(text: str) -> dict[str, Address]:
    """Parse `http://10.0.0.1:8500,http://10.0.0.2:8500`. Each URL may be named, as in `a=http://...`.

    Unnamed nodes are called n1, n2 and so on. Raises ValueError with a message for the user.
    """
    found: dict[str, Address] = {}
    for number, part in enumerate(text.split(","), 1):
        name, equals, url = part.strip().partition("=")
        if not equals:
            url = name
            name = f"n{number}"
        scheme, separator, rest = url.rpartition("://")
        if separator and scheme not in _PORTS:
            raise ValueError(f'"{url}": only http:// and https:// are supported')
        if not name or name in found:
            raise ValueError(f'"{part}": each node needs a unique name')
        rest = rest.rstrip("/")
        address = parse_address(
            rest if ":" in rest.rpartition("]")[2] else f"{rest}:{_PORTS[scheme or 'http']}"
        )
        found[name] = HttpsAddress(*address) if scheme == "https" else address
    return found


def parse_pairs(text: str, what: str) -> dict[str, str]:
    """Parse `n1=x,n2=y` into values by node. Raises ValueError with a message for the user."""
    found = {}
    for part in text.split(","):
        name, equals, value = part.strip().partition("=")
        if not name or not equals or not value:
            raise ValueError(f'"{part}": write NODE={what}, separated by commas')
        found[name] = value
    return found
