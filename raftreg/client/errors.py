"""The client's exceptions. They are immutable and can be pickled.

RaftregError
├── Unavailable  no node responded in time, and nothing was written
├── Unknown      no node responded in time, and the write may have been applied
├── Conflict     a check-and-set failed; `StaleRollback` if a rollback would overwrite newer writes
├── NoInstance   the service has no healthy instance
├── Busy         another program holds the lock
├── LockLost     the lock was lost while in use
├── TooOld       the requested changes are no longer buffered
├── InvalidSettings  a required setting is missing or invalid
└── Refused      the request was rejected (raftreg.errors); `Denied` if the token lacks a permission
"""

from dataclasses import dataclass, fields
from typing import Final

from raftreg.client.failover import Try
from raftreg.client.records import ServiceInstance
from raftreg.errors import RaftregError

_LISTED_MAX: Final = 5


class ClientError(RaftregError):
    """Base class of the client's errors. Fields are read-only; tracebacks and notes can still be set."""

    def __setattr__(self, name: str, value: object) -> None:
        if name in self.__dict__ and name in {field.name for field in fields(self)}:  # type: ignore[arg-type]
            raise AttributeError(f"{type(self).__name__} does not change: {name} is set already")
        super().__setattr__(name, value)


@dataclass(eq=False)
class Unavailable(ClientError):
    """No node responded within `timeout` seconds. If the request was a write, it was not applied."""

    what: str
    timeout: float
    tries: tuple[Try, ...] = ()

    def __str__(self) -> str:
        return f"{self.what}: no registry node responded within {self.timeout:g} s{_as_suffix(self.tries)}"


@dataclass(eq=False)
class Unknown(ClientError):
    """No node confirmed a write within `timeout` seconds, but it may have been applied."""

    what: str
    timeout: float
    tries: tuple[Try, ...] = ()

    def __str__(self) -> str:
        return f"{self.what}: not confirmed within {self.timeout:g} s, but it may have happened{_as_suffix(self.tries)}"


@dataclass(eq=False)
class Conflict(ClientError):
    """A check-and-set failed: the key was modified after index `cas`."""

    key: str
    cas: int

    def __str__(self) -> str:
        since = f"was changed after index {self.cas}" if self.cas else "exists already"
        return f'the key "{self.key}" {since}: read it again'


@dataclass(eq=False)
class StaleRollback(Conflict):
    """Nothing was rolled back, because `keys` changed after the undone index `cas`, or during the rollback."""

    keys: tuple[str, ...] = ()

    def __str__(self) -> str:
        more = f" and {len(self.keys) - _LISTED_MAX} more" if len(self.keys) > _LISTED_MAX else ""
        when = f"after index {self.cas}" if self.cas else "in the meantime"
        return f'"{self.key}" was not rolled back: {", ".join(self.keys[:_LISTED_MAX])}{more} changed {when}'


@dataclass(eq=False)
class NoInstance(ClientError):
    """The service has no usable instance. `instances` lists all registered ones."""

    service: str
    instances: tuple[ServiceInstance, ...] = ()
    wanted: str = ""  # the additional filter, such as a tag

    def __str__(self) -> str:
        if not self.instances:
            return f'the registry has no service "{self.service}"'
        if isinstance(self.instances, str):  # see `_as_suffix`
            return f'"{self.service}" has no usable instance; {self.instances}'
        count = len(self.instances)
        if count > 1:
            summary = f'none of {count} instances of "{self.service}" is healthy'
            summary += f" and has {self.wanted}" if self.wanted else ""
        elif self.instances[0].healthy:
            summary = f'the only instance of "{self.service}" does not have {self.wanted}'
        else:
            summary = f'the only instance of "{self.service}" is not healthy'
        why = "".join(f"; {one.id}: {one.why}" for one in self.instances[:_LISTED_MAX])
        more = f"; and {count - _LISTED_MAX} others" if count > _LISTED_MAX else ""
        return summary + why + more


@dataclass(eq=False)
class Busy(ClientError):
    """Another program holds the lock."""

    key: str
    holder: str

    def __str__(self) -> str:
        return f'the lock "{self.key}" is held by {self.holder or "another program"}'


@dataclass(eq=False)
class LockLost(ClientError):
    """The lock was lost while in use, so another program may hold it."""

    key: str

    def __str__(self) -> str:
        return f'the lock "{self.key}" is lost: it was deleted, released, or not renewed in time'


@dataclass(eq=False)
class TooOld(ClientError):
    """The changes after `since` are no longer buffered. Read the full state again, then resume from `newest`."""

    since: int
    oldest: int
    newest: int

    def __str__(self) -> str:
        if self.oldest == self.newest:
            return (
                f"changes after index {self.since} may be missing, as after a restore, a replacement of the cluster "
                "or a change of the token's permissions: read everything again"
            )
        return (
            f"changes are remembered since index {self.oldest}, not since {self.since}: read everything again"
        )


@dataclass(eq=False)
class InvalidSettings(ClientError, TypeError):
    """The keys under `prefix` do not make a valid model. It is a TypeError, as a missing argument would be."""

    prefix: str
    model: str
    reasons: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f'the keys under "{self.prefix}" do not fit the model {self.model}: {"; ".join(self.reasons)}'


def _as_suffix(tries: tuple[Try, ...] | str) -> str:
    if isinstance(tries, str):  # Celery rebuilds an exception with the `repr` of arguments that are not JSON.
        return f"; {tries}"
    return "".join(f"; {one}" for one in tries)
