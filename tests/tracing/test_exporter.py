"""Exporting spans over OTLP, configured by the OpenTelemetry environment variables."""

import asyncio
import logging
import time

import pytest

from raftreg.clock import SystemClock
from raftreg.tracing import ServerSpan, Traces, exporter
from raftreg.tracing.settings import read_collector, read_sampler
from tests.e2e.cluster import free_ports, wait_until
from tests.tracing.collector import Collector

ENDPOINT = "OTEL_EXPORTER_OTLP_ENDPOINT"


def _trace(use, **variables):
    """Run `use` with the tracer of a node that has these variables."""

    async def main():
        traces = Traces(variables, SystemClock(), "n1")
        await traces.start()
        use(traces.tracer)
        await traces.stop()

    asyncio.run(main())


def _one(tracer):
    span = ServerSpan(tracer, "")
    span.method, span.route, span.status = "PUT", "/v1/kv/{key...}", 500
    span.end()


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("variables", "service"),
    [
        ({}, "raftreg"),
        ({"OTEL_SERVICE_NAME": "registry"}, "registry"),
        ({"OTEL_RESOURCE_ATTRIBUTES": "service.name=a%20b,zone=x"}, "a b"),
    ],
)
def test_spans_reach_the_collector(variables, service):
    """Those of the last second too, when the node stops."""
    with Collector() as collector:
        _trace(_one, **{ENDPOINT: collector.url}, **variables)
    ((*where, name, _, parent, _, kind),) = collector.spans
    assert ([service, "n1"], "PUT /v1/kv/{key}", "", 2) == (where, name, parent, kind)


@pytest.mark.real_time
def test_span_has_timestamps_attributes_and_status():
    with Collector() as collector:
        more = {"OTEL_EXPORTER_OTLP_HEADERS": "x-key=a%3Db, x-b=c", "OTEL_EXPORTER_OTLP_COMPRESSION": "gzip"}
        began = SystemClock().wall()
        _trace(_one, OTEL_EXPORTER_OTLP_TRACES_ENDPOINT=f"{collector.url}/v1/traces", **more)
    ((headers, message),) = collector.requests
    assert ("a=b", "c") == (headers["x-key"], headers["x-b"])
    (resource,) = message.resource_spans
    (scope,) = resource.ListFields()[1][1]
    assert "raftreg" == scope.ListFields()[0][1].name
    (span,) = scope.spans
    assert began - 1 < span.start_time_unix_nano / 1e9 <= span.end_time_unix_nano / 1e9 < began + 9
    sent = {one.key: one.value.string_value or one.value.int_value for one in span.attributes}
    assert {
        "http.request.method": "PUT",
        "url.scheme": "http",
        "http.route": "/v1/kv/{key}",
        "http.response.status_code": 500,
        "error.type": "500",
    } == sent
    assert 2 == span.status.code


@pytest.mark.parametrize(
    ("name", "share", "expected"),
    [
        ("", "", (True, False, True)),
        ("always_on", "", (True, True, True)),
        ("always_off", "", (False, False, False)),
        ("parentbased_always_off", "", (False, False, True)),
        ("traceidratio", "0.5", (False, False, False)),
        ("traceidratio", "0.6", (True, True, True)),
        ("parentbased_traceidratio", "0.5", (False, False, True)),
    ],
)
def test_a_sampler_can_be_chosen(name, share, expected):
    """For a trace that begins here, one that the caller does not record, and one that it does."""
    samples = read_sampler({"OTEL_TRACES_SAMPLER": name, "OTEL_TRACES_SAMPLER_ARG": share})
    trace = "0" * 16 + "8" + "0" * 15
    assert expected == (
        samples(trace, "", False),
        samples(trace, "b" * 16, False),
        samples(trace, "b" * 16, True),
    )


