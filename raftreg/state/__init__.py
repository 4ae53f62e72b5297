"""The replicated state machine. It is deterministic: the same commands give the same bytes on every node.

Guarantees
    * `State.apply` returns a result for every well-typed request, and a Failed one for undecodable bytes. It uses no
      clock, no randomness, and no input but the request and the state.
    * Every command takes the next index, even one that fails or changes nothing. `create_index`, `modify_index` and the
      index of every query result are such command indexes. Two writes never share one.
    * Commands are atomic. One that is rejected or changes nothing moves no query's index and touches no topic.
    * A transaction is one command, so it is atomic and its writes share one index.
    * A request is applied once. The state stores its result by request ID and returns it for a repeated request. A
      request that is older than the stored results is rejected.
    * A session is invalidated, and its locks are released, by the same command that removes its node or one of its
      checks, or that turns such a check critical. So the holder of a lock always exists.
    * The index of a query never decreases. A deletion leaves a tombstone. When there are too many, the oldest are
      folded into a floor, the lowest index that the table reports.
    * Whenever a query's result or index changes, the command touches one of the query's topics. In two harmless cases
      the index rises silently while the result stays the same: a missing key, prefix or session has the index of the
      whole table, and a floor may rise.
    * Loading a snapshot and writing it again gives the same bytes. Replicas that applied the same entries have equal
      digests, whether they replayed the Raft log or loaded a snapshot.
Not done here
    * Validation: the state stores names and statuses that the API would reject.
    * Waiting, encoding for clients, and timers: see `raftreg.registry`, `raftreg.api` and `raftreg.duties`.

Topics
    * ("kv", key), ("session", id) and ("lock-delay", key) for one record
    * ("node", folded name) for anything on a node
    * ("service", folded name) for anything that affects its health: instances, their nodes, and the checks of both
    * ("kv-tree", prefix) and ("lock-delays", "many") instead of single records when one command changes many
    * ("nodes", ""), ("services", ""), ("checks", ""), ("sessions", ""), ("lock-delays", "") and so on for whole tables

Queries on a prefix wait on ("kv-under", prefix), which the watcher matches against ("kv", key).

The data flow: Raft log entry -> State.apply_entry -> tables -> Applied(result, topics). Queries read the tables. Start
with `commands` and `machine`; `feature` explains how further tables are added. For what indexes mean to clients, see
https://developer.hashicorp.com/consul/api-docs/features/blocking.
"""

from raftreg.state import queries
from raftreg.state.changes import EVERYTHING, Applied, Topic
from raftreg.state.configuration import ruled_writes  # registers its commands
from raftreg.state.machine import State
from raftreg.state.queries import StateQuery
from raftreg.state.query_base import QueryResult

__all__ = ["EVERYTHING", "Applied", "QueryResult", "State", "StateQuery", "Topic", "queries", "ruled_writes"]
