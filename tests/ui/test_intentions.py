"""Intentions in the web UI."""

from playwright.sync_api import expect

from tests.ui.chromium import needs_chromium

pytestmark = needs_chromium
PATH = "/v1/connect/intentions"
MARKUP = "<img src=x onerror=alert(1)>"


def test_intentions_are_created_edited_and_deleted(page, registry):
    page.goto("/ui/intentions")
    expect(page.locator(".empty")).to_contain_text("raftreg mesh enable")
    registry.put("/v1/connect/ca/configuration", {"Provider": "consul"})
    registry.put(f"{PATH}/exact?source=*&destination=db", {"Action": "deny"})
    expect(page.locator("[data-intention='* → db']")).to_contain_text("deny")

    page.click("button[name=new]")
    for name, text in (("SourceName", "*"), ("DestinationName", "db"), ("Description", MARKUP)):
        page.fill(f"dialog input[name={name}]", text)
    page.click("button[name=confirm]")
    expect(page.locator("dialog [role=alert]")).to_contain_text("duplicate intention")
    page.fill("dialog input[name=SourceName]", "web")
    page.click("button[name=confirm]")
    row = page.locator("[data-intention='web → db']")
    expect(row).to_contain_text(MARKUP)
    assert {"Allowed": True} == registry.get(f"{PATH}/check?source=web&destination=db")

    row.locator("button[name=edit]").click()
    page.check("dialog input[value=deny]")
    page.click("button[name=confirm]")
    expect(row.locator(".badge")).to_have_text("deny")
    assert MARKUP == registry.get(f"{PATH}/exact?source=web&destination=db")["Description"]
    row.locator("button[name=delete]").click()
    page.click("button[name=confirm]")
    expect(row).to_have_count(0)
    assert ["*"] == [rule["SourceName"] for rule in registry.get(PATH)]

    page.goto("/ui/activity")
    expect(page.locator("[data-event=intention]").first).to_contain_text("web → db was deleted")
    page.click("button[name=help]")
    page.click("button[lang^=zh]")
    page.click("nav a[href^='/ui/intentions']")
    expect(page.locator("[data-intention='* → db']")).to_contain_text("拒绝")


def test_a_service_in_audit_mode_is_marked(page, registry):
    registry.put("/v1/connect/ca/configuration", {"Provider": "consul"})
    registry.put("/v1/agent/service/register", {"Name": "ledger", "Port": 80})
    for path in ("/ui/intentions", "/ui/service?name=ledger"):
        registry.put("/v1/raftreg/mesh/mode/ledger", {"Mode": "audit"})
        page.goto(path)
        expect(page.locator("[data-audit=ledger]")).to_contain_text("ledger is not enforcing")
        registry.put("/v1/raftreg/mesh/mode/ledger", {"Mode": "enforce"})
        expect(page.locator("[data-audit]")).to_have_count(0)
