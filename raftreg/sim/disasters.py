"""Disasters that give a cluster two histories: recoveries, and majorities that are restored from old images.

They break Raft's assumptions, so the usual invariants are off. These hold instead, once the nodes can reach each other:

    one history     No two nodes serve different data.
    data kept       No node has dropped a write that it had recorded as committed.
    needless halt   The nodes that should go on serving do so.

Unlike a schedule, a disaster varies with the seed. A supervisor keeps restarting the nodes that halt.
"""

from collections.abc import Callable
from dataclasses import replace

from raftreg.checkers.randomness import Stream
from raftreg.consensus.cluster.identity import LOG_DIRECTORY, read_identity
from raftreg.consensus.members import APP
from raftreg.consensus.offline_recovery import Survivor, write_successor
from raftreg.consensus.storage.raft_log import RaftLog
from raftreg.consensus.storage.snapshot_files import SnapshotStore
from raftreg.consensus.storage.wal import Wal
from raftreg.errors import Fatal
from raftreg.sim.disk import Media
from raftreg.sim.host import DATA
from raftreg.sim.invariants import Violation
from raftreg.sim.run import RunOutcome
from raftreg.sim.schedules import outcome_of
from raftreg.sim.script import PROFILE, Script, directed
from raftreg.state import State
from raftreg.state.commands import LevelRaise
from raftreg.versions import LEVEL_MAX

RECORDED_S = 2.1  # By then, a node has recorded its commit index.
NOTICED_S = 5.0  # time to drop a dead connection, to dial again, and to compare


def _old_members_return(script: Script, rng: Stream) -> None:
    """n2 and n3 lose power and n1 is recovered. They return, and reach it at once or after they have served."""
    _lose_power(script, "n2", "n3")
    _recover(script, "n1", on="n1")
    script.elect("n1")
    _write_keys(script, "n1", "new", 3)
    is_cut_off = rng.random() < 0.5
    if is_cut_off:
        script.cut("n1", "n2", "n3")
    elections = script.cluster.checks.elections
    _boot(script, "n2", "n3")
    old_keys = []
    if is_cut_off:
        script.elect("n2")
        old_keys = _write_keys(script, "n2", "old", 3)
        script.mend("n1", "n2", "n3")
    _expect_serving(script, "n1")
    if not is_cut_off and script.cluster.checks.elections > elections:
        raise Violation(
            "one history", "the old members elected a leader, although they reached their successor"
        )
    _lose_power(script, "n1")
    _expect_serving(script)
    _check_data_kept(script, "n2", old_keys)


def _successor_moves(script: Script, rng: Stream) -> None:
    """n1's data is recovered on n4, and an empty n1 joins it. The old members know only the address of n1."""
    _lose_power(script, "n2", "n3")
    _recover(script, "n1", on="n4")
    script.wipe("n1")
    script.elect("n4")
    _boot(script, "n1")
    node = script.cluster.hosts["n1"].node
    assert node is not None
    node.join(("n4", 1))
    script.until(lambda: script.cluster.hosts["n1"].acts, "that n1 joins")
    script.changed("n4", "add", "n1")
    _boot(script, "n2", "n3")
    _expect_serving(script, "n1", "n4")


def _mistaken_recovery(script: Script, rng: Stream) -> None:
    """n1 is recovered, although `recover` finds n2 and n3 running."""
    _recover(script, "n1", on="n1", supersedes=False)
    _expect_serving(script, "n2", "n3")


def _drill(script: Script, rng: Stream) -> None:
    """A copy is recovered on the machine of a removed member, which the others still dial when they start."""
    script.changed("n1", "remove", "n3")
    script.run(0.1)
    _recover(script, "n1", on="n3")
    _lose_power(script, "n1", "n2")
    _boot(script, "n1")
    script.run(rng.uniform(1.0, 3.0))
    _boot(script, "n2")
    script.run(NOTICED_S)
    _lose_power(script, "n3")
    _expect_serving(script, "n1", "n2")


def _majority_rolled_back(script: Script, rng: Stream) -> None:
    """n2 and n3 are restored from images. They reach n1 before they elect a leader, before they write, or after."""
    hosts = script.cluster.hosts
    images = {name: Media(hosts[name].disk.image()) for name in ("n2", "n3")}
    # Depending on the number of elections, the restored nodes' term will be above, at or below the survivor's.
    for leader in ("n2", "n3")[: rng.randint(0, 2)]:
        script.elect(leader)
    survivor_keys = _write_keys(script, "n1", "survivor", rng.choice((1, 5, 40)))
    script.run(RECORDED_S)
    script.campaigners = set()
    _lose_power(script, *images)
    script.cut("n1", *images)
    if rng.random() < 0.5:
        _lose_power(script, "n1")
    for name, image in images.items():
        hosts[name].put_in(image)
    _boot(script, "n1", *images)
    script.run(NOTICED_S)

    def meet() -> None:
        script.mend("n1", *images)
        script.run(1.5)

    meeting = rng.choice(("before the election", "before the writes", "after the writes"))
    if meeting == "before the election":
        meet()
    script.elect("n2")
    if meeting == "before the writes":
        meet()
    restored_keys = _write_keys(script, "n2", "restored", rng.choice((0, 5, 80)))
    if meeting == "after the writes":
        meet()
    _expect_serving(script, "n2", "n3")
    _check_data_kept(script, "n1", survivor_keys)
    _check_data_kept(script, "n2", restored_keys)


