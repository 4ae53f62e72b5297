"""Keeps the newest outputs of checks that this node received and that are not in the log.

A heartbeat that changes only the output does not go through the log. The leader keeps it, and writes it with the next
change of status or after minutes. Clients of this agent must see it at once, so this node keeps it until then.
"""

from typing import Final

from msgspec.structs import replace

from raftreg.model import Check

REMEMBERED_MAX: Final = 20_000  # outputs; beyond it the oldest are dropped, and clients see those of the log


class CheckOutputs:
    """Outputs by node and check id. Each is valid while the modify_index of its check stays the same."""

    def __init__(self) -> None:
        self._outputs: dict[tuple[str, str], tuple[int, str]] = {}

    def note(self, check: Check, output: str) -> None:
        """Keep the new output of a check that is otherwise unchanged."""
        key = (check.node, check.id)
        self._outputs.pop(key, None)
        if output == check.output or len(check.id) > 1024:  # The ID would outlive its check here.
            return
        self._outputs[key] = (check.modify_index, output)
        if len(self._outputs) > REMEMBERED_MAX:
            del self._outputs[next(iter(self._outputs))]

    def newest(self, check: Check) -> Check:
        """Return the check with the newest output that this node knows."""
        noted = self._outputs.get((check.node, check.id))
        if noted is None:
            return check
        if noted[0] != check.modify_index:
            if noted[0] < check.modify_index:  # else a large answer, begun earlier, still has the old check
                del self._outputs[(check.node, check.id)]
            return check
        return replace(check, output=noted[1])
