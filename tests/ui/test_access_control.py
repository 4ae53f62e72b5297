"""The web UI with default deny: sign-in, permissions, ACL management, and the accessibility of every view."""

import re
from collections.abc import Iterator
from datetime import datetime, timedelta

import pytest
from playwright.sync_api import Page, expect

from tests.dev_node import DevNode
from tests.interop.installed import CLIENTS, needs
from tests.ui.chromium import needs_chromium
from tests.ui.registry_client import RegistryClient

pytestmark = needs_chromium
SECRET = "11111111-2222-3333-4444-555555555555"
MARKUP = "<img src=x onerror=alert(1)>"
LONG = "narrow" * 20
VIEWS = (
    "", "services", f"service?name={LONG}", "nodes", "node?name=host", "keys?under=app/", f"key?name=app/{LONG}.json",
    f"instance?service={LONG}&node=host&id={LONG}-1", "changes?under=app/", "rollout?id=none",
    "locks", "intentions", "activity", "cluster", "access",
)  # fmt: skip


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevNode]:
    file = tmp_path_factory.mktemp("acl") / "token"
    file.write_text(SECRET)
    file.chmod(0o600)
    with DevNode(**{"node": "n1", "acl": "deny", "acl-management-token-file": str(file)}) as running:
        registry = RegistryClient(running.address, SECRET)
        registry.register("web")
        registry.register(MARKUP, "warning")
        registry.register(LONG, "critical", Tags=["a" * 60, MARKUP], Meta={"b" * 60: "c" * 200})
        registry.put("/v1/raftreg/kv/rules/app/", {})
        registry.put("/v1/connect/ca/configuration", {})
        registry.put(f"/v1/connect/intentions/exact?source={LONG}&destination=web", {"Action": "deny"})
        for number in (1, 2):
            registry.store(f"app/{LONG}.json", b'{"%s": %d}' % (b"e" * 300, number))
        registry.put("/v1/agent/service/register", {"Name": "paused"})
        registry.put("/v1/agent/service/maintenance/paused?enable=true")
        registry.store("app/staged", b"old")
        rollout = {"Service": "web", "Changes": [{"Key": "app/staged", "Value": "new"}], "Percent": 100}
        registry.put("/v1/raftreg/kv/rollouts", rollout, method="POST")
        yield running


def _sign_in(page: Page, secret: str) -> None:
    page.fill("input[name=secret]", secret)
    page.click("button[name=sign-in]")


def _navigate(page: Page, view: str) -> None:
    """Switch views without reloading the scripts."""
    page.evaluate(
        """async (url) => {
            history.pushState(null, "", url);
            dispatchEvent(new PopStateEvent("popstate"));
            await new Promise(requestAnimationFrame);
        }""",
        f"/ui/{view}",
    )
    expect(page.locator("main[aria-busy=false] h1")).to_be_visible()


def _submit(page: Page, **fields: str) -> None:
    for name, value in fields.items():
        page.fill(f"dialog [name={name}]", value)
    page.click("dialog button[name=confirm]")


def test_every_view_asks_for_a_token_and_none_calls_the_registry_empty(page: Page):
    page.goto("/ui/")
    for view in VIEWS:
        _navigate(page, view)
        expect(page.locator(".gate")).to_contain_text("This cluster requires a token")
        expect(page.locator(".command")).to_have_count(0)
        expect(page.get_by_text(re.compile(r"^(None|No recent changes\.)$"))).to_have_count(0)
    _sign_in(page, "wrong")
    expect(page.locator(".gate")).to_contain_text("invalid or has expired")
    _sign_in(page, SECRET)
    expect(page.locator("[data-record]").first).to_be_visible()
    page.click("button[name=sign-out]")
    expect(page.locator(".gate")).to_be_visible()
    expect(page.locator("[data-record]")).to_have_count(0)


