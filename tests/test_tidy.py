"""Architecture and style rules that a program can check."""

import ast
import re
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

from raftreg.api.routes import ROUTES
from raftreg.config.settings import SETTINGS, Setting

ROOT = Path(__file__).resolve().parent.parent
PACKAGE = ROOT / "raftreg"
FUNCTION_LINES_MAX = 70
MODULE_LINES_MAX = 800

# Imports point down this list only. Modules of one layer do not know each other, except in the lowest.
LAYERS: tuple[frozenset[str], ...] = (
    frozenset({"__main__", "_compat"}),
    frozenset({"cli", "sim"}),
    frozenset({"bench", "kubernetes"}),
    frozenset({"verify"}),
    frozenset({"testing"}),
    frozenset({"client", "server"}),
    frozenset({"eureka", "nacos"}),
    frozenset({"api", "dns"}),
    frozenset({"agent", "xds"}),
    frozenset({"http", "mesh"}),
    frozenset({"access"}),
    frozenset({"datacenters"}),
    frozenset({"checks"}),
    frozenset({"duties"}),
    frozenset({"registry"}),
    frozenset({"state", "consensus"}),
    frozenset({"model", "checkers"}),
    frozenset({"clock", "config", "errors", "formats", "runtime", "structs", "tls", "tracing", "versions"}),
)
LOWEST = len(LAYERS) - 1
CLOCKS = frozenset({"time", "random", "uuid", "secrets"})
PICKLES = frozenset({"pickle", "_pickle", "cPickle", "cloudpickle", "dill", "marshal", "shelve"})
SERVER_PARTS = ("server", "api", "http", "registry", "duties", "checks", "state", "consensus")
OTHER_ADAPTERS = frozenset(
    f"raftreg.{part}" for part in ("api.endpoints", "api.schema", "api.filter", "dns", "xds")
)
# What a package must not import beside what its layer forbids, and why.
FORBIDDEN: dict[str, frozenset[str]] = {
    # The state is pure: the same commands give the same bytes on every node, with or without google-re2.
    "state": frozenset(
        {
            "asyncio",
            "logging",
            "pysyncobj",
            "threading",
            "socket",
            "raftreg.formats.regex",
            "raftreg.model.query_templates",
        }
    ),
    # Consensus replicates bytes that mean nothing to it.
    "consensus": frozenset({"raftreg.state", "raftreg.model", "aiohttp"}),
    # Protocols go through the registry.
    "api": frozenset({"raftreg.consensus"}),
    "dns": frozenset({"raftreg.consensus", "raftreg.xds"}),
    "xds": frozenset({"raftreg.consensus"}),
    # No adapter imports another. These two share `agent` and the HTTP server with Consul's API, and nothing else.
    "eureka": OTHER_ADAPTERS | {"raftreg.consensus"},
    "nacos": OTHER_ADAPTERS | {"raftreg.consensus"},
    "agent": frozenset({"raftreg.consensus", "raftreg.http"}),
    # Programs import the client, and get nothing of the server.
    "client": frozenset(f"raftreg.{part}" for part in SERVER_PARTS),
    # The verifier sees what a client sees.
    "verify": frozenset(f"raftreg.{part}" for part in SERVER_PARTS),
    "kubernetes": frozenset(f"raftreg.{part}" for part in SERVER_PARTS),
    "bench": frozenset(f"raftreg.{part}" for part in SERVER_PARTS),
}
JOINS_STATE_AND_CONSENSUS = frozenset({"registry", "server", "sim"})


def _sources(*folders: str) -> list[Path]:
    """What is in these folders; bench/run.sh makes its virtual environment, which is not ours, in a hidden one."""
    return sorted(
        path
        for folder in folders
        for path in (ROOT / folder).rglob("*.py")
        if not any(part.startswith(".") for part in path.relative_to(ROOT).parts)
    )


