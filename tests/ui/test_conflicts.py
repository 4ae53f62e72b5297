"""No form overwrites a change that it did not show, even one that arrives while its own write is on the way."""

import json
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, Route, expect

import raftreg
from tests.dev_node import DevNode
from tests.ui.chromium import needs_chromium
from tests.ui.registry_client import RegistryClient

pytestmark = needs_chromium
UI = Path(raftreg.__file__).parent / "ui"
CONFIRM = "dialog button[name=confirm]"
INTENTION = "/v1/connect/intentions/exact?source=web&destination=db"
TOKEN_ID = "11111111-2222-3333-4444-555555555555"
MANAGEMENT = [{"Name": "global-management"}]
RESOLVER = {"Kind": "service-resolver", "Name": "shop", "Subsets": {"v1": {}, "v2": {}}}


@dataclass
class Form:
    """The record at `path` is `before` when the form opens, and becomes `theirs` when it is submitted."""

    file: str
    function: str
    view: str
    button: str
    path: str
    before: object
    theirs: object
    shown: str
    typed: dict[str, str] = field(default_factory=dict)
    notice: str = "[data-conflict]"
    # What the record contains after the user has confirmed again.
    merged: tuple[str, ...] = ()


def _splitter(canary: int) -> dict[str, object]:
    splits = [{"Weight": 100 - canary}, {"Weight": canary, "Service": "next"}]
    return {"Kind": "service-splitter", "Name": "pay", "Splits": splits}


def _weight(weight: int) -> dict[str, object]:
    return {"Node": "host", "Service": "shop", "ID": "shop-1", "Weight": weight}


FORMS = [
    Form("access", "edit", "access?tab=policies", "[data-record=shop] [name=edit]", "/v1/acl/policy/{policy}",
         before={"Name": "shop"}, theirs={"Name": "shop", "Rules": 'acl = "deny"'},
         shown='acl = "deny"', typed={"Description": "mine"}, merged=("deny", "mine")),
    Form("access", "edit", "access?tab=roles", "[data-record=team] [name=edit]", "/v1/acl/role/{role}",
         before={"Name": "team"}, theirs={"Name": "team", "ServiceIdentities": [{"ServiceName": "theirs"}]},
         shown="theirs", typed={"Description": "mine"}, merged=("theirs", "mine")),
    Form("access", "edit", "access", "[data-record=ci] [name=edit]", f"/v1/acl/token/{TOKEN_ID}",
         before={"Description": "ci", "Policies": MANAGEMENT}, theirs={"Description": "ci"},
         shown="-Policies: global-management", typed={"Description": "mine"}, merged=("mine",)),
    Form("access", "remove", "access?tab=roles", "[data-record=team] [name=delete]", "/v1/acl/role/{role}",
         before={"Name": "team"}, theirs={"Name": "team", "Description": "theirs"}, shown="theirs"),
    Form("intentions", "edit", "intentions", "[name=edit]", INTENTION,
         before={"Action": "allow"}, theirs={"Action": "deny"},
         shown="+Action: deny", typed={"Description": "mine"}, merged=("deny", "mine")),
    Form("intentions", "remove", "intentions", "[name=delete]", INTENTION,
         before={"Action": "allow"}, theirs={"Action": "deny"}, shown="+Action: deny"),
    Form("traffic", "edit", "service?name=pay", "[data-traffic=service-splitter] [name=edit]", "/v1/config",
         before=_splitter(10), theirs=_splitter(50), shown="You both changed Splits", typed={"weight-1": "25"}),
    Form("traffic", "remove", "service?name=shop", "[data-traffic=service-resolver] [name=delete]", "/v1/config",
         before=RESOLVER, theirs=RESOLVER | {"DefaultSubset": "v1"}, shown="+DefaultSubset: v1"),
    Form("traffic", "inject", "service?name=shop", "[name=inject]", "/v1/kv/raftreg/faults/shop",
         before=None, theirs={"Abort": 503, "Until": "2020-01-01T00:00:00Z"}, shown="503", typed={"delay": "5"}),
    Form("instances", "weight", "instance?service=shop&node=host&id=shop-1", "[name=weight]", "/v1/raftreg/weight",
         before=_weight(2), theirs=_weight(7), shown="+Weight: 7", typed={"weight": "3"}),
    Form("keys", "history", "keys?under=plain/", "[name=history]", "/v1/raftreg/kv/rules/plain/",
         before=None, theirs={"History": 0, "Format": "json"},
         shown="+Format: json", typed={"versions": "5"}, merged=("json", '"History": 5')),
    Form("keys", "import", "keys?under=copy/", "[name=import]", "/v1/kv/copy/a",
         before=b"old", theirs=b"theirs", shown="+theirs", merged=("bWluZQ==",)),
    Form("keys", "remove", "keys?under=gone/", "[name=delete]", "/v1/kv/gone/a",
         before=b"old", theirs=b"theirs", shown="Skipped 1 key", notice="main"),
    Form("key", "remove", "key?name=single", "[name=delete]", "/v1/kv/single",
         before=b"old", theirs=b"theirs", shown="Not deleted", notice="main"),
    Form("key", "restore", "key?name=app/a", "[name=restore]", "/v1/kv/app/a",
         before=b"old", theirs=b"theirs", shown="+theirs", typed={"reason": "mine"}),
    Form("changes", "preview", "changes?under=app/", "[name=rollback]", "/v1/kv/app/a",
         before=b"old", theirs=b"theirs", shown="keys changed in the meantime", notice="dialog"),
]  # fmt: skip
# Forms that replace no editable record. The editor of a key is not a dialog, and test_views.py covers its conflict.
WITHOUT_RECORD = {
    ("changes", "choose a time"),
    ("dialogs", "the definition of confirm"),
    ("instances", "deregister"),
    ("keys", "choose a name"),
    ("locks", "release or destroy"),
    ("main", "discard input"),
    ("rollouts", "promote or abort"),
}


