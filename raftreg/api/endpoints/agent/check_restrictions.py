"""Restrictions on the kinds of checks that clients register."""

import ipaddress
from collections.abc import Iterable
from typing import Final

from raftreg.api.context import ApiContext
from raftreg.checks import grpc
from raftreg.errors import Refused
from raftreg.http.message import Request
from raftreg.model import Check

SCRIPTS_DISABLED: Final = (
    "Scripts are disabled on this agent from remote calls; "
    "to enable, configure 'enable_script_checks' to true"
)
# These checks must run on the service's host, where there may be no raftreg node.
_UNSUPPORTED_TYPES: Final = {
    "docker": "Docker checks are not supported, because a node cannot run commands in containers of other hosts",
    "os_service": "OSService checks are not supported, because a node cannot query the service manager of other hosts",
}


def refuse_unprobed(context: ApiContext, request: Request, checks: Iterable[Check]) -> None:
    """Raise Refused for a check that this node would never run, because its status would never change."""
    for check in checks:
        if check.type in ("script", "docker") and not _may_register_scripts(context, request):
            if request.is_proxied and context.scripts != "off":
                request.advice = "Script checks are never accepted from an address in trusted-proxies."
            raise Refused(500, SCRIPTS_DISABLED)
        if check.type in _UNSUPPORTED_TYPES:
            raise Refused(400, f"Invalid check: {_UNSUPPORTED_TYPES[check.type]}")
        if check.type in ("grpc", "h2ping") and not grpc.is_available():
            raise Refused(400, f"Invalid check: {grpc.MISSING}")


def _may_register_scripts(context: ApiContext, request: Request) -> bool:
    if request.is_proxied:
        return False
    return context.scripts == "any" or (context.scripts == "local" and _is_local(request.peer))


def _is_local(peer: str | None) -> bool:
    """Return whether the request came from this machine. An unknown peer is not local."""
    try:
        return peer is not None and ipaddress.ip_address(peer).is_loopback
    except ValueError:
        return False
