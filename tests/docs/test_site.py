"""The documentation site builds without warnings, has every page, and works without another host."""

import re
import subprocess
import sys
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest
import yaml
from playwright.sync_api import expect, sync_playwright

from tests.docs.pages import PAGES, ROOT
from tests.ui.chromium import CHROMIUM

NAVIGATION = yaml.safe_load((ROOT / ".ci/site/mkdocs.yml").read_text(encoding="utf-8"))["nav"]


def pages_in(entries):
    """Return the paths in a list of navigation entries, each of which maps a title to a path or to more entries."""
    paths = []
    for entry in entries:
        [target] = entry.values()
        paths += [target] if isinstance(target, str) else pages_in(target)
    return paths


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    directory = tmp_path_factory.mktemp("site")
    command = [sys.executable, ROOT / ".ci/site/build.py", directory]
    build = subprocess.run(command, capture_output=True, text=True, check=False)
    assert 0 == build.returncode, build.stdout + build.stderr
    return directory


@pytest.fixture
def site_url(site):
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=site)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


@pytest.mark.quick
def test_every_page_is_in_the_navigation_once():
    assert PAGES == sorted(pages_in(NAVIGATION))


@pytest.mark.quick
@pytest.mark.parametrize("group", ["Get started", "Guides", "Integrations", "Operations", "Reference"])
def test_the_navigation_has_the_groups_of_the_manual(group):
    contents = (ROOT / "docs/README.md").read_text(encoding="utf-8")
    section = contents.partition(f"\n## {group}\n")[2].partition("\n## ")[0]
    listed = [f"docs/{path}" for path in re.findall(r"\]\((.+?\.md)\)", section)]
    assert listed == pages_in(entry for entry in NAVIGATION if group in entry)


@pytest.mark.slow
def test_links_to_sample_code_lead_to_pages_that_show_it(site):
    assert 'cluster/services/shop.html"' in (site / "docs/tutorial.html").read_text(encoding="utf-8")
    assert 'alerts.yml.html"' in (site / "cluster/monitoring.html").read_text(encoding="utf-8")
    assert "RaftregKubernetesSyncFails" in (site / "cluster/monitoring/alerts.yml.html").read_text("utf-8")


@pytest.mark.slow
def test_anchors_are_those_of_github(site):
    """The generator's own rule would drop Chinese characters."""
    heading = re.search(r"^## (\w+)$", (ROOT / "docs/zh/tutorial.md").read_text("utf-8"), re.MULTILINE)[1]
    assert f'id="{heading.lower()}"' in (site / "docs/zh/tutorial.html").read_text(encoding="utf-8")


@pytest.mark.slow
def test_no_page_embeds_a_file_from_another_host(site):
    embedded = re.compile(r"""<(?:script|link|img|iframe)\b[^>]*\b(?:src|href)=["'](?:https?:)?//""")
    assert [] == [page for page in site.rglob("*.html") if embedded.search(page.read_text(encoding="utf-8"))]


@pytest.mark.slow
@pytest.mark.real_time
@pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed (Debian: apt-get install chromium)")
def test_search_finds_a_section_without_another_host(site_url):
    foreign_urls = []

    def block(route):
        foreign_urls.append(route.request.url)
        route.abort()

    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=CHROMIUM) as browser:
        page = browser.new_page()
        page.context.route(lambda url: not url.startswith(site_url), block)
        page.goto(site_url)
        page.click(".md-search__button")
        page.get_by_role("combobox").fill("fencing token")
        expect(page.get_by_role("option", name="Locks and fencing")).to_be_visible(timeout=30_000)
    assert [] == foreign_urls


@pytest.mark.slow
@pytest.mark.real_time
@pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed (Debian: apt-get install chromium)")
def test_a_warning_has_a_background_and_is_not_paler_than_other_text(site_url):
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=CHROMIUM) as browser:
        page = browser.new_page()
        page.goto(f"{site_url}docs/recovery.html")
        text_color = page.locator("article > p").first.evaluate("element => getComputedStyle(element).color")
        warning = page.locator("blockquote", has_text="Warning:").first
        expect(warning).to_have_css("color", text_color)
        expect(warning).not_to_have_css("background-color", "rgba(0, 0, 0, 0)")
