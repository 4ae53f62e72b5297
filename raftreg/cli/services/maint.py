"""`raftreg maint`: maintenance mode, as in `consul maint`."""

from contextlib import suppress

import click

from raftreg.cli.common import output as table
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import http_address, output
from raftreg.cli.common.transport import Client, CommandFailed, CommandResponse
from raftreg.client.environment import parse_node
from raftreg.errors import ConfigError, RaftregError
from raftreg.formats.addresses import HttpsAddress

_THIS_HOST = "this host"  # --host without a value
_CHECK_IDS = ("_node_maintenance", "_service_maintenance:")


@click.command()
@click.option("--enable", is_flag=True, help="Enter maintenance mode.")
@click.option("--disable", is_flag=True, help="Leave maintenance mode.")
@click.option("--service", metavar="ID", help="The service instance.")
@click.option(
    "--host",
    metavar="[ADDRESS]",
    is_flag=False,
    flag_value=_THIS_HOST,
    help="All instances of a host.  [this host]",
)
@click.option("--node", metavar="NAME", help="All instances that were registered through a node.")
@click.option("--reason", metavar="TEXT", help="With --enable: shown by raftreg explain and the web UI.")
@output
@http_address
def maint(
    enable: bool,
    disable: bool,
    service: str | None,
    reason: str | None,
    as_json: bool,
    http_addr: str | None,
    host: str | None = None,
    node: str | None = None,
) -> None:
    """Put an instance, a host or a node into maintenance mode, which removes it from discovery.

    The default is the node that receives the request, or this host if that node has agent-scope = host.
    Without --enable or --disable, list everything that is in maintenance mode.

    \b
      raftreg maint --enable --service web-1 --reason "kernel upgrade"
      raftreg maint --enable --host 10.0.0.7
      raftreg maint
      raftreg maint --disable --service web-1
    """
    if enable and disable:
        raise ConfigError("--enable and --disable cannot be used together")
    if reason is not None and not enable:
        raise ConfigError("--reason requires --enable")
    if service == "":
        raise ConfigError("--service is empty: give the ID of an instance")
    if "" in (host, node):
        raise ConfigError(f"{'--host' if host == '' else '--node'} is empty: give a value")
    if sum(target is not None for target in (service, host, node)) > 1:
        raise ConfigError("give only one of --service, --host and --node")
    client = client_for(http_addr)
    parameters = {"enable": str(enable).lower(), "reason": reason}
    if not (enable or disable):
        _list(client, service, host, node, as_json=as_json)
    elif service is not None:
        path = f"/v1/agent/service/maintenance/{service}"
        if client.call("PUT", path, parameters, accept=(200, 404)).status == 404:
            raise client.not_found(
                f'no such instance "{service}"', "raftreg services find NAME lists the IDs"
            )
        table.say(f"{'enabled' if enable else 'disabled'} maintenance mode for {service}")
    elif host is not None:
        parameters["host"] = None if host == _THIS_HOST else host
        response = client.call("PUT", "/v1/raftreg/maintenance", parameters, accept=(200, 404))
        if response.status == 404:
            raise CommandFailed(
                "This node does not support --host. Upgrade the cluster, or use --service ID."
            )
        _report(response, host, enable=enable)
    else:
        if node is not None:
            client = _client_of_node(client, node)
        elif len(client.addresses) > 1:
            raise ConfigError(
                "choose an instance with --service ID, a host with --host, or a node with --node NAME"
            )
        response = client.call(
            "PUT", "/v1/agent/maintenance", parameters | {"node": node, "sender": "operator"}
        )
        _report(response, f"node {node}" if node else f"the node at {client.address}", enable=enable)


def _list(client: Client, service: str | None, host: str | None, node: str | None, *, as_json: bool) -> None:
    rows = []
    for check in client.get("/v1/health/state/critical").rows():
        if not check["CheckID"].startswith(_CHECK_IDS):
            continue
        row = {"Node": check["Node"], "ServiceID": check["ServiceID"], "Reason": check["Notes"]}
        if "Host" in check:
            # The member that stores a host's maintenance is not in maintenance itself.
            row |= {"Node": "", "Host": check["Host"]}
        is_on_host = host is None or ("Host" in row and host in (_THIS_HOST, row["Host"]))
        if is_on_host and service in (None, row["ServiceID"]) and node in (None, row["Node"]):
            rows.append(row)
    columns = ["Node", "ServiceID", "Reason"]
    if any("Host" in row for row in rows):
        columns.insert(1, "Host")
        rows = [{"Host": ""} | row for row in rows]
    table.show_records(columns, rows, as_json=as_json)


def _client_of_node(client: Client, name: str) -> Client:
    """Return a client for one member, preferably at an address that the user gave."""
    status = client.get("/v1/raftreg/status").table()
    peers = {peer["Name"].lower(): peer for peer in status["Peers"]}
    if name.lower() not in peers:
        raise client.not_found(f'no such node "{name}"', "raftreg members lists the names")
    addresses = list(client.addresses)
    is_https = isinstance(client.address, HttpsAddress)  # never send the token over plain HTTP then
    if advertised := peers[name.lower()].get("HTTPS" if is_https else "HTTP"):
        addresses.append(parse_node(advertised, is_https=is_https))
    for address in addresses:
        candidate = client.beside(address)
        with suppress(RaftregError):  # Another node may be down.
            if candidate.get("/v1/raftreg/status").table()["Node"].lower() == name.lower():
                return candidate
    raise CommandFailed(f"Node {name} does not respond. Start it, or pass its address with --http-addr.")


def _report(response: CommandResponse, target: str, *, enable: bool) -> None:
    """Print what a request has applied to. Older nodes send no counts."""
    headers = response.headers
    host = headers.get("x-raftreg-host")
    table.say(
        f"{'enabled' if enable else 'disabled'} maintenance mode for {f'host {host}' if host else target}"
    )
    instances = headers.get("x-raftreg-instances")
    if host and instances == "0":
        table.say(
            f"There are no instances at {host}. To see their addresses, run `raftreg services find NAME`."
        )
    elif enable and instances is not None:
        table.say(
            f"drained {_counted(instances, 'instance')} on {_counted(headers['x-raftreg-hosts'], 'host')}"
        )
    if "x-raftreg-hint" in headers:
        table.say(f"hint: {headers['x-raftreg-hint']}")


def _counted(number: str, noun: str) -> str:
    return f"{number} {noun}" if number == "1" else f"{number} {noun}s"
