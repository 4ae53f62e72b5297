"""Every long-running program, through every change around it, against real nodes.

quiet   It goes on correctly, and logs nothing.
on      It goes on correctly. If that takes a while, it may warn once and then says that it has recovered.
warns   It keeps its data, names the cause once for each watch, and reports it in `health()`. When the cause is gone, it
        recovers and says so.
denies  Like `warns`, but it admits no caller meanwhile, because it would miss a new deny.
resets  It says that it cannot know what it missed, and goes on.
ends    It cannot keep its promise, so it raises an exception or exits with an error.
-       The change does not apply to it.

All selected rows run at once through each selected column: `pytest tests/matrix -k "quorum_lost and lookup"`.
"""

from contextlib import closing

import pytest

from tests.interop.installed import needs
from tests.matrix import faults
from tests.matrix.outcomes import Programs
from tests.matrix.programs import kind_of

# The first test of a column runs the column, and that of the first column also starts everything.
pytestmark = pytest.mark.timeout(600)

COLUMNS = {
    "none": faults.nothing,
    "kill": faults.leader_killed,
    "froze": faults.node_frozen,
    "hole": faults.node_black_holed,
    "404": faults.foreign_server,
    "quorum": faults.quorum_lost,
    "down": faults.all_restarted,
    "429": faults.overloaded,
    "backup": faults.backup_restored,
    "new": faults.cluster_replaced,
    "quota": faults.quota_full,
    "rotate": faults.token_rotated,
    "token": faults.token_deleted,
    "policy": faults.permission_removed,
    "cert": faults.certificates_renewed,
    "pause": faults.paused,
    "fork": faults.forked,
}

# The columns 404 and cert close all connections at once, so a heartbeat may be late behind the TLS handshakes.
MATRIX = """
                        | none  kill froze hole 404   quorum down  429   backup new    quota rotate token  policy cert  pause fork
lookup                  | quiet on   on    on   quiet warns  warns warns quiet  warns  quiet quiet  warns  warns  quiet on    quiet
async lookup            | quiet on   on    on   quiet warns  warns warns quiet  warns  quiet quiet  warns  warns  quiet on    -
on_change               | quiet on   on    on   quiet warns  warns warns quiet  warns  quiet quiet  warns  warns  quiet on    quiet
async watch             | quiet on   on    on   quiet warns  warns warns quiet  warns  quiet quiet  warns  warns  quiet on    -
httpx                   | quiet on   on    on   quiet warns  warns warns quiet  warns  quiet quiet  warns  warns  quiet on    quiet
async httpx             | quiet on   on    on   quiet warns  warns warns quiet  warns  quiet quiet  warns  warns  quiet on    -
requests                | quiet on   on    on   quiet warns  warns warns quiet  warns  quiet quiet  warns  warns  quiet on    quiet
config                  | quiet on   on    on   quiet warns  warns warns quiet  warns  quiet quiet  warns  warns  quiet on    quiet
async config            | quiet on   on    on   quiet warns  warns warns quiet  warns  quiet quiet  warns  warns  quiet on    -
config.on_change        | quiet on   on    on   quiet warns  warns warns quiet  warns  quiet quiet  warns  warns  quiet on    quiet
async config.watch      | quiet on   on    on   quiet warns  warns warns quiet  warns  quiet quiet  warns  warns  quiet on    -
kv.watch                | quiet on   on    on   quiet warns  warns warns quiet  warns  quiet quiet  warns  warns  quiet on    quiet
async kv.watch          | quiet on   on    on   quiet warns  warns warns quiet  warns  quiet quiet  warns  warns  quiet on    -
events                  | quiet on   on    on   quiet warns  warns warns ends   ends   quiet quiet  warns  ends   quiet on    quiet
async events            | quiet on   on    on   quiet warns  warns warns ends   ends   quiet quiet  warns  ends   quiet on    -
identity                | quiet on   on    on   quiet warns  warns warns quiet  warns  quiet quiet  denies denies quiet on    quiet
async identity          | quiet on   on    on   quiet warns  warns warns quiet  warns  quiet quiet  denies denies quiet on    -
registered              | quiet on   on    on   on    warns  warns warns quiet  on     quiet quiet  warns  warns  on    on    quiet
async registered        | quiet on   on    on   on    warns  warns warns quiet  on     quiet quiet  warns  warns  on    on    -
ready                   | quiet on   on    on   on    warns  warns warns quiet  on     quiet quiet  warns  warns  on    on    quiet
async ready             | quiet on   on    on   on    warns  warns warns quiet  on     quiet quiet  warns  warns  on    on    -
lock                    | quiet on   on    on   on    ends   ends  ends  quiet  ends   quiet quiet  ends   ends   on    ends  quiet
async lock              | quiet on   on    on   on    ends   ends  ends  quiet  ends   quiet quiet  ends   ends   on    ends  -
leader                  | quiet on   on    on   on    ends   ends  ends  quiet  ends   quiet quiet  ends   ends   on    ends  quiet
async leader            | quiet on   on    on   on    warns  warns warns quiet  on     quiet quiet  warns  warns  on    on    -
raftreg run             | quiet on   on    on   on    warns  warns warns on     on     quiet quiet  warns  warns  on    on    -
raftreg run --mesh      | quiet on   on    on   on    warns  warns warns on     warns  quiet quiet  warns  warns  on    on    -
raftreg lock            | quiet on   on    on   on    ends   ends  ends  quiet  ends   quiet quiet  ends   ends   on    ends  -
raftreg watch           | quiet on   on    on   quiet warns  warns warns quiet  warns  quiet quiet  warns  warns  quiet on    -
raftreg events          | quiet on   on    on   quiet warns  warns warns resets resets quiet quiet  warns  warns  quiet on    -
raftreg mesh certs      | quiet on   on    on   quiet warns  warns warns quiet  warns  quiet quiet  warns  warns  quiet on    -
raftreg kubernetes sync | quiet on   on    on   on    warns  warns warns on     warns  on    quiet  warns  warns  on    on    -
"""  # noqa: E501


def _parse(table):
    """Return the outcomes by column and row. Raises an error unless every cell is there."""
    header, *lines = table.strip().splitlines()
    assert list(COLUMNS) == header.partition("|")[2].split()
    outcomes = {column: {} for column in COLUMNS.values()}
    for line in lines:
        row, _, cells = line.partition("|")
        for column, outcome in zip(outcomes, cells.split(), strict=True):
            assert outcome in ("quiet", "on", "warns", "denies", "resets", "ends", "-")
            outcomes[column][row.strip()] = outcome
    return outcomes


OUTCOMES = _parse(MATRIX)
ROWS = [
    pytest.param(row, id=row.replace(" --", "_").replace(" ", "_"), marks=needs(*kind_of(row).needs))
    for row in OUTCOMES[faults.nothing]
]


@pytest.fixture(scope="module")
def programs(request, tmp_path_factory):
    """The rows of the tests that are selected and not skipped."""
    cells = [item for item in request.session.items if getattr(item, "function", None) is test_cell]
    rows = {cell.callspec.params["row"] for cell in cells if not cell.get_closest_marker("skipif").args[0]}
    with closing(Programs(sorted(rows), lambda: tmp_path_factory.mktemp("matrix"))) as selected:
        yield selected


@pytest.fixture(scope="module", params=COLUMNS.values())
def problems(request, programs):
    return programs.run(request.param, OUTCOMES[request.param])


@pytest.mark.parametrize("row", ROWS)
def test_cell(problems, row):
    assert row not in problems, problems[row]
