"""A node with ACLs enabled, one record of each kind, and a token whose permissions a test chooses."""

from raftreg.access.guard import GuardedRegistry
from raftreg.model.acl import AclPolicy, AclToken
from raftreg.state.commands import LevelRaise
from raftreg.state.configuration.rollouts import KeyChange, Rollout, RolloutStart
from raftreg.state.features.acl import PolicyPut, TokenPut
from raftreg.state.features.config_entries import IntentionSet
from raftreg.versions import LEVEL_MAX
from tests.access.test_tables import close, guarded
from tests.api.in_process import Node

SECRET = "cccccccc-2222-3333-4444-555555555555"
COORDINATE = {"Vec": [0.0] * 8, "Error": 1.5, "Adjustment": 0.0, "Height": 1e-5}


async def furnish(node: Node) -> dict[str, str]:
    """Register one record of each kind, enable ACLs, and return the IDs."""
    guarded(node)
    await node.registry.write(LevelRaise(LEVEL_MAX))
    checked = {"Name": "web", "Port": 80, "Check": {"TTL": "9s"}, "Connect": {"SidecarService": {}}}
    writes = {
        "/v1/kv/a/b": b"treasure",
        "/v1/agent/service/register": checked,
        "/v1/agent/check/register": {"Name": "disk", "TTL": "9s"},
        "/v1/agent/check/pass/disk": b"",
        "/v1/agent/check/pass/service:web": b"",
        "/v1/config": {"Kind": "service-defaults", "Name": "web"},
        "/v1/coordinate/update": {"Node": "n1", "Coord": COORDINATE},
        "/v1/connect/ca/configuration": {"Provider": "consul"},
        "/v1/event/fire/deploy": b"",
        "/v1/raftreg/kv/rules/r/": b"",
        "/v1/kv/r/a": b"treasure",
        "/v1/kv/r/a?flags=1": b"treasure",
    }
    for path, body in writes.items():
        reply = await node.put(path, body)
        assert 200 == reply.status, reply
    session = (await node.put("/v1/session/create")).json["ID"]
    assert (await node.put(f"/v1/kv/a/lock?acquire={session}", b"x")).json is True
    query = (await node.call("POST", "/v1/query", {"Name": "q", "Service": {"Service": "web"}})).json["ID"]
    staged = Rollout("rollout", "web", (KeyChange("r/a", b"treasure"),), ("web",))
    await node.registry.write(RolloutStart(staged))
    await node.registry.write(IntentionSet("web", {"Name": "api", "Action": "allow"}))
    intention = (await node.rows("/v1/connect/intentions"))[0]["ID"]
    await close(node)
    await grant(node, "")
    return {"session": session, "query": query, "intention": intention}


async def grant(node: Node, rules: str) -> GuardedRegistry:
    """Give one token these rules, and no others. Return the registry on its behalf."""
    is_new = "rules" not in node.registry.state.acl.policies
    await node.registry.write(PolicyPut(AclPolicy("rules", "rules", rules=rules), is_new=is_new))
    if is_new:
        await node.registry.write(TokenPut(AclToken("c" * 36, SECRET, "some", ("rules",)), is_new=True))
    assert node.context.access is not None
    return node.context.access.enter(SECRET, "")


async def token_with(node: Node, name: str, rules: str) -> str:
    """Create a further token with a policy of its own, and return its secret. `name` is its accessor ID."""
    secret = f"{name:->36}"
    await node.registry.write(PolicyPut(AclPolicy(name, name, rules=rules), is_new=True))
    await node.registry.write(TokenPut(AclToken(name, secret, name, (name,)), is_new=True))
    return secret


def rule(kind: str, name: str, access: str = "write") -> str:
    """One rule in HCL."""
    return f'{kind} "{name}" {{ policy = "{access}" }}\n'