def test_a_token_made_in_the_ui_gets_only_its_permissions(page: Page, node: DevNode):
    page.goto("/ui/dc1/acls/policies")
    _sign_in(page, SECRET)
    page.click("button[name=new]")
    _submit(page, Name="reader", value='service "web" { policy = "maybe" }')
    expect(page.locator("dialog [role=alert]")).to_be_visible()
    _submit(page, value='service "web" { policy = "read" }\nnode_prefix "" { policy = "read" }\nacl = "read"')
    page.click("[data-record=reader] button[name=edit]")
    _submit(page, Description=MARKUP)
    expect(page.locator("[data-record=reader]")).to_contain_text(MARKUP)
    for tab, linked, fields in (
        ("roles", "reader", {"Name": "team"}),
        ("tokens", "team", {"Description": "ci"}),
    ):
        _navigate(page, f"access?tab={tab}")
        page.click("button[name=new]")
        page.get_by_label(linked).check()
        _submit(page, **fields)
        expect(page.locator("[data-record]").filter(has_text=linked)).to_be_visible()
    secret = page.locator("[data-secret]").inner_text()
    page.click("button[name=close]")
    expect(page.get_by_text(secret)).to_have_count(0)

    reader = page.context.new_page()
    reader.goto("/ui/services")
    _sign_in(reader, secret)
    expect(reader.locator("[data-account]")).to_have_text("ci")
    expect(reader.get_by_text("ACLs hide some results")).to_be_visible()
    reader.get_by_role("link", name="web").click()
    expect(reader.locator("button[name=deregister]")).to_be_disabled()
    _navigate(reader, "activity")
    expect(reader.get_by_text("ACLs hide some results")).to_be_visible()
    _navigate(reader, "access")
    reader.click("[data-record=ci] button[name=edit]")
    expect(reader.locator("dialog button[name=confirm]")).to_be_disabled()
    _navigate(reader, "services")
    missing = RegistryClient(node.address, SECRET).get("/v1/raftreg/acl/missing")
    assert not [row for row in missing if "write" in str(row["Needs"])]

    _navigate(page, "access?tab=missing")
    expect(page.locator("tbody")).to_contain_text("service:read")
    _navigate(page, "access")
    page.click("[data-record=ci] button[name=delete]")
    _submit(page)
    expect(reader.locator(".gate")).to_contain_text("invalid or has expired")


def test_the_servers_warnings_and_a_missing_permission_are_shown(page: Page, node: DevNode):
    page.goto("/ui/access?tab=policies")
    _sign_in(page, SECRET)
    page.click("button[name=new]")
    _submit(page, Name="typo", value='key_prefx "team/" { policy = "write" }')
    expect(page.locator("[data-warning]")).to_contain_text("key_prefx")
    page.click("[data-record=typo] button[name=edit]")
    _submit(page, value='key_prefix "team/" { policy = "write" }')
    expect(page.locator("[data-warning], dialog")).to_have_count(0)

    _navigate(page, "service?name=web")
    page.click("[data-traffic=service-resolver] button[name=edit]")
    _submit(page, value='{"Failover": {"*": {"Datacenters": ["dc2"]}}}')
    expect(page.locator("[data-warning]")).to_contain_text("Datacenters")
    page.click("button[name=dismiss]")
    expect(page.locator("[data-warning]")).to_have_count(0)

    page.click("button[name=sign-out]")
    _sign_in(page, RegistryClient(node.address, SECRET).put("/v1/acl/token", {})["SecretID"])
    expect(page.locator(".gate")).to_have_count(0)
    _navigate(page, "access")
    expect(page.get_by_role("alert")).to_contain_text("Missing permission: acl:read")


def test_a_token_creates_the_first_key_of_its_prefix(page: Page, node: DevNode):
    registry = RegistryClient(node.address, SECRET)
    registry.put("/v1/acl/policy", {"Name": "first", "Rules": 'key_prefix "team/" { policy = "write" }'})
    page.goto("/ui/keys")
    _sign_in(page, registry.put("/v1/acl/token", {"Policies": [{"Name": "first"}]})["SecretID"])
    expect(page.locator(".gate")).to_have_count(0)
    page.click("button[name=new]")
    _submit(page, name="other/a")
    expect(page.locator("dialog [role=alert]")).to_contain_text("may not write the key other/a")
    _submit(page, name="team/a")
    page.fill("textarea[name=value]", "x")
    page.click("button[name=review]")
    page.click("button[name=save]")
    expect(page.get_by_text("Saved.")).to_be_visible()
    assert "eA==" == registry.entry("team/a")["Value"]


