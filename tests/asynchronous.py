"""Runs an `async def` test on a runner. An `async def` test without a runner gets a new event loop (see conftest.py).

A runner is a function with a parameter `scenario`. It starts an event loop, builds what the tests of its kind need,
such as a node or a cluster on a simulated clock, awaits `scenario` with those objects, and cleans up:

    @async_test(run)
    async def test_a_key_is_stored(node, *, tmp_path): ...

The test's positional parameters come from the runner. Its keyword-only parameters are pytest's fixtures and parameters,
and so are the parameters that the runner has before `scenario`.
"""

import asyncio
import functools
import inspect


def async_test(runner, *arguments, **options):
    """Return a decorator that runs a test on the runner, which gets the arguments and options after the scenario."""
    names = list(inspect.signature(runner).parameters)
    for_runner = names[: names.index("scenario")]

    def decorate(test):
        parameters = inspect.signature(test).parameters.values()
        for_test = [one.name for one in parameters if one.kind is one.KEYWORD_ONLY]

        @functools.wraps(test)
        def run(**fixtures):
            scenario = functools.partial(test, **{name: fixtures[name] for name in for_test})
            runner(*(fixtures[name] for name in for_runner), scenario, *arguments, **options)

        run.__signature__ = inspect.Signature(
            inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY)
            for name in dict.fromkeys((*for_runner, *for_test))
        )
        return run

    return decorate


async def until(probe, timeout_s=60):
    """Poll a function, which may be asynchronous, and return its first true result. Raises TimeoutError."""
    pause_s = 0.001
    async with asyncio.timeout(timeout_s):
        while True:
            found = probe()
            if found := await found if inspect.isawaitable(found) else found:
                return found
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, 0.01)
