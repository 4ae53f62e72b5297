"""Rules for keys, and validation on every write path."""

import json
import socket

import pytest

from raftreg.formats.documents import DocumentValidator, InvalidDocument
from raftreg.state.commands import KVSet, Transaction
from raftreg.state.configuration.ruled_writes import RuledWrite
from raftreg.state.wire import decode_batch, decode_request
from tests.asynchronous import async_test
from tests.configuration.center import run

PORT = {"type": "object", "properties": {"port": {"type": "integer"}}}
BOMB = "a0: &a0 [x, x]\n" + "".join(f"a{n}: &a{n} [*a{n - 1}, *a{n - 1}]\n" for n in range(1, 60))


@async_test(run, level=6)
async def test_routes_return_409_below_feature_level_7(center):
    for method, target in (("GET", "rules"), ("PUT", "rules/a"), ("GET", "value/a"), ("POST", "rollback")):
        reply = await center.call(method, target)
        assert (409, True) == (reply.status, "feature level 7" in reply.text)


@async_test(run)
async def test_a_new_rule_lists_the_failing_values_that_it_applies_to(center):
    for key, value in {
        "app/": b"",
        "app/good": b"{}",
        "app/bad": b"{",
        "app/raw/x": b"{",
        "other": b"{",
    }.items():
        await center.set(key, value)
    await center.rule("app/raw/", History=3)
    assert ["app/bad"] == [one["Key"] for one in (await center.rule(Schema=PORT))["Failing"]]
    rules = (await center.ok("GET", "rules")).json
    assert [("app/", 10, "json", PORT), ("app/raw/", 3, "", None)] == [
        tuple(one.values())[:4] for one in rules
    ]


@pytest.mark.parametrize(
    "body",
    [
        {"History": 101},
        {"History": -1},
        {"Format": "xml"},
        {"Schema": "x"},
        {"Schema": {"type": "nothing"}},
        {"Schema": {"pattern": "(?=a)"}},
        {"Histroy": 1},
    ],
)
@async_test(run)
async def test_an_invalid_rule_is_rejected(center, *, body):
    assert 400 == (await center.call("PUT", "rules/app/", body)).status
    assert [] == (await center.ok("GET", "rules")).json


@async_test(run)
async def test_a_remote_ref_is_rejected_without_a_connection(center, *, tmp_path):
    (tmp_path / "schema.json").write_text("{}")
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        url = f"http://127.0.0.1:{server.getsockname()[1]}/schema.json"
        for schema in ({"$ref": url}, {"$schema": url}, {"$ref": (tmp_path / "schema.json").as_uri()}):
            assert 400 == (await center.call("PUT", "rules/app/", {"Schema": schema})).status
        with pytest.raises(BlockingIOError):
            server.accept()


@async_test(run)
async def test_the_log_names_the_key_of_a_rejected_value_but_not_the_value(center, *, caplog):
    caplog.set_level("INFO")
    await center.rule(Schema=PORT)
    reply = await center.call("PUT", "/v1/kv/app/a", {"port": "hunter2"})
    assert "hunter2" in reply.text
    assert 'invalid value for key "app/a"' in caplog.text
    assert "hunter2" not in caplog.text


@async_test(run)
async def test_every_write_path_validates(center):
    await center.rule(Schema=PORT)
    index, session = await center.set("app/db", b"{}"), await center.session()
    text = 'invalid value for key "app/db": at /port: "x" is not of type "integer"'
    for query in ("", "?flags=1", f"?cas={index}", f"?acquire={session}", f"?release={session}"):
        reply = await center.call("PUT", f"/v1/kv/app/db{query}", {"port": "x"})
        assert (400, text) == (reply.status, reply.text)
    for verb in ("set", "cas", "lock", "unlock"):
        reply = await center.txn(("set", "other", b"x"), (verb, "app/db", b'{"port": "x"}'))
        assert (409, [{"OpIndex": 1, "What": text}]) == (reply.status, reply.json["Errors"])
    assert ([b"{}"], None) == (await center.versions("app/db"), center.state.kv.get("other"))


@pytest.mark.parametrize("headers", [{}, {"Idempotency_Key": "k"}])
@pytest.mark.parametrize("had_rule", [False, True])
@async_test(run)
async def test_a_lagging_node_uses_the_current_rule(center, *, had_rule, headers):
    if had_rule:
        await center.rule()
    lagging = center.cluster.nodes["c"]
    lagging.lags = True

    async def wait_applied(index):
        lagging.catch_up()

    lagging.wait_applied = wait_applied
    await center.rule(Format="json")
    assert 400 == (await center.call("PUT", "/v1/kv/app/a", b"{", node="c", **headers)).status
    await center.rule(Format="json", History=5)
    assert 1 == len({await center.set("app/a", b"1", node="c", **headers) for _ in range(1 + len(headers))})
    await center.ok("DELETE", "rules/app/")
    await center.set("app/a", b"{", node="c")
    assert {"app/a": b"{"} == await center.values()