@pytest.mark.parametrize("has_clipboard_api", [True, False])
def test_a_token_gets_identities_and_a_lifetime_in_days(page: Page, node: DevNode, has_clipboard_api: bool):
    if not has_clipboard_api:
        page.add_init_script("delete Navigator.prototype.clipboard")
    page.goto("/ui/access")
    _sign_in(page, SECRET)
    page.click("button[name=new]")
    _submit(page, services="web, api", nodes="host", ExpirationTTL="30d")
    page.click("button[name=copy]")
    expect(page.get_by_text("Copied.")).to_be_visible()
    page.click("button[name=close]")
    page.focus("input[name=q]")
    page.keyboard.press("ControlOrMeta+v")
    expect(page.locator("input[name=q]")).not_to_be_empty()
    token = RegistryClient(node.address, page.input_value("input[name=q]")).get("/v1/acl/token/self")
    assert ["api", "web"] == sorted(one["ServiceName"] for one in token["ServiceIdentities"])
    assert [{"NodeName": "host", "Datacenter": "dc1"}] == token["NodeIdentities"]
    created, expires = (datetime.fromisoformat(token[field]) for field in ("CreateTime", "ExpirationTime"))
    assert timedelta(days=30) == expires - created


def test_editing_a_token_keeps_the_datacenters_of_its_identities(page: Page, node: DevNode):
    registry, limited = RegistryClient(node.address, SECRET), {"ServiceName": "web", "Datacenters": ["dc2"]}
    token = registry.put("/v1/acl/token", {"ServiceIdentities": [limited, {"ServiceName": "old"}]})
    page.goto(f"/ui/access?id={token['AccessorID']}")
    _sign_in(page, SECRET)
    _submit(page, services="web")
    expect(page.get_by_role("dialog")).to_have_count(0)
    assert [limited] == registry.get(f"/v1/acl/token/{token['AccessorID']}")["ServiceIdentities"]


@needs("axe")
@pytest.mark.parametrize(("width", "language"), [(360, "zh"), (1280, "en")])
def test_every_view_fits_the_screen_and_passes_axe(page: Page, width: int, language: str):
    page.set_viewport_size({"width": width, "height": 800})
    page.goto(f"/ui/?lang={language}")
    page.evaluate((CLIENTS / "axe/node_modules/axe-core/axe.min.js").read_text("utf-8"))
    check = """async (options) => (await axe.run({...options, resultTypes: ["violations"]})).violations
        .map((one) => `${one.id}: ${one.nodes[0].html.slice(0, 150)}`)"""
    problems = []

    def audit(view: str) -> None:
        for scheme, options in (
            ("light", {}),
            ("dark", {"runOnly": ["color-contrast", "link-in-text-block"]}),
        ):
            page.emulate_media(color_scheme=scheme)
            problems.extend((view, scheme, found) for found in page.evaluate(check, options))
        if page.evaluate("document.documentElement.scrollWidth") > width or page.locator("img").count():
            problems.append((view, "too wide, or markup was parsed"))

    expect(page.locator(".gate")).to_be_visible()
    audit("sign-in")
    _sign_in(page, SECRET)
    expect(page.locator(".gate")).to_have_count(0)
    for view in VIEWS:
        _navigate(page, view)
        audit(view)
    page.click("button[name=new]")
    page.fill("dialog [name=Description]", "x")
    page.keyboard.press("Escape")
    expect(page.locator("dialog [role=alert]")).to_be_visible()
    audit("dialog")
    page.click("button[name=discard]")
    _navigate(page, "changes?under=app/")
    page.locator("button[name=rollback]").last.click()
    expect(page.locator("dialog [data-change]").first).to_be_visible()
    audit("rollback preview")
    page.click("button[name=cancel]")
    _navigate(page, "service?name=web")
    page.click("[data-rollout] .actions a")
    expect(page.locator("[data-value]")).to_be_visible()
    audit("rollout")
    assert [] == problems
