"""The errors of raftreg, grouped by what the caller may conclude.

    RaftregError
    ├── Refused                 the request is rejected; carries the HTTP status and message
    │   └── Denied              the token lacks a permission
    ├── NotApplied              definite failure: nothing changed, so a retry is safe
    │   ├── NoLeader            no leader is known, or none confirmed its leadership in time
    │   │   └── Removed         this node was removed from its cluster; use another node
    │   ├── NotLeader           this node is not the leader; use another node
    │   │   └── HandingOver     this leader is transferring leadership; retry on its successor
    │   └── Overloaded          too many commands or bytes in flight; retry after `retry_after_s`
    ├── OutcomeUnknown          indefinite failure: the write may or may not have been applied
    └── StartRefused            an operator must intervene: one-line message, exit code 1
        ├── ConfigError         a setting is missing, unknown or malformed
        ├── StartDelayed        the cause may pass by itself, such as a full disk: exit code 75
        ├── NewerFormat         a newer release wrote this entry, file or message
        ├── Halted              the node stays out of its cluster, because it has seen two histories
        └── Damaged             a file is corrupt; names the file, the offset and the remedy
    Fatal (BaseException)       the process must stop now; only the event loop's supervisor may catch it
    └── Diverged                evidence of two histories; the node records it, and exits with Halted

The split into definite and indefinite failures follows Jepsen's Maelstrom protocol
(https://github.com/jepsen-io/maelstrom, doc/protocol.md, "Errors").
"""

__all__ = [
    "ConfigError",
    "Damaged",
    "Denied",
    "Fatal",
    "HandingOver",
    "NewerFormat",
    "NoLeader",
    "NotApplied",
    "NotLeader",
    "OutcomeUnknown",
    "Overloaded",
    "RaftregError",
    "Refused",
    "Removed",
    "StartRefused",
]


class RaftregError(Exception):
    """Base class of all expected errors."""

    def __reduce__(self) -> tuple[object, ...]:
        """Unpickle without calling the constructor, whose parameters differ from `args` in subclasses."""
        return _new_error, (type(self), self.args), self.__dict__


def _new_error(kind: type[RaftregError], arguments: tuple[object, ...]) -> RaftregError:
    return kind.__new__(kind, *arguments)


class Refused(RaftregError):
    """This node or the state machine rejected the request. `status` and `text` form the HTTP response."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status
        self.text = text


class Denied(Refused):
    """The request's token lacks a permission.

    `missing` has the form `key:write "app/x"`; `named` has the form that the agent endpoints report. `operations` lists
    the positions of the denied operations of a transaction.
    """

    def __init__(
        self,
        missing: str,
        named: str = "",
        operations: tuple[int, ...] = (),
        *,
        status: int = 403,
        text: str = "",
    ) -> None:
        super().__init__(status, text or "Permission denied")
        self.missing = missing
        self.named = named
        self.operations = operations


class NotApplied(RaftregError):
    """Definite failure: the request changed nothing, and a retry is safe."""


class NoLeader(NotApplied):
    """No leader is known, or none confirmed its leadership in time."""


class Removed(NoLeader):
    """This node was removed from its cluster and accepts no more requests. The text is for clients."""


class NotLeader(NotApplied):
    """This node is not the leader. Nothing was appended to its Raft log."""


class HandingOver(NotLeader):
    """The request needs a different leader, so this one is transferring leadership. Nothing else was done."""


class Overloaded(NotApplied):
    """Too many commands or bytes are in flight. `retry_after_s` is a hint in seconds."""

    def __init__(self, text: str, retry_after_s: float = 1.0) -> None:
        super().__init__(text)
        self.retry_after_s = retry_after_s


class OutcomeUnknown(RaftregError):
    """Indefinite failure: the write may have happened, or may still happen."""


class StartRefused(RaftregError):
    """The node cannot start or continue until an operator intervenes. The one-line message says how."""


class ConfigError(StartRefused):
    """A setting is missing, unknown or malformed."""


class StartDelayed(StartRefused):
    """The cause may pass without a change to this node, so a supervisor should start it again."""


class NewerFormat(StartRefused):
    """A newer release wrote this entry, file or message. It must never be skipped; the node needs an upgrade."""


class Halted(StartRefused):
    """The node has evidence of two histories. It keeps its data, and does not serve until an operator has chosen."""


class Damaged(StartRefused):
    """A file on disk is corrupt and must not be repaired silently."""

    def __init__(self, path: str, offset: int, what: str, remedy: str) -> None:
        super().__init__(f"{path}: {what} at offset {offset}. {remedy}")
        self.path = path
        self.offset = offset
        self.what = what


class Fatal(BaseException):
    """Fail-stop: continuing could break a guarantee, e.g. after a failed fsync or a violated invariant."""


class Diverged(Fatal):
    """This node and others have different histories. The message gives the evidence and the remedy."""


def copy_error(error: BaseException) -> BaseException:
    """Return a copy of the error. One instance that many tasks raise would collect the traceback of each."""
    copy = type(error).__new__(type(error), *error.args)
    copy.__dict__.update(error.__dict__)
    return copy
