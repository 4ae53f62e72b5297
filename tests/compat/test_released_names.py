"""Released modules, names, parameters and members keep working. `released.py` generates the lists in `releases/`."""

import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftreg._compat import finder, retired
from raftreg.api.routes import Route
from raftreg.config.dns import DnsOptions
from raftreg.errors import Refused
from raftreg.model import Service
from raftreg.registry.writes import ForwardedBatch
from raftreg.runtime.metrics import Metrics
from raftreg.state import State
from raftreg.state.tables import Limits
from tests.api.in_process import run
from tests.asynchronous import async_test
from tests.compat.released import call_difference, differences

HERE = Path(__file__).parent
# Names of a release that no default value or short adapter could repair. This list may only shrink.
# `State.check_archive` is listed because it takes `data` as a keyword beside the `pieces` of the next release.
BROKEN = {"7ae5135": set((HERE / "broken-7ae5135.txt").read_text("utf-8").split())}


@pytest.mark.parametrize("release", sorted(path.stem for path in (HERE / "releases").glob("*.txt")))
def test_released_names_keep_their_parameters_and_members(release):
    """A move or rename needs a line in raftreg/_compat/names.txt. A new parameter goes last and has a default."""
    found = differences((HERE / "releases" / f"{release}.txt").read_text("utf-8"))
    known = BROKEN.get(release, set())
    new = [f"{name} {reason}" for name, reason in found.items() if name not in known]
    assert not new, "\n".join(new)
    assert set() == known - found.keys(), "these work again: remove them from the list of broken names"


def test_names_from_between_the_releases_can_be_imported():
    """Programs may have been written against a checkout."""
    lines = (HERE / "between_releases.txt").read_text("utf-8").splitlines()
    assert {} == differences("\n".join(line.replace(" ", "\n ") for line in lines))


@pytest.mark.parametrize(
    ("old", "new", "is_compatible"),
    [
        ("a b=", "a b= c=", True),
        ("a * b", "a b=", True),
        ("a /", "b", True),
        ("a b", "a *rest **named", True),
        ("a", "b", False),
        ("a b", "b a", False),
        ("a", "a b", False),
        ("a", "a * b", False),
        ("a=", "a", False),
        ("a", "* a", False),
        ("a", "a /", False),
        ("a= b=", "a= c= b=", False),
        ("*rest", "a=", False),
        ("**named", "", False),
    ],
)
def test_a_signature_is_compatible_if_every_old_call_means_the_same(old, new, is_compatible):
    """The comparison behind the test of released names."""
    assert is_compatible == (call_difference(old.split(), new.split()) is None)


def test_the_project_itself_uses_no_old_path():
    """They are for other programs."""
    root, wrong = HERE.parents[1], []
    for path in (path for folder in ("raftreg", "tests", "bench") for path in (root / folder).rglob("*.py")):
        text = "" if path.parent == HERE or "/.venv" in str(path) else path.read_text("utf-8")
        for module, names in re.findall(r"^ *from (raftreg[\w.]*) import (\([^)]*|.+)", text, re.MULTILINE):
            for used in (module, *(f"{module}.{name}" for name in re.findall(r"\b(?<!as )\w+", names))):
                used = used.removeprefix("raftreg.")
                if finder._is_listed(used) and not finder._spec(used):
                    package, _, last = f"raftreg.{used}".rpartition(".")
                    if used == module.removeprefix("raftreg.") or not callable(
                        vars(import_module(package)).get(last)
                    ):
                        wrong.append(f"{path.relative_to(root)}: {used}")
    assert [] == wrong


def test_old_paths_print_no_warning():
    """A program that uses them prints what it printed before."""
    program = "import raftreg.consensus.engine, raftreg.commands; raftreg.commands.Request"
    done = subprocess.run([sys.executable, "-W", "always", "-c", program], capture_output=True, check=True)
    assert (b"", b"") == (done.stdout, done.stderr)


def test_adapters_take_a_snapshot_as_one_string_of_bytes():
    """Today's functions take chunks."""
    dump, limits = State().dump(), Limits(10, 10)
    assert 1 == retired.load(data=dump, limits=limits).index == retired.load([dump], limits).index
    assert 1 == State().check_archive(data=dump) == State().check_archive(dump)
    with pytest.raises(Refused):
        retired.unpack(data=b"not an archive")


@async_test(run)
async def test_the_arguments_of_the_first_release_still_work(node):
    assert "outlet" == import_module("raftreg.consensus.engine").World("outlet", *range(6)).outlet
    assert node.registry.state.results.find(request_id=b"") is None
    config = SimpleNamespace(dns=None, dc="dc1", node="n1", dns_options=DnsOptions())
    service = import_module("raftreg.dns").DnsService
    assert (
        service(config, registry=node.registry, clock=node.context.clock, metrics=Metrics()).address is None
    )


def test_a_service_is_shown_without_a_datacenter():
    """Release 0.1.0 had no such parameter and no such field."""
    shown = retired.agent_service_json(Service(node="n1", id="web-1", name="web"))
    assert ("web-1", False) == (shown["ID"], "Datacenter" in shown)


def test_a_route_without_a_guard_rejects_every_token():
    """Handlers in the guard's position are an error, not a route without methods."""
    assert "" == Route(path="/x", methods={}).guard
    with pytest.raises(TypeError, match="methods="):
        Route("/x", {})


def test_renamed_attributes_can_be_assigned_by_their_released_names():
    state = State()
    state.debris += ["record"]
    assert ["record"] == state.garbage

    tombstones = State().kv.tombstones
    state.kv.gone = tombstones
    assert state.kv.tombstones is tombstones

    batch = ForwardedBatch(2, done=None)
    batch.lacking -= 1
    assert 1 == batch.remaining
