"""The errors of the client. Each is a record that does not change, and its text says what happened and where.

RaftregError
├── Unavailable   no node answered in time, and nothing was written
├── Unknown       no node answered in time, and the write may have happened
├── Conflict      another program changed the key first
├── NoInstance    no instance of the service is healthy
├── Busy          another program holds the lock
├── LockLost      the lock ended before its holder was done
└── Refused       the registry refuses the request as it stands (raftreg.errors); `Denied` if the token lacks a right
"""

from dataclasses import dataclass, fields
from typing import Any, Final

from raftreg.client.records import ServiceInstance
from raftreg.client.sending.tries import Try
from raftreg.errors import RaftregError

_LISTED_MAX: Final = 5


class ClientError(RaftregError):
    """The root of the client's own errors. Fields are set once; tracebacks and notes can still be added."""

    def __setattr__(self, name: str, value: object) -> None:
        if name in self.__dict__ and name in {field.name for field in fields(self)}:  # type: ignore[arg-type]
            raise AttributeError(f"{type(self).__name__} does not change: {name} is set already")
        super().__setattr__(name, value)

    def __reduce__(self) -> tuple[Any, ...]:
        """Let errors pass between processes."""
        return type(self), tuple(getattr(self, field.name) for field in fields(self))  # type: ignore[arg-type]


@dataclass(eq=False)
class Unavailable(ClientError):
    """No node answered within `timeout` seconds. If it was a write, it did not happen."""

    what: str
    timeout: float
    tries: tuple[Try, ...] = ()

    def __str__(self) -> str:
        return f"{self.what}: no node of the registry answered within {self.timeout:g} s{_listed(self.tries)}"


@dataclass(eq=False)
class Unknown(ClientError):
    """No node confirmed a write within `timeout` seconds, and at least one may have carried it out."""

    what: str
    timeout: float
    tries: tuple[Try, ...] = ()

    def __str__(self) -> str:
        return f"{self.what}: not confirmed within {self.timeout:g} s, but it may have happened{_listed(self.tries)}"


@dataclass(eq=False)
class Conflict(ClientError):
    """The key was changed after the index that the write named."""

    key: str
    cas: int

    def __str__(self) -> str:
        since = f"was changed after index {self.cas}" if self.cas else "exists already"
        return f'the key "{self.key}" {since}: read it again'


@dataclass(eq=False)
class NoInstance(ClientError):
    """No instance of the service can be used. `instances` are those that the registry has."""

    service: str
    instances: tuple[ServiceInstance, ...] = ()
    wanted: str = ""  # what was asked for beside the name

    def __str__(self) -> str:
        if not self.instances:
            return f'the registry has no service "{self.service}"'
        count = len(self.instances)
        said = f"none of {count} instances" if count > 1 else "the only instance"
        why = "".join(f"; {one.id}: {one.why}" for one in self.instances[:_LISTED_MAX])
        more = f"; and {count - _LISTED_MAX} others" if count > _LISTED_MAX else ""
        return f'{said} of "{self.service}" is healthy{self.wanted and f" and has {self.wanted}"}{why}{more}'


@dataclass(eq=False)
class Busy(ClientError):
    """Another program holds the lock."""

    key: str
    holder: str

    def __str__(self) -> str:
        return f'the lock "{self.key}" is held by {self.holder or "another program"}'


@dataclass(eq=False)
class LockLost(ClientError):
    """The lock ended before its holder was done, so another program may have it."""

    key: str

    def __str__(self) -> str:
        return f'the lock "{self.key}" is lost: it was deleted, released, or not renewed in time'


@dataclass(eq=False)
class TooOld(ClientError):
    """The registry does not remember all changes since that index: read everything again, and go on from `newest`."""

    since: int
    oldest: int
    newest: int

    def __str__(self) -> str:
        return (
            f"changes are remembered since index {self.oldest}, not since {self.since}: read everything again"
        )


def _listed(tries: tuple[Try, ...]) -> str:
    return "".join(f"; {one}" for one in tries)
