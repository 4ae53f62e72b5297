"""Reports the outages of long-running commands, by the same rule as the client library."""

from typing import Final

from raftreg.cli.common import output
from raftreg.cli.common.transport import Forbidden, NotServing, Unreachable
from raftreg.client.supervision import WatchState
from raftreg.clock import SystemClock
from raftreg.errors import Denied

# Allows one retry, which succeeds if the token was only rotated.
_DENIAL_GRACE_S: Final = 0.4


class CommandWatchState(WatchState):
    """Writes to standard error, and knows the remedies for the errors of the command line's client."""

    def __init__(self, subject: str) -> None:
        super().__init__(subject, SystemClock(), warn=output.warn, inform=output.warn)

    def fail(self, cause: Exception | str, *, grace_s: float = 0.0) -> None:
        if isinstance(cause, Forbidden):
            super().fail(Denied("", text=str(cause)), grace_s=max(grace_s, _DENIAL_GRACE_S))
        elif isinstance(cause, Unreachable | NotServing):
            # One outage alternates between these two types, and must be reported once.
            text = f"{str(cause).rstrip('.')}. If this lasts, run `raftreg doctor`."
            super().fail(text, grace_s=grace_s)
        else:
            super().fail(cause, grace_s=grace_s)
