"""Unit tests of the web UI's generic JavaScript modules, run in the browser."""

import random
import re
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page

from tests.dev_node import DevNode
from tests.failures import DeadlineMissed
from tests.ui.chromium import needs_chromium

pytestmark = needs_chromium
_PACKAGE = Path(__file__).parents[2] / "raftreg"


@pytest.fixture(scope="module")
def modules(browser: Browser, node: DevNode) -> Page:
    """A tab that can import the UI's modules without loading the UI."""
    page = browser.new_page(base_url=f"http://{node.address}")
    page.goto("/ui/style.css")
    return page


def _call(page: Page, module: str, body: str, argument: object = None) -> object:
    """Return what `body` returns, with the names of a module in `m` and an argument in `a`."""
    return page.evaluate(f"async (a) => {{ const m = await import('/ui/{module}'); {body} }}", argument)


def _common(old: list[str], new: list[str]) -> int:
    """The length of the longest common subsequence."""
    row = [0] * (len(new) + 1)
    for one in old:
        before = row
        row = [0]
        for index, other in enumerate(new):
            row.append(before[index] + 1 if one == other else max(before[index + 1], row[-1]))
    return row[-1]


def test_line_diff_is_minimal(modules):
    chance = random.Random(7)
    pairs = [["\n".join(chance.choices("abc", k=chance.randrange(9))) for _ in range(2)] for _ in range(500)]
    results = _call(modules, "diff.js", "return a.map(([x, y]) => m.compareLines(x, y))", pairs)
    for (old, new), lines in zip(pairs, results, strict=True):
        assert old == "\n".join(line for sign, line in lines if sign != "+")
        assert new == "\n".join(line for sign, line in lines if sign != "-")
        assert _common(old.split("\n"), new.split("\n")) == sum(sign == " " for sign, _ in lines)


def test_diff_of_long_texts_is_fast(modules):
    body = """const text = (end) => Array.from({length: 20000}, (_, i) => i + end).join("\\n");
        const begin = performance.now(); const lines = m.compareLines(text("a"), text("b"));
        return [lines.length, performance.now() - begin]"""
    count, took_ms = _call(modules, "diff.js", body)
    assert 40_000 == count
    if took_ms > 2000:
        raise DeadlineMissed(f"the comparison froze the page for {took_ms:.0f} ms")


def test_diff_keeps_three_lines_of_context(modules):
    old = [str(number) for number in range(10)]
    new = [*old[:-1], "x"]
    hunks = _call(
        modules, "diff.js", "return m.hunks(m.compareLines(...a))", ["\n".join(old), "\n".join(new)]
    )
    assert [["…", 6], [" ", "6"], [" ", "7"], [" ", "8"], ["-", "9"], ["+", "x"]] == hunks


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("a: 1\nb:\n  - x\n  - y: 2\n    z: |\n      : any [ text\nc: {d: [1, 2]}\n", None),
        ("a:\n- 1\n- 'it''s'\n# - [\nb: http://x:80/ # c: d\n--- \n[1,\n 2]\n", None),
        ("a: 1\n\tb: 2", [2, "yamlTab"]),
        ("a: [1, 2\nb: 3", [1, "yamlOpen"]),
        ('a: "x\nb: 3', [1, "yamlOpen"]),
        ("a: 1\n  b: 2", [2, "yamlDeeper"]),
        ("a:\n    b: 1\n  c: 2", [3, "yamlIndent"]),
        ("a: 1\nb: 2\na: 3", [3, "yamlTwice"]),
        ("a: 1\nb 2\nc: 3", [2, "yamlNoKey"]),
        ("a: @x", [1, "yamlReserved"]),
        ("a: b: c", [1, "yamlColon"]),
        ("a: 'b' c", [1, "yamlAfter"]),
    ],
)
def test_yaml_errors_are_reported_with_their_line(modules, text, fault):
    body = "const found = m.syntaxError('yaml', a); return found && [found.line, found.why]"
    assert fault == _call(modules, "syntax.js", body, text)


def test_json_errors_are_reported_with_their_line(modules):
    body = "return a.map((text) => m.syntaxError('json', text)?.line ?? null)"
    assert [None, 3] == _call(modules, "syntax.js", body, ['{"a": 1}', '{\n"a": 1,\n}'])


