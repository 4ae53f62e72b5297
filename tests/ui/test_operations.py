"""The overview, activity, traffic editing, key history and locks in the web UI."""

import json
import re
from base64 import b64decode
from pathlib import Path

from playwright.sync_api import Page, expect

from tests.ui.chromium import needs_chromium
from tests.ui.registry_client import RegistryClient

pytestmark = needs_chromium
MARKUP = "<img src=x onerror=alert(1)>"


def _confirm(page: Page, selector: str) -> None:
    page.click(selector)
    page.click("dialog button[name=confirm]")
    expect(page.get_by_role("dialog")).to_have_count(0)


def test_overview_shows_problems_and_changes(page: Page, registry: RegistryClient):
    page.goto("/ui/")
    expect(page.get_by_text("raftreg services register")).to_be_visible()
    registry.register("alpha")
    expect(page.locator("[data-verdict]")).to_contain_text("All services are healthy")
    for status in ("passing", "critical") * 3:
        registry.register("omega", status)
    expect(page.locator("[data-verdict=critical]")).to_contain_text("1 service down")
    expect(page.locator("[data-service]").first).to_contain_text("omega-1: alive · refused")
    expect(page.locator("[data-service=consul]")).to_have_count(0)
    page.reload()
    expect(page.locator("[data-finding=flapping]")).to_contain_text("omega")
    expect(page.locator("[data-event=check]").first).to_contain_text("omega-1 changed to critical")


def test_activity_is_filtered_and_live(page: Page, registry: RegistryClient):
    registry.store(f"feed/{MARKUP}", b"1")
    page.goto("/ui/activity")
    expect(page.locator("[data-event=election]")).to_contain_text("n1 was elected")
    page.locator(".tabs").get_by_role("link", name="Keys").click()
    page.fill("input[name=q]", "feed/")
    expect(page.locator("[data-event]")).to_contain_text([MARKUP])
    registry.store("feed/b", b"22")
    expect(page.locator("[data-event]")).to_contain_text(["feed/b was written (2 bytes)", MARKUP])


def test_a_failing_instance_is_listed_first_on_its_node_which_stays_passing(
    page: Page, registry: RegistryClient
):
    registry.register("aaa")
    registry.register("zzz", "critical")
    page.goto("/ui/nodes")
    row = page.locator("[data-node=host]")
    expect(row.locator(".badge.critical")).to_have_text(re.compile(r"\d+"))
    expect(row).to_have_attribute("data-state", "passing")
    row.click()
    expect(page.locator("[data-instance]").first).to_have_attribute("data-state", "critical")


def test_traffic_and_instances_are_managed_from_the_service(page: Page, registry: RegistryClient):
    registry.register("shop")
    registry.put("/v1/config", {"Kind": "service-defaults", "Name": "shop", "Protocol": "http"})
    page.goto("/ui/service?name=shop")
    expect(page.get_by_text("Only Envoy and gRPC clients")).to_be_visible()
    page.click("[data-traffic=service-splitter] button[name=edit]")
    page.fill("dialog textarea", '{"Splits": [{"Weight": 70}]}')
    page.click("dialog button[name=confirm]")
    expect(page.locator("dialog [role=alert]")).to_contain_text("100")
    page.fill("dialog textarea", '{"Splits": [{"Weight": 100}]}')
    page.click("dialog button[name=confirm]")
    expect(page.locator("[data-traffic=service-splitter]")).to_contain_text("100% shop")
    _confirm(page, "[data-traffic=service-splitter] button[name=delete]")
    assert [] == registry.get("/v1/config/service-splitter")

    page.click("button[name=inject]")
    for name, value in {"delay": "1000", "abort": "503", "percent": "10"}.items():
        page.fill(f"input[name={name}]", value)
    page.click("dialog button[name=confirm]")
    expect(page.locator("[data-fault]")).to_contain_text("10% of requests wait 1s and get 503")
    page.click("button[name=clear]")
    expect(page.locator("[data-fault]")).to_have_count(0)

    for state in ("critical", "passing"):
        page.click("button[name=maintenance]")
        expect(page.locator("[data-instance]")).to_have_attribute("data-state", state)
    expect(page.locator(".strip .maintenance").first).to_be_visible()
    _confirm(page, "button[name=deregister]")
    assert [] == registry.get("/v1/catalog/service/shop")


def test_a_folder_gets_history_and_a_version_is_restored(page: Page, registry: RegistryClient):
    registry.store("app/a.json", b'{"n": 1}')
    registry.put("/v1/raftreg/kv/rules/app/", {"History": 0, "Format": "json"})
    page.goto("/ui/keys?under=app/")
    expect(page.locator("[data-key]")).to_be_visible()
    _confirm(page, "button[name=history]")
    page.click("[data-key] a")
    field = page.locator("textarea[name=value]")
    page.click("button[name=edit]")
    field.fill('{"n": }')
    page.click("button[name=review]")
    page.click("button[name=save]")
    expect(page.locator("[data-rejection]")).to_contain_text('invalid value for key "app/a.json"')
    expect(field).to_have_value('{"n": }')
    field.fill('{"n": 2}')
    page.click("button[name=review]")
    page.fill("input[name=reason]", f"更多 {MARKUP}")
    page.click("button[name=save]")
    expect(page.locator("[data-version]")).to_have_count(2)
    expect(page.locator("[data-version]").first).to_contain_text(f"更多 {MARKUP}")
    expect(page.locator("[data-version] .added")).to_contain_text('{"n": 2}')
    _confirm(page, "button[name=restore]")
    expect(field).to_have_value('{"n": 1}')
    expect(page.locator("[data-version]")).to_have_count(3)


