"""`raftreg kv`: delete, export, import and edit."""

import base64
import json
import os
import pty
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.test_cli import Runner
from tests.dev_node import DevNode
from tests.e2e.cluster import request

pytestmark = pytest.mark.quick

# Names and values that another form than base64 would change.
STORE = {
    "m/empty": b"",
    "m/text": b"v\xc3\xa4lue\n",
    "m/bytes": bytes(range(256)),
    "m/large": b"x" * 400_000,
    "m/../dots": b"1",
    "m//slashes": b"2",
    'm/"quoted" & <odd> \u4e2d': b"3",
    **{f"m/many/{number}": b"%d" % number for number in range(150)},
}


def fill(cli: Runner, store: dict[str, bytes]) -> None:
    """Write keys with flags."""
    for number, (key, value) in enumerate(store.items()):
        assert 0 == cli.run("kv", "put", key, "-", "--flags", str(number), given=value).exit_code


def kept(cli: Runner, prefix: str) -> dict[str, tuple[bytes, int]]:
    """Return all keys under a prefix, with values and flags."""
    rows = json.loads(cli.output("kv", "get", prefix, "--recurse", "--json"))
    return {row["Key"]: (base64.b64decode(row["Value"] or ""), row["Flags"]) for row in rows}


def test_export_and_import_round_trip(cli: Runner, tmp_path: Path) -> None:
    fill(cli, STORE)
    before = kept(cli, "m/")
    assert {key: (value, number) for number, (key, value) in enumerate(STORE.items())} == before
    exported = cli.output("kv", "export", "m/")
    (tmp_path / "m.json").write_bytes(b"\xef\xbb\xbf" + exported.replace("\n", "\r\n").encode())
    for source, given in ((str(tmp_path / "m.json"), None), ("-", exported.encode())):
        cli.output("kv", "delete", "m/", "--recurse")
        assert f"stored {len(STORE)} keys\n" == cli.run("kv", "import", source, given=given).stdout
        assert before == kept(cli, "m/")
    assert "[]\n" == cli.output("kv", "export", "nothing/")
    assert "stored 0 keys\n" == cli.output("kv", "import", "-", given=b"[]")


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (b"nonsense", "not valid JSON"),
        (b"{}", "expected a JSON array"),
        (b"[1]", "entry 1: expected an object"),
        (b'[{"key":"i/a","value":"MQ=="},{"key":""}]', "entry 2: key must be"),
        (b'[{"key":"i/a","value":"?"}]', 'entry 1: the value of "i/a" is not valid base64'),
        (b'[{"key":"i/a","value":7}]', 'entry 1: the value of "i/a" is not valid base64'),
        (b'[{"key":"i/a","flags":-1}]', 'entry 1: flags of "i/a" must be'),
        ("[]".encode("utf-16"), "standard input is text in UTF-16: save it as UTF-8"),
    ],
)
def test_invalid_import_stores_nothing(cli: Runner, text: bytes, said: str) -> None:
    result = cli.run("kv", "import", "-", given=text)
    assert 1 == result.exit_code
    assert said in result.stderr
    assert "" == cli.output("kv", "list", "i/")


def test_recursive_delete_counts_keys_by_string_prefix(cli: Runner) -> None:
    for key in ("app/a", "app/b", "apple/c"):
        cli.output("kv", "put", key, "")
    assert 'deleted 2 keys with the prefix "app/"\n' == cli.output("kv", "delete", "app/", "--recurse")
    assert 'deleted 1 key with the prefix "app"\n' == cli.output("kv", "delete", "app", "--recurse")
    assert 'deleted 0 keys with the prefix "app"\n' == cli.output("kv", "delete", "app", "--recurse", "--yes")


def test_deleting_all_keys_must_be_explicit(cli: Runner) -> None:
    for words in (("--all",), ("", "--recurse")):
        assert "the value is empty" in cli.run("kv", "put", "w").stderr
        assert 2 == cli.run("kv", "delete", "--recurse", "--yes").exit_code
        assert "\n" == cli.output("kv", "get", "w")
        assert cli.output("kv", "delete", *words).startswith("deleted all keys (")
    assert 'no such key "w"\n' == cli.output("kv", "delete", "w")
    assert "" == cli.output("kv", "list")


