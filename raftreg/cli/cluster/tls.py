"""`raftreg tls`: creates certificates for HTTPS, with the options and file names of `consul tls`."""

import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from raftreg.cli.common.options import CommandGroup, json_flag
from raftreg.cli.common.output import show_json
from raftreg.cli.common.transport import CommandFailed
from raftreg.clock import SystemClock
from raftreg.config import cluster_keys_of
from raftreg.errors import ConfigError

if TYPE_CHECKING:
    from raftreg.tls.derived_ca import Pair

_DOMAIN: Final = "consul"
_GO_FLAG: Final = re.compile(r"-[a-z][a-z-]+(=.*)?", re.DOTALL)
_days = click.IntRange(1, 36500)


class _GoCommand(click.Command):
    """A command that also accepts Go-style options with a single hyphen, like `consul`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        return super().parse_args(ctx, [f"-{arg}" if _GO_FLAG.fullmatch(arg) else arg for arg in args])


@click.group(cls=CommandGroup)
def tls() -> None:
    """Create certificates for HTTPS and mutual TLS.

    A node with a cluster key generates its own certificate. Its clients only need the CA:

    \b
      raftreg tls ca show --cluster-key-file cluster.key > ca.pem
    """


@tls.group(cls=CommandGroup)
def ca() -> None:
    """Create or print the certificate authority (CA) that clients trust."""


@tls.group(cls=CommandGroup)
def cert() -> None:
    """Create certificates for nodes and clients."""


@ca.command(cls=_GoCommand)
@click.option(
    "--config", metavar="FILE", type=click.Path(path_type=Path), help="A node's TOML configuration file."
)
@click.option("--cluster-key-file", metavar="FILE", help="File with the cluster key.")
@json_flag
def show(config: Path | None, cluster_key_file: str | None, as_json: bool = False) -> None:
    """Print the CA certificate that nodes derive from their cluster key. It is public and never expires.

    One certificate is printed for each key in the file, so that clients can trust a new key before a key rotation.

    \b
      raftreg tls ca show --cluster-key-file cluster.key > ca.pem
      curl --cacert ca.pem https://10.0.0.1:8501/v1/status/leader
    """
    keys = cluster_keys_of({"cluster-key-file": cluster_key_file}, os.environ, config)
    if not keys:
        raise ConfigError("no cluster key is configured: give the nodes' key with --cluster-key-file FILE")
    # Imported late: `cryptography` takes 0.2 s to load, which would slow down --help.
    from raftreg.tls.derived_ca import CLIENTS, derived_ca

    certificates = [derived_ca(key, CLIENTS).certificate_pem for key in keys]
    if as_json:
        show_json({"Certificates": certificates})
    else:
        click.echo("".join(certificates), nl=False)


@ca.command("create", cls=_GoCommand)
@click.option("--days", type=_days, default=1825, help="Validity in days.  [1825]")
@click.option(
    "--common-name",
    metavar="NAME",
    default="raftreg Agent CA",
    help="Common name of the CA.  [raftreg Agent CA]",
)
@click.option("--domain", metavar="DOMAIN", default=_DOMAIN, help="Domain of the nodes.  [consul]")
@click.option("--name-constraint", is_flag=True, help="Restrict the CA to the domain and localhost.")
@click.option(
    "--additional-name-constraint",
    metavar="DOMAIN",
    multiple=True,
    help="Also allow this domain. Repeatable.",
)
def create_ca(
    days: int,
    common_name: str,
    domain: str,
    name_constraint: bool,
    additional_name_constraint: tuple[str, ...],
) -> None:
    """Create a CA in the current directory: raftreg-agent-ca.pem and raftreg-agent-ca-key.pem.

    Keep the key secret. Anyone who has it can issue certificates that your clients trust.
    """
    from raftreg.tls.files import new_authority

    name_constraints = (
        (domain, "localhost", *additional_name_constraint) if name_constraint else additional_name_constraint
    )
    made = new_authority(common_name, now=SystemClock().wall(), days=days, only_below=name_constraints)
    _write(made, f"{_prefix(domain)}-agent-ca")


@cert.command("create", cls=_GoCommand)
@click.option("--server", "kind", flag_value="server", help="Create a server certificate for a node.")
@click.option("--client", "kind", flag_value="client", help="Create a client certificate for an application.")
@click.option("--cli", "kind", flag_value="cli", help="Create a client certificate for the command line.")
@click.option(
    "--ca", "ca_file", metavar="FILE", type=click.Path(path_type=Path), help="Certificate of the signing CA."
)
@click.option(
    "--key",
    "key_file",
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="Private key of the signing CA.",
)
@click.option("--days", type=_days, default=365, help="Validity in days.  [365]")
@click.option("--dc", metavar="NAME", default="dc1", help="Name of the datacenter.  [dc1]")
@click.option("--domain", metavar="DOMAIN", default=_DOMAIN, help="Domain of the nodes.  [consul]")
@click.option("--node", metavar="NAME", help="With --server: add this node's name to the certificate.")
@click.option("--additional-dnsname", metavar="NAME", multiple=True, help="Additional host name. Repeatable.")
@click.option(
    "--additional-ipaddress", metavar="ADDRESS", multiple=True, help="Additional IP address. Repeatable."
)
def create_certificate(
    kind: str | None,
    ca_file: Path | None,
    key_file: Path | None,
    days: int,
    dc: str,
    domain: str,
    node: str | None,
    additional_dnsname: tuple[str, ...],
    additional_ipaddress: tuple[str, ...],
) -> None:
    """Create a certificate and its key, signed by the CA in the current directory.

    \b
      raftreg tls ca create
      raftreg tls cert create --server --additional-ipaddress 10.0.0.1
      raftreg agent ... --https 10.0.0.1:8501 \\
          --tls-cert-file dc1-server-raftreg-0.pem --tls-key-file dc1-server-raftreg-0-key.pem
    """
    if kind is None:
        raise click.UsageError("choose the type of certificate: --server, --client or --cli")
    if node and kind != "server":
        raise click.UsageError("--node requires --server")
    from raftreg.tls.derived_ca import issued
    from raftreg.tls.files import read_authority

    ca_file = ca_file or _default_ca_file(Path(), domain, "agent-ca.pem")
    key_file = key_file or _default_ca_file(ca_file.parent, domain, "agent-ca-key.pem", like=ca_file.name)
    for file in (ca_file, key_file):
        if not file.exists():
            raise CommandFailed(
                f"{file} does not exist. Pass `--ca` and `--key`, or create a CA with `raftreg tls ca create`."
            )
    authority = read_authority(ca_file, key_file)
    own = f"{kind}.{dc}.{domain}"
    names = [*([f"{node}.{own}"] if node else []), own, "localhost", *additional_dnsname]
    addresses = [*([] if kind == "cli" else ["127.0.0.1"]), *additional_ipaddress]
    made = issued(authority, [*names, *addresses], now=SystemClock().wall(), days=days, common_name=names[0])
    number = 0
    while Path(f"{dc}-{kind}-{_prefix(domain)}-{number}.pem").exists():
        number += 1
    _write(made, f"{dc}-{kind}-{_prefix(domain)}-{number}")
    if kind == "server":
        click.echo(f"==> Valid for {', '.join([*names, *addresses])}")


def _prefix(domain: str) -> str:
    """Return the file name prefix for a domain."""
    return "raftreg" if domain == _DOMAIN else domain


def _default_ca_file(folder: Path, domain: str, suffix: str, like: str = "") -> Path:
    """Return the default file of a CA, which `raftreg tls` or `consul tls` may have created."""
    own_file = folder / f"{_prefix(domain)}-{suffix}"
    consul_file = folder / f"{domain}-{suffix}"
    use_consul_file = like == f"{domain}-agent-ca.pem" or not own_file.exists()
    return consul_file if use_consul_file and consul_file.exists() else own_file


def _write(made: "Pair", name: str) -> None:
    """Write the key and certificate files, both or neither. Raises CommandFailed if one already exists."""
    files = ((f"{name}-key.pem", made.key_pem, 0o600), (f"{name}.pem", made.certificate_pem, 0o644))
    written: list[str] = []
    try:
        for file, text, mode in files:
            descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
            written.append(file)
            with os.fdopen(descriptor, "w", encoding="ascii") as stream:
                stream.write(text)
    except OSError as error:
        for file in written:
            os.unlink(file)
        if isinstance(error, FileExistsError):
            raise CommandFailed(
                f"{error.filename} already exists: move it away, or use another directory"
            ) from None
        raise CommandFailed(f"{error.filename or name} cannot be written: {error.strerror}") from None
    for file in reversed(written):
        click.echo(f"==> Saved {file}")