def test_a_rollout_is_aborted_at_its_service_and_promoted_at_its_key(page: Page, registry: RegistryClient):
    registry.register("staged")
    registry.put("/v1/raftreg/kv/rules/staged/", {})
    registry.store("staged/a", b"old")
    rollout = {"Service": "staged", "Changes": [{"Key": "staged/a", "Value": "new"}], "Percent": 100}
    for view, action, value in (
        ("service?name=staged", "abort", "old"),
        ("key?name=staged/a", "promote", "new"),
    ):
        page.goto(f"/ui/{view}")
        expect(page.locator("main[aria-busy=false]")).to_be_visible()
        registry.put("/v1/raftreg/kv/rollouts", rollout, method="POST")
        page.click(f"button[name={action}]")
        expect(page.locator("dialog .added")).to_have_text(f"+{value}")
        page.click("dialog button[name=confirm]")
        expect(page.locator("[data-rollout]")).to_have_count(0)
        assert value == b64decode(registry.entry("staged/a")["Value"]).decode()


def test_a_rollout_shows_what_it_waits_for(page: Page, registry: RegistryClient):
    registry.register("held")
    registry.put("/v1/raftreg/kv/rules/held/", {"Format": "auto"})
    registry.store("held/a.json", b"{}")
    rollout = {"Service": "held", "Changes": [{"Key": "held/a.json", "Value": "[]"}], "Percent": 100}
    registry.put("/v1/raftreg/kv/rollouts", rollout, method="POST")
    page.goto("/ui/key?name=held/a.json")
    expect(page.locator("main").get_by_text("json", exact=True)).to_be_visible()
    page.click("button[name=promote]")
    expect(page.locator("dialog")).to_contain_text("has not fetched")
    page.keyboard.press("Escape")
    (instance,) = page.request.get("/v1/raftreg/kv/rollouts?service=held").json()[0]["Instances"]
    assert page.request.get(f"/v1/raftreg/kv/value/held/a.json?instance={instance}").ok
    expect(page.locator("[data-progress]")).to_contain_text("The chosen instances have the new values")


def test_a_folder_is_exported_and_imported(page: Page, registry: RegistryClient, tmp_path: Path):
    registry.store(f"copy/{MARKUP}", b"\xff\x00", flags=3)
    page.goto("/ui/keys?under=copy/")
    with page.expect_download() as download:
        page.click("button[name=export]")
    exported = json.loads(download.value.path().read_text())
    assert [{"key": f"copy/{MARKUP}", "flags": 3, "value": "/wA="}] == exported
    page.click("button[name=import]")
    for key, message in (("other/b", "is outside copy/"), ("copy/b", "Imported 2 of 2 keys")):
        file = tmp_path / f"{key[0]}.json"
        file.write_text(json.dumps([*exported, exported[0] | {"key": key}]))
        page.set_input_files("input[name=file]", file)
        page.click("dialog button[name=confirm]")
        expect(page.get_by_text(message)).to_be_visible()
    assert registry.entry("other/b") is None
    assert "/wA=" == registry.entry("copy/b")["Value"]


def test_a_lock_is_released_and_its_session_destroyed(page: Page, registry: RegistryClient):
    session = registry.put("/v1/session/create", {"Name": MARKUP, "Checks": []})["ID"]
    registry.put(f"/v1/kv/job?acquire={session}")
    page.goto("/ui/locks")
    expect(page.locator("[data-lock=job]")).to_contain_text(MARKUP)
    _confirm(page, "button[name=release]")
    assert "Session" not in registry.entry("job")
    _confirm(page, "button[name=destroy]")
    assert [] == registry.get("/v1/session/list")


def test_drained_host_is_named_with_its_reason(page: Page, registry: RegistryClient):
    for number in (1, 2):
        registry.register("fleet", number=number, Address=f"10.7.0.{number}")
    page.goto("/ui/service?name=fleet")
    registry.put("/v1/raftreg/maintenance?enable=true&host=10.7.0.1&reason=reboot", b"")
    expect(page.locator("[data-instance=fleet-1]").first).to_contain_text("Maintenance", ignore_case=True)
    page.goto("/ui/instance?service=fleet&node=host&id=fleet-1")
    check = page.locator("[data-check^=_node_maintenance]")
    expect(check).to_contain_text("host 10.7.0.1")
    expect(check).to_contain_text("reboot")
    page.goto("/ui/node?name=host")
    expect(page.locator("[data-instance=fleet-1]")).to_have_attribute("data-state", "maintenance")
    expect(page.locator("[data-instance=fleet-2]")).to_have_attribute("data-state", "passing")
