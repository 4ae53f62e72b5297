"""Helpers for service instances in the format of /v1/health/service."""

import re
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import ip_address
from typing import Any

PASSING = "passing"


def failures_of(instance: dict[str, Any]) -> Iterator[str]:
    """Yield a description, with output, of each check that is not passing."""
    for check in instance["Checks"]:
        if check["Status"] != PASSING:
            why = output_of(check) or "not checked yet"
            yield f"{check['CheckID']} on {check['Node']} is {check['Status']}: {why}"


def definition_id(definition: dict[str, Any]) -> str:
    """Return the ID in the definition of a service or a standalone check, which defaults to its name."""
    return str(definition.get("ID") or definition.get("CheckID") or definition["Name"])


def output_of(check: dict[str, Any]) -> str:
    """Return the last output of a check, or the reason given for maintenance."""
    return str(check["Notes" if check.get("Type") == "maintenance" else "Output"]).strip()


def host_problem(address: str) -> str:
    """Return why this cannot be the address of an instance, or an empty string."""
    with suppress(ValueError):
        ip_address(address)
        return ""
    if re.search(r"[\s:/\[\]@,]", address):
        return f'expected a host name or IP address without scheme or port, got "{address}"'
    return ""


def passes(instance: dict[str, Any]) -> bool:
    """Return whether all checks of the instance and its node are passing."""
    return not any(failures_of(instance))
