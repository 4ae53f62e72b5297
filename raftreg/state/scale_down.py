"""Accepts that silent instances were stopped on purpose, so that they no longer suspend deregistration."""

from msgspec.structs import replace

from raftreg.model import SILENT_SINCE
from raftreg.state.catalog import Catalog
from raftreg.state.changes import Changes
from raftreg.state.commands import Command, command_type
from raftreg.state.silence import LONG_AGO_MS, mark_of
from raftreg.versions import SCALE_DOWN


@command_type(51, level=SCALE_DOWN)
class SilenceAccept(Command, frozen=True):
    """Stop counting these checks as silent. Result: int, the number of their instances.

    Each is (node, check ID). One that fell silent after `until_ms` has recovered in between, and is skipped.
    """

    checks: tuple[tuple[str, str], ...]
    until_ms: int


def accept_silence(catalog: Catalog, changes: Changes, command: SilenceAccept) -> int:
    instances = set()
    for node, check_id in command.checks:
        host = catalog.host(node)
        check = None if host is None else host.checks.get(check_id)
        if host is None or check is None:
            continue
        if LONG_AGO_MS < mark_of(check, SILENT_SINCE) <= command.until_ms:
            definition = {**(check.definition or {}), SILENT_SINCE: LONG_AGO_MS}
            catalog.put_check(
                changes, host, replace(check, definition=definition, modify_index=changes.index)
            )
            instances.add((node, check.service_id))
    return len(instances)
