"""PUT /v1/raftreg/weight."""

from msgspec.structs import replace

from raftreg.model import Check, Service, Weights
from raftreg.model import Node as NodeRecord
from raftreg.model.instances import SOURCE, ZERO_WEIGHT
from raftreg.state.commands import LevelRaise, Register
from raftreg.versions import LEVEL_MAX
from tests.api.in_process import Node, run
from tests.asynchronous import async_test

BODY = {"Node": "host", "Service": "web", "ID": "web-1", "Weight": 7}


async def _register(node: Node, *checks: Check) -> None:
    await node.registry.write(LevelRaise(LEVEL_MAX))
    service = Service("host", "web-1", "web", weights=Weights(3, 2), extra={SOURCE: "192.0.2.9"})
    await node.registry.write(Register("host", NodeRecord("host", "", "192.0.2.1"), service, checks))


def _stored(node: Node) -> Service:
    return node.registry.state.catalog.host("host").services["web-1"]


@async_test(run)
async def test_only_the_weight_changes(node: Node):
    await _register(node)
    before = _stored(node)
    assert 200 == (await node.put("/v1/raftreg/weight", BODY)).status
    after = _stored(node)
    assert replace(before, weights=Weights(7, 2), modify_index=after.modify_index) == after


@async_test(run)
async def test_a_request_that_cannot_take_effect_is_rejected(node: Node):
    await _register(node, Check("host", ZERO_WEIGHT + "web-1", "weight", service_id="web-1"))
    for fields, status in (
        ({"Weight": 0}, 400),
        ({"Weight": 65_536}, 400),
        ({"Service": "other"}, 404),
        ({"Node": "other"}, 404),
        ({}, 409),
    ):
        assert status == (await node.put("/v1/raftreg/weight", BODY | fields)).status
    assert Weights(3, 2) == _stored(node).weights
