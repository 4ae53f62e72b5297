"""Audit mode and strict mode: how they are stored, and where their gaps are shown."""

import pytest

from raftreg.model import ConfigEntry
from raftreg.state.commands import LevelRaise
from raftreg.state.features.config_entries import ConfigSet
from raftreg.versions import AUDIT_MODE
from raftreg.xds.diagnosis import diagnose
from raftreg.xds.mutual_tls import InboundRules, inbound_routes
from tests.api.in_process import run
from tests.asynchronous import async_test
from tests.mesh.harness import CONFIGURATION, LEAF, enable
from tests.xds.test_identity import configure, register

MODE = "/v1/raftreg/mesh/mode/db"
ENTRY = "/v1/config/service-intentions/db"
INTENTIONS = "/v1/connect/intentions"


async def diagnosis(node):
    return await diagnose(node.context.discovery, node.registry)


@async_test(run)
async def test_the_mode_and_the_intentions_change_independently(node):
    await enable(node)
    created = await node.call(
        "POST", INTENTIONS, {"SourceName": "web", "DestinationName": "db", "Action": "allow"}
    )
    await node.put(MODE, {"Mode": "audit"})
    assert 200 == (await node.call("DELETE", f"{INTENTIONS}/{created.json['ID']}")).status
    assert 200 == (await node.put("/v1/config", (await node.get(ENTRY)).json)).status
    assert ["db"] == (await diagnosis(node))["NotEnforcing"]
    await node.put(MODE, {"Mode": "enforce"})
    assert 404 == (await node.get(ENTRY)).status


@pytest.mark.parametrize(("name", "mode"), [("db", "off"), ("*", "audit")])
@async_test(run)
async def test_an_invalid_mode_is_rejected(node, *, name, mode):
    await enable(node)
    assert 400 == (await node.put(f"/v1/raftreg/mesh/mode/{name}", {"Mode": mode})).status
    assert 400 == (await configure(node, "intentions", Name=name, Mode=mode)).status


@async_test(run)
async def test_audit_mode_needs_all_members_upgraded(node):
    await node.registry.write(LevelRaise(AUDIT_MODE - 1))
    await node.put(CONFIGURATION, {"Provider": "consul"})
    assert f"feature level {AUDIT_MODE}" in (await node.put(MODE, {"Mode": "audit"})).text
    assert f"feature level {AUDIT_MODE}" in (await configure(node, "intentions", Mode="audit")).text


@async_test(run)
async def test_what_cannot_log_keeps_denying(node):
    await enable(node)
    assert 200 == (await node.put(MODE, {"Mode": "audit"})).status
    call = {"Target": "db", "ClientCertURI": (await node.get(f"{LEAF}web")).json["ServiceURI"]}
    assert not (await node.call("POST", "/v1/agent/connect/authorize", call)).json["Authorized"]
    rules = InboundRules("spiffe://a/", ("web",), allows_others=False, speaks_http2=True)
    assert inbound_routes(rules, "grpc") == inbound_routes(rules._replace(is_enforcing=False), "grpc")


@async_test(run)
async def test_strict_for_the_name_star_is_rejected_and_a_stored_one_is_reported(node):
    await enable(node)
    reply = await configure(node, "defaults", Name="*", MutualTLSMode="strict")
    assert 400 == reply.status
    assert "proxy-defaults" in reply.text
    assert 200 == (await configure(node, "defaults", Name="*")).status
    await node.registry.write(ConfigSet(ConfigEntry("service-defaults", "*", {"MutualTLSMode": "strict"})))
    assert "proxy-defaults" in (await diagnosis(node))["PlainText"][0]["Problem"]


@pytest.mark.parametrize(
    "resolver", [{"Failover": {"*": {"Service": "spare"}}}, {"Redirect": {"Service": "spare"}}]
)
@async_test(run)
async def test_a_strict_service_that_leads_to_plain_text_is_reported(node, *, resolver):
    await enable(node)
    await configure(node, "defaults", MutualTLSMode="strict")
    await configure(node, "resolver", **resolver)
    assert "spare, which allows plain text" in (await diagnosis(node))["PlainText"][0]["Problem"]
    await configure(node, "defaults", Name="spare", MutualTLSMode="strict")
    assert "PlainText" not in await diagnosis(node)


@async_test(run)
async def test_an_instance_that_a_strict_service_omits_is_reported(node):
    await enable(node)
    await node.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "MutualTLSMode": "strict"})
    await register(node, 80)
    (skipped,) = (await diagnosis(node))["Skipped"]
    assert "it has no sidecar, and its service is strict" in skipped["Problem"]


@async_test(run)
async def test_the_mode_does_not_change_with_an_outdated_cas(node):
    await enable(node)
    assert 200 == (await node.put(f"{MODE}?cas=0", {"Mode": "audit"})).status
    index = (await node.get(ENTRY)).json["ModifyIndex"]
    assert 409 == (await node.put(f"{MODE}?cas={index - 1}", {"Mode": "enforce"})).status
    assert "audit" == (await node.get(ENTRY)).json["Mode"]
    assert 200 == (await node.put(f"{MODE}?cas={index}", {"Mode": "enforce"})).status
