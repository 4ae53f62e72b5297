"""The command line against a node in memory: what is printed, and how each command fails."""

import base64
import stat
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from raftreg import __version__
from raftreg.cli.common.transport import Client, CommandFailed
from raftreg.cli.root import raftreg
from raftreg.config.settings import SETTINGS
from raftreg.formats.addresses import Address
from tests.dev_node import DevNode
from tests.web_server import WebServer


@pytest.fixture(scope="module")
def node() -> Iterator[DevNode]:
    """One node for all tests here; they use keys and services of their own."""
    with DevNode(node="n1") as running:
        yield running


class Runner:
    """Runs commands as a user would, with a node to talk to."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._environ = {"RAFTREG_HTTP_ADDR": address}

    def run(self, *arguments: str, given: bytes | None = None) -> Result:
        """Run a command that may fail."""
        return CliRunner(env=self._environ).invoke(raftreg, arguments, input=given, prog_name="raftreg")

    def output(self, *arguments: str, given: bytes | None = None) -> str:
        """What a command that must succeed prints."""
        result = self.run(*arguments, given=given)
        assert (0, "") == (result.exit_code, result.stderr)
        return result.stdout

    def failure(self, *arguments: str) -> str:
        """The one line of a command that must fail with exit code 1."""
        result = self.run(*arguments)
        assert (1, "") == (result.exit_code, result.stdout)
        (line,) = result.stderr.splitlines()
        return line.removeprefix("raftreg: ")


class Stranger(WebServer):
    """A node with one fixed response, delayed except for the leader query. `seen` has the request headers."""

    def __init__(self, body, *, status=200, delay_s=0.0, headers=None):
        super().__init__()
        self.seen = []
        self._response = status, body, {"X-Consul-Default-ACL-Policy": "allow"} | (headers or {})
        self._delay_s = delay_s

    def respond(self, request):
        self.seen.append(request.headers)
        if request.path != "/v1/status/leader":
            time.sleep(self._delay_s)
        return self._response


@pytest.fixture
def cli(node: DevNode) -> Runner:
    """A runner for commands against the node."""
    return Runner(node.address)


class TestKeys:
    """`raftreg kv`."""

    def test_put_get_list_delete(self, cli: Runner) -> None:
        assert "stored a/b c\n" == cli.output("kv", "put", "a/b c", "välue")
        assert "välue\n" == cli.output("kv", "get", "a/b c")
        assert "välue\n" == cli.output("kv", "get", "a/b c", "--consistent")
        assert "a/b c:välue\n" == cli.output("kv", "get", "a/", "--recurse", "--stale")
        assert "a/b c\n" == cli.output("kv", "list", "a/")
        assert "a/\n" == cli.output("kv", "list", "a", "--separator", "/")
        assert "deleted a/b c\n" == cli.output("kv", "delete", "a/b c")
        assert 'no such key "a/b c"' == cli.failure("kv", "get", "a/b c")
        assert "" == cli.output("kv", "list", "a/")

    def test_cas_conflict_has_its_own_exit_code(self, cli: Runner) -> None:
        cli.output("kv", "put", "cas", "1", "--flags", "42", "--cas", "0")
        header, row = cli.output("kv", "get", "cas", "--detailed").splitlines()
        assert ["Key", "Value", "Flags", "CreateIndex", "ModifyIndex"] == header.split()
        key, value, flags, _, index = row.split()
        assert ("cas", "1", "42") == (key, value, flags)
        assert 'not stored: "cas" is not at index 0' == cli.failure("kv", "put", "cas", "2", "--cas", "0")
        cli.output("kv", "put", "cas", "2", "--cas", index)
        assert f'not deleted: "cas" is not at index {index}' == cli.failure(
            "kv", "delete", "cas", "--cas", index
        )

    def test_values_are_read_from_stdin_or_a_file(self, cli: Runner, tmp_path: Path) -> None:
        cli.output("kv", "put", "in", "-", given=b"\x00\xff")
        assert b"\x00\xff\n" == cli.run("kv", "get", "in").stdout_bytes
        (tmp_path / "f").write_bytes(b"from file")
        cli.output("kv", "put", "file", f"@{tmp_path}/f")
        assert "from file\n" == cli.output("kv", "get", "file")
        assert f"{tmp_path}/no cannot be read: No such file or directory" == cli.failure(
            "kv", "put", "file", f"@{tmp_path}/no"
        )

    def test_api_error_is_one_line_with_its_status(self, cli: Runner) -> None:
        assert "returned 400: Missing key name" in cli.failure("kv", "put", "", "x")


class TestServices:
    """`raftreg services`."""

    def test_register_find_deregister(self, cli: Runner) -> None:
        arguments = [
            "--id",
            "web-1",
            "--address",
            "10.0.0.7",
            "--port",
            "8080",
            "--tag",
            "blue",
            "--meta",
            "a=b",
        ]
        assert "registered web-1\n" == cli.output("services", "register", "web", *arguments)
        header, row = cli.output("services", "find", "web").splitlines()
        assert ["ID", "Address", "Port", "Node", "Status", "Tags"] == header.split()
        assert ["web-1", "10.0.0.7", "8080", "n1", "passing", "blue"] == row.split()
        assert "web" in cli.output("services", "list")
        assert 'no instance of "web"' == cli.failure("services", "find", "web", "--tag", "red")
        assert "deregistered web-1\n" == cli.output("services", "deregister", "web-1")
        assert 'no instance of "web"' == cli.failure("services", "find", "web")
        assert cli.failure("services", "deregister", "web-1").startswith('no such ID "web-1"')

    def test_ttl_option_creates_a_passing_check(self, cli: Runner) -> None:
        cli.output("services", "register", "job", "--ttl", "30s")
        assert "passing" in cli.output("services", "find", "job", "--passing")

    def test_hints_are_printed_on_success_and_on_failure(self, cli: Runner) -> None:
        cli.output("services", "register", "moved", "--address", "10.0.0.7")
        told = cli.output("services", "register", "moved", "--address", "10.0.0.8").splitlines()
        assert "registered moved" == told[0]
        assert told[1].startswith("hint: this replaced the service with the same ID")
        refused = cli.failure("services", "register", "moved", "--ttl", "30")
        assert refused.endswith('; a duration needs a unit: write "30s" for seconds')

    def test_bad_metadata_is_a_usage_error(self, cli: Runner) -> None:
        result = cli.run("services", "register", "web", "--meta", "nonsense")
        assert 2 == result.exit_code
        assert "expected KEY=VALUE" in result.stderr


class TestCluster:
    """`raftreg members` and `raftreg status`."""

    def test_members_lists_the_node(self, cli: Runner) -> None:
        assert any({"n1", "alive"} <= set(line.split()) for line in cli.output("members").splitlines())

    def test_status_shows_role_indexes_and_health(self, cli: Runner, node: DevNode) -> None:
        header, row, leader = cli.output("status").splitlines()
        assert ["Node", "HTTP", "Role", "Term", "Commit", "Applied", "Lag", "Health"] == header.split()
        name, http, role, _, commit, applied, lag, health = row.split()
        assert ("n1", node.address, "leader", commit, "0", "alive") == (
            name,
            http,
            role,
            applied,
            lag,
            health,
        )
        assert leader.endswith("leader n1")


class TestFailures:
    """Errors when no node is reachable."""

    def test_connection_error_suggests_starting_a_node(self) -> None:
        said = Runner("127.0.0.1:1").failure("kv", "get", "a")
        assert (
            "cannot reach http://127.0.0.1:1: connection refused; check the address, or start that node"
            == said
        )
        with pytest.raises(CommandFailed, match=r"is a node running[?] Start one with `raftreg dev`"):
            Client(Address("127.0.0.1", 1), is_default=True).get("/")

    def test_the_flag_wins_over_the_environment(self, node: DevNode) -> None:
        """--http-addr, RAFTREG_HTTP_ADDR, CONSUL_HTTP_ADDR, in this order."""
        Runner("127.0.0.1:1").output("members", "--http-addr", f"http://{node.address}")
        found = CliRunner(env={"CONSUL_HTTP_ADDR": f"http://{node.address}/"}).invoke(raftreg, ["members"])
        assert 0 == found.exit_code

    @pytest.mark.parametrize(
        ("address", "said"),
        [
            ("ftp://x:1", "only http:// and https:// are supported"),
            ("x:y:z", "bad address"),
            ("host:abc", 'bad address "host:abc": the port must be a number'),
            ("a b:1", 'bad address "a b:1"'),
            ("[::1", "Invalid IPv6"),
        ],
    )
    def test_invalid_address_is_quoted_in_the_error(self, address: str, said: str) -> None:
        result = Runner(address).run("members")
        assert (2, "", 1) == (result.exit_code, result.stdout, len(result.stderr.splitlines()))
        assert said in result.stderr

    @pytest.mark.parametrize("answer", [b"null", b"{}", b"[1]", b'"x"', b"<html>"])
    @pytest.mark.parametrize(
        "command",
        [
            *("kv get a", "kv put a b", "kv delete a", "kv list", "kv export", "status", "members", "checks"),
            *(
                "services",
                "services list",
                "services find a",
                "session list",
                "watch key a",
                "operator raft list",
            ),
        ],
    )
    def test_foreign_http_server_gives_a_one_line_error(self, answer: bytes, command: str) -> None:
        with Stranger(answer) as stranger:
            result = Runner(stranger.address).run(*command.split())
        assert not result.exception or isinstance(result.exception, SystemExit), result.exception
        assert 2 > len(result.stderr.splitlines())

    def test_slashes_and_dots_in_names_are_preserved(self, cli: Runner) -> None:
        for name in ("/a", "a//b", "a///b", "../a", "a/..", "a/./b"):
            assert "Consul clients cannot read it" in cli.run("kv", "put", name, "v").stderr
            assert f"{name}\n" == cli.output("kv", "list", name)
            cli.output("kv", "delete", name)
            assert "" == cli.output("kv", "list", name)
            cli.output("services", "register", "web", "--id", name)
            assert f"deregistered {name}\n" == cli.output("services", "deregister", name)

    def test_control_characters_in_names_are_escaped(self, cli: Runner) -> None:
        assert "stored \\x1b[2J\n" == cli.output("kv", "put", "\x1b[2J", "")
        cli.output("services", "register", "evil\x1b[2J", "--id", "evil")
        assert "evil\\x1b[2J" in cli.output("services", "list")
        cli.output("services", "deregister", "evil")

    def test_unknown_commands_and_flags_are_usage_errors(self) -> None:
        assert 2 == Runner("127.0.0.1:1").run("kvv").exit_code
        assert 2 == Runner("127.0.0.1:1").run("kv", "get").exit_code


class TestWithoutNode:
    """Commands that need no node."""

    def test_version_is_printed_by_command_and_flag(self, cli: Runner) -> None:
        assert f"raftreg {__version__}\n" == cli.output("version") == cli.output("--version")

    def test_keygen_prints_a_key(self, cli: Runner) -> None:
        """32 bytes, and other ones each time."""
        first, second = cli.output("keygen"), cli.output("keygen")
        assert 32 == len(base64.b64decode(first))
        assert first != second

    def test_keygen_writes_a_private_file_and_never_overwrites(self, cli: Runner, tmp_path: Path) -> None:
        file = tmp_path / "key"
        assert f"wrote {file}" in cli.output("keygen", str(file))
        assert 0o600 == stat.S_IMODE(file.stat().st_mode)
        text = file.read_text()
        assert "already exists" in cli.failure("keygen", str(file))
        assert text == file.read_text()

    def test_help_names_every_setting(self, cli: Runner) -> None:
        """`raftreg agent --help` has a flag for each setting that may be one."""
        text = cli.output("agent", "--help")
        assert [] == [
            setting.flag for setting in SETTINGS if setting.has_flag and f"{setting.flag} " not in text
        ]

    def test_every_command_has_help(self, cli: Runner) -> None:
        assert [] == [name for name, command in raftreg.commands.items() if not command.help]
