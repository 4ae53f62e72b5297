"""docs/python-api.md and the `__all__` of the public modules list the same names, with the same parameters."""

import inspect
import re
from importlib import import_module
from pathlib import Path

import pytest

from raftreg.client import AsyncClient
from raftreg.testing import ThrowAwayCluster

PAGE = (Path(__file__).parents[2] / "docs" / "python-api.md").read_text("utf-8")
SECTIONS = dict(re.findall(r"^## `([\w.]+)`\n(.*?)(?=^## |\Z)", PAGE, re.MULTILINE | re.DOTALL))


def _rows(module):
    """Return the name in the first column of each row, with its parameters or ""."""
    return dict(re.findall(r"^\| `([\w.]+)(\(.*?\))?` \|", SECTIONS[module], re.MULTILINE))


def _signature(function):
    parameters = [
        one.replace(annotation=one.empty)
        for one in inspect.signature(function).parameters.values()
        if one.name != "self"
    ]
    return re.sub(r"<function (\w+) at \w+>", r"\1", str(inspect.Signature(parameters)))


def _members(kind, prefix="."):
    return {
        prefix + name: _signature(member) if callable(member) else ""
        for name, member in vars(kind).items()
        if not name.startswith("_")
    }


def test_the_page_has_a_section_for_each_public_module():
    """Each plugin is a public module too."""
    names = set(import_module("raftreg.client.plugins").__all__) - {"instance_id"}  # a function
    plugins = {f"raftreg.client.plugins.{name}" for name in (*names, "httpx2")}
    others = {"client", "client.plugins", "errors", "testing", "testing.pytest_plugin"}
    assert plugins | {f"raftreg.{name}" for name in others} == SECTIONS.keys()


@pytest.mark.parametrize("name", SECTIONS)
def test_a_section_lists_the_names_in_all(name):
    """Where a row shows parameters, they are the real ones."""
    module = import_module(name)
    rows = {public: parameters for public, parameters in _rows(name).items() if public[0] != "."}
    assert sorted(module.__all__) == sorted(rows)
    for public, parameters in rows.items():
        thing = getattr(module, public)
        assert parameters == (parameters and _signature(thing))


def test_the_members_of_clients_and_clusters_are_listed():
    """With their parameters. Another test compares `Client` with `AsyncClient`."""
    client = _members(AsyncClient) | _members(type(AsyncClient("127.0.0.1:1").kv), ".kv.")
    for module, members in (("raftreg.client", client), ("raftreg.testing", _members(ThrowAwayCluster))):
        assert members == {name: parameters for name, parameters in _rows(module).items() if name[0] == "."}
