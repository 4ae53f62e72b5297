"""End-to-end tests of the web UI in a browser."""

from contextlib import ExitStack

import pytest
from playwright.sync_api import Browser, Page, expect

from tests.cli.test_held_removals import silence
from tests.dev_node import DevNode
from tests.eureka.harness import instance
from tests.ui.chromium import needs_chromium
from tests.ui.registry_client import RegistryClient

pytestmark = needs_chromium
ODD = ["<img src=x onerror=alert(1)>", "a/b ../c?d#e%41", "服务"]


def test_services_are_shown_worst_first(page: Page, registry: RegistryClient):
    """With the number of instances that are found, and why others are not."""
    for number, status in enumerate(("passing", "critical", "passing"), 1):
        registry.register("worst-web", status, number, Tags=["worst"], Meta={"docs": "https://a.example/"})
    registry.register("worst-all", "critical", Tags=["worst"])
    registry.register("worst-none", "passing", Tags=["worst"])
    page.goto("/ui/?tag=worst")
    rows = page.locator("[data-service]")
    expect(rows).to_have_count(3)
    assert ["worst-all", "worst-web", "worst-none"] == rows.evaluate_all(
        "all => all.map(one => one.dataset.service)"
    )
    assert ["critical", "critical", "passing"] == rows.evaluate_all(
        "all => all.map(one => one.dataset.state)"
    )
    expect(rows.nth(1)).to_contain_text("2 of 3 available")
    expect(rows.nth(1)).to_contain_text("worst-web-2: alive · refused")
    page.get_by_role("button", name="Service").click()
    expect(rows.nth(1)).to_have_attribute("data-service", "worst-none")
    rows.nth(2).click()
    first = page.locator("[data-instance]").first
    expect(first).to_have_attribute("data-instance", "worst-web-2")
    expect(first).to_contain_text("Excluded from lookups")
    expect(first).to_contain_text("refused")
    expect(first.get_by_role("link", name="https://a.example/")).to_have_attribute(
        "href", "https://a.example/"
    )


def test_a_new_service_and_a_new_state_appear_without_a_reload(page: Page, registry: RegistryClient):
    """The row changes in place."""
    page.goto("/ui/services?q=live-")
    expect(page.get_by_text("No matches")).to_be_visible()
    registry.register("live-web")
    row = page.locator("[data-service='live-web']")
    expect(row).to_have_attribute("data-state", "passing")
    registry.register("live-web", "critical")
    expect(row).to_have_attribute("data-state", "critical")
    registry.put("/v1/catalog/deregister", {"Node": "host", "ServiceID": "live-web-1"})
    expect(row).to_have_count(0)


def test_a_view_recovers_from_a_read_without_a_response(page: Page, registry: RegistryClient):
    page.goto("/ui/services?q=unanswered-")
    expect(page.get_by_text("No matches")).to_be_visible()
    registry.register("unanswered-first")
    expect(page.locator("[data-service]")).to_have_count(1)
    # After a change, the view reads only the service that changed.
    page.route(lambda url: "name=unanswered-second" in url, lambda route: route.abort("timedout"))
    registry.register("unanswered-second")
    expect(page.locator("[data-service]")).to_have_count(2)


@pytest.mark.parametrize("name", ODD)
def test_unusual_names_are_escaped_and_get_their_own_views(page: Page, registry: RegistryClient, name: str):
    registry.register(name)
    registry.store(name, b"odd value")
    page.goto("/ui/services")
    page.locator("[data-service]").get_by_role("link", name=name).click()
    expect(page.get_by_role("heading", name=name, exact=True)).to_be_visible()
    page.reload()
    expect(page.locator(f"[data-instance='{name}-1']")).to_be_visible()
    page.goto("/ui/keys?q=" + name[:3].replace("<", "%3C"))
    page.locator("[data-key]").filter(has_text=name).click()
    expect(page.locator("textarea[name=value]")).to_have_value("odd value")
    page.reload()
    expect(page.locator("textarea[name=value]")).to_have_value("odd value")
    assert 0 == page.locator("main img").count()


