"""HTTP probes against real targets."""

import sys
from typing import Any

import pytest

from raftreg.checks.factory import ProbeSettings
from raftreg.checks.result import CheckOutcome
from tests.asynchronous import async_test
from tests.checks.targets import CERTIFICATE, Target, answer, probed, run

pytestmark = pytest.mark.real_time


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        ("200 OK", "passing"),
        ("204 No Content", "passing"),
        ("299 Fine", "passing"),
        ("429 Too Many Requests", "warning"),
        ("301 Moved Permanently", "critical"),
        ("404 Not Found", "critical"),
        ("500 Internal Server Error", "critical"),
    ],
)
@async_test(run)
async def test_2xx_passes_429_warns_and_other_statuses_are_critical(*, status: str, expected: str) -> None:
    async with Target(answer(status, b"" if status.startswith("204") else b"body")).listening() as target:
        url = target.url + "/health?x=1"
        body = "" if status.startswith("204") else "body"
        outcome = await probed("http", HTTP=url)
    assert CheckOutcome(expected, f"HTTP GET {url}: {status} Output: {body}") == outcome  # type: ignore[arg-type]


@async_test(run)
async def test_request_has_the_defined_method_headers_and_body() -> None:
    async with Target(answer("200 OK")).listening() as target:
        await probed("http", HTTP=target.url)
        await probed(
            "http",
            HTTP=target.url + "/a b?q=ü#part",
            Method="POST",
            Header={
                "X-A": ["1", "2"],
                "Host": ["web.example"],
                "content-length": ["7"],
                "User-Agent": ["me"],
            },
            Body='{"deep": true}',
        )
        first, second = (one.decode() for one in target.requests)
    assert (
        f"GET / HTTP/1.1\r\nHost: 127.0.0.1:{target.port}\r\nUser-Agent: Consul Health Check\r\n"
        "Accept: text/plain, text/*, */*\r\nConnection: close\r\n\r\n"
    ) == first
    assert (
        "POST /a%20b?q=%C3%BC HTTP/1.1\r\nHost: web.example\r\nAccept: text/plain, text/*, */*\r\n"
        "X-A: 1\r\nX-A: 2\r\nUser-Agent: me\r\nContent-Length: 14\r\nConnection: close\r\n\r\n"
        '{"deep": true}'
    ) == second


@async_test(run)
async def test_url_userinfo_is_sent_as_basic_auth() -> None:
    async with Target(answer("200 OK")).listening() as target:
        await probed("http", HTTP=f"http://us%65r:pass@127.0.0.1:{target.port}/")
        assert b"Authorization: Basic dXNlcjpwYXNz\r\n" in target.requests[0]


@async_test(run)
async def test_redirects_are_followed() -> None:
    moves = [answer("302 Found", b"", "Location: /next"), answer("307 Temporary", b"", "Location: last")]
    async with Target(*moves, answer("200 OK", b"there")).listening() as target:
        outcome = await probed("http", HTTP=target.url + "/a/b", Method="PUT", Body="x")
        lines = [one.partition(b" HTTP")[0].decode() for one in target.requests]
    assert ["PUT /a/b", "GET /next", "GET /last"] == lines
    assert CheckOutcome("passing", f"HTTP PUT {target.url}/a/b: 200 OK Output: there") == outcome


@async_test(run)
async def test_credentials_are_dropped_on_a_cross_host_redirect() -> None:
    async with Target(answer("200 OK")).listening() as other:
        move = answer("301 Moved", b"", f"Location: http://localhost:{other.port}/")
        async with Target(move).listening() as target:
            headers = {"Authorization": ["secret"], "X-Other": ["told"]}
            assert "passing" == (await probed("http", HTTP=target.url, Header=headers)).status
        assert b"secret" not in other.requests[0]
        assert b"X-Other: told" in other.requests[0]


@pytest.mark.skipif(sys.platform != "linux", reason="needs a second loopback address")
@pytest.mark.parametrize("host_header", [{}, {"Host": ["localhost:80"]}])
@async_test(run)
async def test_redirect_to_localhost_stays_on_the_targets_machine(*, host_header: dict[str, Any]) -> None:
    moves = [answer("308 Moved", b"", f"Location: {to}") for to in ("http://localhost:PORT/a", "/b")]
    async with Target(*moves, answer("200 OK")).listening(host="127.0.0.2") as target:
        headers = {"Authorization": ["secret"], **host_header}
        outcome = await probed("http", HTTP=f"http://127.0.0.2:{target.port}/", Header=headers)
    assert "passing" == outcome.status
    assert target.requests[2].startswith(f"GET /b HTTP/1.1\r\nHost: localhost:{target.port}".encode())
    assert b"Authorization: secret" in target.requests[2]


@async_test(run)
async def test_redirects_can_be_disabled_and_are_limited() -> None:
    async with Target(answer("302 Found", b"", "Location: /")).listening() as target:
        one = await probed("http", HTTP=target.url, DisableRedirects=True)
        assert CheckOutcome("critical", f"HTTP GET {target.url}: 302 Found Output: ") == one
        circle = await probed("http", HTTP=target.url)
        assert CheckOutcome("critical", 'Get "/": stopped after 10 redirects') == circle


@async_test(run)
async def test_unresponsive_target_is_critical_after_the_timeout() -> None:
    async with Target(b"", stays_open=True).listening() as target:
        outcome = await probed("http", timeout_s=0.2, HTTP=target.url)
    text = "context deadline exceeded (Client.Timeout exceeded while awaiting headers)"
    assert CheckOutcome("critical", f'Get "{target.url}": {text}') == outcome
    begun = b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nbegun"
    async with Target(begun, stays_open=True).listening() as target:
        outcome = await probed("http", timeout_s=0.2, HTTP=target.url)
    assert CheckOutcome("passing", f"HTTP GET {target.url}: 200 OK Output: begun") == outcome


