"""Where commands get their token, and that they never print it."""

from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from raftreg.cli.common.environment import find_token
from raftreg.cli.common.transport import Client
from raftreg.cli.root import raftreg
from raftreg.client.environment import parse_node
from tests.cli.test_cli import Stranger

SECRET = "5ec3e700-0000-4000-8000-000000000001"


def ask(address: str, *words: str, **environ: str) -> Result:
    """Run a command with these variables."""
    return CliRunner(env={"RAFTREG_HTTP_ADDR": address} | environ).invoke(raftreg, words, prog_name="raftreg")


def sent(*words: str, **environ: str) -> str | None:
    """Return the token that a command sends to a node."""
    with Stranger(b"[]") as node:
        assert 0 == ask(node.address, *words, **environ).exit_code
        (headers,) = node.seen
        return headers["X-Consul-Token"]


def test_token_sources_have_a_fixed_precedence(tmp_path: Path) -> None:
    """The option, then the variables of raftreg, then those of Consul; a file before its variable."""
    sources = [f"token-{number}" for number in range(5)]
    for name in sources:
        (tmp_path / name).write_text(f"{name}\n")
    environ = {
        "RAFTREG_HTTP_TOKEN_FILE": str(tmp_path / sources[1]),
        "RAFTREG_HTTP_TOKEN": sources[2],
        "CONSUL_HTTP_TOKEN_FILE": str(tmp_path / sources[3]),
        "CONSUL_HTTP_TOKEN": sources[4],
    }
    option = ("--token-file", str(tmp_path / sources[0]))
    assert sources[0] == sent("kv", "list", *option, **environ)
    assert sources[0] == sent(*option, "kv", "list", **environ)
    for number, variable in enumerate(list(environ), 1):
        assert sources[number] == sent("kv", "list", **environ)
        del environ[variable]
    assert sent("kv", "list") is None


def test_token_file_is_reread_for_each_request(tmp_path: Path) -> None:
    file = tmp_path / "token"
    with Stranger(b"[]") as node:
        client = Client(parse_node(node.address), token=find_token({"RAFTREG_HTTP_TOKEN_FILE": str(file)}))
        for token in ("first", "second"):
            file.write_text(token)
            client.get("/v1/agent/members")
        assert ["first", "second"] == [headers["X-Consul-Token"] for headers in node.seen]


@pytest.mark.parametrize("text", ["", "two words", f"{SECRET}\n{SECRET}", "\x00", "ümlaut"])
def test_invalid_token_file_is_rejected_without_being_printed(tmp_path: Path, text: str) -> None:
    file = tmp_path / "token"
    file.write_text(text)
    with Stranger(b"[]") as node:
        result = ask(node.address, "kv", "list", "--token-file", str(file))
        assert [] == node.seen
    assert f"raftreg: {file} holds no token: expected only the SecretID, on one line\n" == result.stderr
    assert 1 == result.exit_code


def test_missing_token_file_is_an_error() -> None:
    result = ask("127.0.0.1:1", "kv", "list", RAFTREG_HTTP_TOKEN_FILE="/nowhere/token")
    assert "raftreg: /nowhere/token cannot be read: No such file or directory\n" == result.stderr
    mistaken = ask("127.0.0.1:1", "kv", "list", "--token-file", SECRET)
    assert "raftreg: ... cannot be read: No such file or directory\n" == mistaken.stderr


def test_denial_names_the_missing_permission() -> None:
    missing = {"X-Raftreg-Missing": 'key:write "app/x"'}
    with Stranger(b"Permission denied", status=403, headers=missing) as node:
        refused = f"raftreg: {node.address} returned 403: Permission denied"
        with_token = ask(node.address, "kv", "put", "app/x", "1", RAFTREG_HTTP_TOKEN=SECRET).stderr
        assert f'{refused}; the token lacks key:write "app/x"\n' == with_token
        without = ask(node.address, "kv", "put", "app/x", "1").stderr
        assert (
            f'{refused}; this requires key:write "app/x", but no token was sent: set RAFTREG_HTTP_TOKEN'
            in without
        )


def test_error_text_omits_secrets_in_the_response() -> None:
    with Stranger(f'{{"ID": "{SECRET}", "Sec'.encode()) as node:
        said = ask(node.address, "members").stderr
    assert "the response is not valid JSON" in said
    assert SECRET[:8] not in said


def test_unknown_id_is_recognized_with_acls_enabled() -> None:
    """`raftreg run` must then register its service again."""
    with Stranger(b'Unknown service {"web" {}}', status=500) as node:
        assert 'no such ID "web"' in ask(node.address, "services", "deregister", "web").stderr
    with Stranger(b'Unknown check "web"', status=500) as node:
        client = Client(parse_node(node.address))
        assert 404 == client.call("PUT", "/v1/agent/check/update/web", accept=(200, 404)).status
