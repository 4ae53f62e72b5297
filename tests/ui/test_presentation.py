"""What a new user sees first: loading, phones, and the editor's notices."""

from playwright.sync_api import Page, expect

from tests.dev_node import DevNode
from tests.ui.chromium import needs_chromium
from tests.ui.registry_client import RegistryClient

pytestmark = needs_chromium


def test_a_development_node_logs_the_address_of_the_ui(caplog):
    with caplog.at_level("INFO", logger="raftreg"), DevNode() as running:
        RegistryClient(running.address).put("/v1/raftreg/kv/rules/a/", {})
    assert f"the web UI is at http://{running.address}/ui/" in caplog.text
    assert "feature level" not in caplog.text


def test_the_page_says_that_it_is_loading(page: Page):
    page.route("**/main.js", lambda route: route.abort())
    page.goto("/ui/")
    expect(page.get_by_role("status")).to_contain_text("Loading")


def test_a_phone_shows_the_buttons_of_a_table_and_a_notice_on_line_endings(
    page: Page, registry: RegistryClient
):
    session = registry.put("/v1/session/create", {"Name": "nightly-report", "Checks": []})["ID"]
    registry.put(f"/v1/kv/jobs/nightly?acquire={session}", b"a\r\nb\nc")
    page.set_viewport_size({"width": 360, "height": 1200})
    page.goto("/ui/locks")
    for name in ("release", "destroy"):
        expect(page.locator(f"button[name={name}]")).to_be_in_viewport(ratio=1)
    page.get_by_role("link", name="jobs/nightly").click()
    page.click("button[name=edit]")
    expect(page.get_by_text("Saving changes all of them to LF")).to_be_visible()


def test_diagnostics_show_commands_as_code(page: Page):
    finding = {"ID": "a", "Level": "note", "What": "A", "Why": "B", "Fix": "Run `raftreg <b>`."}
    page.route("**/v1/raftreg/doctor?*", lambda route: route.fulfill(json={"Findings": [finding]}))
    page.goto("/ui/")
    expect(page.locator("[data-finding] code")).to_have_text("raftreg <b>")


def test_a_failed_member_is_critical_before_its_check_fails(page: Page, registry: RegistryClient):
    cluster = registry.get("/v1/raftreg/cluster")
    cluster["Members"][0]["Alive"] = False
    page.route("**/v1/raftreg/cluster?*", lambda route: route.fulfill(json=cluster))
    # The event stream would report the real state.
    page.route("**/v1/raftreg/events*", lambda route: route.fulfill(status=503))
    page.goto("/ui/nodes")
    expect(page.locator("tr[data-node=n1]")).to_have_attribute("data-state", "critical")
    page.click("tr[data-node=n1] a")
    expect(page.locator(".page-header")).to_contain_text("critical")
