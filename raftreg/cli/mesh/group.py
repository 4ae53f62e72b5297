"""`raftreg mesh`: the certificate authority for mutual TLS between services."""

import os
import threading
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

import click

from raftreg.cli.common import output as table
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import http_address, output
from raftreg.cli.common.outages import CommandWatchState
from raftreg.cli.common.transport import Client, CommandFailed, Timeouts
from raftreg.cli.mesh.certificate_directory import CertificateDirectory
from raftreg.cli.supervisor.child import DeadlinePassed, run_handler
from raftreg.cli.supervisor.signals import reap_orphans_as_pid_1
from raftreg.errors import ConfigError, Refused
from raftreg.mesh.names import DISABLED, check_name

_CONFIGURATION: Final = "/v1/connect/ca/configuration"
_ROOTS: Final = "/v1/connect/ca/roots"
# A silent node must be replaced before even the shortest-lived leaf expires.
_WAIT: Final = "5s"
_TIMEOUTS: Final = Timeouts(answer_s=10.0, tells=False)
_PAUSE_S: Final = 1.0
_EXEC_TIMEOUT_S: Final = 30.0


@click.group()
def mesh() -> None:
    """Issue certificates for mutual TLS between services."""


@mesh.command()
@click.option(
    "--leaf-ttl", metavar="DURATION", help="Lifetime of services' certificates, 30s to 720h.  [24h]"
)
@http_address
def enable(leaf_ttl: str | None, http_addr: str | None) -> None:
    """Create the certificate authority. If it exists, only --leaf-ttl has an effect."""
    if leaf_ttl == "":
        raise ConfigError("--leaf-ttl is empty: give a duration such as 24h")
    client = client_for(http_addr)
    client.put(_CONFIGURATION, {"Provider": "consul", "Config": {"LeafCertTTL": leaf_ttl}})
    response = client.get(_ROOTS)
    table.say(f"mutual TLS is enabled, with the trust domain {response.table('TrustDomain')['TrustDomain']}")
    if response.headers.get("x-consul-default-acl-policy") != "deny":
        table.warn("Without default-deny ACLs, any client can get any certificate. See docs/acl.md.")


@mesh.command()
@click.option("--revoke", is_flag=True, help="Stop trusting the old roots at once. Calls may fail.")
@http_address
def rotate(revoke: bool, http_addr: str | None) -> None:
    """Replace the root. The old one stays trusted until its certificates have expired."""
    response = client_for(http_addr).call("POST", "/v1/raftreg/mesh/rotate", {"revoke": revoke})
    table.say(f"the new root is {response.table('ActiveRootID')['ActiveRootID']}")
    if revoke:
        table.warn("The old roots are revoked. Calls may fail until every service has its new certificate.")


@mesh.command()
@output
@http_address
def status(as_json: bool, http_addr: str | None) -> None:
    """Show the trust domain, the lifetime of certificates, and the roots."""
    client = client_for(http_addr)
    document: dict[str, Any] = {"Enabled": False}
    try:
        document = {"Enabled": True} | client.get(_ROOTS).table("TrustDomain", "Roots")
    except CommandFailed as failed:
        if DISABLED not in str(failed):
            raise
    else:
        configuration = client.call("GET", _CONFIGURATION, accept=(200, 403))
        is_visible = configuration.status == 200
        document["LeafCertTTL"] = (
            configuration.table("Config")["Config"]["LeafCertTTL"] if is_visible else None
        )
    if as_json:
        table.show_json(document)
    elif not document["Enabled"]:
        table.say("Mutual TLS is disabled. To enable it, run `raftreg mesh enable`.")
    else:
        table.say(f"Trust domain: {document['TrustDomain']}")
        table.say(f"Leaf lifetime: {document['LeafCertTTL'] or 'hidden without operator:write'}")
        rows = [
            (root["ID"], "active" if root["Active"] else "old", root.get("TrustedUntil", root["NotAfter"]))
            for root in document["Roots"]
        ]
        table.show(("Root", "State", "Until"), rows)


@mesh.command()
@click.argument("name")
@click.option("--dir", "directory", required=True, metavar="DIR", help="Directory for the three files.")
@click.option("--exec", "command", metavar="COMMAND", help="Shell command to run after each change.")
@click.option("--once", is_flag=True, help="Write the files and exit.")
@http_address
def certs(name: str, directory: str, command: str | None, once: bool, http_addr: str | None) -> None:
    """Write and renew the certificate of a service.

    Updates cert.pem, key.pem and ca.pem of the service NAME until Ctrl-C.

    The three files are symbolic links, which change together. A COMMAND that fails, or runs for more than 30 s, is
    tried again.

    \b
      raftreg mesh certs web --dir /run/web --exec "nginx -s reload"
    """
    try:
        check_name(name)
    except Refused as refused:
        raise ConfigError(refused.text) from None
    if not directory:
        raise ConfigError("--dir is empty: give a directory")
    client = client_for(http_addr, _TIMEOUTS)
    reap_orphans_as_pid_1()
    with suppress(KeyboardInterrupt), closing(CertificateDirectory(Path(directory).expanduser())) as target:
        renewal = _Renewal(client, name, target, command)
        renewal.fetch()
        if once:
            renewal.reload()
        else:
            renewal.follow()


class _Renewal:
    def __init__(self, client: Client, name: str, target: CertificateDirectory, command: str | None) -> None:
        self._client = client
        self._name = name
        self._target = target
        self._command = command
        self._index = 0
        self._needs_reload = True

    def fetch(self) -> None:
        """Wait for the next leaf and write the files. A leaf's index also rises when only the roots change."""
        from raftreg.mesh.certificates import normalize_key

        path = f"/v1/agent/connect/ca/leaf/{self._name}"
        response = self._client.wait_for_change(path, self._index, _WAIT) if self._index else None
        # After a failure, the next fetch must not wait.
        self._index = 0
        if response is None:
            # Unlike the request for a leaf, this one is hedged, so it quickly finds a node that works.
            self._client.get(_ROOTS)
            response = self._client.get(path)
        leaf = response.table("CertPEM", "PrivateKeyPEM", "ValidBefore")
        roots = self._client.get(_ROOTS, {"pem": "true"}).body.decode()
        # Java reads only PKCS #8.
        if self._target.write(leaf["CertPEM"], normalize_key(leaf["PrivateKeyPEM"]), roots):
            self._needs_reload = True
            table.say(f"wrote a certificate for {self._name}, valid until {leaf['ValidBefore']}")
        self._index = response.index

    def reload(self) -> None:
        """Run the command, unless it has succeeded since the last change."""
        if self._command and self._needs_reload:
            try:
                code = run_handler(["sh", "-c", self._command], os.environ, timeout_s=_EXEC_TIMEOUT_S)
            except DeadlinePassed:
                raise CommandFailed(f"the command of --exec timed out after {_EXEC_TIMEOUT_S:g} s") from None
            except OSError as error:
                raise CommandFailed(f"the command of --exec failed: {error}") from None
            if code:
                raise CommandFailed(f"the command of --exec failed with exit code {code}")
        self._needs_reload = False

    def follow(self) -> None:
        """Run both steps in turn, so that a failing command never stops the renewals."""
        states = {
            self.reload: CommandWatchState("program that --exec reloads"),
            self.fetch: CommandWatchState(f"certificate of {self._name}"),
        }
        while True:
            for step, state in states.items():
                try:
                    step()
                except CommandFailed as failure:
                    state.fail(failure)
                    threading.Event().wait(_PAUSE_S)
                else:
                    state.confirm()
