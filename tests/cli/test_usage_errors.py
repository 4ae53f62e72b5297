"""Usage errors print one line with the correct usage and exit with code 2."""

from collections.abc import Iterator

import click
import pytest

from raftreg.cli.root import raftreg
from tests.cli.test_cli import Runner
from tests.dev_node import DevNode

# The twenty likeliest, by what people know from `consul`, `etcdctl`, `kubectl` and shells; then some more.
MISTAKES = {
    "-dev": "raftreg dev runs one node in memory",
    "agent -dev": "raftreg dev runs one node in memory",
    "set a b": 'unknown command "raftreg set": did you mean raftreg kv put KEY VALUE?',
    "get a": "did you mean raftreg kv get KEY?",
    "put a b": "did you mean raftreg kv put KEY VALUE?",
    "rm a": "did you mean raftreg kv delete KEY?",
    "ls": "did you mean raftreg kv list, or raftreg services?",
    "service": "did you mean raftreg services?",
    "catalog services": "did you mean raftreg services?",
    "register web": "did you mean raftreg services register NAME?",
    "stauts": "did you mean raftreg status?",
    "kv set a b": "did you mean raftreg kv put KEY VALUE?",
    "kv ls": "did you mean raftreg kv list?",
    "kv put a b c": "quote arguments that contain spaces",
    "kv get": "KEY is missing; usage: raftreg kv get [OPTIONS] KEY",
    "recover": "--data-dir DIR is missing",
    "kv get -recurse a": "use --recurse, with two hyphens",
    "kv delete --recurse": "--all to delete every key",
    "operator raft list-peers": "did you mean raftreg operator raft list?",
    "services register -name=web": "as in raftreg services register web",
    "kv delete": "KEY is missing: use raftreg kv delete KEY",
    "kv delete a --recurse --all": "KEY and --all cannot be used together",
    "agent -bootstrap-expect=3": "list all nodes in --peers instead",
    "agent -retry-join=h": "use --join",
    "kv get -format=json a": "use --json",
    "kv get --recusre a": "did you mean --recurse?",
    "kv get --zzz a": "see raftreg kv get --help",
    "backup": "did you mean raftreg snapshot save FILE?",
    "snapshot save f --keep 3": "--keep requires a directory: use f/",
    "snapshot save f --every 1": "--every: bad duration",
    "frobnicate": "the commands are acl, agent, bench, checks,",
    "run true": "give --service NAME, or set SERVICE_NAME",
    "run --service web true": "give --port PORT, or set SERVICE_PORT",
    "run --service web --port 80": "COMMAND... is missing",
    "run --service web --port 80 --check /health true": "expected http:/PATH, tcp or none",
    "run --service web --port 80 --drain 1 true": "expected a duration such as 500ms, 10s or 5m",
    "run --service web --port 80 --meta v true": "expected KEY=VALUE",
    "run --service web --port 80 --address 10.0.0.1:80 true": "without scheme or port",
    "services wait": "NAME is missing",
    "services wait web --timeout -1s": "expected a duration",
    "--http-addr 1,2 ready --to-stop": "checks one node: choose it with --http-addr",
    "help frobnicate": "the commands are acl, agent, bench, checks,",
    "dev --port 9500": "use --http HOST:PORT",
    "-v": "use --version",
    "watch key a ./reload.sh": "too many arguments (./reload.sh): put -- before the command",
    "help kv dlete": "did you mean raftreg kv delete?",
    "services register my web": 'no such file "my": give one service name',
    "services register web --port x": "'x' is not a valid integer",
    "services register web --check-http h/health": "expected a full URL",
    "services register web --check-tcp h": "write host:port",
    "services register web --check-interval 5s": "requires --check-http or --check-tcp",
    "services --json list": "as in raftreg services list --json",
    "checks --state bad": "'bad' is not one of",
    "watch key": "NAME is missing: raftreg watch key NAME",
    "watch services web": "watch services takes no name",
    "watch -type=key -key=a": "as in raftreg watch key NAME",
    "completion tcsh": "'tcsh' is not one of",
    "kv get a --token 5ec3e7": "set RAFTREG_HTTP_TOKEN, or use --token-file FILE",
    "kv get a -token=5ec3e7": 'no option "-token": it would be visible in the process list',
    "--token 5ec3e7 kv list": "use --token-file FILE",
    "config check --token=5ec3e7": "use --token-file FILE",
    "lock --token 5ec3e7 jobs true": "use --token-file FILE",
    "lock jobs -token=5ec3e7 true": 'no option "-token": it would be visible in the process list',
    "run --token 5ec3e7 true": "use --token-file FILE",
    "verify -token 5ec3e7": "use --token-file FILE",
    "acl policy read web": "too many arguments (web): put --name before a name",
    "acl policy create -name web": "use --name, with two hyphens",
    "--http-addr ftp://h kv list": "only http:// and https:// are supported",
    "--http-addr 8500 dev": "set this node's listen address with --http",
    "--http-addr , kv list": "expected HOST:PORT",
}


@pytest.fixture(scope="module")
def node() -> Iterator[DevNode]:
    """A node that nothing here may change."""
    with DevNode(node="n1") as running:
        yield running


@pytest.mark.parametrize("typed", MISTAKES)
def test_usage_error_is_one_line_with_a_suggestion(node: DevNode, typed: str) -> None:
    result = Runner(node.address).run(*typed.split(" "))
    assert (2, "") == (result.exit_code, result.stdout)
    (line,) = result.stderr.splitlines()
    assert line.startswith("raftreg: ")
    assert MISTAKES[typed] in line
    assert "5ec3e7" not in line
    assert "[]" == Runner(node.address).output("kv", "list", "--json").strip()


def test_a_group_without_a_command_shows_its_help() -> None:
    """As before: on standard error, with exit code 2."""
    for words in ((), ("kv",), ("operator", "raft")):
        result = Runner("127.0.0.1:1").run(*words)
        assert 2 == result.exit_code
        assert ("Commands:" if words else "Services:") in result.stderr


def test_help_shows_the_help_of_a_command() -> None:
    """`raftreg help kv put` is `raftreg kv put --help`, and `raftreg help` that of all."""
    runner = Runner("127.0.0.1:1")
    for words in ((), ("kv",), ("kv", "put"), ("operator", "raft", "add")):
        assert runner.output(*words, "--help") == runner.output("help", *words)


def test_no_sentence_in_the_help_is_cut_off() -> None:
    """A list of commands shows the whole sentence about each, on a terminal of 80 columns."""
    context = click.Context(raftreg)
    pending: list[tuple[tuple[str, ...], click.Command]] = [((), raftreg)]
    seen = 0
    while pending:
        words, command = pending.pop()
        text = Runner("127.0.0.1:1").output(*words, "--help")
        assert "..." not in text.partition("Commands:" if words else "Try it out:")[2], words
        if isinstance(command, click.Group):
            for name in command.list_commands(context):
                below = command.get_command(context, name)
                assert below is not None
                pending.append(((*words, name), below))
                seen += 1
    assert seen > 30