def test_a_key_is_edited_reviewed_stored_and_restored(page: Page, registry: RegistryClient):
    """With its flags, which a plain PUT would take from it."""
    registry.store("edit/a", b"one\r\ntwo", flags=42)
    page.goto("/ui/key?name=edit/a")
    field = page.locator("textarea[name=value]")
    expect(field).not_to_be_editable()
    page.click("button[name=edit]")
    field.fill("one\n2")
    page.click("button[name=review]")
    expect(page.locator(".diff .removed")).to_contain_text("two")
    page.click("button[name=save]")
    expect(page.locator("button[name=undo]")).to_be_visible()
    entry = registry.entry("edit/a")
    assert ("b25lDQoy", 42) == (entry["Value"], entry["Flags"])  # one, CR LF, 2
    page.click("button[name=undo]")
    expect(field).to_have_value("one\ntwo")
    page.click("button[name=delete]")
    page.click("button[name=confirm]")
    expect(page.get_by_text("Deleted.")).to_be_visible()
    assert registry.entry("edit/a") is None
    page.click("button[name=undo]")
    expect(field).to_have_value("one\ntwo")
    entry = registry.entry("edit/a")
    assert ("b25lDQp0d28=", 42) == (entry["Value"], entry["Flags"])


def test_saving_over_an_unseen_change_shows_a_conflict(page: Page, registry: RegistryClient):
    registry.store("conflict/a", b"old")
    page.goto("/ui/key?name=conflict/a")
    page.click("button[name=edit]")
    page.fill("textarea[name=value]", "mine")
    registry.store("conflict/a", b"theirs")
    page.click("button[name=review]")
    page.click("button[name=save]")
    expect(page.locator("[role=alert] .theirs")).to_have_text("theirs")
    expect(page.locator("textarea[name=value]")).to_have_value("mine")
    assert "dGhlaXJz" == registry.entry("conflict/a")["Value"]
    page.click("button[name=review]")
    page.click("button[name=save]")
    expect(page.get_by_text("Saved.")).to_be_visible()
    assert "bWluZQ==" == registry.entry("conflict/a")["Value"]


def test_leaving_unsaved_text_needs_confirmation(page: Page, registry: RegistryClient):
    registry.store("unsaved.json", b"{}")
    page.goto("/ui/key?name=unsaved.json")
    page.click("button[name=edit]")
    page.fill("textarea[name=value]", "{\n,}")
    expect(page.get_by_role("alert")).to_contain_text("Line 2: this is not valid JSON")
    page.get_by_role("link", name="Nodes").click()
    page.click("dialog button[name=cancel]")
    expect(page.locator("textarea[name=value]")).to_have_value("{\n,}")
    page.get_by_role("link", name="Nodes").click()
    page.click("button[name=confirm]")
    expect(page.get_by_role("heading", name="Nodes")).to_be_visible()


def test_escape_asks_before_it_discards_the_input_of_a_form(page: Page):
    page.goto("/ui/keys")
    page.click("button[name=new]")
    expect(page.get_by_role("dialog")).to_be_visible()
    page.keyboard.press("Escape")
    expect(page.get_by_role("dialog")).to_have_count(0)
    page.click("button[name=new]")
    page.fill("dialog input", "typed")
    for is_asking in (True, False, True):
        page.keyboard.press("Escape")
        expect(page.locator("dialog [role=alert]")).to_have_count(int(is_asking))
    expect(page.locator("dialog input")).to_have_value("typed")
    page.click("button[name=discard]")
    expect(page.get_by_role("dialog")).to_have_count(0)


def test_a_folder_is_deleted_and_restored(page: Page, registry: RegistryClient):
    """All keys below it, with their flags."""
    names = [f"folder/{number}" for number in range(300)]
    registry.put("/v1/txn", [])
    for start in range(0, 300, 100):
        steps = [
            {"KV": {"Verb": "set", "Key": name, "Value": "eA==", "Flags": 7}}
            for name in names[start : start + 100]
        ]
        registry.put("/v1/txn", steps)
    page.goto("/ui/keys?under=folder/")
    expect(page.locator("[data-key]").first).to_be_visible()
    assert page.locator("[data-key]").count() < 60  # only the visible part is in the document
    page.evaluate("scrollTo(0, document.body.scrollHeight)")
    expect(page.locator("[data-key='folder/99']")).to_be_in_viewport()
    page.click("button[name=delete]")
    page.click("button[name=confirm]")
    expect(page.get_by_text("300 keys deleted.")).to_be_visible()
    assert registry.entry(names[0]) is None
    page.click("button[name=undo]")
    expect(page.get_by_text("300 keys restored.")).to_be_visible()
    assert 7 == registry.entry(names[-1])["Flags"]


