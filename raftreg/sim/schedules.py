"""Scripted schedules for known failure scenarios, most with membership changes. The cluster must survive each.

Each has a mutant that removes the relevant safeguard. Random faults rarely find these scenarios, because they need a
specific order of events within milliseconds, or only stall the cluster until an operator repairs it.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace

from raftreg.consensus.members import name_of
from raftreg.registry.writes import GATHERED_BYTES_MAX
from raftreg.sim.invariants import Violation
from raftreg.sim.profiles import Profile
from raftreg.sim.run import RunOutcome
from raftreg.sim.script import PACKET_S, PROFILE, VOTE_ASK, Script, directed


@dataclass(frozen=True, slots=True)
class Schedule:
    """A script and the profile of the cluster that it runs on."""

    name: str
    what: str
    profile: Profile
    steps: Callable[[Script], None]


SCHEDULES: dict[str, Schedule] = {}


def schedule(
    name: str, hosts: int, founders: int, **changes: float
) -> Callable[[Callable[[Script], None]], Callable[[Script], None]]:
    """Return a decorator that registers a script. Its docstring becomes `Schedule.what`.

    `changes` override fields of the default script profile.
    """

    def register(steps: Callable[[Script], None]) -> Callable[[Script], None]:
        what = (steps.__doc__ or "").rstrip(".")
        profile = replace(PROFILE, hosts=hosts, founders=founders, **changes)  # type: ignore[arg-type]  # named fields
        SCHEDULES[name] = Schedule(name, what, profile, steps)
        return steps

    return register


def run_schedule(
    name: str, mutant: str | None = None, seed: int = 0, rules: frozenset[str] | None = None
) -> RunOutcome:
    """Run one schedule. The result does not depend on the seed. `rules` is as for `run`."""
    plan = SCHEDULES[name]
    failure: BaseException | None = None
    with directed(plan.profile, mutant, rules) as script:
        try:
            plan.steps(script)
            script.cluster.checks.check_logs()
            script.cluster.member_checks.check_sets()
        except Exception as error:
            failure = script.loop.failure or error
    return outcome_of(script, name, seed, failure)


def outcome_of(script: Script, name: str, seed: int, failure: BaseException | None) -> RunOutcome:
    cluster = script.cluster
    return RunOutcome(
        seed=seed,
        profile=name,
        seconds=cluster.loop.now,
        faults=(),
        failure=None if failure is None else f"{type(failure).__name__}: {failure}",
        rule=None if failure is None else getattr(failure, "rule", type(failure).__name__),
        acknowledged=cluster.acknowledged,
        reads=cluster.reads,
        elections=cluster.checks.elections,
        snapshots_loaded=cluster.checks.loads,
        events=cluster.loop.events,
        digest=hash((cluster.network.trace, cluster.loop.events)),
        at_s=cluster.loop.now,
        story=tuple(cluster.story),
    )


def _expect(script: Script, condition: bool, text: str) -> None:
    if not condition:
        raise Violation("schedule", f"{text} (answers: {script.answers})")


@schedule("flaw-of-2015", hosts=5, founders=4)
def _change_before_commit(script: Script) -> None:
    """A new leader must not change members before committing in its term, as an earlier change may be pending."""
    script.begin("n1")
    script.changed("n1", "add", "n5")
    script.run(0.2)
    for one in ("n1", "n5"):
        script.cut(one, "n2", "n3", "n4")
    script.change("n1", "promote", "n5")  # n1 and n5 are two of five voters in their configuration
    script.run(0.02)
    _expect(script, {"n1", "n2", "n3", "n4", "n5"} == script.voters("n1"), "n1 did not begin to promote n5")
    # n3 and n4 elect n2, but never hear from it as leader.
    script.when_sent(VOTE_ASK, "n2", lambda: script.cut("n2", "n3", "n4", way="out"), 1.5 * PACKET_S)
    script.campaign("n2")
    script.until(lambda: script.raft("n2").member.leading, "that n2 leads")
    script.change("n2", "remove", "n1")
    script.run(PACKET_S)
    script.network.mend("n2", "n3")
    script.cut("n3", "n4")
    script.run(0.05)
    script.isolate("n2")
    script.isolate("n3")
    for one in ("n1", "n5"):
        script.mend(one, "n4")
    script.restart("n1")
    script.elect("n1")
    script.run(0.1)


@schedule("two-at-once", hosts=3, founders=3)
def _two_at_once(script: Script) -> None:
    """A partitioned leader must not remove the others one by one until it is a majority by itself."""
    script.begin("n1")
    script.isolate("n1")
    script.change("n1", "remove", "n2")
    script.change("n1", "remove", "n3")
    script.write("n1")
    script.run(0.1)
    script.elect("n2")
    script.run(0.1)


@schedule("swapped-at-once", hosts=4, founders=3)
def _swapped_at_once(script: Script) -> None:
    """A partitioned leader replaces a voter with a new node: the two must not form a majority."""
    script.begin("n1")
    for one in ("n1", "n4"):
        script.cut(one, "n2", "n3")
    script.change("n1", "replace", "n4", script.id("n3"))
    script.write("n1")
    script.run(0.2)
    script.elect("n2")
    script.run(0.1)


@schedule("promoted-in-vain", hosts=4, founders=3)
def _lagging_learner(script: Script) -> None:
    """A learner that has not caught up is not promoted: with four voters, one failure would then stop writes."""
    script.begin("n1")
    script.cut("n4", "n2", "n3")
    script.network.paths["n1", "n4"].slow_s = 0.0
    script.changed("n1", "add", "n4")
    script.isolate("n4")
    acknowledged = script.write("n1")
    script.until(acknowledged, "a write by three of three")
    script.change("n1", "promote", "n4")
    script.run(0.1)
    script.kill("n3")
    acknowledged = script.write("n1", "y")
    script.until(acknowledged, "a write by two of three")


@schedule("one-to-two", hosts=2, founders=1)
def _one_to_two(script: Script) -> None:
    """A sole voter restarts while promoting a second, which must vote before its log says that it is a voter."""
    script.begin("n1")
    script.changed("n1", "add", "n2")
    script.run(0.2)
    script.cut("n1", "n2")
    script.change("n1", "promote", "n2")
    script.run(0.02)
    _expect(script, {"n1"} == script.voters("n2"), "n2 knows already that it is a voter")
    _expect(script, {"n1", "n2"} == script.voters("n1"), "n1 did not begin to promote n2")
    script.kill("n1")
    script.run(5.0)  # messages in flight to n2 are lost
    script.mend("n1", "n2")
    script.start("n1")
    _expect(script, {"n1"} == script.voters("n2"), "n2 knows already that it is a voter")
    script.elect("n1")
    script.until(lambda: script.voters("n2") == {"n1", "n2"}, "the promotion")


@schedule("two-dead-of-five", hosts=5, founders=5)
def _two_dead_of_five(script: Script) -> None:
    """With two of five voters down, removing a live one is rejected: two of four could commit nothing."""
    script.begin("n1")
    script.kill("n4")
    script.kill("n5")
    script.run(0.3)
    script.until(script.write("n1", "w"), "a write by three of five")
    script.run(0.5)
    script.change("n1", "remove", "n3")
    script.run(0.2)
    script.until(script.write("n1"), "a write by three of five")


@schedule("match-of-old", hosts=5, founders=5)
def _stale_match_index(script: Script) -> None:
    """A member's match index from before its removal must not count after it is added again."""
    script.begin("n1")
    for one in ("n1", "n4"):
        script.cut(one, "n2", "n3", "n5")
    for number in range(40):  # n4 acknowledges entries that no leader will commit
        script.write("n1", f"lost{number}", bytes(GATHERED_BYTES_MAX))  # large enough for an entry of its own
        script.run(0.005)
    script.elect("n2")
    script.changed("n2", "remove", "n4")
    script.mend("n1", "n2", "n3", "n5")
    script.cut("n1", "n4")
    script.until(lambda: script.voters("n1") == {"n1", "n2", "n3", "n5"}, "that n1 follows")
    script.elect("n1")
    script.changed("n1", "add", "n4")
    script.change("n1", "promote", "n4")
    script.run(0.05)
    script.cut("n1", "n3", "n5")
    script.write("n1")
    script.run(0.2)


