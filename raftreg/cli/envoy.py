"""`raftreg envoy` prints configurations for Envoy."""

import socket
import ssl
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import click

from raftreg.cli import output
from raftreg.cli.environment import client_for, find_place, find_token
from raftreg.cli.options import CommandGroup, always_json, http_address, tls_files
from raftreg.client.environment import parse_node
from raftreg.config.dns import DOMAIN
from raftreg.errors import ConfigError
from raftreg.formats.addresses import Address, HttpsAddress, parse_address, parse_seeds
from raftreg.model import HTTP_META, HTTPS_META, SERVER_SERVICE
from raftreg.xds import bootstrap as bootstraps
from raftreg.xds.bootstrap import ClientTlsFiles
from raftreg.xds.envoy import is_ip

_SYSTEM_CAS: Final = "/etc/ssl/certs/ca-certificates.crt"


@click.group(cls=CommandGroup)
def envoy() -> None:
    """Generate the configuration that connects Envoy or gRPC clients to the cluster."""


def _own_address(context: click.Context, parameter: click.Parameter, text: str) -> Address:
    """Option callback: parse an Envoy listen address, or a bare port on 127.0.0.1."""
    try:
        address = parse_address(f"127.0.0.1:{text}" if text.isdigit() else text)
    except ValueError as error:
        raise click.BadParameter(str(error), context, parameter) from None
    if address.host == "localhost":
        address = Address("127.0.0.1", address.port)
    if not is_ip(address.host):
        raise click.BadParameter(
            f'expected an IP address to listen on, got "{address.host}"', context, parameter
        )
    return address


def _nodes_of(context: click.Context, parameter: click.Parameter, text: str | None) -> list[Address]:
    """Option callback: parse a comma-separated list of xDS addresses."""
    try:
        return [_xds_address(part.strip()) for part in text.split(",")] if text else []
    except ValueError as error:
        raise click.BadParameter(str(error), context, parameter) from None


def _xds_address(text: str) -> Address:
    scheme, _, rest = text.rpartition("://")
    if scheme not in ("", "http", "https"):
        raise ValueError(f'expected HOST:PORT or https://HOST:PORT, got "{text}"')
    (address,) = parse_seeds(rest)
    return HttpsAddress(*address) if scheme == "https" else address


@envoy.command()
@click.option(
    "--listen",
    default="127.0.0.1:9001",
    metavar="IP:PORT",
    callback=_own_address,
    help="Address on which Envoy accepts requests for services.  [127.0.0.1:9001]",
)
@click.option(
    "--admin",
    default="127.0.0.1:9901",
    metavar="IP:PORT",
    callback=_own_address,
    help="Address of Envoy's admin interface.  [127.0.0.1:9901]",
)
@click.option(
    "--xds",
    metavar="HOST:PORT,...",
    callback=_nodes_of,
    help="Use xDS over gRPC at these addresses (the nodes' xds setting), which scales to hundreds of "
    "services. Prefix each with https:// if the nodes use TLS.",
)
@click.option(
    "--grpc-client",
    is_flag=True,
    help="Print the bootstrap file for gRPC clients of xds:///NAME instead. Requires --xds. The output "
    "contains this command's token.",
)
@always_json
@http_address
def bootstrap(
    listen: Address, admin: Address, xds: list[Address], grpc_client: bool, http_addr: str | None
) -> None:
    """Print the bootstrap configuration of an Envoy sidecar that routes requests to services by name.

    The configuration lists all nodes of the cluster, so that Envoy can fail over. If --http-addr has several
    addresses, it lists only those.

    \b
      envoy --config-yaml "$(raftreg envoy bootstrap)"
      curl -H 'Host: user' localhost:9001/user?id=1
      export GRPC_XDS_BOOTSTRAP_CONFIG="$(raftreg envoy bootstrap --grpc-client --xds consul.service.consul:8502)"
    """
    host = socket.gethostname()
    if grpc_client:
        if not xds:
            raise click.UsageError("--grpc-client requires --xds HOST:PORT,...")
        if tls_files().get("TLS_SERVER_NAME"):
            raise ConfigError("gRPC clients do not support --tls-server-name: use that name in --xds")
        output.show_json(bootstraps.grpc_client(host, xds, trust=_tls_files(xds), token=find_token()()))
        for warning in _grpc_warnings(xds):
            click.echo(f"warning: {warning}", err=True)
        return
    nodes = xds or _nodes(http_addr)
    name = f"{host}-{listen}"
    trust, token = _tls_files(nodes), _token()
    document = bootstraps.sidecar(name, listen, admin, nodes, trust=trust, token=token, by_grpc=bool(xds))
    output.show_json(document)


