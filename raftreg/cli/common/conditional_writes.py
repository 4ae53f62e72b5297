"""Writes back a record that a command has read and changed, without undoing a concurrent change."""

from collections.abc import Mapping

from raftreg.cli.common.output import warn
from raftreg.cli.common.transport import Client, CommandFailed, CommandResponse

_UNSUPPORTED = "cas needs feature level"
_CONFLICT = "changed or deleted in the meantime"


def is_conflict(failed: CommandFailed) -> bool:
    return _CONFLICT in str(failed)


def put_if_unchanged(
    client: Client,
    path: str,
    body: object,
    index: int,
    parameters: Mapping[str, object] | None = None,
    headers: Mapping[str, str] | None = None,
) -> CommandResponse:
    """Raises CommandFailed unless the record still has this index. During an upgrade, it writes with a warning."""
    try:
        response = client.put(path, body, {**(parameters or {}), "cas": str(index)}, headers=headers)
    except CommandFailed as failed:
        if _UNSUPPORTED not in str(failed):
            raise
        response = client.put(path, body, parameters, headers=headers)
    # A node of release 0.3.0 ignores `cas`, so success alone does not show that it was checked.
    if "x-raftreg-cas" not in response.headers:
        warn("Saved, but the cluster cannot detect a concurrent change until its upgrade is complete.")
    return response
