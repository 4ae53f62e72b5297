"""The commands and options of `raftreg consul`."""

import functools
import signal
import sys
from collections.abc import Callable
from contextlib import closing
from typing import TYPE_CHECKING, Any

import click

from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import CommandGroup, http_address
from raftreg.cli.common.output import say, warn
from raftreg.cli.common.transport import CommandFailed
from raftreg.client.environment import ReloadingTls, parse_node, token_source
from raftreg.errors import ConfigError
from raftreg.formats.addresses import HttpsAddress

# The other modules load the nodes' decoders. They are imported late, so that `raftreg --help` stays fast.
if TYPE_CHECKING:
    from raftreg.cli.consul.sides import Consul, Raftreg


@click.group(cls=CommandGroup)
def consul() -> None:
    """Move from Consul without an outage.

    \b
      raftreg consul import --consul-addr 10.0.0.9:8500 --dry-run
      raftreg consul sync --consul-addr 10.0.0.9:8500
    """


def _both_sides(command: Callable[..., None]) -> Callable[..., None]:
    """Add the shared options. The command gets Consul and raftreg as its first arguments."""

    @click.option(
        "--consul-addr",
        required=True,
        metavar="[http[s]://]HOST:PORT",
        help="A Consul server or client agent.",
    )
    @click.option("--consul-token-file", metavar="FILE", help="File with a management token of Consul.")
    @click.option("--consul-ca-file", metavar="FILE", help="PEM file with the CAs to trust for Consul.")
    @click.option(
        "--consul-client-cert", metavar="FILE", help="PEM file with the client certificate for Consul."
    )
    @click.option("--consul-client-key", metavar="FILE", help="PEM file with its private key.")
    @click.option("--dry-run", is_flag=True, help="List the changes, but do not make them.")
    @http_address
    @functools.wraps(command)
    def run(
        *,
        consul_addr: str,
        consul_token_file: str | None,
        consul_ca_file: str | None,
        consul_client_cert: str | None,
        consul_client_key: str | None,
        http_addr: str | None,
        **options: Any,
    ) -> None:
        from raftreg.cli.consul.sides import Consul, Raftreg

        if not consul_addr or "," in consul_addr:
            raise ConfigError("--consul-addr needs one address, as HOST:PORT.")
        if bool(consul_client_cert) != bool(consul_client_key):
            raise ConfigError("Pass --consul-client-cert and --consul-client-key together.")
        address = parse_node(consul_addr)
        files = {"CACERT": consul_ca_file, "CLIENT_CERT": consul_client_cert, "CLIENT_KEY": consul_client_key}
        # Consul's settings ignore the environment, whose variables name raftreg.
        tls = ReloadingTls({}, {name: file for name, file in files.items() if file}, warn, inform=warn)
        if isinstance(address, HttpsAddress):
            tls()  # An unusable file is reported before any write.
        elif any(files.values()):
            raise ConfigError("Certificates need HTTPS. Write https:// before the address in --consul-addr.")
        token = token_source(None, {}, consul_token_file)
        client = client_for(http_addr)
        client.stop_reporting_elections()
        with closing(Consul(address, token, tls)) as source:
            command(source, Raftreg(client), **options)

    return run


@consul.command(name="import")
@_both_sides
def import_records(source: "Consul", target: "Raftreg", dry_run: bool) -> None:
    """Copy ACLs, keys, prepared queries and external instances from Consul.

    Nothing is overwritten or deleted, so another run resumes the import and compares both sides. Exits with 3 if a
    finding needs your attention. The options without "consul", and all environment variables, apply to raftreg.

    \b
      raftreg consul import --consul-addr 10.0.0.9:8500 --consul-token-file consul.token --dry-run
    """
    from raftreg.cli.consul.importer import run_import
    from raftreg.cli.consul.report import ImportReport

    report = ImportReport(target, dry_run=dry_run)
    try:
        run_import(source, report)
    except CommandFailed as error:
        if dry_run or not report.counts["create"]:
            raise
        raise CommandFailed(f"{str(error).removesuffix('.')}. To finish the import, run it again.") from None
    for line in report.lines:
        say(line)
    say(report.summary())
    if report.needs_attention:
        sys.exit(3)


@consul.command()
@_both_sides
@click.option("--remove", is_flag=True, help="Delete the copies on both sides, and exit.")
def sync(source: "Consul", target: "Raftreg", dry_run: bool, remove: bool) -> None:
    """Keep copying instances between Consul and raftreg, in both directions.

    The copies stay when the sync stops. The options without "consul", and all environment variables, apply to raftreg.

    \b
      raftreg consul sync --consul-addr 10.0.0.9:8500 --consul-token-file consul.token
    """
    from raftreg.cli.consul.sides import verify_both
    from raftreg.cli.consul.sync import Sync

    synchronizer = Sync(source, target, dry_run=dry_run)
    if remove:
        synchronizer.remove_copies()
    elif dry_run:
        synchronizer.run_round()
    else:
        # Each write is complete in itself, so the sync can stop anywhere.
        previous = signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        try:
            verify_both(source, target)
            synchronizer.run()
        finally:
            signal.signal(signal.SIGTERM, previous)