@pytest.mark.parametrize(
    "variables", [{}, {ENDPOINT: "http://127.0.0.1:1", "OTEL_SDK_DISABLED": "true"}, {ENDPOINT: ""}]
)
def test_traces_are_off_by_default(variables):
    found = []
    _trace(found.append, **variables)
    assert [None] == found


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("variables", "advice"),
    [
        ({"OTEL_EXPORTER_OTLP_PROTOCOL": "grpc"}, "write http/protobuf"),
        ({"OTEL_EXPORTER_OTLP_TIMEOUT": "1s"}, "write a number of milliseconds"),
        ({"OTEL_EXPORTER_OTLP_TIMEOUT": "-1"}, "write a number of milliseconds"),
        ({"OTEL_EXPORTER_OTLP_COMPRESSION": "zstd"}, "write gzip or none"),
        ({"OTEL_EXPORTER_OTLP_HEADERS": "key=a%0Ab"}, "that an HTTP header cannot have"),
        ({"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "http://[::1"}, "write http://HOST:4318"),
        ({"OTEL_RESOURCE_ATTRIBUTES": "service.name=x,zone"}, "write NAME=VALUE"),
        ({"OTEL_SDK_DISABLED": "yes"}, "write true or false"),
        ({"OTEL_TRACES_EXPORTER": "oltp"}, "write otlp or none"),
        ({"OTEL_TRACES_EXPORTER": "console, OTLP"}, "only otlp is supported, not console"),
        ({"OTEL_TRACES_SAMPLER": "some"}, "write always_on"),
        ({"OTEL_TRACES_SAMPLER": "TraceIdRatio", "OTEL_TRACES_SAMPLER_ARG": "nan"}, "from 0 to 1"),
    ],
)
def test_a_bad_value_gives_a_warning_and_the_default(variables, advice, caplog):
    """Spans still reach the collector."""
    with Collector() as collector:
        _trace(_one, **{ENDPOINT: collector.url}, **variables)
    assert ["raftreg"] == [span[0] for span in collector.spans]
    (message,) = caplog.messages
    assert advice in message


def test_an_unreadable_ca_gives_a_warning_and_those_of_the_system(caplog):
    """Certificates are still verified."""
    tls = read_collector({ENDPOINT: "HTTPS://127.0.0.1", "OTEL_EXPORTER_OTLP_CERTIFICATE": "/none"}).tls
    assert tls.check_hostname
    assert "/none cannot be read" in caplog.text


def test_without_a_valid_endpoint_there_are_no_traces(caplog):
    """The node starts all the same."""
    found = []
    _trace(found.append, **{ENDPOINT: "127.0.0.1:4318"})
    assert [None] == found
    assert "write http://HOST:4318" in caplog.text


@pytest.mark.real_time
def test_empty_variables_are_unset_and_case_is_ignored(caplog):
    """Charts and compose files set variables that they have no value for."""
    names = ["TRACES_EXPORTER", "TRACES_SAMPLER", "SDK_DISABLED", "EXPORTER_OTLP_TRACES_ENDPOINT"]
    variables = {f"OTEL_{name}": "" for name in names} | {"OTEL_EXPORTER_OTLP_COMPRESSION": "GZip"}
    with Collector() as collector:
        _trace(_one, **{ENDPOINT: collector.url.replace("//", "//a:b@")}, **variables)
    ((headers, _),) = collector.requests
    assert ("gzip", "Basic YTpi") == (headers["Content-Encoding"], headers["Authorization"])
    assert [] == caplog.messages


@pytest.mark.real_time
@pytest.mark.parametrize("retry_after", ["600", "Fri, 01 Jan 2100 00:00:00 GMT"])
def test_exporter_backs_off_as_the_collector_requests(retry_after, monkeypatch):
    monkeypatch.setattr(exporter, "_SEND_INTERVAL_S", 0.001)
    monkeypatch.setattr(exporter, "_RETRY_S", 0.001)

    def use(tracer):
        _one(tracer)
        wait_until("the first attempt", lambda: collector.requests or None)
        time.sleep(0.1)

    with Collector(status=429, retry_after=retry_after) as collector:
        _trace(use, **{ENDPOINT: collector.url})
    assert 1 == len(collector.requests)


@pytest.mark.real_time
def test_unreachable_collector_is_logged_once(caplog):
    caplog.set_level(logging.WARNING)
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    _trace(_one, **{ENDPOINT: url})
    (message,) = caplog.messages
    assert f"the collector {url}/v1/traces does not respond" in message


@pytest.mark.real_time
def test_rejected_spans_are_not_resent(caplog):
    with Collector(status=400) as collector:
        _trace(lambda tracer: [_one(tracer) for _ in range(100)], **{ENDPOINT: collector.url})
    ((_, message),) = collector.requests
    assert 2 == len(message.resource_spans)
    (message,) = caplog.messages
    assert "returned 400" in message
