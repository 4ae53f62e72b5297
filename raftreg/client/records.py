"""Immutable records for service instances and keys."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, TypeVar, overload

T = TypeVar("T")


def plain_text(name: T) -> T | str:
    """Replace a member of `class Name(str, Enum)` with its value. JSON has that value, but an f-string has its name."""
    return str.__str__(name) if isinstance(name, str) else name


@dataclass(frozen=True, slots=True)
class ServiceInstance:
    """One instance of a service."""

    name: str
    id: str
    address: str
    port: int
    tags: tuple[str, ...] = ()
    meta: Mapping[str, str] = field(default_factory=dict, hash=False)
    weight: int = 1
    status: str = "passing"
    why: str = "passing"  # a summary of the failing checks

    def __str__(self) -> str:
        """Return host:port, with brackets around an IPv6 address."""
        return f"[{self.address}]:{self.port}" if ":" in self.address else f"{self.address}:{self.port}"

    @property
    def healthy(self) -> bool:
        """Whether all its checks pass."""
        return self.status == "passing"


@dataclass(frozen=True, slots=True)
class Instances:
    """The instances of a service. Iteration, `len` and indexing see the healthy ones."""

    service: str
    healthy: tuple[ServiceInstance, ...]
    all: tuple[ServiceInstance, ...]
    age: float  # seconds since a node last confirmed this result

    def __iter__(self) -> Iterator[ServiceInstance]:
        return iter(self.healthy)

    def __len__(self) -> int:
        return len(self.healthy)

    @overload
    def __getitem__(self, place: int) -> ServiceInstance: ...
    @overload
    def __getitem__(self, place: slice) -> tuple[ServiceInstance, ...]: ...
    def __getitem__(self, place: int | slice) -> ServiceInstance | tuple[ServiceInstance, ...]:
        return self.healthy[place]

    def __str__(self) -> str:
        """Return one line for the service, and one for each instance."""
        head = f"{self.service}: {len(self.healthy)} of {len(self.all)} healthy, {self.age:.1f} s old"
        return "\n".join([head, *(f"  {one.id} {one} {one.why}" for one in self.all)])


@dataclass(frozen=True, slots=True)
class Entry:
    """A key and its value. `deleted` is set when a watch reports a deletion."""

    key: str
    value: bytes
    modify_index: int
    create_index: int = 0
    flags: int = 0
    session: str | None = None  # the session that holds the lock on the key
    deleted: bool = False

    @property
    def text(self) -> str:
        """The value decoded as UTF-8."""
        return self.value.decode("utf-8")


@dataclass(frozen=True, slots=True)
class HistoryEntry:
    """One version of a key that has a rule."""

    key: str
    value: bytes
    index: int
    time: datetime | None  # may be unknown for a value that is older than its rule
    kind: str  # set, delete, rollback or promote
    who: str = ""
    why: str = ""
    accessor_id: str = ""  # of the writer's token
    source: str = ""  # the writer's IP address
    flags: int = 0
    deleted: bool = False

    @property
    def text(self) -> str:
        """The value decoded as UTF-8."""
        return self.value.decode("utf-8")


@dataclass(frozen=True, slots=True)
class RolledBack:
    """The result of a rollback: its index, the keys that it changed, and up to 1,000 that it left out."""

    index: int
    keys: tuple[str, ...]
    skipped: tuple[str, ...] = ()


def instances_from_rows(rows: list[dict[str, Any]]) -> tuple[ServiceInstance, ...]:
    """Convert the elements of a /v1/health/service response into instances, sorted by ID."""
    return tuple(sorted(map(_instance, rows), key=lambda one: (one.id, one.address, one.port)))


def _instance(row: dict[str, Any]) -> ServiceInstance:
    service = row["Service"]
    node = row["Node"]
    checks = row.get("Checks") or []
    statuses = {str(check["Status"]) for check in checks}
    status = next((one for one in ("critical", "warning") if one in statuses), "passing")
    weights = service.get("Weights") or {}
    return ServiceInstance(
        name=service["Service"],
        id=service["ID"],
        address=service.get("Address") or node.get("Address") or "",
        port=int(service.get("Port") or 0),
        tags=tuple(service.get("Tags") or ()),
        meta=dict(service.get("Meta") or {}),
        weight=int(weights.get("Passing", 1)),
        status=status,
        why=_failure_summary(checks),
    )


def _failure_summary(checks: list[dict[str, Any]]) -> str:
    """Summarize the failing checks in one line."""
    parts = []
    for check in checks:
        if check["Status"] != "passing":
            output = str(check.get("Output") or "").strip().partition("\n")[0][:200]
            name = check.get("Name") or check.get("CheckID")
            summary = f"{name} is {check['Status']}"
            parts.append(f"{summary} ({output})" if output else summary)
    return ", ".join(parts) or "passing"
