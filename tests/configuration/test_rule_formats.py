"""The formats `properties` and `auto`, numbers that are not finite, and the route that validates without writing."""

import json
import random

import javaproperties
import pytest

from raftreg.formats.documents import DocumentValidator, InvalidDocument
from tests.asynchronous import async_test
from tests.configuration.center import run

SCHEMA = {
    "required": ["server.port"],
    "properties": {
        "server.port": {"type": "integer", "maximum": 65535},
        "ratio": {"maximum": 1},
        "debug": {"type": "boolean"},
        "password": {"type": "string", "minLength": 4},
        "version": {"enum": ["1.10", "2"]},
        "zip": {"anyOf": [{"type": "string"}, {"type": "null"}]},
    },
}


@pytest.mark.parametrize(
    "text",
    [
        "# comment\r\nserver.port = 80 \r\ndebug: true\r\nname 端口\r\n",
        "server.port=8\\\n   0\npassword=1234\nversion=1.10\nzip=10115\nratio=0.5",
        "server.port=1\npassword=1e999\ncommit=12e4567",
        "#---\nserver.port=1\n#---\nserver.port=2\n!---\n",
    ],
)
def test_properties_get_the_types_that_the_schema_expects(text):
    DocumentValidator("properties", json.dumps(SCHEMA)).check(text.encode())


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("server.port=http", 'at /server.port: "http" is not of type "integer"'),
        ("server.port=65536", "greater than the maximum"),
        ("server.port=1\nratio=2", "at /ratio"),
        ("server.port=1\nratio=1e999", "at /ratio"),
        ("server.port=1\npassword=123", "shorter than 4"),
        ("server.port=1\n#---\nother=1", "required"),
        ("a=1\n\nb=2\na=3", 'line 4, column 1: duplicate name "a"'),
        ("a=1\npath=C:\\users", "line 2, column 1: not valid properties"),
        ("<<<<<<< HEAD\na=1\n=======\nb=2\n>>>>>>> main", "line 3, column 1: the property has no name"),
        ("\ufeffserver.port=1", "byte order mark"),
    ],
)
def test_invalid_properties_are_rejected(text, error):
    with pytest.raises(InvalidDocument, match=error):
        DocumentValidator("properties", json.dumps(SCHEMA)).check(text.encode())


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        ("json", '{"a": 1e999}'),
        ("json", '{"a": -1e999}'),
        ("json", '{"a": 1%s}' % ("0" * 400)),
        ("yaml", "a: .inf"),
        ("yaml", "a: .nan"),
        ("yaml", "a: 1.0e+999"),
        ("toml", "a = -inf"),
        ("toml", "a = nan"),
    ],
    ids=lambda value: value[:12],
)
def test_no_number_escapes_a_range(kind, text):
    with pytest.raises(InvalidDocument, match="at /"):
        DocumentValidator(kind, '{"properties": {"a": {"minimum": 0, "maximum": 1}}}').check(text.encode())


def test_continuation_lines_are_joined_as_the_library_would():
    rng, parts = random.Random(1), ["a", "=", " ", "#", "\\\\", "x\\\n", "x\\\r\n  ", "\\t", ":"]
    for _ in range(300):
        text = "".join(
            rng.choice([f"k{number}.", "#", " !"])
            + "".join(rng.choices(parts, k=5))
            + "z"
            + rng.choice(["\n", "\r\n", "\r"])
            for number in range(3)
        )
        # After a comment, the next line is an entry whose name may be empty or repeated.
        pairs = javaproperties.loads(text, object_pairs_hook=list)
        if all(name for name, _ in pairs) and len(dict(pairs)) == len(pairs):
            assert [dict(pairs)] == DocumentValidator("properties").parse(text.encode())


@pytest.mark.parametrize(
    ("kind", "text"), [("toml", "a = inf"), ("yaml", "a: .inf"), ("json", '{"a": 1e999}')]
)
@pytest.mark.parametrize("constraint", [None, {}, {"type": "number"}, {"minimum": 0}])
def test_infinity_passes_where_the_schema_does_not_exclude_it(kind, text, constraint):
    schema = "" if constraint is None else json.dumps({"properties": {"a": constraint}})
    DocumentValidator(kind, schema).check(text.encode())


@pytest.mark.parametrize(
    ("number", "constraint"),
    [
        ("inf", {"type": "integer"}),
        ("inf", {"type": "null"}),
        ("inf", {"maximum": 2**63}),
        ("-inf", {"minimum": 0}),
        ("nan", {"minimum": 0}),
        ("nan", {"maximum": 0}),
    ],
)
def test_a_constraint_that_excludes_infinity_or_nan_names_the_field(number, constraint):
    validator = DocumentValidator("toml", json.dumps({"properties": {"a": constraint}}))
    validator.check(f"b = {number}".encode())
    with pytest.raises(InvalidDocument, match="at /a: the number is infinite"):
        validator.check(f"a = {number}".encode())


@pytest.mark.parametrize(
    ("schema", "error"),
    [
        (b'{"items": {"type": "string", "type": "null"}}', 'duplicate name "type"'),
        (b'{"maximum": 1e999}', "finite"),
    ],
)
@async_test(run)
async def test_a_schema_that_would_be_misread_is_rejected(center, *, schema, error):
    reply = await center.call("PUT", "rules/app/", b'{"Schema": %s}' % schema)
    assert (400, True) == (reply.status, error in reply.text)


@async_test(run)
async def test_auto_goes_by_the_extension(center):
    async def accepted(value):
        names = ("a.json", "a.YML", "a.yaml", "a.toml", "a.properties", "a.txt", "json", "a.json/b")
        return [
            name for name in names if (await center.call("PUT", f"/v1/kv/app/{name}", value)).status == 200
        ]

    await center.rule(Format="auto")
    assert ["a.toml", "a.properties", "a.txt", "json", "a.json/b"] == await accepted(b'a = "b: c: d"')
    assert ["a.txt", "json", "a.json/b"] == await accepted(b"{\\u")
    await center.rule(Format="auto", Schema=SCHEMA)
    assert ["a.YML", "a.yaml", "a.properties"] == await accepted(b"server.port: 80")
    assert [] == await accepted(b"server.port: 65536")
    center.check_snapshot()


@async_test(run, level=8)
async def test_the_new_formats_wait_for_feature_level_9(center):
    for name in ("properties", "auto"):
        reply = await center.call("PUT", "rules/app/", {"Format": name})
        assert (409, True) == (reply.status, "needs feature level 9" in reply.text)


@async_test(run)
async def test_validate_reports_on_each_key_and_writes_nothing(center):
    await center.rule(Format="json", History=3)
    entries = len(center.cluster.log)
    changes = [
        {"Key": "app/good", "Base64": "MQ=="},
        {"Key": "app/empty", "Base64": ""},
        {"Key": "app/gone", "Delete": True},
        {"Key": "k" * 100_000, "Base64": ""},
    ]
    rows = (await center.ok("POST", "validate", {"Changes": changes})).json
    assert [(False, 3), (True, 3), (False, 3), (True, None)] == [
        (bool(row["Error"]), row["History"]) for row in rows
    ]
    assert entries == len(center.cluster.log)
    assert 400 == (await center.call("POST", "validate", {"Changes": [{"Key": "a"}]})).status
    assert 413 == (await center.call("POST", "validate", {"Changes": changes[:1] * 129})).status