@pytest.mark.parametrize(
    ("name", "text", "kind"),
    [
        ("x.json", "", "json"),
        ("x.YML", "", "yaml"),
        ("x", '{"a": 1}', "json"),
        ("x", "a:\n  b: 1\nc: 2", "yaml"),
        ("x", "{{ template }}", None),
        ("x", "a=1\nb=2", None),
        ("x", "30s", None),
        ("x", "[db]\nport = 1", "toml"),
    ],
)
def test_format_is_detected(modules, name, text, kind):
    """By the name of the key, or by what it looks like."""
    assert kind == _call(modules, "syntax.js", "return m.formatOf(...a)", [name, text])


def test_control_and_bidi_characters_are_escaped(modules):
    given = ["a\u202eb", "\x00\x1b[1m", "服务 🙂 é\t\n", "\u200b\ufeff"]
    shown = ["a\\u202eb", "\\u0000\\u001b[1m", "服务 🙂 é\t\n", "\\u200b\\ufeff"]
    assert shown == _call(modules, "text.js", "return a.map(m.visible)", given)
    assert ['""', "a\\nb"] == _call(modules, "text.js", "return a.map(m.shownName)", ["", "a\nb"])


def test_days_and_weeks_become_hours(modules):
    texts = {"30d": "720h", " 30 Days ": "720h", "1w 1.5d 2h": "168h36h2h", "90m": "90m", "3dogs": "3dogs"}
    assert list(texts.values()) == _call(modules, "text.js", "return a.map(m.inHours)", list(texts))


def test_only_http_and_https_urls_become_links(modules):
    given = [
        "https://a.example/x?y",
        "http://a",
        "javascript:alert(1)",
        " https://a",
        "ftp://a",
        "//a",
        "http://a b",
        "http://",
    ]
    assert ["https://a.example/x?y", "http://a/", *[None] * 6] == _call(
        modules, "text.js", "return a.map(m.linkable)", given
    )


def test_rerender_updates_only_what_changed(modules):
    body = """
        const { html, keyed, render } = m;
        const element = document.body.appendChild(document.createElement("div"));
        const row = (name) => keyed(name, html`<li><button title=${name}>${name}</button></li>`);
        const draw = (names) => render(element, html`<ul>${names.map(row)}</ul>`);
        draw(["a", "b", "c"]);
        const before = [...element.querySelectorAll("li")];
        before[2].firstChild.focus();
        draw(["c", "<b>", "a"]);
        const after = [...element.querySelectorAll("li")];
        return [after.map((one) => before.indexOf(one)), after.map((one) => one.textContent),
            document.activeElement === before[2].firstChild, element.querySelectorAll("b").length]"""
    assert [[2, 1, 0], ["c", "<b>", "a"], True, 0] == _call(modules, "render.js", body)


def test_attributes_are_set_and_script_urls_dropped(modules):
    body = """
        const { html, render } = m;
        const element = document.createElement("div");
        const seen = [];
        for (const [off, href] of a) {
            render(element, html`<a class="x" hidden=${off} href=${href} .tabIndex=${3}>x</a>`);
            const link = element.firstChild;
            seen.push([link.getAttribute("hidden"), link.getAttribute("href"), link.tabIndex]);
        }
        return seen"""
    given = [[True, "/ui/"], [False, "https://a/"], [None, "javascript:x"], [None, "//a"]]
    expected = [["", "/ui/", 3], [None, "https://a/", 3], [None, None, 3], [None, None, 3]]
    assert expected == _call(modules, "render.js", body, given)


def test_charts_leave_gaps_where_values_are_missing(modules):
    """And the scale ends at a round number."""
    assert [1, 2, 5, 100, 200, 0.5] == _call(
        modules, "chart.js", "return a.map(m.roundedUp)", [0, 1.5, 5, 51, 101, 0.3]
    )
    body = "return m.pathOf(a, {from: 0, to: 10, top: 4, gap: 3})"
    points = [[0, 0], [1, 4], [2, None], [3, 2], [10, 8]]
    assert "M0.0 100.0h0L100.0 0.0M300.0 50.0h4M1000.0 0.0h4" == _call(modules, "chart.js", body, points)


