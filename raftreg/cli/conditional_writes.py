"""Writes back a record that a command has read and changed, without undoing a concurrent change."""

from collections.abc import Mapping

from raftreg.cli.output import warn
from raftreg.cli.transport import Client, CommandFailed, CommandResponse

_UNSUPPORTED = "cas needs feature level"
_CONFLICT = "changed or deleted in the meantime"


def is_conflict(failed: CommandFailed) -> bool:
    return _CONFLICT in str(failed)


def put_if_unchanged(
    client: Client, path: str, body: object, index: int, parameters: Mapping[str, object] | None = None
) -> CommandResponse:
    """Raises CommandFailed unless the record still has this index. During an upgrade, it writes with a warning."""
    try:
        return client.put(path, body, {**(parameters or {}), "cas": str(index)})
    except CommandFailed as failed:
        if _UNSUPPORTED not in str(failed):
            raise
    warn("The cluster cannot detect a concurrent change of this record until its upgrade is complete.")
    return client.put(path, body, parameters)
