"""`raftreg fault`: injects delays and errors into requests to a service, for a limited time."""

import base64
import json
from email.utils import parsedate_to_datetime
from typing import Any, Final

import click

from raftreg.cli.common import output as table
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import CommandGroup, http_address, output, seconds
from raftreg.cli.common.transport import Client, CommandFailed, CommandResponse
from raftreg.clock import SystemClock
from raftreg.formats.durations import format_duration
from raftreg.model import FAULTS
from raftreg.xds.fault_injection import STATUSES, Fault, parse_fault
from raftreg.xds.validation import DURATION_S_MAX, DURATION_S_MIN

_DURATION_MAX_S: Final = 3600.0
_TTL_S_MIN: Final = 10.0  # minimum session TTL
_SKEW_S: Final = 2.0  # the Date header has 1 s resolution


@click.group(cls=CommandGroup)
def fault() -> None:
    """Inject delays and errors into requests to a service.

    Faults affect clients that send requests through Envoy, and gRPC clients that use xds:///.
    """


@fault.command(name="set")
@click.argument("service")
@click.option(
    "--delay", default="0s", callback=seconds, metavar="DURATION", help="Delay requests by this duration."
)
@click.option(
    "--abort",
    type=click.IntRange(STATUSES.start, STATUSES.stop - 1),
    metavar="STATUS",
    help="Fail requests with this HTTP status before they reach an instance.",
)
@click.option(
    "--percent",
    default=100.0,
    type=click.FloatRange(0, 100, min_open=True),
    metavar="N",
    help="Percentage of requests to affect.  [100]",
)
@click.option(
    "--for",
    "for_s",
    required=True,
    callback=seconds,
    metavar="DURATION",
    help="How long the fault lasts, at most 1h.",
)
@http_address
def set_fault(
    service: str, delay: float, abort: int | None, percent: float, for_s: float, http_addr: str | None
) -> None:
    """Delay or fail requests to SERVICE for a limited time. This replaces its previous fault.

    \b
      raftreg fault set user --delay 200ms --for 5m
      raftreg fault set user --abort 503 --percent 10 --for 1m
    """
    if not delay and not abort:
        raise click.UsageError("give --delay 200ms, --abort 503, or both")
    if delay and not DURATION_S_MIN <= delay <= DURATION_S_MAX:
        raise click.BadParameter("must be between 1ms and 8760h", param_hint="--delay")
    if not 0 < for_s <= _DURATION_MAX_S:
        raise click.BadParameter("must be between 1s and 1h", param_hint="--for")
    client = client_for(http_addr)
    if not client.get(f"/v1/catalog/service/{service}").rows():
        raise client.not_found(f"no such service {service}", "raftreg services lists them")
    # No checks, so that the session survives a failure of the node that created it.
    ttl = format_duration(max(for_s, _TTL_S_MIN))
    body = {"Name": f"raftreg fault {service}", "TTL": ttl, "Behavior": "delete", "LockDelay": "0s"}
    response = client.put("/v1/session/create", body | {"Checks": []})
    session = str(response.table("ID")["ID"])
    placed = Fault(delay, abort or 0, percent, _time_of(response) + for_s)
    try:
        _replace(client, service.lower(), session, json.dumps(placed.json()).encode())
    except CommandFailed:
        client.call("PUT", f"/v1/session/destroy/{session}")
        raise
    table.say(describe_fault(service, placed.json()))


def _time_of(response: CommandResponse) -> float:
    """Return the cluster's time: the local clock, unless the response's Date header differs by more than _SKEW_S."""
    own = SystemClock().wall()
    date = response.headers.get("date")
    server_time = parsedate_to_datetime(date).timestamp() if date else own
    return server_time if abs(server_time - own) > _SKEW_S else own


def _replace(client: Client, service: str, session: str, value: bytes) -> None:
    """Store a service's fault, and destroy the session of the previous one."""
    key = FAULTS + service
    (_, faults) = _faults(client)
    operation = {"Verb": "lock", "Key": key, "Value": base64.b64encode(value).decode(), "Session": session}
    client.put("/v1/txn", [{"KV": {"Verb": "delete", "Key": key}}, {"KV": operation}])
    _end_session(client, faults.get(service, {}))


def _end_session(client: Client, entry: dict[str, Any]) -> None:
    """Destroy the session that holds a fault's key, if any."""
    if "Session" in entry:
        client.call("PUT", f"/v1/session/destroy/{entry['Session']}")


def _faults(client: Client) -> tuple[float, dict[str, dict[str, Any]]]:
    """Return the cluster's time, and the KV entries of all faults by service."""
    response = client.call("GET", f"/v1/kv/{FAULTS}", {"recurse": True}, accept=(200, 404))
    rows = response.rows() if response.status == 200 else []
    return _time_of(response), {entry["Key"].removeprefix(FAULTS): entry for entry in rows}


def describe_fault(service: str, shown: dict[str, Any]) -> str:
    effects = []
    if shown["Delay"]:
        effects.append(f"wait {shown['Delay']}")
    if shown["Abort"]:
        effects.append(f"get {shown['Abort']}")
    return f"{shown['Percent']:g}% of requests to {service} {' and '.join(effects)} until {shown['Until']}"


@fault.command(name="list")
@output
@http_address
def list_faults(as_json: bool, http_addr: str | None) -> None:
    """List the active faults and when they expire."""
    now, entries = _faults(client_for(http_addr))
    found = {name: parse_fault(base64.b64decode(entry["Value"] or "")) for name, entry in entries.items()}
    rows: list[dict[str, Any]] = [
        {"Service": name, **fault.json()}
        for name, fault in sorted(found.items())
        if fault is not None and fault.until > now
    ]
    if as_json:
        table.show_json(rows)
        return
    columns = ("Service", "Delay", "Abort", "Percent", "Until")
    table.show(columns, [tuple(row.get(name) or "" for name in columns) for row in rows])


@fault.command()
@click.argument("services", metavar="[SERVICE]...", nargs=-1)
@http_address
def clear(services: tuple[str, ...], http_addr: str | None) -> None:
    """Remove the faults of these services, or all faults if no service is given."""
    client = client_for(http_addr)
    _, found = _faults(client)
    chosen = [service.lower() for service in services] or list(found)
    for service in chosen:
        if service not in found:
            raise client.not_found(f"no fault is set for {service}", "see raftreg fault list")
    for service in chosen:
        client.call("DELETE", f"/v1/kv/{found[service]['Key']}")
        _end_session(client, found[service])
    table.say(f"cleared {', '.join(chosen)}" if chosen else "no faults are set")


def faults_of(client: Client, service: str) -> list[str]:
    """Return the description of the service's active fault, as a list of zero or one."""
    response = client.call("GET", f"/v1/raftreg/explain/{service}", accept=(200, 403, 404))
    fault = response.table().get("Fault") if response.status == 200 else None
    return [describe_fault(service, fault)] if fault else []
