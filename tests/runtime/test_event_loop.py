"""Spreading work over event loop iterations."""

import asyncio
from itertools import count
from unittest import mock

import pytest

from raftreg.runtime.event_loop import JobScheduler, LoopAdmission, fan_out, paced, spread, wait_for_slot


def test_steps_per_iteration_are_limited() -> None:

    async def scenario() -> list[int]:
        taken = count()
        spread((next(taken) for _ in range(25)), 10)
        seen: list[int] = []
        for _ in range(4):
            seen.append(next(taken) - len(seen))
            await asyncio.sleep(0)
        return seen

    assert [10, 20, 25, 25] == asyncio.run(scenario())


async def test_steps_can_pause_between_iterations() -> None:
    taken: list[int] = []
    counts = []
    with mock.patch.object(asyncio.get_running_loop(), "time", return_value=0.0) as clock:
        spread(map(taken.append, range(3)), 1, 10.0)
        for now in (9.0, 11.0, 20.0, 22.0):
            clock.return_value = now
            for _ in range(3):
                await asyncio.sleep(0)
            counts.append(len(taken))
    assert [1, 2, 2, 3] == counts


def test_without_a_loop_all_steps_run_synchronously() -> None:
    taken: list[int] = []
    spread(map(taken.append, range(25)), 10)
    assert list(range(25)) == taken


def test_callers_over_the_budget_resume_in_order() -> None:

    async def scenario() -> list[list[int]]:
        admission, served = LoopAdmission(3), []

        def call(number: int) -> None:
            if admission.admits(lambda: served.append(number)):
                served.append(number)

        seen = []
        for number in range(8):
            call(number)
        for _ in range(4):
            seen.append(served.copy())
            served.clear()
            await asyncio.sleep(0)
            call(9)
        return seen

    assert [[0, 1, 2], [3, 4, 5], [6, 7, 9], [9, 9]] == asyncio.run(scenario())


@pytest.mark.parametrize(("other_work_s", "steps"), [(0.0, 200), (0.0002, 20)])
def test_long_jobs_back_off_while_the_loop_is_busy(other_work_s: float, steps: int) -> None:

    async def scenario() -> int:
        loop, now, taken = asyncio.get_running_loop(), 0.0, count()
        loop.time = lambda: now  # type: ignore[method-assign]
        job = JobScheduler().run(lambda: next(taken) >= 0)
        for _ in range(200):
            now += other_work_s
            await asyncio.sleep(0)
        job.cancel()
        return next(taken)

    assert asyncio.run(scenario()) == pytest.approx(steps, abs=5)


async def test_failing_job_raises_through_its_future_and_others_continue() -> None:
    turns, steps = JobScheduler(), count()
    broken, whole = turns.run(lambda: bool(1 // 0)), turns.run(lambda: next(steps) < 5)
    with pytest.raises(ZeroDivisionError):
        await broken
    await whole
    assert next(steps) == 6


@pytest.mark.parametrize(("is_writing", "rests_after"), [(True, [8, 16]), (False, [])])
async def test_mass_responses_back_off_only_during_writes(is_writing, rests_after):
    loop, answered, rests, done = asyncio.get_running_loop(), [], [], asyncio.Event()
    call_later = loop.call_later

    def rest(*arguments):
        rests.append(len(answered))
        return call_later(*arguments)

    def answers():
        for number in range(22):
            yield answered.append(number)
        done.set()

    with mock.patch.object(loop, "call_later", rest):
        fan_out(answers(), 4, 8, lambda: is_writing)
        assert 4 == len(answered)
        await done.wait()
    assert (list(range(22)), rests_after) == (answered, rests)


async def test_concurrent_jobs_share_the_iterations() -> None:
    done: list[int] = []

    async def job(number: int) -> None:
        async for _ in paced(range(3), 1):
            done.append(number)

    jobs = asyncio.gather(*map(job, range(20)))
    await asyncio.sleep(0)
    per_iteration = []
    while not jobs.done():
        before = len(done)
        await asyncio.sleep(0)
        per_iteration.append(len(done) - before)
    assert 1 == max(per_iteration)
    assert list(range(20)) * 3 == done


async def test_cancelled_waiter_does_not_hold_up_the_others() -> None:
    first, second, third = (asyncio.create_task(wait_for_slot()) for _ in range(3))
    await asyncio.sleep(0)
    second.cancel()
    assert [None, None] == await asyncio.wait_for(asyncio.gather(first, third), 10)
