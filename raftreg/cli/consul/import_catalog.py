"""Imports external instances, and reports the instances of agents that will work differently."""

import re
from typing import Final

from raftreg.api.schema.catalog import REGISTER, register_command
from raftreg.cli.consul.catalog import Catalog, Instance, is_copy_node
from raftreg.cli.consul.records import Record, describe_unknown, pick
from raftreg.cli.consul.report import ImportReport, rejection

_LOCALHOST: Final = re.compile(r"localhost|127\.0\.0\.1|\[::1\]")
_CHECK_FIELDS: Final = ("CheckID", "Name", "Status", "Notes", "Output", "ServiceID", "Type", "Definition")


def import_catalog(report: ImportReport, consul: Catalog, raftreg: Catalog) -> None:
    existing = {(instance.node_name.lower(), instance.id): instance for instance in raftreg.instances()}
    for instance in consul.instances():
        if is_copy_node(instance.node):
            continue
        subject = f"instance {instance.id} on {instance.node_name}"
        if instance.is_proxy:
            report.add("skip", subject, "it is a proxy, and the mesh cannot span both systems")
            continue
        if instance.unknown_fields:
            report.add("check", subject, describe_unknown(instance.unknown_fields))
        if _is_pod(instance):
            report.add("skip", subject, "it comes from Kubernetes; use `raftreg kubernetes sync`")
        elif consul.is_agent(instance.node_name):
            if advice := _check_advice(instance):
                report.add("check", subject, advice)
        elif present := existing.get((instance.node_name.lower(), instance.id)):
            report.compare(subject, _comparable(instance), _comparable(present))
        else:
            _create(report, subject, instance, raftreg)
    for (node, check_id), check in consul.checks.items():
        if consul.is_agent(node) and not check["ServiceID"] and check_id != "serfHealth":
            subject = f"node check {check_id} on {check['Node']}"
            report.add(
                "check", subject, "register it again from that host, as a TTL check if it runs a script"
            )


def _is_pod(instance: Instance) -> bool:
    meta = instance.service.get("Meta") or {}
    return (
        meta.get("external-source") == "kubernetes"
        or meta.get("managed-by") == "consul-k8s-endpoints-controller"
    )


def _comparable(instance: Instance) -> Record:
    return instance.definition | {"Address": instance.address}


def _check_advice(instance: Instance) -> str:
    checks = [check for check in instance.checks if check["ServiceID"] and check.get("Type") != "maintenance"]
    if not checks:
        return "it has no check, so raftreg will list it even when its host is dead"
    if any(check.get("Type") in ("script", "docker", "os_service") for check in checks):
        return "raftreg cannot run a script check on that host; use a TTL check"
    # The catalog lacks the definitions of agents' checks. Only their output shows the target.
    if any(_LOCALHOST.search(check.get("Output", "")) for check in checks):
        return "it is probed at localhost; raftreg's nodes must be able to reach that port"
    return ""


def _create(report: ImportReport, subject: str, instance: Instance, raftreg: Catalog) -> None:
    node = instance.node_name.lower()
    body = pick(instance.node, "Node", "Address", "TaggedAddresses", "Locality") | {
        "NodeMeta": instance.node_meta,
        "Service": instance.definition | pick(instance.service, "Connect"),
        # An existing node and its checks stay as they are.
        "SkipNodeUpdate": True,
        "Checks": [
            pick(check, *_CHECK_FIELDS)
            for check in instance.checks
            if (node, check["CheckID"]) not in raftreg.checks
        ],
    }
    if obstacle := _conflict(instance, raftreg) or rejection(body, REGISTER, register_command):
        report.add("skip", subject, obstacle)
    else:
        report.create(subject, "catalog/register", body)


def _conflict(instance: Instance, raftreg: Catalog) -> str:
    name = instance.node_name.lower()
    node = raftreg.nodes.get(name)
    if node is None:
        return ""
    if raftreg.is_agent(name):
        return "a member of raftreg has the name of its node"
    if is_copy_node(node):
        return "`raftreg consul sync` uses the name of its node"
    if not instance.service.get("Address") and node["Address"] != instance.address:
        return "its node has another address in raftreg"
    for check in instance.checks:
        present = raftreg.checks.get((name, check["CheckID"]))
        if present is not None and present["ServiceID"] != check["ServiceID"]:
            return f"raftreg has another check with the ID {check['CheckID']}"
    return ""