def on_terminal(node: DevNode, typed: str, *arguments: str) -> tuple[int, str]:
    """A command whose standard input is a terminal, and what it said."""
    ours, theirs = pty.openpty()
    os.write(ours, typed.encode())
    environ = os.environ | {"RAFTREG_HTTP_ADDR": node.address, "PYTHONPATH": os.pathsep.join(sys.path)}
    command = [sys.executable, "-m", "raftreg", *arguments]
    ended = subprocess.run(command, stdin=theirs, capture_output=True, text=True, env=environ, check=False)
    os.close(ours)
    os.close(theirs)
    return ended.returncode, ended.stdout + ended.stderr


def test_delete_prompts_on_a_terminal_unless_yes_is_given(cli: Runner, node: DevNode) -> None:
    cli.output("kv", "put", "t/a", "")
    delete = ("kv", "delete", "t/", "--recurse")
    code, said = on_terminal(node, "n\n", *delete)
    assert (1, True) == (code, 'delete 1 key with the prefix "t/"?' in said)
    assert "nothing was deleted" in said
    assert "t/a\n" == cli.output("kv", "list", "t/")
    assert 0 == on_terminal(node, "y\n", *delete)[0]
    assert "" == cli.output("kv", "list", "t/")
    cli.output("kv", "put", "t/a", "")
    assert 'deleted 1 key with the prefix "t/"\n' == on_terminal(node, "", *delete, "--yes")[1]


def test_keys_that_json_cannot_represent_are_reported(cli: Runner, node: DevNode) -> None:
    request(node.port, "PUT", "/v1/kv/odd%FF", b"1")
    assert "1 of the keys are not valid UTF-8" in cli.run("kv", "export", "odd").stderr


def test_empty_value_must_be_explicit(cli: Runner) -> None:
    cli.output("kv", "put", "e", "")
    assert "\n" == cli.output("kv", "get", "e")


class Editor:
    """A shell command that stands for the user's editor."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._script = folder / "editor"
        monkeypatch.delenv("VISUAL", raising=False)
        monkeypatch.setenv("EDITOR", f"{self._script} --wait")
        monkeypatch.setenv("TMPDIR", str(folder))
        monkeypatch.setattr("tempfile.tempdir", None)

    def does(self, command: str) -> None:
        """What it does next; $2 is the file."""
        self._script.write_text(f"#!/bin/sh\n{command}\n")
        self._script.chmod(stat.S_IRWXU)


@pytest.fixture
def editor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Editor:
    """The user's editor, whose files are in `tmp_path`."""
    return Editor(tmp_path, monkeypatch)


def test_edit_stores_the_edited_value(cli: Runner, editor: Editor, tmp_path: Path) -> None:
    cli.output("kv", "put", "ed/a", "blue", "--flags", "7")
    editor.does('echo green >"$2"')
    assert "stored ed/a\n" == cli.output("kv", "edit", "ed/a")
    assert {"ed/a": (b"green", 7)} == kept(cli, "ed/")
    assert "ed/a is unchanged\n" == cli.output("kv", "edit", "ed/a")
    assert "stored ed/new\n" == cli.output("kv", "edit", "ed/new")
    assert [tmp_path / "editor"] == list(tmp_path.iterdir())


def test_edit_conflict_keeps_the_text_in_a_file(
    cli: Runner, node: DevNode, editor: Editor, tmp_path: Path
) -> None:
    cli.output("kv", "put", "race", "0")
    put = f"{sys.executable} -m raftreg kv put race theirs --http-addr {node.address}"
    editor.does(f'PYTHONPATH={os.pathsep.join(sys.path)} {put}; echo mine >"$2"')
    said = cli.failure("kv", "edit", "race")
    assert said.startswith("not stored: race was changed while you were editing it; your text is in ")
    assert "mine\n" == Path(said.rpartition(" ")[2]).read_text()
    assert "theirs\n" == cli.output("kv", "get", "race")


def test_edit_stores_nothing_when_the_editor_fails(cli: Runner, editor: Editor, tmp_path: Path) -> None:
    """A text that was changed is kept."""
    editor.does("exit 3")
    assert cli.failure("kv", "edit", "x").endswith("exited with code 3, so nothing was stored")
    editor.does('echo mine >"$2"; exit 3')
    assert "mine\n" == Path(cli.failure("kv", "edit", "x").rpartition(" ")[2]).read_text()
    (tmp_path / "editor").unlink()
    assert "No such file or directory; set EDITOR" in cli.failure("kv", "edit", "x")
    assert "" == cli.output("kv", "list", "x")
