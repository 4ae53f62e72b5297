"""/v1/raftreg/explain: why an instance is or is not discoverable."""

from raftreg.api.rejected_registrations import REJECTIONS_MAX, RETENTION_S
from raftreg.model import Check, Probe, Service
from raftreg.state.commands import CheckUpdate, LevelRaise, Register
from raftreg.versions import LEVEL_MAX
from tests.api.in_process import Node, run
from tests.asynchronous import async_test


async def _add(
    node: Node, service_id: str, status: str, output: str = "", probe: Probe | None = None
) -> None:
    check = Check("n1", f"c-{service_id}", "works", status, output=output, service_id=service_id, probe=probe)
    service = Service("n1", service_id, "web", address="10.0.0.9", port=80)
    await node.registry.write(Register("n1", None, service, (check,)))


@async_test(run)
async def test_each_cause_is_reported_with_a_remedy(node: Node):
    await node.registry.write(LevelRaise(LEVEL_MAX))
    await _add(node, "1", "passing")
    await _add(node, "2", "critical", "refused", Probe("http", interval_s=10.0, success_before_passing=3))
    await _add(node, "3", "warning")
    await _add(node, "4", "passing", "", Probe("ttl", ttl_s=15.0))
    await node.registry.write(CheckUpdate("n1", "c-4", "critical", "TTL expired (last output)"))
    await _add(node, "5", "passing", "", Probe("ttl", ttl_s=15.0))
    await node.put("/v1/agent/check/fail/c-5?note=full")
    await _add(node, "6", "passing")
    await node.put("/v1/agent/service/maintenance/6?enable=true&reason=disk")
    found = (await node.get("/v1/raftreg/explain/WEB")).json
    instances = {instance["ID"]: instance for instance in found["Instances"]}
    verdicts = [instance["Verdict"] for instance in instances.values()]
    assert ["in", "out", "warning", "out", "out", "out"] == verdicts
    assert found["Summary"].startswith("web: 1 of 6 instances in, 1 with a warning, 4 out (")
    first = instances["1"]
    assert ([], 1, "10.0.0.9", 80) == tuple(first[name] for name in ("Reasons", "Weight", "Address", "Port"))
    causes = {name: one["Reasons"][0]["Cause"] for name, one in instances.items() if one["Reasons"]}
    assert {
        "2": "probe",
        "3": "api",
        "4": "missed-heartbeat",
        "5": "heartbeat",
        "6": "maintenance",
    } == causes
    (reason,) = instances["2"]["Reasons"]
    assert ("n1", "refused", "critical") == (reason["ProbedBy"], reason["Output"], reason["Status"])
    assert "3 consecutive successful probes" in reason["Back"]
    assert reason["Since"] == instances["2"]["Since"] is not None
    (one,) = (await node.get("/v1/raftreg/explain/web?id=2&node=N1")).json["Instances"]
    assert instances["2"] == one


@async_test(run)
async def test_the_remedy_for_an_alias_check_is_about_its_target(node: Node):
    await _add(node, "1", "critical", probe=Probe("alias", options={"AliasService": "db-1"}))
    (instance,) = (await node.get("/v1/raftreg/explain/web")).json["Instances"]
    (reason,) = instance["Reasons"]
    assert "the target of this alias check must be registered and passing" == reason["Back"]


@async_test(run)
async def test_failed_node_makes_its_instances_unhealthy(node: Node):
    await _add(node, "1", "passing")
    await node.registry.write(CheckUpdate("n1", "serfHealth", "critical", "Agent not live or unreachable"))
    (instance,) = (await node.get("/v1/raftreg/explain/web")).json["Instances"]
    assert ("out", "node-lost") == (instance["Verdict"], instance["Reasons"][0]["Cause"])
    assert instance["Since"] is None, "no entry of the log had a time"


@async_test(run)
async def test_unknown_name_gets_suggestions(node: Node):
    await _add(node, "web-1", "passing")
    reply = await node.get("/v1/raftreg/explain/wbe")
    assert (404, ["web"]) == (reply.status, reply.json["Similar"])
    reply = await node.get("/v1/raftreg/explain/web?id=web-2")
    assert (404, ["web-1"]) == (reply.status, reply.json["Similar"])
    assert [] == (await node.get("/v1/raftreg/explain/zzzzzz")).json["Similar"]


