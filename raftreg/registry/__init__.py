"""The read and write paths of a node. This is the only layer that joins the state machine and consensus.

Guarantees
    * When `write` returns, the command is durable on a quorum and applied on this node. It is applied exactly once,
      because all retries use the same request ID.
    * `NoLeader` and `Overloaded` mean that nothing was applied; after `OutcomeUnknown` it may have been.
    * A removed node rejects new writes (`Removed`). Writes that it accepted earlier still complete.
    * Default and consistent reads are linearizable. Default reads assume that clock drift is within the lease margin.
    * Stale reads are served from the local state.
    * A membership change that returns is committed, and was made once, even across leader changes.
    * A blocking query returns as soon as its index exceeds the client's. Changes to other topics do not wake it.

Not guaranteed
    * Fairness between writers, or the order of concurrent writes.
    * Exactly-once delivery by `tell_leader`: a handler may see a message twice after a leader change.

Writes: batch -> consensus (local or forwarded) -> Replica.apply -> watchers and the writer's future. Reads: ReadIndex
-> wait until applied -> query the local state -> if blocking, wait for a topic and repeat. See Ongaro, "Consensus:
Bridging Theory and Practice" (2014), 6.3 (request IDs) and 6.4 (ReadIndex, leases).
"""

from raftreg.consensus import MemberChange, PeerStatus, PendingNodeStatus, Status
from raftreg.registry.interfaces import RegistryReader, RegistryWriter
from raftreg.registry.member_advice import (
    Note,
    advice_notes,
    advice_on,
    advice_on_pending_node,
    is_back,
    levels_of,
    non_member_reason,
    voter_notes,
    warnings_about,
    warnings_on,
)
from raftreg.registry.member_selection import MemberChangeRequest, is_silent
from raftreg.registry.membership import MemberChangeResult, MembersView
from raftreg.registry.read_cache import Encodings, ReadOptions, ReadResult
from raftreg.registry.registry import Registry
from raftreg.registry.replica import Replica
from raftreg.state import EVERYTHING

__all__ = [
    "EVERYTHING",
    "Encodings",
    "MemberChange",
    "MemberChangeRequest",
    "MemberChangeResult",
    "MembersView",
    "Note",
    "PeerStatus",
    "PendingNodeStatus",
    "ReadOptions",
    "ReadResult",
    "Registry",
    "RegistryReader",
    "RegistryWriter",
    "Replica",
    "Status",
    "advice_notes",
    "advice_on",
    "advice_on_pending_node",
    "is_back",
    "is_silent",
    "levels_of",
    "non_member_reason",
    "voter_notes",
    "warnings_about",
    "warnings_on",
]
