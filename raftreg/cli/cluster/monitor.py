"""`raftreg monitor` follows the log of a node."""

import click

from raftreg.cli.common import output
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import http_address


@click.command()
@click.option(
    "--log-level",
    type=click.Choice(["debug", "info", "warning", "warn", "error"], case_sensitive=False),
    default="info",
    help="Minimum level to show.  [info]",
)
@click.option("--json", "is_json", is_flag=True, help="Print one JSON object per line.")
@http_address
def monitor(log_level: str, is_json: bool, http_addr: str | None) -> None:
    """Stream a node's log messages until Ctrl-C.

    \b
      raftreg monitor --log-level debug --http-addr 10.0.0.2:8500
    """
    lines = client_for(http_addr).lines("/v1/agent/monitor", {"loglevel": log_level, "logjson": is_json})
    try:
        for line in lines:
            output.show_bytes(line.removesuffix(b"\n"))
    except KeyboardInterrupt:
        return
