"""`consul lock` of Consul 1.8.7 and `raftreg lock` on the same prefix."""

import os
import subprocess
import sys

from tests.e2e.cluster import Cluster
from tests.interop.installed import CONSUL, needs

pytestmark = needs("consul")
RAFTREG = f"{sys.executable} -m raftreg lock --timeout 0s"
CONSUL_LOCK = f"{CONSUL} lock -timeout=1s"


def _run(trio: Cluster, line: str) -> str:
    environ = os.environ | {"CONSUL_HTTP_ADDR": f"127.0.0.1:{trio['n1'].http}", "CHECKPOINT_DISABLE": "1"}
    done = subprocess.run(
        ["sh", "-c", line], env=environ, capture_output=True, text=True, timeout=60, check=False
    )
    return done.stdout + done.stderr


def test_each_excludes_the_other_and_accepts_the_key_that_it_leaves(trio: Cluster) -> None:
    """The inner command of each pair runs while the outer one holds the lock."""
    assert "timeout" in _run(trio, f"{RAFTREG} both -- {CONSUL_LOCK} both true").lower()
    assert "held by session" in _run(trio, f"{CONSUL_LOCK} both '{RAFTREG} both true'")
    assert "mine\n" == _run(trio, f"{RAFTREG} both echo mine")


def test_semaphore_is_not_overwritten(trio: Cluster) -> None:
    """Its holder keeps running, and a second one still gets a slot."""
    inner = f"{RAFTREG} slots true; {CONSUL_LOCK} -n=2 slots echo second; echo first"
    said = _run(trio, f"{CONSUL_LOCK} -n=2 slots '{inner}'")
    assert "belongs to a semaphore" in said
    assert said.startswith("second\nfirst\n")
