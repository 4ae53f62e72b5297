"""Background tasks ("duties"), mostly on the leader, that turn the passage of time into commands.

Guarantees
    * A TTL check expires no earlier than its TTL after the last acknowledged heartbeat, and soon after that while the
      cluster has a leader. An election or a pause of the leader restarts every TTL.
    * A session expires no earlier than its TTL after the last acknowledged renewal, and at most a tenth of the TTL
      later while the cluster has a leader, unless its holder may be cut off (`sessions`) or its member is lost. An
      election or a pause of the leader restarts every TTL.
    * A lock delay never ends early.
    * An absent member keeps its instances and sessions for the grace period; only what runs on its machine turns
      critical. Then they move to the other members, and the instances move back when it returns (`node_health`).
    * A learner that keeps up becomes a voter, unless it is a standby.
    * Members are added, replaced or removed only if an operator enabled that, one at a time, under the same rules as
      manual changes (`autopilot`). A removed member is deregistered from the catalog.
    * A rollout advances only after one leader has watched its current step for the whole `Wait`.
    * A duty never exits on its own. It retries failures with backoff, and logs unexpected ones with a traceback.

Limits
    * If the leader dies right after removing a member, the node may stay in the catalog as failed until an operator
      calls `/v1/agent/force-leave`.
    * Health checks are not probed here: `raftreg.checks` does that.
    * Deadlines are late by the commit latency plus up to 0.1 s.

Only the leader acts for the cluster; each node maintains its own catalog record. Commands carry the modify_index of the
check that their sender saw, so that a stale command has no effect.

Data flow: topics and heartbeats -> due deadlines (pure, for a given time) -> commands -> `Registry.write`.
"""

from raftreg.duties.supervisor import Duties

__all__ = ["Duties"]
