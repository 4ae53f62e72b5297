"""`raftreg intention`: the rules that say which service may call which."""

from collections.abc import Callable
from typing import Any, Final

import click

from raftreg.cli.common import output as table
from raftreg.cli.common.conditional_writes import is_conflict, put_if_unchanged
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import CommandGroup, consistency, http_address, output
from raftreg.cli.common.transport import Client, CommandFailed, CommandResponse
from raftreg.errors import ConfigError, Refused
from raftreg.mesh.names import WILDCARD, check_name

_ATTEMPTS = 50
_PATH: Final = "/v1/connect/intentions"
_MODE_PATH: Final = "/v1/raftreg/mesh/mode"
_MODE_HEADER: Final = "x-raftreg-intention-mode"  # present in audit mode


def not_enforcing_text(service: str) -> str:
    return f"{service} is not enforcing: in audit mode, Envoy allows and logs the calls that intentions deny."


def _valid_name(context: click.Context, parameter: click.Parameter, name: str) -> str:
    try:
        return check_name(name, str(parameter.name), allow_wildcard=True)
    except Refused as refused:
        raise ConfigError(refused.text) from None


def _names(command: Callable[..., Any]) -> Callable[..., Any]:
    for name in ("destination", "source"):
        command = click.argument(name, callback=_valid_name)(command)
    return command


_description = click.option("--description", metavar="TEXT", help="Why the rule exists.  [unchanged]")


@click.group(cls=CommandGroup)
def intention() -> None:
    """Allow or deny calls between services that use mutual TLS.

    The name '*' matches every service. A call that matches no intention is denied.

    \b
      raftreg intention allow web db
      raftreg intention deny '*' db
      raftreg intention check web db
    """


def _set_action(client: Client, names: dict[str, str], action: str) -> CommandResponse:
    """Keep the description. The intentions of a destination share one index, so a conflict is retried."""
    for _ in range(_ATTEMPTS):
        current = client.call("GET", f"{_PATH}/exact", names, accept=(200, 404))
        old = current.table("Description", "ModifyIndex") if current.status == 200 else {}
        body = {"Action": action, "Description": old.get("Description", "")}
        try:
            return put_if_unchanged(client, f"{_PATH}/exact", body, old.get("ModifyIndex", 0), names)
        except CommandFailed as failed:
            if not is_conflict(failed):
                raise
    raise CommandFailed(f"Other requests keep changing the intentions of {names['destination']}. Try again.")


def _store(action: str, source: str, destination: str, description: str | None, address: str | None) -> None:
    client = client_for(address)
    names = {"source": source, "destination": destination}
    if description is None:
        response = _set_action(client, names, action)
    else:
        response = client.put(f"{_PATH}/exact", {"Action": action, "Description": description}, names)
    table.say(f"{action} {source} => {destination}")
    if action == "deny" and _MODE_HEADER in response.headers:
        table.warn(
            f"{not_enforcing_text(destination)} To deny them, run `raftreg intention enforce {destination}`."
        )


@intention.command()
@_names
@_description
@http_address
def allow(source: str, destination: str, description: str | None, http_addr: str | None) -> None:
    """Allow SOURCE to call DESTINATION. This replaces an intention with the same names."""
    _store("allow", source, destination, description, http_addr)


@intention.command()
@_names
@_description
@http_address
def deny(source: str, destination: str, description: str | None, http_addr: str | None) -> None:
    """Deny calls from SOURCE to DESTINATION. This replaces an intention with the same names."""
    _store("deny", source, destination, description, http_addr)


@intention.command()
@_names
@http_address
def delete(source: str, destination: str, http_addr: str | None) -> None:
    """Delete the intention with exactly these names."""
    client = client_for(http_addr)
    response = client.call("DELETE", f"{_PATH}/exact", {"source": source, "destination": destination})
    if response.headers.get("x-raftreg-found") == "false":
        raise client.not_found(f"no such intention: {source} => {destination}")
    table.say(f"deleted {source} => {destination}")


@intention.command()
@click.argument("destination", callback=_valid_name)
@http_address
def audit(destination: str, http_addr: str | None) -> None:
    """Allow and log the calls to DESTINATION that intentions deny.

    Only Envoy sidecars can log such calls. All other servers and proxies still deny them.
    """
    _check_has_mode(destination)
    _set_mode(client_for(http_addr), destination, "audit")
    table.say(not_enforcing_text(destination))


@intention.command()
@click.argument("destination", callback=_valid_name)
@http_address
def enforce(destination: str, http_addr: str | None) -> None:
    """End the audit mode of DESTINATION."""
    _check_has_mode(destination)
    client = client_for(http_addr)
    audited = _audited(client, {})
    _set_mode(client, destination, "enforce")
    table.say(f"{destination} is enforcing its intentions.")
    # After a mistyped name, the intended service stays open.
    if audited and destination.lower() not in map(str.lower, audited):
        table.warn(f"{destination} was not in audit mode. Still in audit mode: {', '.join(audited)}.")


def _check_has_mode(destination: str) -> None:
    if destination == WILDCARD:
        raise ConfigError("The destination '*' has no mode. Name one service.")


def _set_mode(client: Client, destination: str, mode: str) -> None:
    response = client.put(f"{_MODE_PATH}/{destination}", {"Mode": mode}, accept=(200, 404))
    if response.status == 404:
        raise CommandFailed(f"{client.address} is too old for audit mode. Upgrade all nodes first.")


def _audited(client: Client, modes: dict[str, bool]) -> list[str]:
    """Return the destinations in audit mode whose intentions the token may read."""
    entries = client.call("GET", "/v1/config/service-intentions", modes, warns=False).rows()
    return [entry["Name"] for entry in entries if entry.get("Mode") == "audit"]


@intention.command(name="list")
@consistency
@output
@http_address
def list_intentions(as_json: bool, http_addr: str | None, **modes: bool) -> None:
    """List intentions, highest precedence first."""
    client = client_for(http_addr)
    rows = client.get(_PATH, modes).rows()
    if as_json:
        table.show_json(rows)
        return
    fields = ("SourceName", "DestinationName", "Action", "Precedence", "Description")
    table.show(
        [name.removesuffix("Name") for name in fields], [[row[name] for name in fields] for row in rows]
    )
    for destination in _audited(client, modes):
        table.warn(not_enforcing_text(destination))


@intention.command()
@_names
@consistency
@output
@http_address
def check(source: str, destination: str, as_json: bool, http_addr: str | None, **modes: bool) -> None:
    """Print whether SOURCE may call DESTINATION, and the deciding rule. Exit with 1 if it may not."""
    response = client_for(http_addr).get(
        f"{_PATH}/check", {"source": source, "destination": destination, **modes}
    )
    is_allowed = response.table("Allowed")["Allowed"]
    reason = response.headers.get("x-raftreg-reason", "The token may not read the deciding intention")
    is_enforcing = _MODE_HEADER not in response.headers
    if as_json:
        table.show_json({"Allowed": is_allowed, "Reason": reason, "Enforcing": is_enforcing})
    else:
        table.say(f"{'Allowed' if is_allowed else 'Denied'}. {reason}.")
        if not is_enforcing:
            table.say(not_enforcing_text(destination))
    click.get_current_context().exit(0 if is_allowed else 1)
