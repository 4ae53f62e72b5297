"""`raftreg explain`: why an instance is or is not discoverable."""

from typing import Any

import click

from raftreg.cli.common import output as table
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import http_address, output
from raftreg.cli.mesh.envoy import xds_lines
from raftreg.cli.mesh.fault import describe_fault
from raftreg.cli.mesh.intention import not_enforcing_text
from raftreg.formats.addresses import Address


@click.command()
@click.argument("name")
@click.argument("service_id", required=False, metavar="[ID]")
@click.option("--node", metavar="NAME", help="Only instances on this node.")
@click.option(
    "--from", "source", metavar="SERVICE", help="Also explain mutual TLS for calls from this service."
)
@output
@http_address
def explain(
    name: str,
    service_id: str | None,
    node: str | None,
    as_json: bool,
    http_addr: str | None,
    source: str | None = None,
) -> None:
    """Explain why each instance of a service is or is not discoverable.

    Shows the failing checks of the service NAME, since when they have been failing, and how to recover.

    \b
      raftreg explain web
      raftreg explain web web-1
      raftreg explain db --from web
    """
    parameters = {"id": service_id, "node": node, "from": source}
    client = client_for(http_addr)
    response = client.call("GET", f"/v1/raftreg/explain/{name}", parameters, accept=(200, 404))
    if response.status == 404:
        missing = response.table("Similar")
        if as_json and "Rejected" in missing:
            table.show_json(missing)
        else:
            _print_rejected(missing)
        similar = ", ".join(missing["Similar"])
        instance = f"instance {service_id or ''}".strip()
        what = f"{instance} of {name}" if service_id or node else f"service {name}"
        raise client.not_found(f"no such {what}", similar and f"did you mean {similar}?")
    found = response.table("Summary", "Instances", *(() if source is None else ("Call",)))
    if as_json:
        table.show_json(found)
        return
    table.say(found["Summary"])
    if found.get("Fault"):
        table.say(f"  injected fault: {describe_fault(name, found['Fault'])}")
    if found.get("RemovalsHeld"):
        table.say(f"  in the cluster, {found['RemovalsHeld']['Text']}")
    for line in xds_lines(found.get("XDS", {})):
        table.say(f"  xDS: {line}")
    for instance in found["Instances"]:
        _print_instance(instance)
    _print_rejected(found)
    if source is not None:
        _print_call(found["Call"])


def _print_call(call: dict[str, Any]) -> None:
    if not call["MeshEnabled"]:
        table.say("Mutual TLS is not enabled, so no intention is enforced. Run `raftreg mesh enable`.")
        return
    for one in call["Destinations"]:
        rule = one["Rule"]
        verdict = "allowed" if one["Allowed"] else "denied"
        reason = (
            f"by the intention {rule['Source']} => {rule['Destination']}"
            if rule
            else "because no intention matches"
        )
        table.say(f"{call['Source']} => {one['Service']}: {verdict} {reason}")
        if not one.get("Enforcing", True):
            table.say(f"  {not_enforcing_text(one['Service'])}")
        table.say(f"  mutual TLS: {', '.join(one['MutualTLS']) or 'none'}")
        if one["Unhealthy"]:
            table.say(
                f"  no traffic, because the instance or its sidecar is unhealthy: {', '.join(one['Unhealthy'])}"
            )
        plain = [*one["PlainText"], *(f"all in datacenter {name}" for name in one["PlainTextDatacenters"])]
        if plain:
            table.say(f"  plain text, where intentions do not apply: {', '.join(plain)}")
        elif one["Strict"]:
            table.say("  plain text: none (strict)")
        else:
            table.say(
                "  plain text: only from proxyless gRPC clients to native instances, until the service is strict"
            )


def _print_rejected(found: dict[str, Any]) -> None:
    for one in found.get("Rejected", ()):
        times = f" ({one['Count']} times)" if one["Count"] > 1 else ""
        source = f" from {one['Client']}" if one["Client"] else ""
        table.say(
            f"node {one['Node']} rejected the registration of {one['ID']}{source} at {one['Last']}{times}"
        )
        table.say(f"  {one['Status']} {' '.join(one['Reason'].split())}")


def _print_instance(instance: dict[str, Any]) -> None:
    where = Address(instance["Address"], instance["Port"])
    since = f" since {instance['Since']}" if instance["Since"] else ""
    protocol = f", via {instance['Protocol']}" if "Protocol" in instance else ""
    table.say(
        f"  {instance['ID']} at {where}, node {instance['Node']}{protocol}: {instance['Verdict']}{since}"
    )
    if node := instance.get("RemovalWaitsFor"):
        table.say(f"    not deregistered while node {node}, through which it was registered, is down")
    for reason in instance["Reasons"]:
        since = f" since {reason['Since']}" if reason["Since"] else ""
        host = f" of host {reason['Host']}" if "Host" in reason else ""
        table.say(
            f"    {reason['Name'] or reason['CheckID']}{host} is {reason['Status']}{since} ({reason['Cause']})"
        )
        message = " ".join(reason["Output"].split())
        if message:
            table.say(f"      {'reason' if reason['Cause'] == 'maintenance' else 'output'}: {message}")
        table.say(f"      to recover: {reason['Back']}")