@cache
def _tree(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"), str(path))


def _where(path: Path, node: ast.AST) -> str:
    return f"{path.relative_to(ROOT)}:{getattr(node, 'lineno', 1)}"


def _part(path: Path) -> str:
    """The first name below raftreg: registry for raftreg/registry.py, api for raftreg/api/kv.py."""
    first = path.relative_to(PACKAGE).parts[0]
    return first.removesuffix(".py")


def _layer(part: str) -> int:
    for number, parts in enumerate(LAYERS):
        if part in parts:
            return number
    raise AssertionError(f"raftreg.{part} has no layer: give it one in LAYERS")


def _imports(path: Path) -> Iterator[tuple[str, ast.stmt]]:
    """Every module that is imported, with the names of `from` imports appended, so that submodules are seen."""
    for node in ast.walk(_tree(path)):
        if isinstance(node, ast.Import):
            yield from ((alias.name, node) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{_where(path, node)}: a relative import"
            yield from ((f"{node.module}.{alias.name}", node) for alias in node.names)


def _calls(path: Path) -> Iterator[tuple[str, ast.Call]]:
    """Every call as dotted text, such as `os.urandom`, with its node."""
    for node in ast.walk(_tree(path)):
        if isinstance(node, ast.Call):
            yield ast.unparse(node.func), node


def _functions(path: Path) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    for node in ast.walk(_tree(path)):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node


def _is_under(name: str, module: str) -> bool:
    return name == module or name.startswith(module + ".")


def test_imports_point_down_only() -> None:
    """No module imports from its own layer or from above it."""
    wrong = []
    for path in _sources("raftreg"):
        part = _part(path)
        if part == "__init__":
            continue
        for name, node in _imports(path):
            names = name.split(".")
            if names[0] != "raftreg" or len(names) < 2 or names[1] in (part, "__version__"):
                continue
            mine, theirs = _layer(part), _layer(names[1])
            if theirs < mine or (theirs == mine and mine != LOWEST):
                wrong.append(f"{_where(path, node)}: {part} imports {name}")
    assert [] == wrong


# The same rule for the parts of raftreg.client.
CLIENT_LAYERS = (
    {"__init__", "plugins"},
    {"exports"},
    {"sync"},
    {"sync_handle"},
    {"client"},
    {"configuration", "locking", "serving"},
    {"keys", "services"},
    {"events", "identity"},
    {"core"},
    {"process"},
    {"environment", "errors", "failover", "records", "supervision"},
)


def test_imports_of_the_client_point_down_only() -> None:
    layers = {part: number for number, parts in enumerate(CLIENT_LAYERS) for part in parts}
    wrong = []
    for path in _sources("raftreg/client"):
        part = path.relative_to(PACKAGE / "client").parts[0].removesuffix(".py")
        allowed = {part}.union(CLIENT_LAYERS[-1], *CLIENT_LAYERS[layers[part] + 1 :])
        for name, node in _imports(path):
            if name.startswith("raftreg.client.") and name.split(".")[2] not in allowed:
                wrong.append(f"{_where(path, node)}: {part} imports {name}")
    assert [] == wrong


def test_packages_avoid_their_forbidden_imports() -> None:
    wrong = [
        f"{_where(path, node)}: {name}"
        for path in _sources("raftreg")
        for name, node in _imports(path)
        if any(_is_under(name, module) for module in FORBIDDEN.get(_part(path), ()))
    ]
    assert [] == wrong


def test_state_and_consensus_meet_in_the_registry_only() -> None:
    """Nothing but the registry, and the server that builds it, imports both."""
    both = []
    for path in _sources("raftreg"):
        names = [name for name, _ in _imports(path)]
        knows = {
            module for module in ("state", "consensus") for n in names if _is_under(n, f"raftreg.{module}")
        }
        if (
            len(knows | {_part(path)} & {"state", "consensus"}) > 1
            and _part(path) not in JOINS_STATE_AND_CONSENSUS
        ):
            both.append(str(path.relative_to(ROOT)))
    assert [] == both


def test_only_the_clock_module_reads_time_and_randomness() -> None:
    """Everything else takes a Clock, so that a simulation can replace it."""
    wrong = []
    for path in _sources("raftreg"):
        if path in (PACKAGE / "clock.py", PACKAGE / "checkers" / "randomness.py"):
            continue  # checkers/randomness.py makes all randomness of a simulation or a verification from one seed
        wrong += [_where(path, node) for name, node in _imports(path) if name.split(".")[0] in CLOCKS]
        wrong += [
            _where(path, node)
            for call, node in _calls(path)
            if call == "os.urandom" or re.search(r"\b(datetime|date)\.(now|utcnow|today)$", call)
        ]
    assert [] == wrong


def test_nothing_imports_pickle() -> None:
    """Neither the disk nor the network may name code to run."""
    wrong = [
        f"{_where(path, node)}: {name}"
        for path in _sources("raftreg")
        for name, node in _imports(path)
        if name.split(".")[0] in PICKLES
    ]
    assert [] == wrong


def test_pysyncobj_stays_inside_consensus() -> None:
    """One package knows the library, its seams and its hazards."""
    wrong = [
        f"{_where(path, node)}: {name}"
        for path in _sources("raftreg")
        for name, node in _imports(path)
        if name.split(".")[0] == "pysyncobj" and _part(path) != "consensus"
    ]
    assert [] == wrong


def test_one_file_knows_the_private_names_of_pysyncobj():
    """Another release of pysyncobj is studied, and fitted, in one place."""
    private = "_SyncObj__"
    assert ["consensus/core/syncobj.py"] == [
        path.relative_to(PACKAGE).as_posix()
        for path in _sources("raftreg")
        if private in path.read_text(encoding="utf-8")
    ]


@cache
def _dependencies() -> dict[str, set[str]]:
    """Module -> the modules of raftreg that it imports anywhere, for types too."""
    modules = {
        ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path
        for path in _sources("raftreg")
    }
    return {
        module: {name if name in modules else name.rpartition(".")[0] for name, _ in _imports(path)}
        & modules.keys() - {module, "raftreg"}
        for module, path in modules.items()
    }


def test_no_import_cycles():
    """The error names a cycle."""
    assert list(TopologicalSorter(_dependencies()).static_order())


# The modules that carry the design, as patterns below raftreg.
CORE = (
    r"consensus(?!\.network|\.cluster\b).*",
    r"state\.(machine|commands|wire|changes|codec|snapshot|sections|feature|tables|restore|results|preconditions)",
    r"state\.(kv|ordered_table|tombstones|catalog|catalog_indexes|host|registration|sessions|locks|transactions)",
    r"state\.(queries|query_base)",
    r"registry\.(registry|interfaces|replica|writes|reads|read_cache|watch|leader_rpc)",
)
# This list may only shrink.
CORE_THAT_IMPORTS_FEATURES = {
    "state.preconditions",
    "state.queries",
    "state.tables",
    "state.transactions",
    "registry.interfaces",
    "registry.registry",
}


def test_the_core_imports_no_feature():
    features = ("raftreg.state.features", "raftreg.state.configuration")
    assert {f"raftreg.{name}" for name in CORE_THAT_IMPORTS_FEATURES} == {
        module
        for module, needs in _dependencies().items()
        if re.fullmatch("|".join(CORE), module.removeprefix("raftreg."))
        and any(name.startswith(features) for name in needs)
    }


# The modules of raftreg/api that may use these members of the registry. No ACL filters what they read there, so prefer
# a query. Before you add a module, make sure that it checks the token's permissions for whatever it reveals.
UNGUARDED_ACCESS = {
    "state": {
        "context.py",
        "endpoints/acl/auth_methods.py",
        "endpoints/acl/binding_rules.py",
        "endpoints/acl/bootstrap.py",
        "endpoints/acl/login.py",
        "endpoints/acl/policies.py",
        "endpoints/acl/roles.py",
        "endpoints/acl/tokens.py",
        "endpoints/acl/validation.py",
        "endpoints/agent/checks.py",
        "endpoints/agent/host_view.py",
        "endpoints/agent/node.py",
        "endpoints/agent/records.py",
        "endpoints/agent/services.py",
        "endpoints/agent/sidecars.py",
        "endpoints/catalog.py",
        "endpoints/catalog_stream.py",
        "endpoints/configuration/__init__.py",
        "endpoints/configuration/history.py",
        "endpoints/configuration/rollback.py",
        "endpoints/configuration/rollouts.py",
        "endpoints/configuration/rules.py",
        "endpoints/configuration/timelines.py",
        "endpoints/mesh/ca.py",
        "endpoints/mesh/intentions.py",
        "endpoints/operator.py",
        "endpoints/overview/activity.py",
        "endpoints/overview/doctor.py",
        "endpoints/overview/events.py",
        "endpoints/overview/explain.py",
        "endpoints/overview/summaries.py",
        "endpoints/snapshot.py",
        "endpoints/status.py",
        "endpoints/xds_rest.py",
        "event_filters.py",
        "hot_routes.py",
        "middleware/audit.py",
        "middleware/rate_limit.py",
        "moved_records.py",
        "registry_calls.py",
        "schema/central_config.py",
        "schema/event_stream.py",
    },
    "consensus": {
        "admission.py",
        "auth.py",
        "endpoints/agent/node.py",
        "endpoints/catalog_stream.py",
        "endpoints/event.py",
        "endpoints/members.py",
        "endpoints/operator.py",
        "endpoints/overview/doctor.py",
        "endpoints/overview/events.py",
        "endpoints/overview/explain.py",
        "endpoints/overview/summaries.py",
        "endpoints/snapshot.py",
        "endpoints/status.py",
        "endpoints/txn.py",
        "endpoints/xds_rest.py",
        "member_ids.py",
    },
}


@pytest.mark.parametrize("member", UNGUARDED_ACCESS)
def test_only_permitted_modules_use_unguarded_members(member):
    users = {
        path.relative_to(PACKAGE / "api").as_posix()
        for path in _sources("raftreg/api")
        if re.search(rf"registry\.{member}\b", path.read_text(encoding="utf-8"))
    }
    permitted = UNGUARDED_ACCESS[member]
    assert set() == users - permitted, f"registry.{member} bypasses ACLs: use a query"
    assert set() == permitted - users, "remove these modules from UNGUARDED_ACCESS"


def test_no_eval_and_no_print_outside_the_command_line() -> None:
    """`eval` and `exec` are banned, and what a server has to say goes to its log."""
    wrong = []
    for path in _sources("raftreg"):
        for call, node in _calls(path):
            if call in ("eval", "exec", "compile") or (call == "print" and _part(path) != "cli"):
                wrong.append(f"{_where(path, node)}: {call}")
    assert [] == wrong


def test_the_web_ui_parses_no_markup_and_loads_nothing_remote() -> None:
    """No module of the page parses markup or code from values, or names another host; one parses its own templates."""
    pattern = re.compile(
        r"(inner|outer)HTML\b|insertAdjacentHTML|createContextualFragment|setHTML|srcdoc|document\.write|DOMParser"
        r"|\beval\b|new Function|set(Timeout|Interval)\(\s*[\"'`]|(https?:|[\"'(])//[\w.-]+\.\w"
    )
    allowed = {("render.js", "DOMParser")}
    wrong = []
    for path in sorted((PACKAGE / "ui").rglob("*.*")):
        text = path.read_text(encoding="utf-8").replace("http://www.w3.org/2000/svg", "")
        for found in pattern.finditer(text):
            if (path.name, found[0]) not in allowed:
                wrong.append(
                    f"{path.relative_to(ROOT)}:{text.count(chr(10), 0, found.start()) + 1}: {found[0]}"
                )
        assert len(text.splitlines()) <= (200 if path.name == "render.js" else MODULE_LINES_MAX), path
    assert [] == wrong


def _swallows(handler: ast.ExceptHandler) -> bool:
    """Whether a handler catches everything and says nothing."""
    broad = handler.type is None or ast.unparse(handler.type) in ("Exception", "BaseException")
    silent = all(
        isinstance(statement, ast.Pass | ast.Continue | ast.Break)
        or (isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant))
        for statement in handler.body
    )
    return handler.type is None or (broad and silent)


def test_no_exception_is_swallowed() -> None:
    """A bare except, or a broad one that does nothing, hides bugs."""
    wrong = []
    for path in _sources("raftreg", "tests", "bench"):
        for node in ast.walk(_tree(path)):
            if isinstance(node, ast.ExceptHandler) and _swallows(node):
                wrong.append(_where(path, node))
            if isinstance(node, ast.Call) and re.search(r"suppress\((Base)?Exception\b", ast.unparse(node)):
                wrong.append(_where(path, node))
    assert [] == wrong


def test_functions_and_modules_stay_small() -> None:
    """No function beyond 70 lines, no module beyond 800; the aim is 50 and 500."""
    wrong = []
    for path in _sources("raftreg", "tests", "bench"):
        length = len(path.read_text(encoding="utf-8").splitlines())
        if length > MODULE_LINES_MAX:
            wrong.append(f"{path.relative_to(ROOT)}: {length} lines")
        for function in _functions(path):
            lines = (function.end_lineno or function.lineno) - function.lineno + 1
            if lines > FUNCTION_LINES_MAX:
                wrong.append(f"{_where(path, function)}: {function.name} has {lines} lines")
    assert [] == wrong


def test_every_module_says_what_it_is_for() -> None:
    """Each module has a docstring, and no module is named after nothing."""
    wrong = []
    for path in _sources("raftreg", "tests", "bench"):
        if not ast.get_docstring(_tree(path)) or path.stem in ("utils", "helpers", "misc", "common"):
            wrong.append(str(path.relative_to(ROOT)))
    assert [] == wrong


def test_no_reminders_skips_or_local_paths() -> None:
    """Reminders, skipped tests and paths of one machine do not go in."""
    pattern = re.compile(r"\b(TO" r"DO|FIX" r"ME|X" r"XX)\b|pytest\.(skip|mark\.skip)\b|(?<![\w.])/wo" r"rk/")
    wrong = []
    for path in _sources("raftreg", "tests", "bench"):
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1):
            if pattern.search(line):
                wrong.append(f"{path.relative_to(ROOT)}:{number}: {line.strip()}")
    assert [] == wrong


