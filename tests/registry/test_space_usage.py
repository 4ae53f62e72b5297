"""A 507 and `doctor` name what takes the space."""

from raftreg.model import Service
from raftreg.state.commands import KVDelete, KVSet, LevelRaise, Register
from raftreg.state.configuration.rules import KeyRule, RuleSet
from raftreg.versions import LEVEL_MAX
from tests.api.in_process import Node, run
from tests.asynchronous import async_test


@async_test(run)
async def test_the_largest_prefixes_histories_and_services_are_named(node: Node) -> None:
    write, quota = node.registry.write, node.registry.quota
    await write(LevelRaise(LEVEL_MAX))
    await write(RuleSet(KeyRule("config/", 10)))
    for key in ("app/cache/1", "app/cache/2", "app/cache/3", "config/large"):
        await write(KVSet(key, bytes(100_000)))
    await write(KVSet("app/small", b""))
    await write(KVDelete("config/large"))
    await write(Register("n1", service=Service("n1", "web1", "web", ("t" * 20_000,))))
    quota.configure(quota.used)
    # The value is larger than the history that could give way to it.
    rejected = await node.put("/v1/kv/new", bytes(110_000))
    named = 'keys "app/cache/" (293.9 KiB), history "config/large" (98.3 KiB), service "web" ('
    assert (507, True) == (rejected.status, f"Largest: {named}" in rejected.text), rejected.text
    findings = (await node.get("/v1/raftreg/doctor?findings")).json["Findings"]
    assert [True] == [named in one["What"] for one in findings if one["ID"] == "state-quota"]