def test_axis_labels_are_distinct(modules):
    body = """
        const { render } = await import("/ui/render.js");
        const { number } = (await import("/ui/locales/en.js")).default;
        const element = document.createElement("div");
        return a.flatMap(([to, value]) => {
            const series = [{ points: [[0, value]] }], clock = (time) => Math.floor(time / 1000);
            render(element, m.lineChart({ series, from: 0, to, marks: [], cursor: null, number, clock }));
            const labels = (axis) => [...element.querySelectorAll(`${axis} span`)].map((one) => one.textContent);
            return [".x-axis", ".y-axis"].map(labels);
        })"""
    axes = _call(modules, "chart.js", body, [[900, 0], [1000, 0.0004], [1900, 0.08], [9000, 3]])
    assert ["0", "4", "9"] == axes[-2]
    assert [] == [labels for labels in axes if len(set(labels)) < len(labels)]


def test_both_languages_have_the_same_message_keys(modules):
    body = """
        const shape = (value) => {
            if (Array.isArray(value)) return value.length;
            if (typeof value === "function") return `function ${value.length}`;
            if (typeof value !== "object") return typeof value;
            return Object.fromEntries(Object.entries(value).map(([name, one]) => [name, shape(one)]));
        };
        return [shape(m.default), shape((await import("/ui/locales/zh.js")).default)]"""
    english, chinese = _call(modules, "locales/en.js", body)
    assert english == chinese


def test_node_advice_is_translated(modules):
    names = (
        "registry/member_advice.py",
        "registry/member_links.py",
        "api/endpoints/status.py",
        "duties/feature_levels.py",
    )
    given = [_PACKAGE / name for name in names]
    ids = {note for path in given for note in re.findall(r'\bNote\(\s*"([a-z-]+)"', path.read_text("utf-8"))}
    assert len(ids) > 10
    assert ids == set(_call(modules, "locales/zh_notes.js", "return Object.keys(m.default)"))
    note = {"ID": "failed", "Text": "n2 has failed", "Values": {"Name": "n2"}}
    assert "n2 发生故障" in _call(modules, "locales/zh.js", "return m.default.note(a)", note)
    newer = {"ID": "newer", "Text": "of a later release", "Values": {}}
    assert "of a later release" == _call(modules, "locales/zh.js", "return m.default.note(a)", newer)


def test_throttle_delays_slow_work_longer(modules):
    body = """const calls = [], begin = performance.now();
        const turns = m.throttled(async (items) => {
            calls.push([performance.now() - begin, items]);
            await new Promise((done) => setTimeout(done, calls.length === 2 ? 150 : 0));
        });
        turns.add([1]); turns.add([2]);
        while (calls.length < 3) { turns.add([3]); await new Promise((done) => setTimeout(done, 20)); }
        return calls"""
    (first, items), (second, more), (third, _) = _call(modules, "throttle.js", body)
    assert first < 200
    assert [1, 2] == items[:2]
    assert {3} == set(more)
    assert second - first >= 240
    assert third - second >= 590


@pytest.mark.parametrize(
    ("language", "text", "tokens"),
    [
        ("json", '{"a": "b:#", "c": -1.5}', 'key "a", string "b:#", key "c", literal -1.5'),
        ("yaml", "a: it's 10.0.0.1 # c\nb:\n  - true", "key a, comment # c, key b, literal true"),
        ("toml", "[db]\nhost = 'x'\nport = 1", "key [db], key host, string 'x', key port, literal 1"),
    ],
)
def test_highlighting_finds_tokens_and_keeps_the_text(modules, language, text, tokens):
    found = _call(modules, "editor.js", "return m.tokenize(...a)", [language, text])
    assert tokens == ", ".join(f"{kind} {token}" for kind, token in found if kind)
    assert text == "".join(token for _, token in found)


def test_health_history_is_reconstructed_from_events(modules):
    events = [
        {"Kind": "check", "CheckID": "c", "Was": "critical", "Time": "1970-01-01T00:00:45Z"},
        {"Kind": "check", "CheckID": "c", "Was": "passing", "Time": "1970-01-01T00:00:35Z"},
        {"Kind": "service", "Index": 7, "Time": "1970-01-01T00:00:25Z"},
    ]
    body = "return m.healthHistory([{CheckID: 'c', Status: 'passing'}], a, 55000, {createIndex: 7, bars: 5})"
    assert ["none", "passing", "critical", "critical", "passing"] == _call(
        modules, "instances.js", body, events
    )
