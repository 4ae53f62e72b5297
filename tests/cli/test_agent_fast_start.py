"""The usual command line of a node, which is read without click."""

import sys

import pytest

from raftreg.cli.cluster import agent_fast_start


@pytest.mark.parametrize(
    ("words", "flags"),
    [
        ("--node n1 --http=127.0.0.1:8500", {"node": "n1", "http": "127.0.0.1:8500"}),
        ("--config a.toml --node n1 --node n2", {"config": "a.toml", "node": "n2"}),
        ("", {}),
        ("--help", None),
        ("--node", None),
        ("--node --http", None),
        ("--nod n1", None),
        ("n1", None),
        ("--enable-script-checks --node n1", None),
    ],
)
def test_simple_flags_are_parsed_without_click(words: str, flags: dict[str, str] | None) -> None:
    assert flags == agent_fast_start.read_flags(words.split())


def test_invalid_setting_gives_the_same_error_as_click(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    from raftreg.cli import main

    said = []
    for words in (["--http", "x:y"], ["--http", "x:y", "--enable-script-checks"]):
        monkeypatch.setattr(
            sys, "argv", ["raftreg", "agent", "--node", "n1", "--data-dir", "/nowhere", *words]
        )
        with pytest.raises(SystemExit) as ended:
            main()
        said.append((ended.value.code, capsys.readouterr()))
    assert said[0] == said[1]
    assert (2, True) == (said[0][0], said[0][1].err.startswith("raftreg: "))