def _grpc_warnings(nodes: list[Address]) -> Iterator[str]:
    """Yield warnings about parts of the bootstrap file that some languages' gRPC clients ignore."""
    if len(nodes) > 1 or is_ip(nodes[0].host):
        is_https = isinstance(nodes[0], HttpsAddress)
        named = f"{'https://' if is_https else ''}{SERVER_SERVICE}.service.{DOMAIN}:{nodes[0].port}"
        yield (
            f"Go and Java clients stay with {nodes[0].host}:{nodes[0].port} while it is down, and get no updates. "
            f"To fail over, name one host that resolves to all nodes, such as --xds {named} with raftreg's DNS."
        )
    if isinstance(nodes[0], HttpsAddress):
        yield (
            "Java clients ignore the TLS files in this bootstrap. Add the CA to the JVM's trust store "
            "(-Djavax.net.ssl.trustStore)."
        )


def xds_lines(diagnosis: Mapping[str, Any]) -> Iterator[str]:
    """Yield a line for each item that xDS skips, and for each update that a client has rejected."""
    yield from (one["Problem"] for one in diagnosis.get("Skipped", ()))
    for one in diagnosis.get("Rejected", ()):
        yield f"client {one['Client']!r} rejected the {one['Type']}: {one['Message']!r}"


def _nodes(http_addr: str | None) -> list[Address]:
    """Return the addresses in --http-addr. If there is only one, add the other members that it knows."""
    client = client_for(http_addr)
    named = client.addresses
    if len(named) > 1:
        return list(named)
    is_https = isinstance(named[0], HttpsAddress)
    found = dict.fromkeys(named)
    for row in client.get(f"/v1/health/service/{SERVER_SERVICE}").rows():
        address = (row["Service"]["Meta"] or {}).get(HTTPS_META if is_https else HTTP_META, "")
        if address and (is_https or "://" not in address):
            found[parse_node(address, is_https=is_https)] = None
    return list(found)


def _token() -> dict[str, object] | None:
    """Return an Envoy DataSource for the command's token, so that the secret is not in the configuration."""
    file, variable = find_place()
    if file:
        return {"filename": str(Path(file).expanduser().absolute())}
    return {"environment_variable": variable} if variable else None


def _tls_files(nodes: list[Address]) -> ClientTlsFiles | None:
    """Return Envoy's TLS settings for these nodes, or None for plain HTTP."""
    encrypted = [isinstance(node, HttpsAddress) for node in nodes]
    if not any(encrypted):
        return None
    if not all(encrypted):
        raise ConfigError("Envoy cannot mix HTTP and HTTPS nodes: use https:// for all of them or for none")
    files = tls_files()
    if files.get("CAPATH"):
        raise ConfigError("Envoy cannot read a directory of CAs: use --ca-file")
    name = files.get("TLS_SERVER_NAME")
    return ClientTlsFiles(
        files.get("CACERT") or ssl.get_default_verify_paths().cafile or _SYSTEM_CAS,
        [name] if name else list(dict.fromkeys(node.host for node in nodes)),
        files.get("CLIENT_CERT"),
        files.get("CLIENT_KEY"),
    )