def test_ui_is_usable_by_keyboard_alone(page: Page, registry: RegistryClient):
    registry.register("keyboard-a")
    registry.register("keyboard-b")
    page.goto("/ui/services")
    expect(page.locator("[data-service='keyboard-a']")).to_be_visible()
    page.keyboard.press("/")
    page.keyboard.type("keyboard-")
    expect(page.locator("[data-service]")).to_have_count(2)
    page.keyboard.press("Escape")
    page.keyboard.press("j")
    page.keyboard.press("j")
    page.keyboard.press("Enter")
    expect(page.locator("[data-instance='keyboard-b-1']")).to_be_visible()
    page.keyboard.press("Escape")
    expect(page.locator("[data-service='keyboard-b']")).to_be_visible()
    page.keyboard.press("g")
    page.keyboard.press("n")
    expect(page.locator("[data-node=host]")).to_be_visible()
    page.keyboard.press("?")
    expect(page.get_by_role("dialog")).to_contain_text("Next and previous row")


def test_cluster_view_updates_live(page: Page, registry: RegistryClient):
    page.goto("/ui/cluster")
    expect(page.locator("tr[data-member=n1]")).to_contain_text("Leader")
    expect(page.locator(".elections")).to_contain_text("n1")
    registry.store("cluster/a", b"x")
    expect(page.get_by_role("img", name="Throughput")).to_be_visible()


def test_cluster_view_shows_linked_datacenters(page: Page):
    with ExitStack() as remote:
        dc2 = remote.enter_context(DevNode(dc="dc2"))
        with DevNode(datacenters=f"dc2={dc2.address}") as dc1:
            page.goto(f"http://{dc1.address}/ui/cluster")
            expect(page.locator("tr[data-datacenter=dc2] .badge")).to_have_text("up")
            expect(page.locator("tr[data-datacenter=dc2]")).to_contain_text(dc2.address)
            remote.close()
            expect(page.locator("tr[data-datacenter=dc2] .badge")).to_have_text("down")
            expect(page.locator(".advice")).to_contain_text("Link to datacenter dc2")


def test_rows_do_not_move_under_the_pointer(page: Page, registry: RegistryClient):
    """A row changes in place. The order follows when the pointer has left the list."""
    registry.register("steady-a")
    registry.register("steady-b")
    page.goto("/ui/?q=steady-")
    rows = page.locator("[data-service]")
    rows.nth(0).hover()
    registry.register("steady-b", "critical")
    expect(rows.nth(1)).to_have_attribute("data-state", "critical")
    expect(page.get_by_text("The order has changed")).to_be_visible()
    page.mouse.move(0, 0)
    expect(rows.nth(0)).to_have_attribute("data-service", "steady-b")


def test_many_tabs_of_one_browser_are_kept_up_to_date(page: Page, registry: RegistryClient):
    """Browsers allow few connections per host, so older tabs poll."""
    tabs = [page, *(page.context.new_page() for _ in range(7))]
    for tab in tabs:
        tab.goto("/ui/?q=tabs-")
    registry.register("tabs-a")
    for tab in tabs:
        expect(tab.locator("[data-service=tabs-a]")).to_be_visible()
    registry.register("tabs-a", "critical")
    for tab in tabs:
        expect(tab.locator("[data-service=tabs-a][data-state=critical]")).to_be_visible()


@pytest.mark.parametrize(
    ("locale", "text"),
    [("en-GB", "10 of 10 instances are silent: none is deregistered"), ("zh-CN", "10 个实例中有 10 个失联")],
)
def test_held_removals_are_shown_above_each_view(browser: Browser, locale: str, text: str):
    """Once per view, in the language of the browser."""
    with DevNode() as node, browser.new_context(base_url=f"http://{node.address}", locale=locale) as context:
        silence(node, 10)
        page = context.new_page()
        for path in ("/ui/", "/ui/service?name=web", "/ui/cluster"):
            page.goto(path)
            expect(page.locator(".notice").filter(has_text=text)).to_have_count(1)


def test_an_instance_shows_its_protocol_and_a_missed_lease(page: Page, registry: RegistryClient):
    registry.put("/eureka/apps/LEASED", instance("leased", leaseInfo={"durationInSecs": 1}), "POST")
    page.goto("/ui/service?name=leased")
    expect(page.locator("[data-protocol]")).to_have_text("via Eureka")
    expect(page.locator(".explanation")).to_contain_text("Its lease expired", timeout=30_000)
    registry.put("/eureka/apps/LEASED/a", method="DELETE")
