"""`raftreg operator raft` and `raftreg recover` as people and scripts see them: output, errors, exit codes."""

import asyncio
import json
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from raftreg.api.dispatch import body_limit
from raftreg.cli.cluster import overview as cluster_commands
from raftreg.cli.root import raftreg
from raftreg.consensus import MemberChange
from raftreg.consensus.cluster.identity import read_identity, write_identity
from raftreg.consensus.storage.disk import RealDisk
from raftreg.http.listener import Listener
from tests.api.endpoints.test_members_api import Api
from tests.fake_members import UUID, peer, stranger
from tests.registry.test_recovery import on_node, write_some


class Served:
    """The API of node b of a cluster of fakes on a port of this machine, in a thread."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)
        self._thread.start()
        self.api = asyncio.run_coroutine_threadsafe(self._start(), self._loop).result(20)
        self.cluster = self.api.cluster

    async def _start(self) -> Api:
        api = Api()
        self._listener = Listener(api.answer, body_limit(), "127.0.0.1", 0)
        await self._listener.start()
        return api

    def run(self, *words: str) -> Result:
        """Run a `raftreg operator raft` command against this node."""
        return self.invoke("operator", "raft", *words)

    def invoke(self, *words: str) -> Result:
        """Run any command against this node."""
        address = f"127.0.0.1:{self._listener.port}"
        return CliRunner().invoke(raftreg, [*words, "--http-addr", address])

    def lines(self, *words: str) -> list[str]:
        """What a command prints that succeeds."""
        result = self.run(*words)
        assert 0 == result.exit_code, result.output
        return result.stdout.splitlines()

    def close(self) -> None:
        asyncio.run_coroutine_threadsafe(self._listener.stop(1.0), self._loop).result(20)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


@pytest.fixture
def served() -> Iterator[Served]:
    """A cluster of a (the leader), b and c, with d pending."""
    server = Served()
    yield server
    server.close()


def test_list_shows_members_pending_nodes_and_advice(served: Served) -> None:
    served.cluster.members["e.1"] = peer("e", voter=False, caught_up=False)
    served.cluster.members["c.1"] = peer("c", silent_s=40)
    rows = [line.split() for line in served.lines("list")]
    assert ["Node", "Role", "State", "Lag", "Contact", "Address", "Id"] == rows[0]
    assert ["a", "leader", "alive", "2", "now", "a:1", "a.1"] == rows[1]
    assert ["c", "voter", "failed", "2", "40s", "ago", "c:1", "c.1"] in rows
    assert ["e", "learner", "catching", "up", "2", "now", "e:1", "e.1"] in rows
    assert ["d", "pending", "waiting", "60s", "-", "now", "d:9", "d.9"] in rows
    notes = [" ".join(row) for row in rows if row[0] == "note:"]
    assert "note: d is waiting to be added. Run `raftreg operator raft add d`." in notes
    assert ["cluster", "c1,", "leader", "a,", "3", "voters"] in rows


def test_add_waits_until_the_node_is_a_voter(served: Served) -> None:

    def promote() -> None:
        served.cluster.members["d.9"] = replace(served.cluster.members["d.9"], voter=True)

    assert ["added d.9"] == served.lines("add", "d", "--no-wait")
    assert ["d.9 is already a member"] == served.lines("add", "d", "--no-wait")
    refused = served.run("add", "d", "--standby")
    assert (1, "") == (refused.exit_code, refused.stdout)
    assert (
        "returned 409: d is a learner that will vote. Remove it, then add it with `--standby`."
        in refused.stderr
    )
    timer = threading.Timer(0.3, promote)
    timer.start()
    result = served.run("add", "d")
    timer.join()
    assert (0, "d.9 is already a member") == (result.exit_code, result.stdout.splitlines()[0])
    assert "is a voter, after" in result.stdout
    assert result.stdout.splitlines()[-1].startswith(
        "note: The cluster has 4 voters, which tolerate no more failures than 3."
    )
    assert "catching up, 2 entries behind" in result.stderr


def test_add_waits_for_a_node_that_was_just_started(served: Served) -> None:
    """It says so, and goes on when the node is there."""
    timer = threading.Timer(0.3, lambda: served.cluster.strangers.update({"f.9": stranger("f")}))
    timer.start()
    result = served.run("add", "f", "--standby")
    timer.join()
    assert (0, "added f.9\n") == (result.exit_code, result.stdout)
    assert "  waiting for node f to connect\n" == result.stderr


@pytest.mark.parametrize("which", ["F", "f:9", f"f.{UUID}", "01234567-89AB-cdef-0123-456789abcdef", UUID])
def test_add_accepts_a_name_address_or_id(served: Served, which: str) -> None:
    served.cluster.strangers[f"f.{UUID}"] = stranger("f", incarnation=UUID)
    result = served.run("add", which, "--standby")
    assert (0, f"added f.{UUID}\n", "") == (result.exit_code, result.stdout, result.stderr)


def test_wait_times_out_with_the_current_state(served: Served) -> None:
    result = served.run("add", "d", "--timeout", "0s")
    assert (1, "added d.9\n") == (result.exit_code, result.stdout)
    assert (
        "d.9 is not a voter yet (catching up, 2 entries behind); the leader will promote it" in result.stderr
    )


def test_promote_remove_and_transfer_print_one_line_each(served: Served) -> None:
    served.cluster.members["e.1"] = peer("e", voter=False)
    promoted = served.lines("promote", "e")
    assert "e.1 is a voter" == promoted[0]
    assert promoted[1].startswith("note: The cluster has 4 voters, which tolerate no more failures than 3.")
    assert ["removed e.1: stop it if it is still running"] == served.lines("remove", "e")
    assert ["c is the leader"] == served.lines("transfer-leader", "c")
    assert served.lines("transfer-leader")[0].endswith(" is the leader")


def test_replace_promotes_the_new_node_before_removing_a_healthy_one(served: Served) -> None:

    def promote() -> None:
        served.cluster.members["d.9"] = replace(served.cluster.members["d.9"], voter=True)

    timer = threading.Timer(1.0, promote)
    timer.start()
    lines = served.lines("replace", "c", "d")
    timer.join()
    assert ["added d.9", "removed c.1: stop it"] == [lines[0], lines[-1]]
    # No warning about the temporary number of voters.
    assert [] == [line for line in lines if "note" in line]
    served.cluster.members["b.1"] = peer("b", silent_s=40)
    served.cluster.strangers["b.9"] = stranger("b")
    assert ["b.9 replaces b.1"] == served.lines("replace", "b", "--no-wait")
    assert [
        MemberChange("add", "d.9"),
        MemberChange("remove", "c.1"),
        MemberChange("replace", "b.9", "b.1"),
    ] == served.cluster.changes


@pytest.mark.parametrize("by_hand", [False, True])
def test_interrupted_replace_resumes_when_run_again(
    served: Served, monkeypatch: pytest.MonkeyPatch, by_hand: bool
) -> None:
    left = "c has not been removed yet: run the same command again\n"
    if by_hand:

        def interrupt(state: str) -> None:
            raise KeyboardInterrupt

        with monkeypatch.context() as patch:
            patch.setattr("raftreg.cli.cluster.operator._show", interrupt)
            ended = served.run("replace", "c", "d")
        assert f"raftreg: stopped waiting for d.9; {left}" == ended.stderr
    else:
        ended = served.run("replace", "c", "d", "--timeout", "0")
        assert f"raftreg: d.9 is not a voter yet (catching up, 2 entries behind); {left}" in ended.stderr
    assert (1, "added d.9\n") == (ended.exit_code, ended.stdout)
    served.cluster.members["d.9"] = replace(served.cluster.members["d.9"], voter=True)
    lines = served.lines("replace", "c", "d")
    assert ["d.9 is already a member", "removed c.1: stop it"] == [lines[0], lines[-1]]
    assert [MemberChange("add", "d.9"), MemberChange("remove", "c.1")] == served.cluster.changes


def test_replacing_a_live_voter_while_another_is_dead_needs_force(served: Served) -> None:
    served.cluster.members["c.1"] = peer("c", silent_s=40)
    refused = served.run("replace", "b", "d", "--standby")
    assert 1 == refused.exit_code
    assert "Removing b would endanger the quorum, because other voters are down (c)" in refused.stderr
    assert ["d.9 replaces b.1"] == served.lines("replace", "b", "d", "--standby", "--force")
    served.cluster.members["b.1"] = peer("b")
    served.cluster.members["f.1"] = peer("f")
    assert "removed b.1: stop it" == served.lines("replace", "b", "f", "--force")[-1]


def test_rejected_replace_adds_no_member(served: Served) -> None:
    words = "other voters are down (c). Remove or replace c first"
    heard = peer("c", silent_s=40)
    for dead in (heard, replace(heard, connected=True), replace(peer("c"), connected=False)):
        served.cluster.members["c.1"] = dead
        for old in ("a", "b"):
            refused = served.run("replace", old, "d", "--timeout", "0")
            assert (1, "") == (refused.exit_code, refused.stdout)
            assert f"raftreg: Removing {old} would endanger the quorum, because {words}." in refused.stderr
    served.cluster.members["c.1"] = heard
    assert "--force" not in served.run("remove", "b").stderr, "one of two voters is no quorum"
    served.cluster.members["f.1"] = peer("f")
    assert f"because {words}. To accept the risk, pass `--force`." in served.run("remove", "b").stderr
    assert [] == served.cluster.changes


def test_adding_a_standby_explains_how_to_promote_it(served: Served) -> None:
    served.cluster.members["s.1"] = peer("s", voter=False, standby=True, caught_up=True)
    result = served.run("add", "s", "--timeout", "5")
    assert (1, "s.1 is already a member\n") == (result.exit_code, result.stdout)
    text = "s is a standby and does not vote. To change that, run `raftreg operator raft promote s`."
    assert f"raftreg: {text}\n" == result.stderr


def test_replacing_a_standby_does_not_wait_for_a_vote(served: Served) -> None:
    served.cluster.members["s.1"] = peer("s", voter=False, silent_s=40, standby=True)
    served.cluster.strangers["s.9"] = stranger("s")
    assert ["s.9 replaces s.1"] == served.lines("replace", "s")
    assert MemberChange("replace", "s.9", "s.1", standby=True) == served.cluster.changes[-1]
    served.cluster.members["s.9"] = peer("s", incarnation="9", voter=False, silent_s=40, standby=True)
    served.cluster.strangers["s.8"] = stranger("s", incarnation="8")
    assert 1 == served.run("replace", "s", "--voter", "--timeout", "0").exit_code
    assert MemberChange("replace", "s.8", "s.9") == served.cluster.changes[-1]


def test_errors_are_one_line(served: Served) -> None:
    for words, text in (
        (("add", "x", "--timeout", "0"), 'returned 404: No node "x" is waiting to be added (pending: d)'),
        (("remove", "x"), 'returned 404: There is no member "x". The members are a, b, c.'),
        (("replace", "c", "d", "--no-wait"), "c is alive, so it is removed only after d has become a voter"),
        (("replace", "c", "c"), 'returned 404: No node "c" is waiting to replace c (pending: d)'),
        (("replace", "c", "c.1"), 'returned 404: No node "c.1" is waiting to replace c'),
        (("transfer-leader", "x"), 'returned 500: There is no member "x"'),
    ):
        result = served.run(*words)
        assert (1, "", 1) == (result.exit_code, result.stdout, len(result.stderr.splitlines()))
        assert text in result.stderr
    assert 2 == served.run("remove").exit_code
    assert [] == served.cluster.changes


def recover(*words: str) -> Result:
    """`raftreg recover`, without a terminal."""
    return CliRunner().invoke(raftreg, ["recover", *words])


def test_recover_asks_for_confirmation(tmp_path: Path) -> None:
    path = str(tmp_path / "n1")
    cluster_id = on_node(Path(path), write_some)
    shown = recover("--data-dir", path)
    assert 0 == shown.exit_code
    header, row = (line.split() for line in shown.stdout.splitlines()[:2])
    assert ["Directory", "Node", "Cluster"] == header[:3]
    assert [path, "n1", cluster_id] == row[:3]
    assert ["30", "0", "0"] == row[-3:]
    assert f"raftreg recover --from-this-node --data-dir {path}" in shown.stdout
    (found,) = json.loads(recover("--data-dir", path, "--json").stdout)
    assert (path, "n1", cluster_id, 30) == tuple(
        found[name] for name in ("Directory", "Node", "Cluster", "Keys")
    )
    assert 2 == recover("--data-dir", path, "--json", "--from-this-node").exit_code
    for words in ((), ("--yes-i-understand", "yes")):
        refused = recover("--from-this-node", "--data-dir", path, *words)
        assert 1 == refused.exit_code
        assert "nothing was changed: " in refused.stderr
    done = recover("--from-this-node", "--data-dir", path, "--yes-i-understand", cluster_id)
    assert 0 == done.exit_code, done.output
    assert "n1 is the only voter of the new cluster" in done.stdout
    assert cluster_id not in recover("--data-dir", path).stdout.splitlines()[1]


def test_recover_requires_the_most_current_directory(tmp_path: Path) -> None:
    behind, ahead = tmp_path / "behind", tmp_path / "ahead"
    cluster_id = on_node(ahead, write_some)
    behind.mkdir()
    for file in ahead.iterdir():
        if file.is_dir():
            (behind / file.name).mkdir()
            for inner in file.iterdir():
                (behind / file.name / inner.name).write_bytes(inner.read_bytes())
        else:
            (behind / file.name).write_bytes(file.read_bytes())
    on_node(ahead, write_some)
    both = ("--data-dir", str(behind), "--data-dir", str(ahead), "--yes-i-understand", cluster_id)
    refused = recover("--from-this-node", *both)
    assert 1 == refused.exit_code
    assert f"{ahead} has a newer Raft log than {behind}" in refused.stderr
    assert (
        f"To recover from n1, run `raftreg recover --from-this-node --data-dir {ahead}`."
        in recover(*both).stdout
    )


def test_recover_warns_about_a_stale_copy(tmp_path: Path) -> None:
    path = tmp_path / "n1"
    on_node(path, write_some)
    assert "outdated copy" not in recover("--data-dir", str(path)).stdout
    identity = replace(read_identity(path), outdated="n2 rejected this node: start 3 was seen")
    write_identity(path, identity, RealDisk())
    told = recover("--data-dir", str(path)).stdout
    assert f"note: {path} is an outdated copy: n2 rejected this node: start 3 was seen" in told


def test_recover_of_an_empty_directory_fails(tmp_path: Path) -> None:
    result = recover("--data-dir", str(tmp_path))
    assert 1 == result.exit_code
    assert f"raftreg: {tmp_path}: not the data directory of a node" in result.stderr


def test_status_at_a_non_member_says_so(served: Served) -> None:
    served.cluster.elect(None)  # None that it knows.
    del served.cluster.members["b.1"]
    result = served.invoke("status")
    assert 1 == result.exit_code
    assert "raftreg operator raft add b" in result.stdout
    assert "raftreg: b is not a cluster member: see its log, or query another node\n" == result.stderr


def test_status_warns_of_an_even_number_of_voters(served: Served) -> None:
    """However it came about; a learner does not count."""
    served.cluster.strangers.clear()
    assert "note:" not in served.invoke("status").stdout
    served.cluster.members["d.9"] = peer("d", incarnation="9", voter=False)
    assert "note:" not in served.invoke("status").stdout
    served.cluster.members["d.9"] = peer("d", incarnation="9")
    assert (
        "note: The cluster has 4 voters, which tolerate no more failures than 3."
        in served.invoke("status").stdout
    )


def test_status_advises_an_upgrade_for_a_member_that_is_too_old(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader rejects that member and takes it for down. Only the member's own status has the reason."""
    served.cluster.elect("b")
    served.cluster.members["c.1"] = peer("c", silent_s=40)
    assert "note: c is down. Restart it" in served.invoke("status").stdout

    reason = "b rejected this node: the cluster is at feature level 11: upgrade raftreg on c"
    note = {"ID": "too-old", "Text": reason, "Values": {}}
    fetch_row = cluster_commands._fetch_row

    def fetch_row_with_old_c(member, own, client):
        row = fetch_row(member, own, client)
        return replace(row, view=own | {"Notes": [note]}) if row.name == "c" else row

    monkeypatch.setattr(cluster_commands, "_fetch_row", fetch_row_with_old_c)
    output = served.invoke("status").stdout
    assert f"note: c: {reason}" in output
    assert "c is down" not in output


def test_status_warns_about_the_certificate_of_another_node(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    note = {"ID": "certificate", "Text": "the certificate server.pem has expired", "Values": {}}
    fetch_row = cluster_commands._fetch_row

    def fetch_row_with_expired_c(member, own, client):
        row = fetch_row(member, own, client)
        return replace(row, view=own | {"Notes": [note]}) if row.name == "c" else row

    monkeypatch.setattr(cluster_commands, "_fetch_row", fetch_row_with_expired_c)
    assert "note: c: the certificate server.pem has expired" in served.invoke("status").stdout


def test_no_leader_error_points_to_status(served: Served) -> None:
    served.cluster.elect(None)
    served.cluster.members |= {f"{name}.1": peer(name, silent_s=40) for name in ("a", "c")}
    assert "No cluster leader; `raftreg status` shows why\n" in served.run("list").stderr
    result = served.invoke("status")
    assert "note: There is no leader: a, c are down, and a quorum needs 2 of 3 voters." in result.stdout
    assert "there is no leader, so writes fail; see the notes above\n" in result.stderr
