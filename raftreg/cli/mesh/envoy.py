"""`raftreg envoy` prints configurations for Envoy."""

import json
import socket
import ssl
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import click

from raftreg.cli.common import output
from raftreg.cli.common.environment import client_for, find_place, find_token
from raftreg.cli.common.options import CommandGroup, always_json, http_address, tls_files
from raftreg.cli.common.transport import Client, CommandFailed, Unreachable
from raftreg.cli.mesh.intention import not_enforcing_text
from raftreg.cli.mesh.sidecar_ports import is_in_use
from raftreg.client.environment import parse_node
from raftreg.config.dns import DOMAIN
from raftreg.errors import ConfigError, Refused
from raftreg.formats.addresses import Address, HttpsAddress, parse_address, parse_seeds
from raftreg.mesh.names import check_name
from raftreg.model import HTTP_META, HTTPS_META, SERVER_SERVICE
from raftreg.xds import bootstrap as bootstraps
from raftreg.xds.bootstrap import ClientTlsFiles, SidecarIdentity
from raftreg.xds.envoy import Json, is_ip
from raftreg.xds.mutual_tls import LEAF, ROOTS

_ADMIN: Final = Address("127.0.0.1", 9901)
_SYSTEM_CAS: Final = "/etc/ssl/certs/ca-certificates.crt"


@click.group(cls=CommandGroup)
def envoy() -> None:
    """Generate the configuration that connects Envoy or gRPC clients to the cluster."""


def listen_address(context: click.Context, parameter: click.Parameter, text: str | None) -> Address | None:
    """Option callback: parse an Envoy listen address, or a bare port on 127.0.0.1."""
    if text is None:
        return None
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


def xds_addresses(context: click.Context, parameter: click.Parameter, text: str | None) -> list[Address]:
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
    callback=listen_address,
    help="Address on which Envoy accepts requests for services.  [127.0.0.1:9001]",
)
@click.option(
    "--admin",
    metavar="IP:PORT",
    callback=listen_address,
    help="Address of Envoy's admin interface.  [127.0.0.1:9901, or a free port if that is in use]",
)
@click.option(
    "--xds",
    metavar="HOST:PORT,...",
    callback=xds_addresses,
    help="Use xDS over gRPC at these addresses (the nodes' xds setting), which scales to hundreds of "
    "services. Prefix each with https:// if the nodes use TLS.",
)
@click.option(
    "--grpc-client",
    is_flag=True,
    help="Print the bootstrap file for gRPC clients of xds:///NAME instead. Requires --xds. The output "
    "contains this command's token.",
)
@click.option("--service", metavar="NAME", help="Use mutual TLS with the identity of this service.")
@click.option(
    "--inbound",
    metavar="IP:PORT",
    callback=listen_address,
    help="Address on which Envoy accepts callers of --service. Requires --app.",
)
@click.option(
    "--app", type=click.IntRange(1, 65535), metavar="PORT", help="Port of the program on 127.0.0.1."
)
@click.option(
    "--certs", metavar="DIR", help="With --grpc-client and --service, the directory of `raftreg mesh certs`."
)
@always_json
@http_address
def bootstrap(
    listen: Address,
    admin: Address | None,
    xds: list[Address],
    grpc_client: bool,
    http_addr: str | None,
    service: str | None = None,
    inbound: Address | None = None,
    app: int | None = None,
    certs: str | None = None,
) -> None:
    """Print the bootstrap configuration of an Envoy sidecar that routes requests to services by name.

    The configuration lists all nodes of the cluster, so that Envoy can fail over. If --http-addr has several
    addresses, it lists only those.

    \b
      envoy --config-yaml "$(raftreg envoy bootstrap)"
      curl -H 'Host: user' localhost:9001/user?id=1
      export GRPC_XDS_BOOTSTRAP_CONFIG="$(raftreg envoy bootstrap --grpc-client --xds consul.service.consul:8502)"
    """
    _check_identity_options(service, inbound, app, certs, is_grpc=grpc_client)
    if grpc_client:
        if not xds:
            raise click.UsageError("--grpc-client requires --xds HOST:PORT,...")
        if tls_files().get("TLS_SERVER_NAME"):
            raise ConfigError("gRPC clients do not support --tls-server-name: use that name in --xds")
        directory = str(Path(certs or "").expanduser().absolute())
        document = bootstraps.grpc_client(
            socket.gethostname(),
            xds,
            trust=node_tls_files(xds),
            token=find_token()(),
            service=service or "",
            certificates=directory,
        )
        output.show_json(document)
        for warning in _grpc_warnings(xds):
            click.echo(f"warning: {warning}", err=True)
        return
    identity = SidecarIdentity(service, inbound, app or 0) if service else None
    nodes = xds or member_addresses(client_for(http_addr))
    output.show_json(
        sidecar_bootstrap(listen, admin or _default_admin(listen), nodes, identity, by_grpc=bool(xds))
    )
    # Envoy logs the errors of a gRPC stream, but not the body of a REST response.
    if service and not xds:
        try:
            check_identity(client_for(http_addr), service)
        except CommandFailed as failure:
            click.echo(f"warning: Envoy will get no configuration: {failure}", err=True)


