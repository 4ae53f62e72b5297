"""Messages about checks that nodes send to the leader outside the log: heartbeats, and repeated registrations.

A heartbeat stays out of the log if it changes nothing, or only the output.
"""

from typing import Final

from raftreg.errors import Refused
from raftreg.structs import FrozenStruct

TTL_CALL: Final = "ttl"
AGAIN_CALL: Final = "again"  # from the level `versions.INSTANCES` on


def no_ttl(check_id: str) -> Refused:
    """Return Consul's refusal of a heartbeat for a check that has no TTL or does not exist."""
    return Refused(500, f'CheckID "{check_id}" does not have associated TTL')


class Heartbeat(FrozenStruct, frozen=True):
    """A client repeated the status of a TTL check."""

    node: str
    check_id: str
    status: str
    output: str
    # Identifies the check if the sender's state is outdated. 0 below the level `versions.HOSTS`.
    create_index: int = 0

    def payload(self) -> list[str]:
        """Return the message to the leader."""
        fields = [self.node, self.check_id, self.status, self.output]
        return [*fields, str(self.create_index)] if self.create_index else fields

    @classmethod
    def parse(cls, payload: object) -> "Heartbeat":
        """Parse a message. Raises Refused (500) for anything else."""
        match payload:
            case [str(node), str(check_id), str(status), str(output)]:
                return cls(node, check_id, status, output)
            case [str(node), str(check_id), str(status), str(output), str(index)] if index.isdecimal():
                return cls(node, check_id, status, output, int(index))
        raise Refused(500, "a heartbeat between nodes is malformed")


def checks_again(payload: object) -> list[tuple[str, str]]:
    """Return the checks of a message, as (node, id). Raises Refused (500) for anything else."""
    checks = []
    for row in payload if isinstance(payload, list) else (payload,):
        match row:
            case [str(node), str(check_id)]:
                checks.append((node, check_id))
            case _:
                raise Refused(500, "a registration that came again is told in a malformed message")
    return checks