@schedule("late-notice", hosts=4, founders=4)
def _late_notice(script: Script) -> None:
    """A member that was removed and added again ignores a stale removal notice from a partitioned node."""
    script.begin("n1")
    script.changed("n1", "remove", "n4")
    script.run(0.2)
    script.isolate("n3")
    script.changed("n1", "add", "n4")
    script.changed("n1", "promote", "n4")
    script.run(6.0)
    script.kill("n1")
    script.mend("n3", "n2", "n4")
    script.run(2.0)
    script.elect("n4")


@schedule("way-by-a-stranger", hosts=4, founders=1)
def _join_through_non_member(script: Script) -> None:
    """A joining node knows only the address of a non-member, which must refer it to the members."""
    script.begin("n1")
    for name in ("n2", "n3"):
        script.changed("n1", "add", name)
        script.changed("n1", "promote", name)
    script.elect("n2")
    script.changed("n2", "remove", "n1")
    for name in ("n1", "n4"):
        script.wipe(name)
    script.cut("n4", "n2", "n3")
    script.start("n1")
    script.cluster.hosts["n4"].start()
    script.run(2.0)
    script.mend("n4", "n2", "n3")
    script.changed("n2", "add", "n4")
    script.changed("n2", "promote", "n4")


@schedule("known-to-one", hosts=3, founders=2)
def _missed_promotion(script: Script) -> None:
    """A promoted node that missed its promotion learns of it from a restarted voter.

    That voter cannot know that the promotion was committed. By the promoted node's own log it would also need the other
    voter, whose disk is lost.
    """
    script.begin("n1")
    script.changed("n1", "add", "n3")
    script.run(0.2)
    script.cut("n3", "n1", "n2")
    script.changed("n1", "promote", "n3")
    for name in ("n1", "n2", "n3"):
        script.kill(name)
    script.cluster.hosts["n2"].wipe()
    script.run(5.0)  # messages in flight to n3 are lost
    script.mend("n3", "n1", "n2")
    for name in ("n1", "n3"):
        script.cluster.hosts[name].start()
    script.run(4.0)
    script.elect("n1")
    script.until(script.write("n1"), "a write by two of three")


