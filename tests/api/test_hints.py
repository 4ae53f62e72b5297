"""Hints that accompany errors: in a header every time, in the log once."""

import logging

import pytest

from raftreg.api import hints
from raftreg.api.hints import HINT
from tests.api.trio import Trio, run
from tests.asynchronous import async_test

SERVICE, CHECK, CATALOG = "/v1/agent/service/register", "/v1/agent/check/register", "/v1/catalog/register"


@pytest.mark.parametrize(
    ("method", "target", "body", "hint"),
    [
        ("PUT", SERVICE, {"ServiceName": "web"}, 'there is no field "ServiceName": write "Name"'),
        ("PUT", SERVICE, {"Service": "web"}, 'there is no field "Service": write "Name"'),
        ("PUT", SERVICE, {"Adress": "10.1.1.1"}, 'there is no field "Adress": write "Address"'),
        ("PUT", SERVICE, {"Check": {"Intervall": "5s"}}, 'write "Check.Interval"'),
        ("PUT", CHECK, {"ServiceName": "web"}, 'write "ServiceID"'),
        ("PUT", CATALOG, {"ServiceName": "web"}, 'write "Service.Service"'),
        ("PUT", SERVICE, {"Name": "web", "Check": {"TTL": "30"}}, 'write "30s" for seconds'),
        ("PUT", "/v1/session/create", {"TTL": "30"}, 'write "30s" for seconds'),
        ("GET", "/v1/health/service/web?index=1&wait=5", None, "wait=10s"),
        ("PUT", SERVICE, {"Name": "web", "Port": "80"}, '"Port" takes a number without quotation marks'),
        ("PUT", SERVICE, {"Name": "web", "Address": "0.0.0.0"}, "cannot connect to a wildcard address"),
        ("PUT", SERVICE, {"Name": "web", "Check": {"Args": ["x"], "Interval": "5s"}}, "enable-local-script-"),
        ("PUT", SERVICE, {"Name": "web", "Check": {"HTTP": "http://x"}}, '"Interval": "10s"'),
        ("PUT", "/v1/agent/check/pass/web", None, "service:web"),
        ("POST", SERVICE, {"Name": "web"}, "use PUT"),
    ],
    ids=str,
)  # fmt: skip
@async_test(run)
async def test_fixable_errors_have_a_hint(
    trio: Trio, *, method: str, target: str, body: object, hint: str
) -> None:
    reply = await trio.ask("a", method, target, body)
    assert reply.status >= 400
    assert hint in reply.headers[HINT]


@pytest.mark.parametrize(
    "body", [{"Nonsense\r\nSet-Cookie: x": 1}, {"Name": ""}, {"Name": "web", "Address": 5}]
)
@async_test(run)
async def test_hint_header_is_one_printable_line(trio: Trio, *, body: object) -> None:
    reply = await trio.ask("a", "PUT", SERVICE, body)
    assert 400 == reply.status
    assert reply.headers.get(HINT, "").isprintable()


@async_test(run)
async def test_numeric_durations_are_nanoseconds(trio: Trio) -> None:
    """As in Consul, although a user who writes a small number means something else."""
    reply = await trio.put("a", SERVICE, {"Name": "web", "Check": {"TTL": 30}})
    assert 'TTL 30 means nanoseconds: write "30s" for seconds' == reply.headers[HINT]


def test_rejection_is_logged_once_per_client_and_reason(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)

    async def scenario(trio: Trio) -> None:
        for _ in range(2):
            await trio.ask("a", "PUT", SERVICE, {"Name": ""})
            await trio.ask("a", "GET", "/v1/nothing")
            await trio.ask("a", "GET", "/v1/kv/absent")
            await trio.ask("a", "PUT", SERVICE, {"Adress": "10.1.1.1"})
            await trio.ask("a", "PUT", SERVICE, {"Prt": 80})
            await trio.ask("a", "PUT", "/v1/session/renew/x")
        told = [record.getMessage().partition(", ")[2] for record in caplog.records]
        assert [line for line in told if line] == [
            f'PUT "{SERVICE}": 400 Missing service name',
            'GET "/v1/nothing": 404 there is no such path',
            f'PUT "{SERVICE}": 400 Request decode failed: json: unknown field "Adress"; there is no field "Adress": '
            'write "Address"',
            f'PUT "{SERVICE}": 400 Request decode failed: json: unknown field "Prt"; there is no field "Prt": '
            'write "Port"',
            'PUT "/v1/session/renew/x": 500 failed session lookup: index error: UUID must be 36 characters',
        ]

    run(scenario)


def test_hint_is_logged_once_per_client_and_cause(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hints, "LOGGED_MAX", 3)
    caplog.set_level(logging.INFO)
    check = {"TTL": "1m"}  # leaves the missing address as the only cause

    async def scenario(trio: Trio) -> None:
        for client in ("10.7.7.1", "10.7.7.2", "10.7.7.1"):
            for body in ({"Name": "a", "Check": check}, {"Name": "b", "Check": check}):
                assert HINT in (await trio.put("a", SERVICE, body, client=client)).headers
        assert ["10.7.7.1", "10.7.7.2"] == clients()
        for number in (3, 4, 1):
            await trio.put("a", SERVICE, {"Name": "a", "Check": check}, client=f"10.7.7.{number}")
        assert ["10.7.7.3", "10.7.7.4", "10.7.7.1"] == clients()[2:]

    def clients() -> list[str]:
        told = [record.getMessage() for record in caplog.records if "hint for" in record.getMessage()]
        return [line.split()[2].rstrip(",") for line in told]

    run(scenario)