def _term_used_twice(script: Script, rng: Stream) -> None:
    """As above, but n1 loses power before it records its last commits, whose term the restored nodes use again.

    If the logs seem to match, n1 applies its own entries, and differs only after it has connected.
    """
    hosts = script.cluster.hosts
    images = {name: Media(hosts[name].disk.image()) for name in ("n2", "n3")}
    script.elect("n2")
    _write_keys(script, "n1", "survivor", 2)
    _lose_power(script, "n1", *images)
    for name, image in images.items():
        hosts[name].put_in(image)
    _boot(script, *images)
    script.elect("n2")
    _write_keys(script, "n2", "restored", rng.randint(2, 4))
    _boot(script, "n1")
    # A snapshot from the leader may replace the entries that n1 has not recorded.
    _expect_serving(script, "n2", "n3", optional="n1")


DISASTERS: dict[str, Callable[[Script, Stream], None]] = {
    "old-members-return": _old_members_return,
    "successor-moves": _successor_moves,
    "mistaken-recovery": _mistaken_recovery,
    "drill": _drill,
    "majority-rolled-back": _majority_rolled_back,
    "term-used-twice": _term_used_twice,
}


def run_disaster(name: str, mutant: str | None = None, seed: int = 0) -> RunOutcome:
    """Run one disaster on a cluster of n1, n2 and n3, with n4 as a spare machine."""
    profile = replace(PROFILE, hosts=4, founders=3, snapshot_entries=20)
    failure: BaseException | None = None
    with directed(profile, mutant, rules=frozenset(), seed=seed) as script:
        script.cluster.expects_halts = True
        rng = script.cluster.chance.stream("disaster")
        try:
            _prepare(script, rng)
            DISASTERS[name](script, rng)
        except (Exception, Fatal) as error:
            failure = error
    return outcome_of(script, name, seed, failure)


# -- steps --
def _prepare(script: Script, rng: Stream) -> None:
    """Start a cluster with writes from before and after an upgrade."""
    script.begin("n1")
    script.kill("n4")
    _write_keys(script, "n1", "early", rng.randint(0, 25))
    leader = script.cluster.hosts["n1"]
    assert leader.registry is not None
    script.loop.soon(leader.process, script.loop.spawn, leader.registry.write(LevelRaise(LEVEL_MAX)))
    _write_keys(script, "n1", "shared", rng.randint(1, 25))
    script.run(rng.uniform(0.1, 1.0))


def _write_keys(script: Script, name: str, prefix: str, count: int) -> list[str]:
    keys = [f"{prefix}/{number}" for number in range(count)]
    for key in keys:
        script.until(script.write(name, key), f"the write of {key}")
    return keys


def _lose_power(script: Script, *names: str) -> None:
    for name in names:
        script.cluster.hosts[name].crash(power=True)


def _boot(script: Script, *names: str) -> None:
    for name in names:
        script.cluster.hosts[name].start()
    script.run(0.01)


def _recover(script: Script, source: str, *, on: str, supersedes: bool = True) -> None:
    """Start a new cluster on one host, with the state of the host `source`."""
    raft = script.raft(source)
    member = raft.member
    survivor = Survivor(
        path=DATA / on,
        name=on,
        member_id=member.id,
        cluster_id=member.members.cluster_id,
        members=member.members,
        last_index=member.log.last,
        last_term=member.term,
        term=member.term,
        snapshot_index=raft.snapshotter.durable_index,
        written_at=0.0,
    )
    script.wipe(on)
    host = script.cluster.hosts[on]
    write_successor(survivor.path, survivor, raft.machine, host.clock, host.disk, supersedes=supersedes)
    _boot(script, on)


# -- checks --
def _expect_serving(script: Script, *names: str, optional: str = "") -> None:
    """Let all nodes campaign and compare. Then check that exactly these have a leader, and that their data is equal."""
    script.campaigners = set(script.cluster.names)
    script.run(NOTICED_S)
    digests = {
        name: host.registry.state.digest()
        for name, host in script.cluster.hosts.items()
        if host.registry is not None and host.node is not None and host.node.has_leader()
    }
    if not set(digests) <= {*names, optional} or len(set(digests.values())) > 1:
        raise Violation("one history", f"only {list(names)} should serve, but the states are {digests}")
    if missing := set(names) - set(digests):
        raise Violation("needless halt", f"{sorted(missing)} should serve")


def _check_data_kept(script: Script, name: str, keys: list[str]) -> None:
    """Check that `recover` would find these keys on the host's disk."""
    disk = script.cluster.hosts[name].disk.image()
    path = DATA / name
    identity = read_identity(path, disk)
    assert identity.cluster_id is not None
    assert identity.genesis is not None
    state = State()
    snapshot_index = 0
    if (snapshot := SnapshotStore(path, identity.cluster_id, disk).newest()) is not None:
        state.become(state.decode(snapshot.state))
        snapshot_index = snapshot.index
    wal = Wal(path / LOG_DIRECTORY, identity.cluster_id, identity.member_id, disk=disk)
    for entry in RaftLog(wal, wal.recover(), identity.genesis, base=None).entries:
        if entry.index > snapshot_index and entry.data.startswith(APP):
            state.apply_entry(entry.data.removeprefix(APP))
    if lost := [key for key in keys if state.kv.get(key) is None]:
        raise Violation("data kept", f"{name} has dropped {len(lost)} committed writes, such as {lost[0]}")
