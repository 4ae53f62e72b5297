"""The feed of changed checks that the prober follows."""

from collections import deque
from random import Random

import pytest

from raftreg.duties.check_changes import ChangedChecks
from raftreg.model import Check
from raftreg.state.commands import Deregister, Register, Rehome
from raftreg.state.queries import NodeChecks
from tests.duties.in_memory import Stage

View = dict[str, Check]


def take(changed: ChangedChecks, view: View, count: int = 1000) -> list[str]:
    """Update the view by at most that many checks, as the prober does. Return their IDs."""
    taken = changed.take(count)
    for check_id, check in taken:
        view.pop(check_id, None)
        if check is not None:
            view[check_id] = check
    return [check_id for check_id, _ in taken]


async def test_feed_reports_only_changed_checks() -> None:
    stage, view = Stage(), View()
    await stage.consensus.start()
    checks = tuple(Check("n1", f"c{number}", "c") for number in range(5))
    await stage.register("N1")
    await stage.registry.write(Register("n1", checks=checks))
    changed = ChangedChecks(stage.registry, view)
    stage.registry.on_topics(changed.on_topics)
    assert [["c0", "c1"], ["c2", "c3"], ["c4"], []] == [take(changed, view, 2) for _ in range(4)]
    assert not changed.pending
    await stage.registry.write(Register("n1", checks=(Check("n1", "c3", "c", "passing"),)))
    await stage.registry.write(Register("n1", checks=(Check("n1", "new", "c"),)))
    await stage.registry.write(Deregister("n1", check_id="c1"))
    assert changed.pending
    assert ["c3", "new", "c1"] == take(changed, view)
    assert (["c0", "c2", "c3", "c4", "new"], False) == (sorted(view), changed.pending)


@pytest.mark.parametrize("seed", range(10))
async def test_view_converges_to_the_state(seed: int) -> None:
    random, stage, view = Random(seed), Stage(), View()
    await stage.consensus.start()
    for name in ("n1", "n2"):
        await stage.register(name)
    stage.registry.state.catalog.check_changes = deque(maxlen=8)
    changed = ChangedChecks(stage.registry, view)
    stage.registry.on_topics(changed.on_topics)
    saved = stage.registry.state.dump()
    for _ in range(300):
        node, check_id = random.choice(("n1", "n1", "n2")), f"c{random.randrange(30)}"
        match random.randrange(12):
            case 0:
                stage.registry._replica.load(saved)
                stage.registry.state.catalog.check_changes = deque(maxlen=8)
            case 1:
                saved = stage.registry.state.dump()
            case 2:
                await stage.registry.write(Rehome("n2", "n1"))
            case 3 | 4:
                await stage.registry.write(Deregister(node, check_id=check_id))
            case 5 | 6 | 7:
                take(changed, view, random.randrange(1, 6))
            case _:
                status = random.choice(("passing", "critical"))
                check = Check(node, check_id, "c", status)
                await stage.registry.write(Register(node, checks=(check,)))
    while changed.pending:
        take(changed, view, 3)
    rows = stage.registry.local(NodeChecks("n1")).value
    assert {check.id: check for _, check in rows} == view
