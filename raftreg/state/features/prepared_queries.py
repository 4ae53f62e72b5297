"""Prepared queries (`/v1/query`), by ID and by the names under which clients find them."""

from collections.abc import Container, Iterable
from typing import Final

from msgspec.structs import replace

from raftreg.errors import Refused
from raftreg.model import PreparedQuery
from raftreg.state.changes import DELETE, SET, Changes, Topic, fold
from raftreg.state.commands import Command, command_type, levels_of_extra
from raftreg.state.feature import CommandHandler, Feature
from raftreg.state.query_base import FeatureQuery, QueryResult
from raftreg.state.sections import HeaderCounter, record_section
from raftreg.state.sizes import SizedDict, replacement_growth
from raftreg.versions import INSTANCES

PREPARED: Final[Topic] = ("prepared", "")


@command_type(23)
class QueryPut(Command, frozen=True):
    """Create a prepared query under the sender's ID, or with `exists` replace the one with this ID. Result: the ID.

    Rejected if the query to replace is missing, the name is taken, or the session does not exist.
    """

    query: PreparedQuery
    exists: bool = False

    def needed_levels(self) -> Iterable[tuple[str, int]]:
        return levels_of_extra(self.query.service.extra)


@command_type(24)
class QueryDelete(Command, frozen=True):
    """Delete a prepared query. Result: True. Rejected if it does not exist."""

    id: str


class PreparedTable:
    """Prepared queries by ID. `changed` is the index of the last change.

    A template's name is a prefix, so a template named "" matches every name. Other unnamed queries are found only by
    ID.
    """

    def __init__(self, changed: int = 1, queries: Iterable[PreparedQuery] = ()) -> None:
        self.changed = changed
        self.queries: SizedDict[str, PreparedQuery] = SizedDict()
        self._id_of_name: dict[str, str] = {}
        self._id_of_prefix: dict[str, str] = {}
        self._ids_of_session: dict[str, set[str]] = {}
        self.restore(queries)

    def restore(self, queries: Iterable[PreparedQuery]) -> None:
        """Add queries of a snapshot."""
        for query in queries:
            self._keep(query)

    def check_names(self) -> None:
        """Raise ValueError if two loaded queries have the same name."""
        named = sum(1 for query in self.queries.values() if query.name or query.template.type)
        if named != len(self._id_of_name.keys() | self._id_of_prefix.keys()):
            raise ValueError("two prepared queries have the same name")

    def put(self, changes: Changes, command: QueryPut, sessions: Container[str]) -> str:
        """Create or replace a query, or raise Refused. `sessions` has the ids of the existing sessions."""
        query = command.query
        old = self.queries.get(query.id)
        if command.exists and old is None:
            raise Refused(500, f"Cannot modify non-existent prepared query: '{query.id}'")
        if query.session and query.session not in sessions:
            raise Refused(500, f'invalid session "{query.session}"')
        self._refuse_taken_name(query)
        if old is not None:
            query = replace(query, create_index=old.create_index, modify_index=old.modify_index)
            if query == old:
                return query.id
            self._forget(old)
        created = changes.index if old is None else old.create_index
        self._keep(replace(query, create_index=created, modify_index=changes.index))
        self._touch(changes, SET, query)
        return query.id

    def delete(self, changes: Changes, command: QueryDelete) -> bool:
        """Delete a query. Raises Refused if it does not exist."""
        query = self.queries.get(command.id)
        if query is None:
            raise Refused(500, f"Cannot modify non-existent prepared query: '{command.id}'")
        self._forget(query)
        self._touch(changes, DELETE, query)
        return True

    def end_session(self, changes: Changes, session: str) -> None:
        """Delete the queries that are bound to a session."""
        if session not in self._ids_of_session:
            return
        for query_id in sorted(self._ids_of_session[session]):
            query = self.queries[query_id]
            self._forget(query)
            self._touch(changes, DELETE, query)

    def ordered(self) -> list[PreparedQuery]:
        """Return all queries, by id."""
        return [self.queries[query_id] for query_id in sorted(self.queries)]

    def find(self, name: str) -> PreparedQuery | None:
        """Return the query with this ID, else with this name, else the template with the longest matching prefix."""
        query = self.queries.get(name.lower())
        if query is not None:
            return query
        folded = fold(name)
        query_id = self._id_of_name.get(folded)
        if query_id is None and self._id_of_prefix:
            prefixes = (folded[:end] for end in range(len(folded), -1, -1))
            query_id = next(
                (self._id_of_prefix[part] for part in prefixes if part in self._id_of_prefix), None
            )
        return None if query_id is None else self.queries[query_id]

    def _refuse_taken_name(self, query: PreparedQuery) -> None:
        """Raise Refused if the name already resolves to another query."""
        name = fold(query.name)
        is_template = bool(query.template.type)
        if not name and not is_template:
            return
        holder = self._id_of_name.get(name) or self._id_of_prefix.get(name)
        if holder is not None and holder != query.id:
            if not name:
                raise Refused(500, "a query template with an empty name already exists")
            raise Refused(500, f"name '{query.name}' aliases an existing query name")
        if name in self.queries:
            raise Refused(500, f"name '{query.name}' aliases an existing query ID")

    def _keep(self, query: PreparedQuery) -> None:
        self.queries[query.id] = query
        if query.session:
            self._ids_of_session.setdefault(query.session, set()).add(query.id)
        if query.template.type:
            self._id_of_prefix[fold(query.name)] = query.id
        elif query.name:
            self._id_of_name[fold(query.name)] = query.id

    def _forget(self, query: PreparedQuery) -> None:
        del self.queries[query.id]
        if query.session:
            ids = self._ids_of_session[query.session]
            ids.remove(query.id)
            if not ids:
                del self._ids_of_session[query.session]
        if query.template.type:
            del self._id_of_prefix[fold(query.name)]
        elif query.name:
            del self._id_of_name[fold(query.name)]

    def _touch(self, changes: Changes, action: str, query: PreparedQuery) -> None:
        changes.records.append(("query", action, query.id, query.name))
        self.changed = changes.index
        changes.touch(PREPARED)


