"""Spans continue the caller's trace and contain no user data."""

import pytest

from raftreg.api.middleware.tracing import traced
from raftreg.clock import SystemClock
from raftreg.tracing import ServerSpan, Span, Tracer
from raftreg.tracing.spans import QUEUED_MAX
from tests.api.in_process import run
from tests.asynchronous import async_test

TRACE, PARENT = "a" * 32, "b" * 16


@pytest.mark.parametrize(
    ("text", "is_continued"),
    [
        (f"00-{TRACE}-{PARENT}-01", True),
        (f"01-{TRACE}-{PARENT}-01-later", True),
        (f"ff-{TRACE}-{PARENT}-01", False),
        (f"00-{'0' * 32}-{PARENT}-01", False),
        (f"00-{TRACE}-{'0' * 16}-01", False),
        (f"00-{TRACE.upper()}-{PARENT}-01", False),
        ("", False),
        ("x" * 10_000, False),
    ],
)
def test_valid_traceparent_continues_the_callers_trace(text, is_continued):
    tracer = Tracer(SystemClock())
    here = ServerSpan(tracer, text).context()
    assert (
        is_continued
        == (here.trace == TRACE)
        == (here.parent == PARENT)
        == Span(tracer, text).context().is_recorded
    )
    assert (32, 16, True) == (len(here.trace), len(here.id), here.is_recorded)


def test_trace_context_propagates_to_another_node():
    tracer = Tracer(SystemClock())
    span = ServerSpan(tracer, "")
    below = Span(tracer, span.begin_below()).context()
    assert (span.context().trace, True) == (below.trace, below.is_recorded)
    assert span.context().id != below.id


def test_unsampled_trace_is_not_exported_or_propagated():
    tracer = Tracer(SystemClock())
    span = ServerSpan(tracer, f"00-{TRACE}-{PARENT}-00")
    span.end()
    assert "" == span.begin_below()
    assert [] == list(tracer.take(9))


def test_span_buffer_is_bounded():
    tracer = Tracer(SystemClock())
    for number in range(QUEUED_MAX + 1):
        span = ServerSpan(tracer, "")
        span.method, span.status = "GET", number
        span.end()
    assert (QUEUED_MAX, 1) == (len(tracer.ended), tracer.ended[0].status)


@async_test(run)
async def test_each_request_gets_a_span_named_after_its_route(node):
    tracer = Tracer(SystemClock())
    node.answer = traced(node.answer, tracer)
    await node.put("/v1/kv/secret/key", b"secret value")
    await node.get("/v1/kv/secret/none?secret")
    await node.get("/v1/health/service/secret")
    await node.get("/secret")
    await node.call("SECRET", "/v1/kv/secret")
    ended = list(tracer.take(99))
    spans = [span for span in ended if span.attributes]
    assert [
        ("PUT /v1/kv/{key}", 200),
        ("GET /v1/kv/{key}", 404),
        ("GET /v1/health/service/{name}", 200),
        ("GET", 404),
        ("HTTP /v1/kv/{key}", 405),
    ] == [(span.name, dict(span.attributes)["http.response.status_code"]) for span in spans]
    assert {
        "http.request.method": "PUT",
        "http.route": "/v1/kv/{key}",
        "http.response.status_code": 200,
        "url.scheme": "http",
    } == dict(spans[0].attributes)
    below = {span.name for span in ended if span.parent == spans[0].id}
    assert {"raftreg.propose", "raftreg.commit", "raftreg.apply"} == below
    assert "secret" not in str(ended).lower()
