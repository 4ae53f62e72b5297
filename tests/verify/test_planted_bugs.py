"""Tests of the verifier: a correct cluster passes, and each planted bug fails the intended check."""

import pytest

from raftreg.formats.addresses import Address
from raftreg.verify.history import VerdictKind, all_passed
from raftreg.verify.options import ALL_WORKLOADS, VerifyOptions
from raftreg.verify.report import page
from raftreg.verify.run import Finished, verify
from tests.verify.server import Cluster

pytestmark = [pytest.mark.slow, pytest.mark.real_time]

SOME_URL = Address("127.0.0.1", 1)  # what counts is that the cluster runs already
# For each bug: the workload that triggers it, and the check that must fail.
BUGS = {
    "lost-write": ("set", "set: lost and resurrected keys"),
    "resurrected": ("set", "set: lost and resurrected keys"),
    "applied-twice": ("set", "set: written once"),
    "stale-consistent-read": ("registers", "registers: ?consistent reads"),
    "cas-wins-twice": ("registers", "registers: default reads"),
    "min-index-ignored": ("registers", "registers: own writes (min-index)"),
    "index-steps-back": ("registers", "nodes: no index steps back"),
    "lost-update": ("bank", "bank: no lost update"),
    "torn-transaction": ("bank", "bank: snapshots are of one moment"),
    "stale-transaction": ("bank", "bank: fresh reads"),
    "shared-lock": ("locks", "locks: mutual exclusion"),
    "stuck-fence": ("locks", "locks: fencing tokens"),
    "dropped-registration": ("services", "services: registrations"),
    "lost-status": ("services", "services: status of checks"),
    "deleted-token-works": ("tokens", "tokens: a deleted token is rejected"),
    "nodes-differ": ("set", "cluster: all nodes hold the same"),
}


def run(cluster: Cluster, *workloads: str, seconds: float = 0.5) -> Finished:
    """A short run without faults, at full speed."""
    options = VerifyOptions(
        seconds, workloads=workloads, rate=0.0, settle_s=0.5, urls={"n1": SOME_URL}, clients=8
    )
    return verify(options, cluster, lambda progress: None)


@pytest.mark.parametrize("raftreg", [True, False])
def test_a_correct_cluster_passes_every_check(raftreg: bool) -> None:
    for seconds in (1.5, 10.0):  # A busy machine gets few calls done, and a check may have no evidence.
        finished = run(Cluster(raftreg=raftreg), *ALL_WORKLOADS, seconds=seconds)
        assert [] == [each for each in finished.verdicts if each.outcome is VerdictKind.FAIL]
        if all_passed(finished.verdicts):
            break
    assert [] == [each for each in finished.verdicts if each.outcome is not VerdictKind.PASS]
    assert all_passed(finished.verdicts)


@pytest.mark.parametrize("bug", BUGS)
def test_each_planted_bug_fails_its_check(bug: str) -> None:
    workload, check = BUGS[bug]
    for seconds in (0.5, 2.0, 8.0):  # A busy machine gets few calls done, and the bug may not have shown.
        finished = run(Cluster(bug), workload, seconds=seconds)
        (verdict,) = [each for each in finished.verdicts if each.check == check]
        if verdict.outcome is VerdictKind.FAIL:
            break
    assert VerdictKind.FAIL == verdict.outcome, verdict.text
    assert 1 <= len(verdict.proof) <= 6, len(verdict.proof)
    assert not all_passed(finished.verdicts)
    assert f"<h3>{verdict.title}</h3>" in page(finished.run, finished.verdicts, finished.staleness)