class PreparedQueries(FeatureQuery[PreparedTable, tuple[PreparedQuery, ...]], frozen=True):
    """All prepared queries, by id."""

    def read(self, table: PreparedTable) -> QueryResult[tuple[PreparedQuery, ...]]:
        return QueryResult(table.changed, tuple(table.ordered()))


class PreparedQueryById(FeatureQuery[PreparedTable, PreparedQuery | None], frozen=True):
    """The prepared query of that id, or None."""

    id: str

    def read(self, table: PreparedTable) -> QueryResult[PreparedQuery | None]:
        query = table.queries.get(self.id)
        return QueryResult(table.changed if query is None else query.modify_index, query)


class PreparedQueryFor(FeatureQuery[PreparedTable, PreparedQuery | None], frozen=True):
    """The prepared query that an ID or a name resolves to, or None. A template is returned unrendered."""

    id_or_name: str

    def read(self, table: PreparedTable) -> QueryResult[PreparedQuery | None]:
        return QueryResult(table.changed, table.find(self.id_or_name))


def _growth(table: PreparedTable, command: QueryPut) -> int:
    return replacement_growth(command.query, table.queries.get(command.query.id))


def _needed_levels(table: PreparedTable) -> Iterable[tuple[str, int]]:
    if any(query.service.extra for query in table.queries.values()):
        yield "nodes and prepared queries", INSTANCES


FEATURE: Final = Feature[PreparedTable](
    name="prepared",
    empty=PreparedTable,
    commands={
        QueryPut: CommandHandler(PreparedTable.put, _growth, reads=lambda core: core.sessions.sessions),
        QueryDelete: CommandHandler(PreparedTable.delete, growth=None),
    },
    topic=PREPARED,
    queries=(PreparedQueries, PreparedQueryById, PreparedQueryFor),
    sections=(record_section(17, PreparedQuery, "queries", PreparedTable.restore),),
    counters=(HeaderCounter(16, "changed"),),
    events=(("query", ("ID", "Name")),),
    after_load=PreparedTable.check_names,
    needed_levels=_needed_levels,
)
