"""Reloading files and settings at runtime."""

import asyncio
import logging
import os
from dataclasses import replace

import pytest

from raftreg.config import load
from raftreg.errors import ConfigError
from raftreg.runtime import logs, reload
from raftreg.runtime.reload import Reloads

CONFIG = load({"http": "127.0.0.1:0"}, {}, in_dev=True)


class Part:
    """Holds the text of a file, and rejects the text "bad"."""

    def __init__(self, file):
        self.file, self.text = file, file.read_text()

    async def read(self, config):
        text = self.file.read_text()
        if text == "bad":
            raise ValueError(f"{self.file.name} is bad")
        changed, self.text = text != self.text, text
        return f"text {text}" if changed else ""


@pytest.fixture
def parts(tmp_path):
    """Two parts with a file each."""
    for name in "ab":
        (tmp_path / name).write_text("old")
    return [Part(tmp_path / name) for name in "ab"]


def _reloads(parts, read=None):
    reloads = Reloads(CONFIG, read)
    for part in parts:
        reloads.add(f"part {part.file.name}", part.read, lambda _, part=part: (part.file, None))
    return reloads


def test_failing_component_keeps_its_old_state_and_others_reload(parts, caplog):
    caplog.set_level(logging.INFO)
    parts[0].file.write_text("bad")
    parts[1].file.write_text("new")
    refusals = asyncio.run(_reloads(parts).run("SIGHUP"))
    assert ["the old part a stays in use: a is bad"] == refusals
    assert ["old", "new"] == [part.text for part in parts]
    assert ["reloaded (SIGHUP): text new", f"reload (SIGHUP): {refusals[0]}"] == caplog.messages


async def test_a_file_that_changes_while_the_node_starts_is_reloaded(parts, monkeypatch):
    monkeypatch.setattr(reload, "POLL_S", 0.01)
    monkeypatch.setattr(reload, "SETTLE_S", 0.01)
    reloads, read = _reloads(parts), asyncio.Event()
    reloads.add("end", lambda _: asyncio.sleep(0, read.set()))
    parts[0].file.write_text("renewed")
    await reloads.start()
    async with asyncio.timeout(10):
        await read.wait()
    await reloads.stop()
    assert "renewed" == parts[0].text


def test_changed_files_are_reloaded_automatically(parts, monkeypatch):
    """Also a replaced symlink, as Kubernetes uses."""
    monkeypatch.setattr(reload, "POLL_S", 0.01)
    monkeypatch.setattr(reload, "SETTLE_S", 0.01)

    async def scenario():
        reloads, read = _reloads(parts), asyncio.Event()
        reloads.add("end", lambda _: asyncio.sleep(0, read.set()))
        await reloads.start()
        other = parts[0].file.with_name("other")
        other.write_text("new")
        link = parts[0].file.with_name("link")
        link.symlink_to(other)
        os.replace(link, parts[0].file)
        async with asyncio.timeout(10):
            await read.wait()
        await reloads.stop()

    asyncio.run(scenario())
    assert ["new", "old"] == [part.text for part in parts]


def test_components_get_the_current_settings(parts):
    answers = [replace(CONFIG, log_level="debug"), ConfigError("log-level: wrong")]
    levels = []

    def read():
        answer = answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer

    async def note(config):
        levels.append(config.log_level)
        return ""

    async def scenario():
        reloads = _reloads(parts, read)
        reloads.add("level", note)
        return [await reloads.run("test"), await reloads.run("test")]

    assert [[], ["the old settings stay in use: log-level: wrong"]] == asyncio.run(scenario())
    assert ["debug", "debug"] == levels


def test_settings_that_need_a_restart_are_named(parts, caplog):
    caplog.set_level(logging.INFO)
    changed = replace(CONFIG, dc="dc2", read_timeout_s=1.0, log_level="debug")
    assert [] == asyncio.run(_reloads(parts, lambda: changed).run("SIGHUP"))
    assert ["reloaded (SIGHUP): from the next start on: dc, read-timeout-s"] == caplog.messages


def test_exception_in_one_component_does_not_stop_the_watcher(parts):

    async def fail(config):
        raise KeyError("x")

    reloads = Reloads(CONFIG)
    reloads.add("first", fail)
    reloads.add("second", parts[0].read)
    parts[0].file.write_text("new")
    assert ["the old first stays in use: KeyError"] == asyncio.run(reloads.run("test"))
    assert "new" == parts[0].text


def test_log_level_changes_while_a_tap_is_attached(capsys):
    root, own = logging.getLogger(), logging.getLogger("raftreg")
    before = root.handlers[:], root.level, own.level
    lines = []
    try:
        logs.configure("info", as_json=False)
        with logs.Tap("debug", lines.append):
            assert logs.set_level("error")
            own.info("to the tap alone")
        assert not logs.set_level("error")
        own.warning("nowhere")
        assert logs.set_level("debug")
        own.debug("to standard error")
    finally:
        root.handlers[:] = before[0]
        root.setLevel(before[1])
        own.setLevel(before[2])
    assert 1 == len(lines)
    assert "to standard error" in capsys.readouterr().err
