"""The changes of a folder, its rollback, and the values of a rollout in the web UI."""

from base64 import b64decode

from playwright.sync_api import Page, expect

from tests.ui.chromium import needs_chromium
from tests.ui.registry_client import RegistryClient

pytestmark = needs_chromium


def test_a_folder_is_rolled_back_only_as_previewed(page: Page, registry: RegistryClient):
    def values() -> dict[str, bytes]:
        return {one["Key"]: b64decode(one["Value"]) for one in registry.get("/v1/kv/app/?recurse")}

    registry.put("/v1/raftreg/kv/rules/app/", {})
    for key, value in (("a", b"one"), ("a", b"two"), ("b", b"new")):
        registry.store(f"app/{key}", value)
    page.goto("/ui/keys?under=app/")
    page.click("button[name=changes]")
    changes = page.locator("[data-version]")
    expect(changes).to_have_count(3)
    expect(changes.nth(1).locator(".diff > div")).to_have_text(["-one", "+two"])
    expect(changes.first.locator(".diff > div")).to_have_text(["+new"])
    changes.nth(2).locator("button[name=undo]").click()
    expect(page.get_by_role("alert")).to_contain_text("have changed since: app/a")

    changes.nth(2).locator("button[name=rollback]").click()
    expect(page.locator("dialog [data-change]")).to_contain_text(["app/a", "app/b Deleted"])
    registry.store("app/c", b"unseen")
    page.click("dialog button[name=confirm]")
    expect(page.locator("dialog [role=alert]")).to_contain_text("Nothing was rolled back")
    expect(page.locator("dialog [data-change]")).to_have_count(3)
    assert 3 == len(values())
    page.fill("input[name=reason]", "bad release")
    page.click("dialog button[name=confirm]")
    expect(page.get_by_text("Rolled back 3 keys.")).to_be_visible()
    expect(changes.first).to_contain_text("bad release")
    assert {"app/a": b"one"} == values()

    index = changes.nth(1).get_attribute("data-version")
    page.click("button[name=rollback-time]")
    page.fill("input[name=to]", index)
    page.click("dialog button[name=confirm]")
    expect(page.locator("dialog [data-change]")).to_have_count(3)
    page.click("dialog button[name=confirm]")
    expect(changes).to_have_count(6)
    assert {"app/a": b"two", "app/b": b"new", "app/c": b"unseen"} == values()

    page.click("button[name=rollback-time]")
    page.fill("input[name=to]", "1d")
    page.click("dialog button[name=confirm]")
    expect(page.locator("dialog [data-change]")).to_have_count(3)


def test_a_rollout_is_marked_and_shows_the_value_of_each_instance(page: Page, registry: RegistryClient):
    for number in (1, 2, 3):
        registry.register("pay", number=number)
    registry.put("/v1/raftreg/kv/rules/pay/", {})
    registry.store("pay/a", b"old")
    page.goto("/ui/services")
    expect(page.locator("[data-service=pay]")).to_be_visible()
    registry.put("/v1/config", {"Kind": "service-defaults", "Name": "pay", "Protocol": "http"})
    registry.put("/v1/config", {"Kind": "service-defaults", "Name": "next", "Protocol": "http"})
    splits = [{"Weight": 90}, {"Weight": 10, "Service": "next"}]
    registry.put("/v1/config", {"Kind": "service-splitter", "Name": "pay", "Splits": splits})
    rollout = {
        "Service": "pay",
        "Changes": [{"Key": "pay/a", "Value": "new"}],
        "Instances": ["pay-2", "pay-3"],
    }
    registry.put("/v1/raftreg/kv/rollouts", rollout, method="POST")
    expect(page.locator("[data-service=pay] [data-mark]")).to_have_text(["canary 10%", "rollout"])
    page.get_by_role("link", name="pay").click()
    page.get_by_role("link", name="Values by instance").click()
    expect(page.locator(".diff > div")).to_have_text(["-old", "+new"])
    assert page.request.get("/v1/raftreg/kv/value/pay/a?instance=pay-3").ok
    for instance, value in (("pay-1", "current"), ("pay-2", "pending"), ("pay-3", "new")):
        expect(page.locator(f"[data-instance={instance}]")).to_have_attribute("data-value", value)
    page.click("button[name=abort]")
    page.click("dialog button[name=confirm]")
    expect(page.get_by_text("This rollout was aborted.")).to_be_visible()
