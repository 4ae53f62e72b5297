"""The steps of a traced write are spans below the request, also those of the leader."""

import gc

import pytest

from raftreg.clock import SystemClock
from raftreg.errors import NoLeader, Refused
from raftreg.registry.write_timing import WriteTiming
from raftreg.registry.writes import FORWARDED_WRITES
from raftreg.state.commands import KVSet
from raftreg.tracing import ServerSpan, Tracer
from raftreg.tracing.spans import TRACED, Span, unpack_traced
from tests.asynchronous import async_test
from tests.fake_cluster import run

CALLER = f"00-{'a' * 32}-{'b' * 16}-01"
AT_LEADER = {"raftreg.propose", "raftreg.commit", "raftreg.apply"}


def _below(spans, identifier):
    """The spans below one, by name."""
    assert all(span.ended >= span.began > 0 for span in spans)
    return {span.name: span for span in spans if span.parent == identifier}


async def _write(registry, tracer, key, caller=""):
    """Write in a request, and return the identifier of its span."""
    span = ServerSpan(tracer, caller)
    await registry.write(KVSet(key, b"v"), timing=WriteTiming(span))
    span.end()
    return span.context().id


@async_test(run)
async def test_forwarded_write_is_one_trace(cluster):
    at_leader, here = Tracer(SystemClock()), Tracer(SystemClock())
    cluster.registry("a", tracer=at_leader)
    follower = cluster.registry("b", tracer=here)
    request = await _write(follower, here, "secret", CALLER)
    await follower.write(KVSet("untraced", b"v"), timing=WriteTiming())
    mine, of_leader = list(here.take(9)), list(at_leader.take(9))
    below = _below(mine, request)
    assert {"raftreg.forward", "raftreg.apply"} == set(below)
    assert AT_LEADER == set(_below(of_leader, below["raftreg.forward"].id))
    assert (3, 3) == (len(mine), len(of_leader))
    assert {"a" * 32} == {one.trace for one in (*mine, *of_leader)}
    assert "secret" not in str([*mine, *of_leader])


@async_test(run)
async def test_write_at_the_leader_has_a_span_for_each_step(cluster):
    tracer = Tracer(SystemClock())
    request = await _write(cluster.registry("a", tracer=tracer), tracer, "k")
    assert AT_LEADER == set(_below(list(tracer.take(9)), request))


@async_test(run)
async def test_older_leader_gets_the_write_without_trace_context(cluster, *, monkeypatch):
    leader, follower, tracer = cluster.registry("a"), cluster.registry("b"), Tracer(SystemClock())
    calls = []

    async def serve_as_before(caller, data):
        calls.append(data[:1])
        if data[:1] == TRACED:
            raise Refused(500, "a call to the leader of an unknown form")
        return await leader._serve(caller, data)

    leader.consensus.serve_calls(serve_as_before)
    for key in "kl":
        request = await _write(follower, tracer, key)
        assert {"raftreg.forward", "raftreg.apply"} == set(_below(list(tracer.take(9)), request))
    assert [TRACED, FORWARDED_WRITES, FORWARDED_WRITES] == calls


@pytest.mark.slow
def test_tracing_creates_no_reference_cycles():
    """Full garbage collections run only once an hour."""
    tracer = Tracer(SystemClock())
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        for _ in range(100):
            span = ServerSpan(tracer, "")
            WriteTiming(span)
            span.end()
        del span
        assert 100 == len(list(tracer.take(100)))
        gc.collect()
        # The threads of other tests' fixtures leave garbage too.
        assert [] == [one for one in gc.garbage if isinstance(one, Span | WriteTiming)]
    finally:
        gc.set_debug(0)
        gc.garbage.clear()


@async_test(run)
async def test_write_with_unknown_outcome_is_traced(cluster):
    tracer = Tracer(SystemClock())
    registry = cluster.registry("b", timeout_s=0.05, tracer=tracer)
    span = ServerSpan(tracer, "")
    timing = WriteTiming(span)
    cluster.elect(None)
    with pytest.raises(NoLeader):
        await registry.write(KVSet("k", b"v"), timing=timing)
    span.end()
    server, forward = tracer.take(9)
    assert (server.id, server.ended) == (forward.parent, forward.ended)


@pytest.mark.parametrize(
    "data", [b"", b"\x03", b"\x03\xc0", b"\x03\x92\x01\x80", b"\x03\x92\xc4\x00\x81\xa1a\xa1b"]
)
def test_malformed_traced_call_is_rejected(data):
    with pytest.raises(Refused, match="malformed"):
        unpack_traced(data)
