"""Whatever threads, tasks and nodes do, two holders never both believe that they hold the lock.

Nothing here deletes the key or destroys a session: an operator can always cause an overlap, which only fencing covers.
"""

import asyncio
import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import anyio
import anyio.from_thread
import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, precondition, rule, run_state_machine_as_test

from raftreg.client import AsyncClient, Busy, Client, LockLost, Unavailable, Unknown
from tests.kept_cluster import KeptCluster

KEY = "contended"
EXPECTED = (Busy, LockLost, Unavailable, Unknown, TimeoutError)
seconds = st.sampled_from([0.0, 0.002, 0.01, 0.05, 0.3])


class Referee:
    """Knows who is inside a block. An overlap can only begin when a holder enters, so it is checked then."""

    def __init__(self):
        self.mutex = threading.Lock()
        self.inside = []
        self.tokens = [0]
        self.violations = []

    @contextlib.contextmanager
    def watching(self, lock):
        with self.mutex:
            token = lock.token
            if any(other.held for other in self.inside):
                self.violations.append(f"token {token} entered beside another holder")
            if token <= self.tokens[-1]:
                self.violations.append(f"token {token} came after {self.tokens[-1]}")
            self.tokens.append(token)
            self.inside.append(lock)
        try:
            yield
        finally:
            with self.mutex:
                self.inside.remove(lock)


class Contenders(RuleBasedStateMachine):
    def __init__(self, cluster, referee):
        super().__init__()
        self.cluster = cluster
        self.referee = referee
        self.resources = contextlib.ExitStack()
        self.portal = self.resources.enter_context(anyio.from_thread.start_blocking_portal())
        self.async_client = self.resources.enter_context(
            self.portal.wrap_async_context_manager(AsyncClient(cluster.addresses))
        )
        self.client = self.resources.enter_context(Client(cluster.addresses))
        self.threads = self.resources.enter_context(ThreadPoolExecutor(30))
        self.shared_by_tasks = self.async_client.lock(KEY)
        self.shared_by_threads = self.client.lock(KEY)
        self.contenders = []
        self.repair = None

    @rule(is_shared=st.booleans(), hold_s=seconds, wait_s=st.none() | seconds)
    def start_thread(self, is_shared, hold_s, wait_s):
        def contend():
            manager = self.shared_by_threads if is_shared else self.client.lock(KEY, wait=wait_s)
            with contextlib.suppress(*EXPECTED), manager as lock, self.referee.watching(lock):
                time.sleep(hold_s)

        self.contenders.append(self.threads.submit(contend))

    @rule(is_shared=st.booleans(), hold_s=seconds, anyio_s=st.none() | seconds, asyncio_s=st.none() | seconds)
    def start_task(self, is_shared, hold_s, anyio_s, asyncio_s):
        async def contend():
            lock = self.shared_by_tasks if is_shared else self.async_client.lock(KEY)
            with contextlib.suppress(*EXPECTED), anyio.move_on_after(anyio_s):
                async with asyncio.timeout(asyncio_s), lock:
                    with self.referee.watching(lock):
                        await asyncio.sleep(hold_s)

        self.contenders.append(self.portal.start_task_soon(contend))

    @precondition(lambda self: self.repair is None and len(self.contenders) > 3)
    @rule(is_killed=st.booleans())
    def fail_the_leader(self, is_killed):
        if is_killed:
            self.cluster.kill("leader")
            self.repair = self.cluster.start
        else:
            name = self.cluster.pause("leader")
            self.repair = lambda: self.cluster.resume(name)

    @rule(pause_s=seconds)
    def wait(self, pause_s):
        time.sleep(pause_s)

    def teardown(self):
        with self.resources:
            try:
                for contender in self.contenders:
                    contender.result(timeout=120)
            finally:
                if self.repair is not None:
                    self.repair()


@pytest.mark.slow
@pytest.mark.real_time
def test_two_holders_never_overlap():
    referee = Referee()
    options = settings(
        max_examples=8,
        stateful_step_count=25,
        deadline=None,
        derandomize=True,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    try:
        with KeptCluster() as cluster:
            run_state_machine_as_test(lambda: Contenders(cluster, referee), settings=options)
    finally:
        assert [] == referee.violations
    assert len(referee.tokens) > 20, "too few acquisitions to prove anything"
