"""Serving the web UI: files, headers, and redirects from Consul's UI URLs."""

import re
from pathlib import Path

import pytest

from raftreg.api.endpoints.web_ui import view_of
from tests.api.local_api import LocalApi, run
from tests.asynchronous import async_test

FOLDER = Path(__file__).resolve().parents[3] / "raftreg" / "ui"


@async_test(run)
async def test_each_file_has_a_content_type_an_etag_and_a_csp(api: LocalApi):
    names = [path.relative_to(FOLDER).as_posix() for path in FOLDER.rglob("*.*")]
    assert {"index.html", "style.css", "main.js"} < set(names)
    for name in names:
        response = await api.call("GET", f"/ui/{name}")
        assert ((FOLDER / name).read_bytes(), 200) == (response.body, response.status)
        assert "nosniff" == response.headers["X-Content-Type-Options"]
        assert response.headers["Content-Security-Policy"].startswith(
            "default-src 'none'; script-src 'self';"
        )
        assert re.match(r"text/(html|css|javascript); charset=utf-8$", response.headers["Content-Type"])
        tag = response.headers["ETag"]
        again = await api.call("GET", f"/ui/{name}", headers={"If-None-Match": f'"old", {tag}'})
        assert (304, b"", tag) == (again.status, again.body, again.headers["ETag"])


@async_test(run)
async def test_views_share_one_file_and_unknown_paths_redirect(api: LocalApi):
    page = (FOLDER / "index.html").read_bytes()
    for view in ("", "service?name=a", "nodes", "node?name=a", "keys", "key?name=a", "locks", "cluster"):
        assert page == (await api.call("GET", f"/ui/{view}")).body
    root = await api.call("GET", "/")
    assert (200, True) == (root.status, b"url=/ui/" in root.body)
    for path in ("/ui", "/ui/dc1/nothing"):
        response = await api.call("GET", path)
        assert (302, "/ui/") == (response.status, response.headers["Location"])
    for path in ("/ui/nothing.js", "/ui/%2e%2e/server.js"):
        assert 404 == (await api.call("GET", path)).status


@pytest.mark.parametrize(
    ("path", "view"),
    [
        ("dc1", "/ui/"),
        ("dc1/services", "/ui/services"),
        ("dc1/acls", "/ui/access?tab=tokens"),
        ("dc1/acls/policies/a1", "/ui/access?tab=policies&id=a1"),
        ("dc1/acls/auth-methods/a", "/ui/access?tab=tokens"),
        ("dc1/services/web", "/ui/service?name=web"),
        ("dc1/services/web/instances/n1/web-1/health-checks", "/ui/instance?service=web&node=n1&id=web-1"),
        ("_default/dc1/services/a%2Fb%3F", "/ui/service?name=a/b%3F"),
        ("dc1/nodes", "/ui/nodes"),
        ("dc1/nodes/n1/health-checks", "/ui/node?name=n1"),
        ("dc1/kv", "/ui/keys"),
        ("dc1/kv/create", "/ui/keys"),
        ("dc1/kv/a/b/", "/ui/keys?under=a/b/"),
        ("dc1/kv/a/create", "/ui/keys?under=a/"),
        ("dc1/kv/a/b/edit", "/ui/key?name=a/b"),
        ("dc1/kv/a%20b/%E6%9C%8D%26%23.js/edit", "/ui/key?name=a%20b/%E6%9C%8D%26%23.js"),
        ("dc2", "/ui/?dc=dc2"),
        ("_default/dc2/kv/a/edit", "/ui/key?name=a&dc=dc2"),
        ("dc1/overview/server-status", "/ui/cluster"),
        ("dc1/intentions", "/ui/"),
    ],
)
def test_consul_ui_links_redirect_to_the_matching_view(path: str, view: str):

    async def scenario(api: LocalApi) -> None:
        response = await api.call("GET", f"/ui/{path}")
        assert (302, view) == (response.status, response.headers["Location"])

    assert view == view_of(path)
    run(scenario)
