"""`raftreg checks` prints the health checks of nodes and services."""

import click

from raftreg.cli.common import output as table
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import consistency, http_address, output, wide
from raftreg.cli.services.instances import output_of


@click.command()
@click.option(
    "--state",
    type=click.Choice(["any", "passing", "warning", "critical"]),
    default="any",
    help="Only checks in this state.  [any]",
)
@consistency
@wide
@output
@http_address
def checks(
    state: str, stale: bool, consistent: bool, wide: bool, as_json: bool, http_addr: str | None
) -> None:
    """List health checks with their status and last output.

    \b
      raftreg checks --state critical
    """
    parameters = {"stale": stale, "consistent": consistent}
    found = client_for(http_addr).get(f"/v1/health/state/{state}", parameters).rows()
    if as_json:
        table.show_json(found)
        return
    rows = [
        (check["Status"], check["ServiceID"], check["Node"], check["CheckID"], output_of(check))
        for check in found
    ]
    table.show(("Status", "Service", "Node", "Check", "Output"), rows, cut=True, wide=wide)