@schedule("came-to-nothing", hosts=3, founders=3)
def _unreplicated_removal(script: Script) -> None:
    """A leader crashes with an unreplicated removal, and restarts while its only remaining peer is down.

    It must still form a majority with the member that it tried to remove.
    """
    script.begin("n1")
    script.cut("n1", "n2", "n3", way="out")
    script.change("n1", "remove", "n3")
    script.run(0.1)
    script.kill("n1")
    script.run(5.0)  # messages in flight are lost
    script.mend("n1", "n2", "n3")
    script.elect("n2")
    script.until(script.write("n2"), "a write without the first leader")
    script.kill("n2")
    script.cluster.hosts["n1"].start()
    script.run(4.0)
    script.elect("n3")
    script.until(script.write("n3"), "a write by two of three")


@schedule("expected-by-nobody", hosts=4, founders=3)
def _late_member_meets_wiped(script: Script) -> None:
    """A member that joined later keeps running when it meets a wiped initial member that does not know it."""
    script.begin("n1")
    for step in ("add", "promote"):
        script.changed("n1", step, "n4")
    script.elect("n3")
    for name in ("n1", "n2"):
        script.changed("n3", "remove", name)
    script.wipe("n3")
    script.kill("n4")
    for name in ("n1", "n2"):
        script.isolate(name)
    for name in ("n3", "n4"):
        script.cluster.hosts[name].start()
    script.run(3.0)
    _expect(script, script.cluster.hosts["n4"].up, "n4 ended")


