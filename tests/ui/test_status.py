"""How bad it is: the health of services, the view of an instance, and a layout that holds in any font."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, expect

from tests.dev_node import DevNode
from tests.kubernetes.test_unknown_health import POD, SYNC
from tests.ui.chromium import needs_chromium
from tests.ui.registry_client import RegistryClient

pytestmark = needs_chromium
PHONE, DESKTOP = {"width": 360, "height": 800}, {"width": 1440, "height": 900}
NAMESPACES = "3f1c9a52-7d0e-4b6a-9c11-5e2f8a7b6d40", "8e77b0c1-7d0e-4b6a-9c11-5e2f8a7b6d40"
# Each name, with the texts that distinguish it from the others.
LONG_NAMES = {
    f"{NAMESPACES[0]}--DEFAULT_GROUP--payment": ["3f1", "payment"],
    f"{NAMESPACES[0]}--DEFAULT_GROUP--shipping": ["3f1", "shipping"],
    f"{NAMESPACES[1]}--DEFAULT_GROUP--payment": ["8e7", "payment"],
    "providers:com.example.shop.api.OrderFulfilmentService:1.0.0:": ["Order", "1.0"],
    "providers:com.example.shop.api.OrderFulfilmentService:2.0.0:": ["Order", "2.0"],
    "a-very-long-name-of-a-service-that-has-no-qualifier-at-all-blue": ["blue"],
    "a-very-long-name-of-a-service-that-has-no-qualifier-at-all-green": ["green"],
}
_IS_READABLE = """(row, texts) => texts.every((text) => {
    row.scrollIntoView({ block: "center" });
    const walker = document.createTreeWalker(row, NodeFilter.SHOW_TEXT);
    while (walker.nextNode()) {
        const node = walker.currentNode, at = node.data.indexOf(text), range = new Range();
        if (at < 0) continue;
        range.setStart(node, at);
        range.setEnd(node, at + text.length);
        const box = range.getBoundingClientRect();
        return node.parentElement === document.elementFromPoint(box.right - 1, box.top + box.height / 2);
    }
})"""
_BROKEN_LABELS = """() => [...document.querySelectorAll(".badge, .share, .tabs a, button.sort")].filter((one) => {
    const box = one.getBoundingClientRect(), cell = one.closest("td, th, li, .card, main").getBoundingClientRect();
    const isWrapped = box.height > 2.6 * parseFloat(getComputedStyle(one).fontSize);
    return isWrapped || box.right > cell.right || one.scrollWidth > one.clientWidth + 1;
}).map((one) => one.textContent)"""


@pytest.fixture
def node() -> Iterator[DevNode]:
    """A node for each test, because the overview shows all services."""
    with DevNode(node="n1", nacos="127.0.0.1:0") as running:
        yield running


def _maintain(registry: RegistryClient, instance: str) -> None:
    check = {
        "CheckID": f"_service_maintenance:{instance}",
        "Name": "m",
        "Notes": "kernel",
        "ServiceID": instance,
    }
    registry.put("/v1/catalog/register", {"Node": "host", "SkipNodeUpdate": True, "Check": check})


def test_maintenance_degradation_and_an_outage_differ_on_a_phone(page: Page, registry: RegistryClient):
    page.set_viewport_size(PHONE)
    for number in (1, 2, 3):
        registry.register("cart", number=number)
    page.goto("/ui/")
    for change, verdict, health, reason in (
        (lambda: None, "passing", "healthy", "3 / 3"),
        (lambda: _maintain(registry, "cart-3"), "maintenance", "maintenance", "cart-3: kernel"),
        (lambda: registry.register("cart", "critical", 3), "maintenance", "maintenance", "2 / 3"),
        (lambda: registry.register("cart", "critical", 2), "warning", "degraded", "cart-2: alive · refused"),
        (lambda: registry.register("cart", "critical", 1), "critical", "down", "cart-1 and 1 more"),
    ):
        change()
        expect(page.locator("[data-service] .badge")).to_have_text(health)
        expect(page.locator("[data-service]")).to_contain_text(reason)
        expect(page.locator(f"[data-verdict={verdict}]")).to_be_visible()
    registry.register("fine")
    page.goto("/ui/services?state=down")
    expect(page.locator("[data-service] .badge")).to_have_text(["down"])
    expect(page.get_by_text("0 / 3")).to_be_visible()


def test_labels_fit_and_long_names_differ_in_any_font(page: Page, registry: RegistryClient):
    for number, name in enumerate(LONG_NAMES):
        registry.register(name, ("passing", "warning", "critical")[number % 3])
    registry.register("paused")
    _maintain(registry, "paused-1")
    widths = set()
    for view in ("", "services"):
        page.goto(f"/ui/{view}")
        expect(page.locator("[data-service]")).to_have_count(len(LONG_NAMES) + 1)
        for font in ("sans-serif", "serif", "monospace"):
            page.evaluate("(font) => document.documentElement.style.setProperty('--sans', font)", font)
            for size in (DESKTOP, {"width": 900, "height": 900}, PHONE):
                page.set_viewport_size(size)
                assert [] == page.evaluate(_BROKEN_LABELS), (view, font, size)
                assert page.evaluate("document.documentElement.scrollWidth") <= size["width"]
                for name, texts in LONG_NAMES.items():
                    row = page.get_by_role("link", name=name, exact=True)
                    assert row.evaluate(_IS_READABLE, texts), (view, font, size, name)
            widths.add(page.locator(".badge.maintenance").first.bounding_box()["width"])
    assert len(widths) > 1, "the system has only one font"


def test_an_instance_has_its_own_view_with_an_editable_weight(page: Page, registry: RegistryClient):
    target = "/nacos/v1/ns/instance?serviceName=pay&ip=192.0.2.1&port=80&ephemeral=false"
    page.request.post(f"{target}&weight=3&metadata=%7B%22dubbo.tag%22%3A%22gray%22%7D")
    page.goto("/ui/service?name=pay")
    page.locator("#instances").get_by_role("link", name="192.0.2.1:80", exact=True).click()
    expect(page.locator(".facts [data-protocol]")).to_have_text("Nacos")
    expect(page.locator(".facts").last).to_contain_text("dubbo.taggray")
    expect(page.locator("[data-weight]")).to_have_text("3")
    page.click("button[name=weight]")
    page.fill("input[name=weight]", "20")
    page.click("dialog button[name=confirm]")
    expect(page.locator("[data-weight]")).to_have_text("20")
    # The operator's weight takes precedence over the client's.
    page.request.post(f"{target}&weight=3")
    assert 20 == registry.get("/nacos/v1/ns/instance/list?serviceName=pay")["hosts"][0]["weight"]
    page.click("button[name=maintenance]")
    expect(page.locator(".checks")).to_contain_text("Enabled in the web UI")
    expect(page.locator("[data-event]").first).to_contain_text("entered maintenance")
    expect(page.locator("[data-event] a").first).to_have_text("192.0.2.1:80")
    page.click("button[name=deregister]")
    page.click("dialog button[name=confirm]")
    expect(page.get_by_text("This instance is not registered")).to_be_visible()


def test_a_fractional_nacos_weight_is_shown_and_can_be_raised_to_one(page: Page, registry: RegistryClient):
    """Consul's API rounds it to 1."""
    page.request.post("/nacos/v1/ns/instance?serviceName=pay&ip=192.0.2.1&port=80&ephemeral=false&weight=0.1")
    page.goto("/ui/service?name=pay")
    expect(page.get_by_role("cell", name="0.1", exact=True)).to_be_visible()
    page.locator("#instances").get_by_role("link", name="192.0.2.1:80", exact=True).click()
    expect(page.locator("[data-weight]")).to_have_text("0.1")
    page.click("button[name=weight]")
    page.fill("input[name=weight]", "1")
    page.click("dialog button[name=confirm]")
    expect(page.locator("[data-weight]")).to_have_text("1")
    assert 1 == registry.get("/nacos/v1/ns/instance/list?serviceName=pay")["hosts"][0]["weight"]