@async_test(run)
async def test_only_writes_to_keys_with_a_rule_are_wrapped(center):
    await center.rule()
    await center.set("other", b"1", X_Raftreg_Who="alice")
    await center.txn(("set", "other", b"2"), ("get-tree", "app/", b""))
    await center.set("app/a", b"1")
    commands = [decode_request(decode_batch(entry)[0]).command for entry in center.cluster.log[-3:]]
    assert [KVSet, Transaction, RuledWrite] == list(map(type, commands))


@pytest.mark.parametrize(
    ("kind", "value", "error"),
    [
        ("json", b'{\n"a" 1}', "line 2, column 5: not valid JSON"),
        ("json", b'{"a": {"b": 1, "b": 2}}', 'at /a: duplicate name "b"'),
        ("json", b"[NaN]", "at /0: NaN is not valid JSON"),
        ("json", b'"\xff"', "byte 1: not valid UTF-8"),
        ("json", b"", "line 1, column 1"),
        ("json", b"\xef\xbb\xbf{}", "save it as UTF-8 without BOM"),
        ("toml", b"\xef\xbb\xbfa = 1", "save it as UTF-8 without BOM"),
        ("json", b"[" * 250_000 + b"]" * 250_000, "nested deeper"),
        ("json", b"[" * 65 + b"]" * 65, "nested deeper"),
        ("json", b"1" * 500_000, "digits"),
        ("yaml", b"a: 1\nb: 2\na: 3", 'line 3, column 1: duplicate name "a"'),
        ("yaml", b"a: [1", "not valid YAML"),
        ("yaml", b"? [a]\n: 1", "line 1, column 3: not valid YAML"),
        ("yaml", b"a: !!map [b]", "line 1, column 4: not valid YAML"),
        ("yaml", b"a: !custom x", "line 1, column 4: not valid YAML"),
        ("yaml", b"a: !!bool maybe", "not valid YAML"),
        ("yaml", b"a: \x00", "not valid YAML"),
        ("yaml", BOMB.encode(), "aliases expand"),
        ("yaml", b"&a [*a]", "aliases expand"),
        ("yaml", b"[" * 500_000, "nest"),
        ("yaml", b"- " * 250_000, "nested deeper"),
        ("yaml", b"port: 1\n---\nport: x", "at /port"),
        ("toml", b"a = 1\na = 2\n", "line 2, column 6: not valid TOML"),
        ("toml", b"a" + b".a" * 250_000 + b" = 1", "nested deeper"),
        ("toml", b"a = " + b"[" * 500_000, "nested deeper"),
        ("toml", b"port = 1979-05-27", "at /port"),
    ],
    ids=lambda value: repr(value[:16]),
)
def test_an_invalid_document_gets_one_short_line(kind, value, error):
    with pytest.raises(InvalidDocument, match=error) as invalid:
        DocumentValidator(kind, json.dumps(PORT)).check(value)
    assert "\n" not in str(invalid.value)
    assert len(str(invalid.value)) < 700


def test_yaml_may_use_merges_dates_and_numbers_as_names():
    validator = DocumentValidator(
        "yaml", '{"properties": {"day": {"const": "2030-01-31"}}, "required": ["80"]}'
    )
    validator.check(b"base: &base {a: 1}\nmore: {<<: *base, a: 2}\nday: 2030-01-31\n80: http")
    with pytest.raises(InvalidDocument, match="required"):
        validator.check(b"81: x")


@pytest.mark.parametrize("text", [b"on: 1\nyes: x", b"on: 1\n---\n# end\n", b"on: 1\noperator: =\nshift: <<"])
def test_a_schema_sees_yaml_as_it_is_written(text):
    schema = {"type": "object", "required": ["on"], "properties": {"on": {"type": "integer"}}}
    validator = DocumentValidator("yaml", json.dumps(schema))
    validator.check(text)
    with pytest.raises(InvalidDocument, match="at /on"):
        validator.check(text.replace(b"1", b"x"))


def test_patterns_do_not_backtrack():
    with pytest.raises(InvalidDocument, match="does not match"):
        DocumentValidator("json", '{"pattern": "^(a+)+$"}').check(b'"' + b"a" * 4000 + b'!"')


@pytest.mark.parametrize("schema", [{"$ref": "#"}, {"allOf": [{"$ref": "#"}]}, {"anyOf": [{"$ref": "#"}]}])
def test_a_schema_that_refers_to_itself_terminates(schema):
    with pytest.raises(InvalidDocument, match="object"):
        DocumentValidator("json", json.dumps({**schema, "type": "object"})).check(b"1")
