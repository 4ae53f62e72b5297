"""No schema and no value stalls a node or exhausts its memory."""

import asyncio
import json
import socket
import subprocess
import sys

import pytest

from raftreg.errors import Overloaded
from raftreg.formats import validation_worker
from raftreg.formats.validation_worker import validate
from tests.asynchronous import async_test
from tests.configuration.center import run

OPERATORS = ("and", "or", "not")
CONDITIONS = {
    "oneOf": [
        *(
            {"required": ["op"], "properties": {"op": {"const": op}, "args": {"items": {"$ref": "#"}}}}
            for op in OPERATORS
        ),
        {"required": ["country"], "properties": {"country": {"type": "string"}}},
    ]
}
# The cost is the length of this schema times that of the value.
QUADRATIC = {"allOf": [{"uniqueItems": True, "minItems": n} for n in range(1500)]}


def _condition(country):
    value = {"country": country}
    for level in range(14):
        value = {"op": OPERATORS[level % 3], "args": [value]}
    return value


@pytest.mark.slow
@async_test(run)
async def test_a_value_is_rejected_even_if_its_error_is_too_expensive_to_find(center):
    await center.rule(Schema=CONDITIONS)
    reply = await center.call("PUT", "/v1/kv/app/a", _condition(49))
    assert (400, True) == (reply.status, "does not match the schema" in reply.text)
    await center.set("app/a", _condition("DE"))


@pytest.mark.slow
@async_test(run)
async def test_expensive_values_are_rejected_and_do_not_delay_other_rules(center):
    await center.rule(Schema=QUADRATIC)
    await center.rule("other/", Schema={"type": "integer"})
    slow = [asyncio.create_task(center.call("PUT", "/v1/kv/app/a", list(range(70_000)))) for _ in range(2)]
    await asyncio.sleep(0.05)
    await center.set("other/a", b"1")
    assert not any(task.done() for task in slow)
    for reply in await asyncio.gather(*slow):
        assert (400, True) == (reply.status, "too much time or memory" in reply.text)


@pytest.mark.slow
def test_a_value_that_needs_too_much_memory_is_rejected():
    """Each branch puts a copy of the value into its error."""
    schema = json.dumps({"anyOf": [{"const": n} for n in range(3000)]})
    assert "too much time or memory" in validate("json", schema, json.dumps("x" * 500_000).encode())


def test_a_worker_that_was_killed_while_idle_is_replaced():
    assert "" == validate("json", "true", b"1")
    for worker in validation_worker._IDLE:
        worker._process.kill()
    assert "integer" in validate("json", '{"type": "integer"}', b'"x"')


@pytest.mark.parametrize("program", ["/missing/python", "false"])
def test_a_worker_that_fails_neither_accepts_nor_rejects_the_value(program, monkeypatch):
    monkeypatch.setattr(validation_worker, "_IDLE", [])
    monkeypatch.setattr(sys, "executable", program)
    with pytest.raises(Overloaded, match="process that validates values"):
        validate("json", "true", b"1")


def test_a_worker_exits_when_its_parent_is_gone():
    ours, theirs = socket.socketpair()
    with theirs, subprocess.Popen([sys.executable, "-m", validation_worker.__name__], stdin=theirs) as worker:
        ours.close()
        assert 0 == worker.wait(30)
