"""Finds the pairs of members that cannot connect to each other, or could not after a restart.

Replication uses only the leader's connections, and an open connection outlives a change of keys. So a cluster with such
a pair looks healthy until the next election or restart.
"""

import asyncio
import hashlib
from collections.abc import Callable, Mapping, Sequence
from itertools import combinations
from typing import Final

import msgspec

from raftreg.consensus import Consensus, Status
from raftreg.registry.member_advice import Note, down_note, non_member_reason
from raftreg.registry.member_selection import is_silent
from raftreg.structs import FrozenStruct
from raftreg.versions import MEMBER_CALLS

_CALL: Final = "member-links"
_CALL_TIMEOUT_S: Final = 1.0


class LinkReport(FrozenStruct, frozen=True):
    """What one member knows about its own connections."""

    key_digests: tuple[str, ...]  # of the cluster keys that it accepts; it authenticates with the first
    silent_voters: tuple[str, ...]  # by name

    def accepts(self, other: "LinkReport") -> bool:
        return not other.key_digests or other.key_digests[0] in self.key_digests


class MemberLinks:
    """Compares the connections and cluster keys of all members, over the Raft connections."""

    def __init__(self, consensus: Consensus, cluster_keys: Callable[[], Sequence[bytes]]) -> None:
        self._consensus = consensus
        self._cluster_keys = cluster_keys
        consensus.member_calls.serve(_CALL, self._on_call)

    async def notes(self) -> list[Note]:
        """Query the members and describe the faults. Those that do not respond within a second are left out."""
        status = self._consensus.status()
        if status.level < MEMBER_CALLS or non_member_reason(status):
            return []
        peers = [peer for peer in status.peers if peer.id != status.id and not is_silent(peer, status)]
        call = self._consensus.member_calls.call
        responses = await asyncio.gather(*(call(peer.id, _CALL, None, _CALL_TIMEOUT_S) for peer in peers))
        reports = {status.name: self._report(status)}
        for peer, response in zip(peers, responses, strict=True):
            if response is not None:
                reports[peer.name] = msgspec.convert(response, LinkReport)
        return [*_connection_notes(status, reports), *_key_notes(reports)]

    async def _on_call(self, payload: object) -> object:
        return msgspec.to_builtins(self._report(self._consensus.status()))

    def _report(self, status: Status) -> LinkReport:
        return LinkReport(
            key_digests=tuple(
                hashlib.blake2b(key, digest_size=8, person=b"member-links").hexdigest()
                for key in self._cluster_keys()
            ),
            silent_voters=tuple(peer.name for peer in status.peers if peer.voter and is_silent(peer, status)),
        )


def _connection_notes(status: Status, reports: Mapping[str, LinkReport]) -> list[Note]:
    # Without the leader's report, this node cannot tell whose fault a silence is.
    if status.leader_name not in reports:
        return []
    voters = [peer.name for peer in status.peers if peer.voter]
    down = [name for name in voters if all(name in report.silent_voters for report in reports.values())]
    # A member that is back with an empty data directory gets other advice.
    pending = {node.name.lower() for node in status.strangers}
    notes = [down_note(name) for name in down if name.lower() not in pending]
    silences = {(name, other) for name, report in reports.items() for other in report.silent_voters}
    for first, second in combinations(sorted(set(voters).difference(down)), 2):
        if (first, second) in silences or (second, first) in silences:
            text = (
                f"{first} and {second} have no connection to each other. Check the network between their Raft "
                "ports, and their cluster keys."
            )
            notes.append(Note("no-link", text, {"Names": [first, second]}))
    return notes


def _key_notes(reports: Mapping[str, LinkReport]) -> list[Note]:
    notes = []
    for first, second in combinations(sorted(reports), 2):
        if not (reports[first].accepts(reports[second]) and reports[second].accepts(reports[first])):
            text = (
                f"{first} and {second} could not reconnect, because their cluster keys do not match. Put both "
                "the old and the new key in the key file of every node before you restart any."
            )
            notes.append(Note("key-mismatch", text, {"Names": [first, second]}))
    rotating = sorted(name for name, report in reports.items() if len(report.key_digests) > 1)
    if rotating and not notes:
        text = (
            f"More than one cluster key is accepted by {', '.join(rotating)}. Finish the rotation of the key, "
            "and complete each step on all nodes before the next."
        )
        notes.append(Note("key-rotation", text, {"Names": rotating}))
    return notes