@async_test(run)
async def test_write_reports_its_step_timings_in_a_header(node: Node):
    header = (await node.put("/v1/kv/a", b"1")).headers["Server-Timing"]
    steps = dict(step.split(";dur=") for step in header.split(", "))
    assert ["propose", "commit", "apply"] == list(steps)
    assert all(0 <= float(milliseconds) < 1000 for milliseconds in steps.values())
    assert "Server-Timing" not in (await node.get("/v1/kv/a")).headers


@async_test(run)
async def test_the_failed_node_that_delays_a_removal_is_named(node: Node):
    """Only for instances with a removal delay, and only while the node is down."""

    async def awaited() -> list[str | None]:
        found = (await node.get("/v1/raftreg/explain/web")).json
        return [instance["RemovalWaitsFor"] for instance in found["Instances"]]

    await node.registry.write(LevelRaise(LEVEL_MAX))
    await _add(node, "1", "passing", probe=Probe("ttl", ttl_s=5.0, deregister_after_s=60.0))
    await _add(node, "2", "passing", probe=Probe("ttl", ttl_s=5.0))
    await node.registry.write(CheckUpdate("n1", "serfHealth", "critical", "lost"))
    for check_id in ("c-1", "c-2"):
        await node.registry.write(CheckUpdate("n1", check_id, "critical", "TTL expired"))
    assert ["n1", None] == await awaited()
    await node.registry.write(CheckUpdate("n1", "serfHealth", "passing", ""))
    assert [None, None] == await awaited()


@async_test(run)
async def test_rejected_registrations_are_shown_with_their_reason(node: Node):
    """With and without instances, newest first, and a repeated one once. Other names and IDs are left out."""
    bad = {"name": "web", "ID": "web-1", "Check": {"HTTP": "http://localhost/"}}
    for _ in range(2):
        reply = await node.put("/v1/agent/service/register", bad)
    await node.put("/v1/agent/service/register", {"Name": "other", "Port": "x"})
    await node.put("/v1/catalog/register", {"Service": {"Service": "web"}})
    missing = await node.get("/v1/raftreg/explain/WEB")
    newest, repeated = missing.json["Rejected"]
    assert (404, "web", 1) == (missing.status, newest["ID"], newest["Count"])
    expected = {"ID": "web-1", "Node": "n1", "Status": 400, "Reason": reply.text.strip(), "Count": 2}
    assert expected == {name: repeated[name] for name in expected}
    await _add(node, "web-1", "passing")
    assert [repeated] == (await node.get("/v1/raftreg/explain/web?id=web-1")).json["Rejected"]
    await node.put("/v1/agent/service/register", bad)
    assert 3 == (await node.get("/v1/raftreg/explain/web?id=web-1")).json["Rejected"][0]["Count"]


@async_test(run)
async def test_rejected_registrations_are_bounded(node: Node):
    """In number, length and age. A body without a name leaves nothing."""
    for number in range(REJECTIONS_MAX + 1):
        await node.put("/v1/agent/service/register", {"Name": "web", "ID": f"{number:<999}", "Port": "x"})
    for body in (b"{", b"[" * 5000, b"[]", b'{"Name": 1}', b"\xff"):
        assert 400 == (await node.put("/v1/agent/service/register", body)).status
    rows = (await node.get("/v1/raftreg/explain/web")).json["Rejected"]
    assert (REJECTIONS_MAX, "1 ") == (len(rows), rows[-1]["ID"][:2])
    assert len(rows[0]["ID"]) < 400
    assert [] == node.context.rejections.of("web", node.context.clock.wall() + RETENTION_S)


@async_test(run)
async def test_rejected_id_with_an_unpaired_surrogate_is_shown(node: Node):
    await node.put("/v1/agent/service/register", rb'{"Name": "web", "ID": "a\ud800", "Port": "x"}')
    assert "a?" == (await node.get("/v1/raftreg/explain/web")).json["Rejected"][0]["ID"]