@async_test(run)
async def test_probe_does_not_wait_for_the_connection_to_close() -> None:
    chunked = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n"
    async with Target(chunked, stays_open=True).listening() as target:
        outcome = await probed("http", timeout_s=15, HTTP=target.url)
    assert CheckOutcome("passing", f"HTTP GET {target.url}: 200 OK Output: ok") == outcome


@async_test(run)
async def test_output_is_limited_by_output_max_size() -> None:
    async with Target(answer("200 OK", b"a" * 5000 + b"\xffz")).listening() as target:
        outcome = await probed("http", HTTP=target.url)
        assert "a" * 4094 + "\ufffdz" == outcome.output.partition("Output: ")[2]
        outcome = await probed("http", HTTP=target.url, OutputMaxSize=3)
        assert "a\ufffdz" == outcome.output.partition("Output: ")[2]


@pytest.mark.parametrize(
    ("url", "said"),
    [
        ("http://127.0.0.1:1/x", 'Get "{}": dial tcp 127.0.0.1:1: connect: connection refused'),
        ("http://no-such-host.invalid/", 'Get "{}": dial tcp: lookup no-such-host.invalid: no such host'),
        ("ftp://127.0.0.1/", 'Get "{}": unsupported protocol scheme "ftp"'),
        ("http:///path", 'Get "{}": http: no Host in request URL'),
        ("http://127.0.0.1:x/", 'parse "{}": invalid port ":x" after host'),
        ("http://127.0.0.1/%zz", 'parse "{}": invalid URL escape "%zz"'),
        ("127.0.0.1:80", 'parse "{}": first path segment in URL cannot contain colon'),
        ("localhost/x", 'Get "{}": unsupported protocol scheme ""'),
    ],
)
@async_test(run)
async def test_connection_failure_is_critical_with_gos_message(*, url: str, said: str) -> None:
    assert CheckOutcome("critical", said.format(url)) == await probed("http", HTTP=url)


@pytest.mark.parametrize(
    "options",
    [
        {"Header": {"X": ["a\r\nY: b"]}},
        {"Header": {"X\r\nY": ["b"]}},
        {"Method": "GET / HTTP/1.1\r\nX:"},
        {"Header": {"Host": ["a\r\nY: b"]}},
    ],
)
@async_test(run)
async def test_header_injection_is_rejected(*, options: dict[str, Any]) -> None:
    async with Target(answer("200 OK")).listening() as target:
        outcome = await probed("http", HTTP=target.url, **options)
        assert ("critical", []) == (outcome.status, target.requests)
        assert "net/http: invalid " in outcome.output


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"HTTP": "http://x/a\nb"}, 'parse "http://x/a\\nb": net/url: invalid control character in URL'),
        ({"HTTP": "http://x/", "Method": "A B"}, 'net/http: invalid method "A B"'),
        (
            {"HTTP": "http://x/", "Header": {"X": ["a\r\nb"]}},
            'Get "http://x/": net/http: invalid header field value "a\\r\\nb" for key X',
        ),
    ],
)
@async_test(run)
async def test_invalid_request_definition_gets_consuls_message(*, options: dict[str, Any], said: str) -> None:
    assert CheckOutcome("critical", said) == await probed("http", **options)


@async_test(run)
async def test_malformed_response_headers_are_critical() -> None:
    async with Target(b"HTTP/1.1 200 OK\r\nContent-Length: x\r\n\r\n").listening() as target:
        outcome = await probed("http", HTTP=target.url)
    said = 'net/http: HTTP/1.x transport connection broken: bad Content-Length "x"'
    assert CheckOutcome("critical", f'Get "{target.url}": {said}') == outcome


@pytest.mark.slow
@async_test(run)
async def test_https_is_verified_unless_tls_skip_verify_is_set() -> None:
    async with Target(answer("200 OK")).listening(tls=True) as target:
        url = f"https://localhost:{target.port}/"
        unknown = f'Get "{url}": x509: certificate signed by unknown authority (self-signed certificate)'
        assert CheckOutcome("critical", unknown) == await probed("http", HTTP=url)
        assert "passing" == (await probed("http", HTTP=url, TLSSkipVerify=True)).status
        trusting = ProbeSettings(ca_file=CERTIFICATE, environ={})
        assert "passing" == (await probed("http", settings=trusting, HTTP=url)).status
        by_address = f"https://127.0.0.1:{target.port}/"
        wrong = await probed("http", settings=trusting, HTTP=by_address)
        assert "critical" == wrong.status
        assert wrong.output.startswith(f'Get "{by_address}": x509: certificate is not valid for 127.0.0.1 (')
        named = await probed("http", settings=trusting, HTTP=by_address, TLSServerName="target.example")
        assert "passing" == named.status


@async_test(run)
async def test_protocol_mismatch_is_reported() -> None:
    async with Target(answer("400 Bad Request"), impatient=True).listening() as target:
        url = f"https://127.0.0.1:{target.port}/"
        said = f'Get "{url}": http: server gave HTTP response to HTTPS client'
        assert CheckOutcome("critical", said) == await probed("http", timeout_s=15, HTTP=url)
    async with Target(b"SSH-2.0-x\r\n", stays_open=True).listening() as target:
        outcome = await probed("http", timeout_s=15, HTTP=target.url)
        assert 'malformed HTTP response "SSH-2.0-x"' in outcome.output