def sidecar_bootstrap(
    listen: Address,
    admin: Address | Path,
    nodes: Sequence[Address],
    identity: SidecarIdentity | None,
    *,
    by_grpc: bool,
    secrets: Path | None = None,
) -> Json:
    """Return a sidecar's bootstrap with the token and the TLS files of the current command."""
    if identity is not None and identity.inbound is not None:
        if identity.inbound.port == 0:
            raise ConfigError("--inbound: callers cannot connect to port 0")
        ports = {listen.port, admin.port} if isinstance(admin, Address) else {listen.port}
        covers_loopback = identity.inbound.host in ("127.0.0.1", "0.0.0.0", "::")
        takes_app_port = covers_loopback and identity.inbound.port == identity.app_port
        if takes_app_port or ports & {identity.app_port, identity.inbound.port}:
            raise ConfigError("Envoy's listeners and the program need different ports")
    if identity is not None and not listen.is_loopback:
        click.echo(
            f"warning: anyone who reaches {listen} can call as {identity.service}: use --listen {listen.port}",
            err=True,
        )
    return bootstraps.sidecar(
        f"{socket.gethostname()}-{listen}",
        listen,
        admin,
        nodes,
        trust=node_tls_files(nodes),
        token=_token(),
        by_grpc=by_grpc,
        identity=identity,
        secrets=secrets,
    )


def _default_admin(listen: Address) -> Address:
    """Return the usual address of the admin interface, or port 0 if another sidecar on this host has that."""
    # If `listen` is in use too, this bootstrap is for the next start of the sidecar that is running.
    if not is_in_use(_ADMIN) or is_in_use(listen):
        return _ADMIN
    click.echo(
        f"warning: {_ADMIN} is in use, so Envoy chooses its admin port; set one with --admin", err=True
    )
    return Address(_ADMIN.host, 0)


def check_service_name(service: str) -> None:
    try:
        check_name(service, "--service")
    except Refused as error:
        raise ConfigError(str(error)) from None


def _check_identity_options(
    service: str | None, inbound: Address | None, app: int | None, certs: str | None, *, is_grpc: bool
) -> None:
    if service is not None:
        check_service_name(service)
    elif inbound or app or certs:
        raise click.UsageError("--inbound, --app and --certs require --service NAME")
    if is_grpc and (inbound or app):
        raise click.UsageError("--inbound and --app are for Envoy: a gRPC server opens its own port")
    if (inbound is None) != (app is None):
        raise click.UsageError("--inbound IP:PORT and --app PORT require each other")
    if certs and not is_grpc:
        raise click.UsageError("--certs requires --grpc-client: Envoy gets its certificates from the nodes")
    if is_grpc and service and not certs:
        raise click.UsageError("--grpc-client with --service requires --certs DIR")


def check_identity(client: Client, service: str, *, with_key: bool = True) -> None:
    """Raise CommandFailed if the nodes reject a sidecar of this service. An outage is no rejection."""
    body = {"node": {"metadata": {"service": service}}, "resource_names": [LEAF if with_key else ROOTS]}
    with suppress(Unreachable):
        client.call(
            "POST", "/v3/discovery:secrets", body=json.dumps(body).encode(), accept=(200, 304, 500, 503)
        )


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
    """Yield a line for each gap in mutual TLS, each item that xDS skips, and each update that a client rejected."""
    yield from map(not_enforcing_text, diagnosis.get("NotEnforcing", ()))
    yield from (one["Problem"] for one in diagnosis.get("PlainText", ()))
    yield from (one["Problem"] for one in diagnosis.get("Skipped", ()))
    for one in diagnosis.get("Rejected", ()):
        yield f"client {one['Client']!r} rejected the {one['Type']}: {one['Message']!r}"


def member_addresses(client: Client) -> list[Address]:
    """Return the addresses in --http-addr. If there is only one, add the other members that it knows."""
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


def node_tls_files(nodes: Sequence[Address]) -> ClientTlsFiles | None:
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
