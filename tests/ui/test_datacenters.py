"""Views of a linked datacenter, which must never show or change the local one in its place."""

import re
from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from playwright.sync_api import Page, expect

from tests.dev_node import DevNode
from tests.ui.chromium import needs_chromium
from tests.ui.registry_client import RegistryClient

pytestmark = needs_chromium


@pytest.fixture(scope="module")
def remote() -> Iterator[RegistryClient]:
    with DevNode(dc="dc2", node="far") as running:
        yield RegistryClient(running.address)


@pytest.fixture(scope="module")
def node(remote: RegistryClient) -> Iterator[DevNode]:
    with DevNode(node="n1", datacenters=f"dc2={remote.address}") as running:
        yield running


def test_a_remote_view_reads_and_changes_only_its_datacenter(
    page: Page, registry: RegistryClient, remote: RegistryClient
):
    for site, value in ((registry, b"first"), (remote, b"second")):
        site.store("db/host", value)
        site.register("web")
    page.goto("/ui/dc2/kv/db/host/edit")
    expect(page.locator("textarea[name=value]")).to_have_value("second")
    expect(page.locator("[data-link=up]")).to_contain_text(re.compile(r"copy of the catalog is .+ old"))
    expect(page).to_have_title("db/host · dc2 · raftreg")
    page.click("button[name=edit]")
    page.fill("textarea[name=value]", "new")
    page.click("button[name=review]")
    page.click("button[name=save]")
    expect(page.get_by_text("Saved.")).to_be_visible()
    assert ["Zmlyc3Q=", "bmV3"] == [site.entry("db/host")["Value"] for site in (registry, remote)]

    page.get_by_role("link", name="Services").click()
    page.get_by_role("link", name="web").click()
    expect(page.locator("[data-instance]")).to_have_count(1)
    assert 0 == page.locator("a[href^='/ui/']:not([href*='dc=dc2'])").count()
    remote.register("web", number=2)
    page.click("[data-instance=web-2] button[name=maintenance]")
    expect(page.locator("[data-instance=web-2]")).to_contain_text("End maintenance")
    page.click("[data-instance=web-1] button[name=deregister]")
    expect(page.locator("dialog h2")).to_contain_text("dc2")
    page.click("dialog button[name=confirm]")
    expect(page.locator("[data-instance]")).to_have_count(1)
    for site, expected in ((registry, ["c:web-1"]), (remote, ["_service_maintenance:web-2", "c:web-2"])):
        assert expected == sorted(check["CheckID"] for check in site.get("/v1/health/checks/web"))

    page.select_option("select[name=dc]", "dc1")
    expect(page).to_have_url(re.compile(r"/ui/services\?dc=dc1$"))
    expect(page.locator("[data-service=web]")).to_be_visible()
    expect(page.locator("[data-link]")).to_have_count(0)


def test_the_copy_is_shown_with_its_age_while_the_link_is_down(page: Page):
    with ExitStack() as stack:
        far = stack.enter_context(DevNode(dc="dc2"))
        RegistryClient(far.address).register("copied")
        with DevNode(datacenters=f"dc2={far.address}") as near:
            page.goto(f"http://{near.address}/ui/?dc=dc2")
            expect(page.locator("[data-link=up]")).to_be_visible()
            expect(page.locator("[data-verdict=passing]")).to_be_visible()
            stack.close()
            expect(page.locator("[data-link=down]")).to_contain_text(re.compile(r"is \d+ s old"))
            expect(page.locator("[data-verdict]")).to_have_count(0)
            page.goto(f"http://{near.address}/ui/services?dc=dc2")
            page.get_by_role("link", name="copied").click()
            expect(page.locator("[data-instance=copied-1]")).to_be_visible()
            expect(page.locator(".view")).to_have_css("filter", "grayscale(1)")


def test_a_datacenter_without_a_link_shows_no_data(page: Page, remote: RegistryClient):
    remote.store("only/here", b"x")
    page.goto(f"http://{remote.address}/ui/dc3/kv/only/here/edit")
    expect(page.get_by_role("alert")).to_contain_text("no link to the datacenter dc3")
    expect(page.locator(".view")).to_have_count(0)
    page.get_by_role("link", name="Open dc2").click()
    expect(page.locator("p.datacenter")).to_contain_text("dc2")