@pytest.fixture(scope="module")
def tab(browser: Browser, node: DevNode) -> Iterator[tuple[Page, RegistryClient, dict[str, str]]]:
    """One signed-in tab for all forms, a colleague's client, and the IDs for the paths."""
    secret = RegistryClient(node.address).put("/v1/acl/bootstrap?mode=allow")["SecretID"]
    colleague = RegistryClient(node.address, secret)
    ids = {
        "policy": colleague.put("/v1/acl/policy", {"Name": "shop"})["ID"],
        "role": colleague.put("/v1/acl/role", {"Name": "team"})["ID"],
    }
    colleague.put("/v1/acl/token", {"AccessorID": TOKEN_ID})
    colleague.put("/v1/connect/ca/configuration", {})
    colleague.put("/v1/raftreg/kv/rules/app/", {})
    colleague.store("app/a", b"first")
    for service in ("shop", "pay", "next"):
        colleague.register(service)
        colleague.put("/v1/config", {"Kind": "service-defaults", "Name": service, "Protocol": "http"})
    page = browser.new_page(base_url=f"http://{node.address}", locale="en-GB")
    page.add_init_script(f"sessionStorage.setItem('raftreg token', '{secret}')")
    page.on("dialog", lambda question: question.accept())
    page.goto("/ui/locks")
    page.wait_for_selector("main[aria-busy=false]")
    yield page, colleague, ids
    page.close()


def _open(page: Page, view: str, button: str) -> None:
    """Switch views without reloading the scripts, and open a form."""
    page.evaluate(
        """async (url) => {
            document.querySelector("dialog [name=cancel]")?.click();
            history.pushState(null, "", url);
            dispatchEvent(new PopStateEvent("popstate"));
            await new Promise(requestAnimationFrame);
        }""",
        f"/ui/{view}",
    )
    page.locator(f"main[aria-busy=false] {button}").last.click()
    page.wait_for_selector(CONFIRM)


def test_every_form_is_listed():
    listed = {(form.file, form.function) for form in FORMS} | WITHOUT_RECORD
    call = re.compile(r"(?<!function )\b(?:openForm|confirm)\(")
    found = [path.stem for path in UI.rglob("*.js") for _ in call.findall(path.read_text("utf-8"))]
    assert Counter(file for file, _ in listed) == Counter(found), "add the new form to FORMS"
    assert ["dialogs"] == [path.stem for path in UI.rglob("*.js") if "<form" in path.read_text("utf-8")]


@pytest.mark.parametrize("form", FORMS, ids=lambda form: f"{form.file}-{form.function}")
def test_a_form_shows_a_concurrent_change_and_keeps_the_input(tab, form: Form):
    page, colleague, ids = tab
    path = form.path.format(**ids)
    if form.before is not None:
        colleague.put(path, form.before)
    _open(page, form.view, form.button)
    for name, text in form.typed.items():
        page.fill(f"dialog [name={name}]", text)
    if form.function == "import":
        content = b'[{"key": "copy/a", "value": "bWluZQ=="}]'
        page.set_input_files("[name=file]", {"name": "a.json", "mimeType": "text/plain", "buffer": content})
    pending = [form.theirs]

    def overtake(route: Route) -> None:
        if route.request.method != "GET" and pending:
            colleague.put(path, pending.pop())
        route.continue_()

    page.route("**/v1/**", overtake)
    try:
        page.click(CONFIRM)
        expect(page.locator(form.notice)).to_contain_text(form.shown)
    finally:
        page.unroute_all(behavior="wait")
    for name, text in form.typed.items():
        expect(page.locator(f"dialog [name={name}]")).to_have_value(text)
    if form.notice != "main":
        page.click(CONFIRM)
        expect(page.locator("dialog")).to_have_count(0)
    for text in form.merged:
        stored = json.dumps(colleague.get(path))
        assert text in stored
        assert "global-management" not in stored


