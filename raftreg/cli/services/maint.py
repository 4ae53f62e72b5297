"""`raftreg maint`: maintenance mode, as in `consul maint`."""

import click

from raftreg.cli.common import output as table
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import http_address, output
from raftreg.errors import ConfigError

_CHECK_IDS = ("_node_maintenance", "_service_maintenance:")


@click.command()
@click.option("--enable", is_flag=True, help="Enter maintenance mode.")
@click.option("--disable", is_flag=True, help="Leave maintenance mode.")
@click.option("--service", metavar="ID", help="The service instance.  [the node that receives the request]")
@click.option("--reason", metavar="TEXT", help="With --enable: shown by raftreg explain and the web UI.")
@output
@http_address
def maint(
    enable: bool, disable: bool, service: str | None, reason: str | None, as_json: bool, http_addr: str | None
) -> None:
    """Put an instance or a node into maintenance mode, which removes it from discovery.

    Without --enable or --disable, list everything that is in maintenance mode.

    \b
      raftreg maint --enable --service web-1 --reason "kernel upgrade"
      raftreg maint
      raftreg maint --disable --service web-1
    """
    if enable and disable:
        raise ConfigError("--enable and --disable cannot be used together")
    if reason is not None and not enable:
        raise ConfigError("--reason requires --enable")
    if service == "":
        raise ConfigError("--service is empty: give the ID of an instance")
    client = client_for(http_addr)
    if not (enable or disable):
        checks = [
            check
            for check in client.get("/v1/health/state/critical").rows()
            if check["CheckID"].startswith(_CHECK_IDS) and service in (None, check["ServiceID"])
        ]
        rows = [
            {"Node": one["Node"], "ServiceID": one["ServiceID"], "Reason": one["Notes"]} for one in checks
        ]
        table.show_records(("Node", "ServiceID", "Reason"), rows, as_json=as_json)
        return
    if service is None and len(client.addresses) > 1:
        raise ConfigError("choose an instance with --service ID, or one node with --http-addr HOST:PORT")
    path = "/v1/agent/maintenance" if service is None else f"/v1/agent/service/maintenance/{service}"
    parameters = {"enable": str(enable).lower(), "reason": reason}
    if client.call("PUT", path, parameters, accept=(200, 404)).status == 404:
        raise client.not_found(f'no such instance "{service}"', "raftreg services find NAME lists the IDs")
    target = service or f"the node at {client.address}"
    table.say(f"{'enabled' if enable else 'disabled'} maintenance mode for {target}")
