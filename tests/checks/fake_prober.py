"""A prober on an in-memory node, with a fake clock and fake targets."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from unittest.mock import patch

from raftreg.checks import prober
from raftreg.checks.factory import Ask
from raftreg.checks.prober import Prober
from raftreg.checks.result import CheckOutcome
from raftreg.consensus.cluster_clock import ClusterClock
from raftreg.model import Check, Probe, Service
from raftreg.state.commands import Register
from tests.duties.in_memory import Stage
from tests.fake_clock import FakeClock

WEB = Service("n1", "web", "web", address="10.0.0.9", port=80)


class HalfClock(FakeClock):
    """Random numbers are always the midpoint."""

    def uniform(self, low: float, high: float) -> float:
        return (low + high) / 2


class Scene(Stage):
    """A stage with a prober whose targets are what the test says."""

    def __init__(self) -> None:
        super().__init__()
        self.clock: FakeClock = HalfClock()
        self.registry.clock = ClusterClock(self.clock, self.consensus, lambda: 0.0)
        self.asked: list[str] = []  # the options `HTTP` of what was probed, in order
        self.answers: dict[str, CheckOutcome | Exception] = {}
        self.hold: asyncio.Event | None = None
        self.held: set[str] = set()  # the targets that it blocks; all if empty
        self.shown: dict[str, str] = {}
        self.prober = Prober(self.registry, self._note, self)
        self.closed = False

    def _note(self, check: Check, output: str) -> None:
        self.shown[check.id] = output

    def make(self, probe: Probe) -> Ask:
        """A probe that returns its target's result once it is released."""
        target = str((probe.options or {})["HTTP"])

        async def ask() -> CheckOutcome:
            self.asked.append(target)
            if self.hold is not None and (not self.held or target in self.held):
                await self.hold.wait()
            answer = self.answers.get(target, CheckOutcome("passing", "well"))
            if isinstance(answer, Exception):
                raise answer
            return answer

        return ask

    def close(self) -> None:
        self.closed = True

    async def settle(self) -> None:
        """Run the event loop until idle."""
        for _ in range(50):
            await asyncio.sleep(0)

    async def at(self, time: float) -> list[str]:
        """Set the clock to that many seconds after the start, and return the targets probed since the last call."""
        self.clock.time = 1000.0 + time
        self.asked.clear()
        self.prober.turn()
        await self.settle()
        return list(self.asked)

    async def web(self, *checks: Check, node: str = "n1") -> None:
        """Register the service with checks on a node, as an agent does."""
        service = replace(WEB, node=node)
        ids = tuple(check.id for check in checks)
        await self.registry.write(
            Register(node, service=service, checks=checks, moves=True, keep_status=ids, replace_checks=True)
        )


def http_check(check_id: str, interval_s: float = 10.0, status: str = "critical", **numbers: int) -> Check:
    """A check of the service, whose target has its name."""
    probe = Probe("http", interval_s=interval_s, options={"HTTP": check_id}, **numbers)
    return Check("n1", check_id, check_id, status=status, service_id="web", type="http", probe=probe)


def run(scenario: Callable[[Scene], Awaitable[None]]) -> None:
    """Run a scenario with a started prober on n1, with n2 as a peer.

    The scenario steps the prober by hand, because its own timer uses real time.
    """

    async def main() -> None:
        scene = Scene()
        await scene.consensus.start()
        for name in ("n1", "n2"):
            await scene.register(name)
        await scene.prober.start()
        await scene.settle()
        await scene.at(0)
        await scenario(scene)
        await scene.prober.stop()
        assert scene.closed

    with patch.object(prober, "_ITERATION_S_MIN", 3600.0):
        asyncio.run(main())
