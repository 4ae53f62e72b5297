"""`raftreg kv rule` drops neither history nor validation without a word."""

import json
import pty
import subprocess
import sys

import pytest

from tests.e2e.cluster import request

pytestmark = pytest.mark.quick

STRICT = {"History": 50, "Format": "yaml", "Schema": {"type": "integer"}}


@pytest.fixture(autouse=True)
def strict_rule(node):
    request(node.port, "PUT", "/v1/raftreg/kv/rules/app/", json.dumps(STRICT).encode())


def stored(node, prefix="app/"):
    rule = request(node.port, "GET", f"/v1/raftreg/kv/rules/{prefix}").json()[0]
    return {name: rule[name] for name in STRICT}


@pytest.mark.parametrize("prefix", ["app/", "app/db/"])
def test_set_says_what_it_drops(cli, node, prefix):
    warning = cli.run("kv", "rule", "set", prefix).stderr
    assert "from 50 to 10 versions" in warning
    assert "drops the schema" in warning
    assert "drops the format yaml" in warning
    assert {"History": 10, "Format": "", "Schema": None} == stored(node, prefix)


@pytest.mark.parametrize("verb", ["set", "update"])
@pytest.mark.parametrize(("flags", "typed", "history"), [((), b"n", 50), ((), b"y", 5), (("--yes",), b"", 5)])
def test_a_loss_needs_confirmation_at_a_terminal(cli, node, monkeypatch, verb, flags, typed, history):
    monkeypatch.setattr("raftreg.cli.kv.rules._is_terminal", lambda: True)
    cli.run("kv", "rule", verb, "app/", "--history", "5", *flags, given=typed + b"\n")
    assert history == stored(node)["History"]


def test_a_script_that_captures_the_output_gets_no_invisible_question(node):
    command = [sys.executable, "-m", "raftreg", "kv", "rule", "set", "app/", "--http-addr", node.address]
    keyboard, terminal = pty.openpty()
    with open(keyboard, "wb", buffering=0) as keys, open(terminal, "rb") as stdin:
        keys.write(b"n\n")  # so that a question fails the test at once
        result = subprocess.run(command, stdin=stdin, capture_output=True, check=True, timeout=60)
    assert b"from 50 to 10 versions" in result.stderr
    assert 10 == stored(node)["History"]


def test_update_keeps_the_other_options(cli, node):
    cli.output("kv", "rule", "update", "app/", "--format", "json")
    assert STRICT | {"Format": "json"} == stored(node)


def test_update_needs_a_rule_and_an_option(cli):
    assert 'no rule for "app/x"' in cli.failure("kv", "rule", "update", "app/x", "--history", "60")
    assert 2 == cli.run("kv", "rule", "update", "app/").exit_code


def test_update_does_not_undo_a_concurrent_change(cli, node, monkeypatch):
    def change_meanwhile():
        request(node.port, "PUT", "/v1/raftreg/kv/rules/app/", b'{"Format": "toml"}')

    monkeypatch.setattr("raftreg.cli.kv.rules._is_terminal", change_meanwhile)
    assert 1 == cli.run("kv", "rule", "update", "app/", "--history", "5").exit_code
    assert "toml" == stored(node)["Format"]