def test_splits_are_edited_as_percentages(tab):
    page, colleague, _ = tab
    colleague.put("/v1/config", _splitter(10) | {"Meta": {"owner": "payments"}})
    _open(page, "service?name=pay", "[data-traffic=service-splitter] [name=edit]")
    page.fill("[name=weight-1]", "25.5")
    expect(page.locator("[name=weight-0]")).to_have_value("74.5")
    page.click("[name=toggle-json]")
    expect(page.locator("dialog textarea")).to_have_value(re.compile("74.5"))
    page.click(CONFIRM)
    expect(page.locator("dialog")).to_have_count(0)
    stored = colleague.get("/v1/config/service-splitter/pay")
    assert [74.5, 25.5] == [split["Weight"] for split in stored["Splits"]]
    assert {"owner": "payments"} == stored["Meta"]


def test_during_an_upgrade_a_form_saves_with_a_warning(page: Page):
    with DevNode(**{"max-feature-level": "10"}) as held:
        colleague = RegistryClient(held.address)
        colleague.put("/v1/connect/ca/configuration", {})
        colleague.put(INTENTION, {"Action": "allow"})
        page.goto(f"http://{held.address}/ui/intentions")
        page.click("[name=edit]")
        page.fill("[name=Description]", "mine")
        page.click(CONFIRM)
        expect(page.locator("[data-warning]")).to_contain_text("cannot detect a change")
        assert "mine" == colleague.get(INTENTION)["Description"]


def test_a_form_warns_only_if_the_node_ignored_cas(tab):
    page, colleague, _ = tab
    colleague.put(INTENTION, {"Action": "allow"})

    def save() -> None:
        _open(page, "intentions", "[name=edit]")
        page.click(CONFIRM)
        expect(page.locator("dialog")).to_have_count(0)

    save()
    expect(page.locator("[data-warning]")).to_have_count(0)
    cas = re.compile(r"&cas=\d+")
    page.route(cas, lambda route: route.continue_(url=cas.sub("", route.request.url)), times=1)
    save()
    expect(page.locator("[data-warning]")).to_contain_text("cannot detect a change")


def test_a_second_enter_or_a_double_click_does_not_confirm_a_conflict(tab):
    page, colleague, _ = tab
    colleague.put(INTENTION, {"Action": "allow"})
    _open(page, "intentions", "[name=edit]")
    page.fill("[name=Description]", "mine")
    colleague.put(INTENTION, {"Action": "allow", "Description": "theirs"})
    page.keyboard.press("Enter")
    expect(page.locator("[data-conflict]")).to_be_focused()
    page.evaluate("addEventListener('submit', () => (window.isSubmitted = true))")
    page.keyboard.press("Enter")
    page.dispatch_event(CONFIRM, "click", {"detail": 2})
    assert not page.evaluate("window.isSubmitted")
    page.click("[name=cancel]")
    expect(page.locator("dialog")).to_have_count(0)


def test_a_record_that_was_deleted_and_created_again_is_merged(tab):
    page, colleague, _ = tab
    path = f"/v1/acl/token/{TOKEN_ID}"
    colleague.put(path, {"Description": "ci", "Policies": MANAGEMENT})
    _open(page, "access", "[data-record=ci] [name=edit]")
    colleague.put(path, method="DELETE")
    page.click(CONFIRM)
    expect(page.locator("[data-conflict]")).to_contain_text("deleted this record")
    colleague.put("/v1/acl/token", {"AccessorID": TOKEN_ID, "Description": "again"})
    page.click(CONFIRM)
    expect(page.locator("[data-conflict]")).to_contain_text("+Description: again")
    page.click(CONFIRM)
    expect(page.locator("dialog")).to_have_count(0)
    assert not colleague.get(path).get("Policies")


def test_a_refusal_that_is_no_conflict_is_not_retried(tab):
    page, colleague, _ = tab
    colleague.put(INTENTION, {"Action": "allow"})
    _open(page, "intentions", "[name=edit]")
    page.route(re.compile("cas="), lambda route: route.fulfill(status=409, body="Another reason"), times=1)
    page.click(CONFIRM)
    expect(page.locator("dialog [role=alert]")).to_have_text("Another reason")
