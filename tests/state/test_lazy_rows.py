"""Catalog rows are built lazily, from the records at the time of the query."""

import random
import sys

import pytest

from raftreg.model import Check, Node, Service
from raftreg.state import State, StateQuery, catalog
from raftreg.state.commands import Command, Deregister, KVSet, Register, WriteRequest
from raftreg.state.queries import (
    AllInstances,
    ConnectHealth,
    ConnectNodes,
    MeshedAt,
    NodeChecks,
    ServiceChecks,
    ServiceHealth,
    ServiceNodes,
    ServiceReasons,
    ServiceTags,
    StateChecks,
)

ROWS = (
    AllInstances(),
    ConnectHealth("web"),
    ConnectNodes("web"),
    NodeChecks("n1"),
    ServiceChecks("web"),
    ServiceHealth("web"),
    ServiceNodes("web"),
    ServiceReasons("web"),
    StateChecks("any"),
    StateChecks("passing"),
)


def apply(state: State, command: Command) -> None:
    state.apply(WriteRequest(b"%d" % state.index, 0, command))


def register(
    state: State, node: str, name: str, *checks: str, status: str = "passing", **fields: object
) -> None:
    """Register a service of that id and name with its checks; without a name, checks of the node."""
    service = Service(node=node, id=name, name=name.partition("-")[0], **fields) if name else None
    made = (Check(node=node, id=one, name="up", status=status, service_id=name) for one in checks)
    apply(state, Register(node, Node(name=node, id="", address="10.0.0.1"), service, tuple(made)))


def filled() -> State:
    state = State()
    for node in ("n2", "n1"):
        register(state, node, "", f"{node}-disk", f"{node}-cpu")
        for number in (2, 1):
            native = {"Connect": {"Native": True}}
            register(state, node, f"web-{number}", f"{node}-{number}-b", f"{node}-{number}-a", extra=native)
    return state


@pytest.fixture(params=[catalog._EAGER_ROWS_MAX, 0], ids=["few", "many"], autouse=True)
def few(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Small results are built eagerly, larger ones lazily."""
    monkeypatch.setattr(catalog, "_EAGER_ROWS_MAX", request.param)


@pytest.mark.parametrize("query", ROWS, ids=str)
def test_result_is_unaffected_by_later_changes(query: StateQuery[object]) -> None:
    state, other = filled(), filled()
    found, expected = query.run(state), tuple(query.run(other).value)
    for node in ("n1", "n2"):
        register(state, node, "", f"{node}-disk", status="critical")
        register(state, node, "web-1", f"{node}-1-a", status="critical", port=1)
        register(state, node, "web-3", f"{node}-3")
    apply(state, Deregister("n1"))
    assert (True, len(expected)) == (bool(expected), len(found.value))
    assert expected == tuple(found.value) == tuple(found.value)
    assert found.value == expected
    assert expected[-1] == found.value[-1]


def test_instances_are_sorted_and_include_node_and_service_checks() -> None:
    rows = [
        (node.name, service.id, [check.id for check in checks])
        for node, service, checks in ServiceHealth("WEB").run(filled()).value
    ]
    assert [
        (node, f"web-{number}", [f"{node}-cpu", f"{node}-disk", f"{node}-{number}-a", f"{node}-{number}-b"])
        for node in ("n1", "n2")
        for number in (1, 2)
    ] == rows


def test_checks_are_sorted_by_id() -> None:
    state = State()
    for check_id, status in (("b", "passing"), ("c", "passing"), ("a", "critical"), ("b", "critical")):
        register(state, "n1", "", check_id, status=status)
    apply(state, Deregister("n1", check_id="c"))
    assert ["a", "b"] == [check.id for _, check in StateChecks("critical").run(state).value]
    assert 2 == len(StateChecks("any").run(state).value)


def test_moved_check_leaves_its_previous_service() -> None:
    state = State()
    register(state, "n1", "web-1", "a", "b")
    register(state, "n1", "api-1", "b")
    found = [[check.id for _, check in ServiceChecks(name).run(state).value] for name in ("web", "api")]
    assert [["a"], ["b"]] == found


def test_proxies_are_found_by_destination_and_address() -> None:
    state = State()
    proxy = {"Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "Web"}}
    for node in ("n2", "n1"):
        register(state, node, "zone-1", extra=proxy, address="10.9.9.9")
        register(state, node, "edge-1", extra=proxy)
    found = [(service.name, node.name) for node, service in ConnectNodes("web").run(state).value]
    assert [("edge", "n1"), ("edge", "n2"), ("zone", "n1"), ("zone", "n2")] == found
    register(state, "n1", "edge-1", extra=proxy, address="10.9.9.9")
    register(state, "n2", "zone-1", address="10.9.9.9")
    at = {address: MeshedAt(address).run(state).value for address in ("10.9.9.9", "10.0.0.1")}
    assert {"10.9.9.9": [("n1", "edge-1"), ("n1", "zone-1")], "10.0.0.1": [("n2", "edge-1")]} == {
        address: sorted((one.node, one.id) for one in found) for address, found in at.items()
    }


def test_tags_reflect_the_current_instances() -> None:
    state, chance = State(), random.Random(1)
    present: dict[str, tuple[str, tuple[str, ...] | None]] = {}
    for _ in range(300):
        service_id = f"s{chance.randrange(6)}"
        if service_id in present and chance.random() < 0.3:
            apply(state, Deregister("n1", service_id))
            del present[service_id]
        else:
            name = chance.choice(("web", "Web", "api"))
            tags = chance.choice((None, (), ("a",), ("b", "a")))
            service = Service(node="n1", id=service_id, name=name, tags=tags)
            apply(state, Register("n1", Node(name="n1", id="", address="10.0.0.1"), service))
            present[service_id] = name, tags
        expected: dict[str, set[str]] = {}
        for name, tags in present.values():
            expected.setdefault(name, set()).update(tags or ())
        assert {name: tuple(sorted(expected[name])) for name in sorted(expected)} == ServiceTags().run(
            state
        ).value


def test_snapshot_is_unaffected_by_later_changes() -> None:
    state, other = filled(), filled()
    for one in (state, other):
        one.times.note(one.index, 5_000)
        register(one, "n1", "", "n1-disk", status="warning")
    encode = state.freeze()
    register(state, "n1", "web-1", "n1-1-a", status="critical", port=1)
    register(state, "n1", "web-3", "n1-3")
    apply(state, Deregister("n1", "web-2"))
    assert b"".join(other.freeze()()) == b"".join(encode())
    assert b"".join(other.freeze()()) != b"".join(state.freeze()())


def test_snapshot_releases_records_as_it_is_written() -> None:
    """Freeing them all at once would block the event loop."""
    state = filled()
    apply(state, KVSet("key", b"value"))
    records = [state.kv.get("key"), state.catalog.hosts["n1"].node]
    before = list(map(sys.getrefcount, records))
    encode = state.freeze()
    assert before != list(map(sys.getrefcount, records))
    for _ in encode():
        pass
    assert before == list(map(sys.getrefcount, records))