@schedule("deaf-leader", hosts=3, founders=3)
def _deaf_leader(script: Script) -> None:
    """A leader that can send but not receive steps down long before its connections time out."""
    script.begin("n1")
    script.campaigners = set(script.cluster.names)
    for name in ("n2", "n3"):
        script.cut(name, "n1", way="out")
    script.run(0.5 * script.network.silence_s)
    _expect(script, not script.raft("n1").member.leading, "the leader did not step down")


@schedule("leader-goes", hosts=3, founders=3)
def _leader_removed(script: Script) -> None:
    """A leader that is being removed transfers leadership first, and its successor removes it."""
    script.begin("n1")
    script.change("n1", "remove", "n1")
    script.until(lambda: any(script.raft(name).member.leading for name in ("n2", "n3")), "another leader")
    leader = next(name for name in ("n2", "n3") if script.raft(name).member.leading)
    _expect(script, {"n1", "n2", "n3"} == script.voters(leader), "the old leader removed itself")
    script.changed(leader, "remove", "n1")
    script.until(lambda: script.voters(leader) == {"n2", "n3"}, "the removal")
    _expect(script, "n1" not in map(name_of, script.members(leader).all), "n1 is still a member")


@schedule("started-within-lease", hosts=3, founders=3, timing=20.0)
def _started_within_lease(script: Script) -> None:
    """A follower that restarts must not vote during the lease that it granted to a now partitioned leader."""
    script.begin("n1")
    script.until(script.write("n1"), "a write")
    script.run(5 * PACKET_S)
    script.cut("n3", "n1")
    script.restart("n2")
    script.cut("n2", "n1")
    script.run(5 * PACKET_S)
    script.campaign("n3", others_forget=False)
    script.run(0.05)
    if script.raft("n3").member.leading:
        script.until(script.write("n3"), "a write by the other two")
    script.read("n1")
    script.run(0.1)


@schedule("never-the-end", hosts=4, founders=3, snapshot_entries=20)
def _snapshot_under_load(script: Script) -> None:
    """A distant new member installs a snapshot under write load: the entries after it must be retained."""
    script.begin("n1")
    for number in range(60):
        script.until(script.write("n1", f"large{number}", bytes(600)), "a write")
    for way in (("n1", "n4"), ("n4", "n1")):
        script.network.paths[way].slow_s = 0.01
    script.changed("n1", "add", "n4")
    for number in range(400):
        script.until(script.write("n1", f"small{number}"), "a write")
    behind = script.raft("n1").member.log.last - script.raft("n4").member.log.last
    _expect(script, behind < 50, f"n4 is {behind} entries behind")


@schedule("full-disk", hosts=3, founders=3)
def _full_disk(script: Script) -> None:
    """A leader whose disk is full transfers leadership to a member that can still write."""
    script.begin("n1")
    script.campaigners = set(script.cluster.names)
    script.cluster.hosts["n1"].disk.full = True
    script.write("n1", "lost", bytes(4000))
    script.run(1.5)  # Any later, the check for hung disks would make it step down anyway.
    _expect(
        script,
        script.cluster.hosts["n1"].process.number == 1,
        "the process ended, though it may wait for room",
    )
    _expect(script, not script.raft("n1").member.leading, "the leader did not step down")
    script.until(script.write("n2"), "a write by the other two")


@schedule("answer-to-the-dead", hosts=3, founders=3)
def _response_to_dead_process(script: Script) -> None:
    """A follower restarts with a forwarded write pending: its next request must not get that write's reply."""
    script.begin("n1")
    script.until(script.write("n1", "x"), "a write")
    latency = script.cluster.hosts["n1"].disk_latency
    script.restart("n2")
    latency.least_s = 0.9
    script.write("n2", "lost")
    script.run(0.01)
    script.restart("n2")
    script.until(script.write("n2", "x", cas=1 << 40), "an answer")
    _expect(script, script.results[-1] is False, "a compare-and-set was told the result of another write")


