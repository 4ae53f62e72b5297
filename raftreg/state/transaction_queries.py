"""A query for transactions that only read."""

from raftreg.commands.transactions import TxnOperation, TxnOutcome
from raftreg.state import transactions
from raftreg.state.changes import Found, Topic
from raftreg.state.machine import State
from raftreg.structs import FrozenStruct


class TransactionRead(FrozenStruct, frozen=True):
    """The results of operations that change nothing.

    The records that they name hold names and ids only, to be hashable.
    """

    operations: tuple[TxnOperation, ...]

    def topics(self) -> tuple[Topic, ...]:
        """Return no topics, since no client waits for a transaction."""
        return ()

    def run(self, state: State) -> Found[TxnOutcome]:
        """Return the outcome. The index is that of the state."""
        assert not any(map(transactions.writes, self.operations)), "what writes goes through the log"
        return Found(state.index, transactions.read(state.core, state.index, self.operations))