def test_long_names_leave_room_for_a_cause_and_for_a_decision(page: Page, registry: RegistryClient):
    eureka_id = "ip-10-0-0-1.eu-west-1.compute.internal:order-service:80"
    check = {"CheckID": "c", "Name": "lease", "Status": "critical", "ServiceID": eureka_id}
    instance = {"Service": "order", "ID": eureka_id, "Port": 80}
    registry.put(
        "/v1/catalog/register", {"Node": "host", "Address": "10.0.0.1", "Service": instance, "Check": check}
    )
    page.goto("/ui/services")
    expect(page.locator(".reason")).to_have_text("10.0.0.1:80: lease")
    registry.put("/v1/connect/ca/configuration", {})
    registry.put(
        f"/v1/connect/intentions/exact?source={next(iter(LONG_NAMES))}&destination=order", {"Action": "deny"}
    )
    page.set_viewport_size(PHONE)
    page.goto("/ui/intentions")
    expect(page.locator("[data-intention] .badge")).to_be_in_viewport(ratio=0.9)


def test_pods_have_unknown_health_while_their_sync_fails(page: Page, registry: RegistryClient):
    registry.put("/v1/catalog/register", POD)
    registry.put("/v1/agent/service/register", SYNC)
    for view, badge in (("services", "[data-service=web] .badge"), ("service?name=web", "#instances .badge")):
        registry.put("/v1/agent/check/pass/sync")
        page.goto(f"/ui/{view}")
        expect(page.locator(badge).first).to_have_class("badge passing")
        registry.put("/v1/agent/check/fail/sync")
        expect(page.locator(badge).first).to_have_text("unknown")
    expect(page.get_by_text("The Kubernetes sync is not working")).to_be_visible()
    page.goto("/ui/node?name=prod-shop")
    expect(page.locator("[data-service=web] .badge")).to_have_text("unknown")
