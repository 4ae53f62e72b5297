"""`raftreg tls` makes certificates for HTTPS, with the options and file names of `consul tls`."""

import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from raftreg.cli.client import CommandFailed
from raftreg.cli.groups import CommandGroup
from raftreg.clock import SystemClock
from raftreg.config import cluster_keys_of
from raftreg.errors import ConfigError

if TYPE_CHECKING:
    from raftreg.tls.derived import Pair

_DOMAIN: Final = "consul"
_GO_FLAG: Final = re.compile(r"-[a-z][a-z-]+(=.*)?", re.DOTALL)
_days = click.IntRange(1, 36500)


class _GoCommand(click.Command):
    """A command whose options may begin with one hyphen, as those of `consul`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        return super().parse_args(ctx, [f"-{arg}" if _GO_FLAG.fullmatch(arg) else arg for arg in args])


@click.group(cls=CommandGroup)
def tls() -> None:
    """Make certificates for HTTPS.

    \b
    A node with a cluster key needs none. Its clients need the CA:
      raftreg tls ca show --cluster-key-file cluster.key > ca.pem
    """


@tls.group(cls=CommandGroup)
def ca() -> None:
    """Make or print the CA that clients trust."""


@tls.group(cls=CommandGroup)
def cert() -> None:
    """Make certificates for nodes and clients."""


@ca.command(cls=_GoCommand)
@click.option("--config", metavar="FILE", type=click.Path(path_type=Path), help="TOML file of a node.")
@click.option("--cluster-key-file", metavar="FILE", help="File with the cluster key.")
def show(config: Path | None, cluster_key_file: str | None) -> None:
    """Print the CA of the certificates that nodes make from their cluster key. It never expires, and is no secret.

    There is one for each key in the file, so that clients know the next one before the nodes use it.

    \b
      raftreg tls ca show --cluster-key-file cluster.key > ca.pem
      curl --cacert ca.pem https://10.0.0.1:8501/v1/status/leader
    """
    keys = cluster_keys_of({"cluster-key-file": cluster_key_file}, os.environ, config)
    if not keys:
        raise ConfigError("there is no cluster key: give --cluster-key-file FILE, as to the nodes")
    # The package `cryptography` takes 0.2 s to import, which help texts should not wait for.
    from raftreg.tls.derived import CLIENTS, derived_ca

    for key in keys:
        click.echo(derived_ca(key, CLIENTS).certificate_pem, nl=False)


@ca.command("create", cls=_GoCommand)
@click.option("--days", type=_days, default=1825, help="How long it is valid.  [1825]")
@click.option(
    "--common-name", metavar="NAME", default="raftreg Agent CA", help="Its name.  [raftreg Agent CA]"
)
@click.option("--domain", metavar="DOMAIN", default=_DOMAIN, help="Domain of the nodes.  [consul]")
@click.option("--name-constraint", is_flag=True, help="Let it sign for the domain and localhost only.")
@click.option("--additional-name-constraint", metavar="DOMAIN", multiple=True, help="And for this one.")
def create_ca(
    days: int,
    common_name: str,
    domain: str,
    name_constraint: bool,
    additional_name_constraint: tuple[str, ...],
) -> None:
    """Make a CA: raftreg-agent-ca.pem and raftreg-agent-ca-key.pem in this folder.

    Keep the key secret: with it, others can make certificates that your clients trust.
    """
    from raftreg.tls.authority import new_authority

    below = (
        (domain, "localhost", *additional_name_constraint) if name_constraint else additional_name_constraint
    )
    made = new_authority(common_name, now=SystemClock().wall(), days=days, only_below=below)
    _write(made, f"{_prefix(domain)}-agent-ca")


@cert.command("create", cls=_GoCommand)
@click.option("--server", "kind", flag_value="server", help="For a node.")
@click.option("--client", "kind", flag_value="client", help="For a program that asks nodes.")
@click.option("--cli", "kind", flag_value="cli", help="For commands.")
@click.option(
    "--ca", "ca_file", metavar="FILE", type=click.Path(path_type=Path), help="The CA that signs it."
)
@click.option("--key", "key_file", metavar="FILE", type=click.Path(path_type=Path), help="The key of the CA.")
@click.option("--days", type=_days, default=365, help="How long it is valid.  [365]")
@click.option("--dc", metavar="NAME", default="dc1", help="Name of the datacenter.  [dc1]")
@click.option("--domain", metavar="DOMAIN", default=_DOMAIN, help="Domain of the nodes.  [consul]")
@click.option("--node", metavar="NAME", help="Name of the node, for its certificate alone.")
@click.option("--additional-dnsname", metavar="NAME", multiple=True, help="A further host name.")
@click.option("--additional-ipaddress", metavar="ADDRESS", multiple=True, help="A further IP address.")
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
    """Make a certificate and its key, signed by the CA in this folder.

    \b
      raftreg tls ca create
      raftreg tls cert create --server --additional-ipaddress 10.0.0.1
      raftreg agent ... --https 10.0.0.1:8501 \\
          --tls-cert-file dc1-server-raftreg-0.pem --tls-key-file dc1-server-raftreg-0-key.pem
    """
    if kind is None:
        raise click.UsageError("say what it is for: --server, --client or --cli")
    if node and kind != "server":
        raise click.UsageError("--node is for the certificate of a node: give --server too")
    from raftreg.tls.authority import read_authority
    from raftreg.tls.derived import issued

    ca_file = ca_file or _existing(Path(), domain, "agent-ca.pem")
    key_file = key_file or _existing(ca_file.parent, domain, "agent-ca-key.pem", like=ca_file.name)
    for file in (ca_file, key_file):
        if not file.exists():
            raise CommandFailed(
                f"{file} does not exist: raftreg tls ca create makes a CA, --ca and --key name one"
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
    """Return the word for the domain in the names of files."""
    return "raftreg" if domain == _DOMAIN else domain


def _existing(folder: Path, domain: str, suffix: str, like: str = "") -> Path:
    """Return the default file of a CA, which `raftreg tls` or `consul tls` may have created."""
    ours, consuls = folder / f"{_prefix(domain)}-{suffix}", folder / f"{domain}-{suffix}"
    is_consuls = like == f"{domain}-agent-ca.pem" or not ours.exists()
    return consuls if is_consuls and consuls.exists() else ours


def _write(made: "Pair", name: str) -> None:
    """Write both files, or none. Raises CommandFailed if one exists already."""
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
                f"{error.filename} exists already: move it away, or work in another folder"
            ) from None
        raise CommandFailed(f"{error.filename or name} cannot be written: {error.strerror}") from None
    for file in reversed(written):
        click.echo(f"==> Saved {file}")
