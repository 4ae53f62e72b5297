"""Arguments that are valid but probably mistyped get a warning, and keep their meaning."""

import pytest


@pytest.mark.parametrize(
    ("command", "warning"),
    [
        ("kv put /app/x 1", '"/app/x" begins with a slash, so Consul clients cannot read it'),
        ("kv put app//x 1", "Consul clients cannot read it"),
        ("kv put app/../x 1", "Consul clients cannot read it"),
        ("kv rule set /app/", "begins with a slash"),
        ("services register web:8080", "the name web with `--port 8080`"),
        ("services register api --tag a,b", "`--tag a --tag b`"),
        ("services register db --meta a=1,b=2", "repeat `--meta`"),
        ("services wait none --count 0 --tag a,b", "`--tag a --tag b`"),
    ],
)
def test_a_likely_typo_gets_one_warning(command, warning, cli):
    result = cli.run(*command.split())
    (line,) = result.stderr.splitlines()
    assert (0, True) == (result.exit_code, warning in line)


@pytest.mark.parametrize(
    "command",
    [
        "kv put app/.env/..x/ 1",
        "services register cache --tag entrypoints=http,https --meta zones=a,b",
    ],
)
def test_similar_arguments_get_no_warning(command, cli):
    assert "" == cli.run(*command.split()).stderr


def test_an_import_warns_once_and_stores_the_keys_as_they_are(cli):
    keys = b'[{"key": "/i/a", "value": "MQ=="}, {"key": "/i/b", "value": "Mg=="}]'
    (line,) = cli.run("kv", "import", "-", given=keys).stderr.splitlines()
    assert ("2 keys" in line, "2\n") == (True, cli.output("kv", "get", "/i/b"))


@pytest.mark.parametrize(
    ("command", "warnings"),
    [
        (
            "run --service job:80 --port 80 --tag a,b -- /missing/program",
            ["`--port 80`", "`--tag a --tag b`"],
        ),
        ("services find none --tag a,b", ['"a,b" is one tag']),
        ("kv rollout start none /r/a=1 --percent 10", ["begins with a slash"]),
        ("lock /jobs --ttl 1x -- true", ["begins with a slash"]),
    ],
)
def test_a_command_that_fails_warns_too(command, warnings, cli):
    result = cli.run(*command.split())
    assert result.exit_code != 0
    assert [] == [warning for warning in warnings if warning not in result.stderr]
