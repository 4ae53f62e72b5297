"""The web UI while nodes of a real cluster fail."""

import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, expect

from raftreg.versions import LEVEL_MAX
from tests.dev_node import DevNode
from tests.e2e.cluster import Cluster, wait_until
from tests.ui.chromium import needs_chromium

pytestmark = needs_chromium


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three nodes, ready."""
    with Cluster(tmp_path) as running:
        running.start()
        yield running


def test_a_restarted_node_without_a_quorum_explains_why_it_shows_nothing(browser: Browser, cluster: Cluster):
    """The data appears without a reload once the quorum is back."""
    node = cluster["n1"]
    node.put("/v1/kv/kept", b"v")
    for each in cluster.running():
        each.kill()
    node.start()
    wait_until("n1 listens", lambda: "HTTP on" in node.said())
    page = browser.new_context(locale="en-GB").new_page()
    page.goto(f"http://127.0.0.1:{node.http}/ui/nodes")
    expect(page.locator("[data-outage]")).to_contain_text("has not caught up")
    page.get_by_role("link", name="See why").click()
    expect(page.locator(".advice")).to_contain_text("n2, n3 are down")
    page.get_by_role("link", name="Keys").click()
    cluster.start("n2")
    expect(page.get_by_role("link", name="kept")).to_be_visible()
    expect(page.locator("[data-outage]")).to_have_count(0)


def test_overview_does_not_call_stale_data_healthy(browser: Browser):
    with browser.new_page(locale="en-GB") as page:
        with DevNode() as node:
            page.goto(f"http://{node.address}/ui/")
            expect(page.locator("[data-verdict=passing]")).to_be_visible()
        expect(page.get_by_role("alert")).to_contain_text("This node has not responded since")
        expect(page.locator("[data-verdict]")).to_have_count(0)
        expect(page.locator(".view")).to_have_css("filter", "grayscale(1)")


def test_ages_are_right_at_a_node_with_a_wrong_clock(browser: Browser, tmp_path: Path):
    """The clock of its host is a year ahead."""
    (tmp_path / "sitecustomize.py").write_text(
        "import time\nreal = time.time\ntime.time = lambda: real() + 365 * 86_400\n"
    )
    with Cluster(tmp_path) as cluster:
        node = cluster["n1"]
        node.environ["PYTHONPATH"] = os.pathsep.join([str(tmp_path), *sys.path])
        cluster.start()
        wait_until("the feature level", lambda: node.status()["FeatureLevel"] == LEVEL_MAX)
        node.put(
            "/v1/agent/service/register", b'{"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}}'
        )
        page = browser.new_context(locale="en-GB").new_page()
        page.goto(f"http://127.0.0.1:{node.http}/ui/service?name=web")
        expect(page.locator("main")).to_contain_text(re.compile(r"passing\s+for \d+ s"))


def test_ui_shows_a_new_leader_and_links_to_live_nodes_when_its_own_dies(browser: Browser, cluster: Cluster):
    leader = cluster.leader()
    follower = cluster.followers()[0]
    leader.put("/v1/kv/a%2Fb", b"kept")
    pages = {}
    for node in (leader, follower):
        page = browser.new_context(locale="en-GB").new_page()
        page.goto(f"http://127.0.0.1:{node.http}/ui/key?name=a/b")
        expect(page.locator("textarea[name=value]")).to_have_value("kept")
        expect(page.locator(f"[data-leader='{leader.name}'][data-live=yes]")).to_be_visible()
        pages[node.name] = page
    diagram = browser.new_context(locale="en-GB").new_page()
    diagram.goto(f"http://127.0.0.1:{follower.http}/ui/cluster")
    expect(diagram.locator(".raft-node.leader")).to_have_attribute("data-raft-node", leader.name)
    expect(diagram.locator(".packet").first).to_have_css("animation-name", "travel")
    leader.kill()
    expect(diagram.locator(".raft-node.down")).to_have_attribute("data-raft-node", leader.name)
    expect(diagram.locator(".elections tbody tr").first).to_contain_text(
        re.compile(rf"{leader.name}\s*[\d,]+ ms")
    )
    diagram.emulate_media(reduced_motion="reduce")
    expect(diagram.locator(".packet").first).to_have_css("animation-name", "none")
    diagram.close()
    changed = pages[follower.name].locator(
        f"[data-leader]:not([data-leader=''], [data-leader='{leader.name}'])"
    )
    expect(changed).to_be_visible()
    gone = pages[leader.name]
    expect(gone.locator("[data-live=no]")).to_be_visible()
    expect(gone.locator("textarea[name=value]")).to_have_value("kept")
    gone.get_by_role("link", name=f"Open on {follower.name}").click()
    expect(gone.locator("[data-live=yes]")).to_be_visible()
    expect(gone.locator("textarea[name=value]")).to_have_value("kept")


def test_a_past_failover_time_does_not_change_with_the_leader(browser: Browser, cluster: Cluster):
    """Each node measures a failover differently, and the view comes from the current leader."""
    first = cluster.leader()
    wait_until("the feature level", lambda: first.status()["FeatureLevel"] == LEVEL_MAX)
    first.kill()
    second = cluster.leader(other_than=first.name)
    cluster.start(first.name)
    wait_until(
        "each member has reported to the leader",
        lambda: all(one["Version"] for one in second.get("/v1/raftreg/cluster").json()["Members"]),
    )
    with browser.new_page(locale="en-GB") as page:
        page.goto(f"http://127.0.0.1:{first.http}/ui/cluster")
        rows = page.locator(".elections tbody tr")
        expect(rows.first).to_contain_text(re.compile(rf"{second.name}\s*n\d\s*[\d,]+ ms"))
        before = rows.all_inner_texts()
        second.kill()
        expect(rows.first.locator("td").nth(2)).to_have_text(second.name)
        # The page must fetch the history again, from the new leader.
        page.reload()
        expect(rows.first.locator("td").nth(2)).to_have_text(second.name)
        assert before[0] in rows.all_inner_texts()


def test_node_views_show_an_absent_member_as_critical(browser: Browser, cluster: Cluster):
    leader, absent = cluster.leader(), cluster.followers()[0]
    wait_until("the feature level", lambda: leader.status()["FeatureLevel"] == LEVEL_MAX)
    wait_until("all members", lambda: len(leader.get("/v1/health/service/consul?passing").json()) == 3)
    absent.kill()
    with browser.new_page(locale="en-GB") as page:
        page.goto(f"http://127.0.0.1:{leader.http}/ui/nodes")
        row = page.locator(f"tr[data-node={absent.name}]")
        expect(row).to_have_attribute("data-state", "critical")
        row.get_by_role("link").click()
        expect(page.locator(".checks")).to_contain_text(f"Node {absent.name} is not reachable")