@schedule("slower-than-heartbeats", hosts=3, founders=3)
def _slower_than_heartbeats(script: Script) -> None:
    """With every fsync slower than the leader's quorum timeout, writes are slow but the leader stays."""
    script.begin("n1")
    script.campaigners = set(script.cluster.names)
    for host in script.cluster.hosts.values():
        host.disk_latency.least_s = 0.9
    for key in ("a", "b", "c"):
        script.until(script.write("n1", key), "a write")
    _expect(script, script.raft("n1").member.leading, "the leader gave up")


def _keep_writing(script: Script, seconds: int) -> None:
    for _ in range(seconds):
        script.write("n1")
        script.run(1.0)


@schedule("all-disks-slow", hosts=3, founders=3)
def _all_disks_slow(script: Script) -> None:
    """A leader whose fsync hangs stays if the other disks are as slow, because an election would only stop reads."""
    script.begin("n1")
    script.campaigners = set(script.cluster.names)
    term = script.raft("n1").member.term
    for sync_s in (2.5, 5.0):
        for host, share in zip(script.cluster.hosts.values(), (1.0, 0.9, 0.8), strict=True):
            host.disk_latency.least_s = sync_s * share
        script.write("n1")
        script.run(sync_s + 0.5)
        _keep_writing(script, 10)
    _expect(script, script.raft("n1").member.term == term, "there was an election")


@schedule("one-fast-disk", hosts=3, founders=3)
def _one_fast_disk(script: Script) -> None:
    """A leader with a slow disk stays while every quorum has one, and transfers leadership once that changes."""
    script.begin("n1")
    hosts = script.cluster.hosts
    term = script.raft("n1").member.term
    hosts["n1"].disk_latency.least_s = hosts["n3"].disk_latency.least_s = 3.0
    _keep_writing(script, 7)
    _expect(script, script.raft("n1").member.term == term, "there was an election")
    hosts["n3"].disk_latency.least_s = 0.0
    _keep_writing(script, 7)
    _expect(script, script.cluster.leader() in ("n2", "n3"), "the leader with the slow disk stayed")


@schedule("dead-among-slow-disks", hosts=3, founders=3)
def _dead_among_slow_disks(script: Script) -> None:
    """A leader with a dead disk transfers leadership to a slow member, and does not disturb that election."""
    script.begin("n1")
    script.campaigners = set(script.cluster.names)
    term = script.raft("n1").member.term
    for name, host in script.cluster.hosts.items():
        host.disk_latency.least_s = 1000.0 if name == "n1" else 2.5
    _keep_writing(script, 25)
    _expect(script, any(script.raft(name).member.settled for name in ("n2", "n3")), "no other leader commits")
    _expect(script, script.raft("n2").member.term == term + 1, "there were several elections")


@schedule("slow-disk-follows-leader", hosts=3, founders=3)
def _slow_disk_follows_leader(script: Script) -> None:
    """If each leader's disk becomes slow, transfers of leadership become rarer."""
    script.begin("n1")
    term = script.raft("n1").member.term
    for step in range(150):
        for name, host in script.cluster.hosts.items():
            host.disk_latency.least_s = 2.5 if script.raft(name).member.leading else 0.0
        if step % 5 == 0:
            script.write(script.cluster.leader() or "n1")
        script.run(0.2)
    elections = script.raft("n1").member.term - term
    _expect(script, elections == 2, f"there were {elections} elections in 30 s, instead of 2")


@schedule("slower-than-elections", hosts=3, founders=3)
def _slower_than_elections(script: Script) -> None:
    """After the leader dies, an election succeeds although fsync is slower than the election timeout."""
    script.begin("n1")
    script.campaigners = {"n2", "n3"}
    latencies = [script.cluster.hosts[name].disk_latency for name in ("n2", "n3")]
    for latency in latencies:
        latency.least_s = 0.4
    script.kill("n1")
    script.until(lambda: any(script.raft(name).member.leading for name in ("n2", "n3")), "another leader")
    for latency in latencies:
        latency.least_s = 0.0
    script.until(script.write("n2"), "a write by the other two")