def _asserts(function: ast.FunctionDef | ast.AsyncFunctionDef) -> bool:
    """Whether a test can fail by what it observes: an assert, pytest.raises, or a helper named after checking.

    A property test may also state that nothing unexpected is raised, whatever the input.
    """
    if any(ast.unparse(decorator).startswith("given(") for decorator in function.decorator_list):
        return True
    for node in ast.walk(function):
        if isinstance(node, ast.Assert):
            return True
        # These fail unless their condition becomes true.
        if isinstance(node, ast.Call) and ast.unparse(node.func) in ("until", "wait_until"):
            return True
        if isinstance(node, ast.Call):
            name = ast.unparse(node.func).rpartition(".")[2].lstrip("_")
            if name in ("raises", "warns") or name.startswith(("assert", "check", "expect")):
                return True
    return False


def test_every_test_asserts_something() -> None:
    wrong = []
    for path in _sources("tests"):
        if not path.name.startswith("test_"):
            continue
        for function in _functions(path):
            if function.name.startswith("test_") and not _asserts(function):
                wrong.append(f"{_where(path, function)}: {function.name} asserts nothing")
    assert [] == wrong


@cache
def _page(name: str) -> str:
    return (ROOT / "docs" / name).read_text(encoding="utf-8")


@pytest.mark.parametrize("setting", SETTINGS, ids=lambda setting: setting.name)
def test_the_manual_shows_each_setting(setting: Setting) -> None:
    """The table of settings has a row with name, default and meaning of each."""
    default = "" if setting.default is None else f"`{setting.default}`"
    row = f"| `{setting.name}` | {default} | {setting.help} |".replace("|  |", "| |")
    assert row in _page("settings.md")


def test_the_manual_shows_each_route() -> None:
    """A list item may name paths under a common prefix. tests/api/test_openapi.py covers /v1/raftreg/."""
    page = _page("http-api.md").replace("\n  ", " ")
    relative = {
        prefix + name
        for prefix, names in re.findall(r"under `(/[^`]+/)`: (.*)", page)
        for name in re.findall("`([^`]+)`", names)
    }
    paths = {route.path.replace("...}", "}") for route in ROUTES if not route.path.startswith("/v1/raftreg/")}
    assert set() == {path for path in paths - relative if f"`{path}`" not in page}
    assert set() == relative - paths
