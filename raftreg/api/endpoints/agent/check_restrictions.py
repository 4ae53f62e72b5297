"""Restrictions on the checks that clients register: allowed kinds, alias targets, and `localhost` targets."""

import ipaddress
import re
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Final
from urllib.parse import urlsplit

from msgspec.structs import replace

from raftreg.access.guard import GuardedRegistry
from raftreg.api.context import ApiContext
from raftreg.checks import grpc
from raftreg.errors import Refused
from raftreg.http.message import Request
from raftreg.model import Check, Service
from raftreg.model.acl_rules import PermissionSet
from raftreg.state.aliases import ALLOWED_SERVICES, HIDES_NODE, option, target_of
from raftreg.state.catalog import Catalog
from raftreg.state.changes import fold
from raftreg.state.commands import Register

# --- Alias checks may target only what their token may read

_WORD: Final = re.compile(r"[^\W_]+")
_WORDS_MAX: Final = 8  # maximum number of ID prefixes to try as service names


def scope_aliases(context: ApiContext, command: Register) -> Register:
    """Record in each alias check what the token may read, because the leader evaluates aliases without a token."""
    registry = context.registry
    if not isinstance(registry, GuardedRegistry) or all(check.type != "alias" for check in command.checks):
        return command
    rights, catalog = registry.caller.rights, registry.state.catalog
    checks = (_scoped(rights, catalog, check, command.service) for check in command.checks)
    return replace(command, checks=tuple(checks))


def _scoped(rights: PermissionSet, catalog: Catalog, check: Check, own: Service | None) -> Check:
    if check.probe is None or check.probe.kind != "alias":
        return check
    options = dict(check.probe.options or {})
    if "node" not in rights.open and not option(check, "AliasNode"):
        options[HIDES_NODE] = True
    if "service" not in rights.open and option(check, "AliasService"):
        options[ALLOWED_SERVICES] = _service_names(rights, catalog, check, own)
    return replace(check, probe=replace(check.probe, options=options))


def _service_names(rights: PermissionSet, catalog: Catalog, alias: Check, own: Service | None) -> list[str]:
    """Return the service names an alias check may follow: its current target, and likely future ones.

    Likely names are the check's own service, the target ID and its prefixes (`db` for `db-1`), if the token may read
    them.
    """
    target_id = option(alias, "AliasService")
    likely = {target_id, *(target_id[: word.end()] for word in islice(_WORD.finditer(target_id), _WORDS_MAX))}
    if own is not None:
        likely.add(own.name)
    names = {fold(name) for name in likely if rights.level("service", name)}
    is_own = own is not None and own.id == target_id and not option(alias, "AliasNode")
    target = None if is_own else target_of(catalog, alias, own)[0]
    if target is not None:
        names.add(fold(target.name))
    return sorted(names)


# --- `localhost` in a remote client's checks is rewritten to the client's address
#
# In Consul, checks run on the agent next to the service, so `localhost` is the client's machine. Here a cluster node
# runs them. The `Host` header and the TLS server name keep the original host name.

Options = Mapping[str, object]


def targets_localhost(check: Check) -> bool:
    """Return whether the check targets localhost."""
    return bool(_aimed(check, "client"))


def aimed_at(check: Check, address: str) -> Check:
    """Return the check with localhost replaced by `address`. Other checks are returned unchanged."""
    aimed = _aimed(check, f"[{address}]" if ":" in address else address)
    if check.probe is None or not aimed:
        return check
    return replace(check, probe=replace(check.probe, options={**(check.probe.options or {}), **aimed}))


def _aimed(check: Check, host: str) -> Options:
    """Return the options that change when localhost becomes `host`. Empty if the check does not probe localhost."""
    options = (check.probe.options if check.probe is not None else None) or {}
    if options.get("HTTP"):
        return _aimed_http(options, host)
    uses_tls = {
        "TCP": options.get("TCPUseTLS"),
        "UDP": False,
        "GRPC": options.get("GRPCUseTLS"),
        "H2PING": options.get("H2PingUseTLS") is not False,
    }
    for name, is_tls in uses_tls.items():
        target, slash, service = str(options.get(name, "")).partition("/")
        old_host, colon, port = target.rpartition(":")
        if colon and not old_host:  # `:80` means localhost, as in Go
            old_host = "localhost"
        if _is_localhost(old_host.strip("[]")):
            aimed = {name: f"{host}{colon}{port}{slash}{service}"}
            return aimed | _tls_name(options, old_host) if is_tls else aimed
    return {}


def _aimed_http(options: Options, host: str) -> Options:
    try:
        parts = urlsplit(str(options["HTTP"]))
        old_host, port = parts.hostname or "", parts.port
    except ValueError:  # the check's output will report the invalid URL
        return {}
    if not _is_localhost(old_host):
        return {}
    user, at, given = parts.netloc.rpartition("@")
    netloc = f"{user}{at}{host}" + ("" if port is None else f":{port}")
    headers = options.get("Header")
    headers = dict(headers) if isinstance(headers, Mapping) else {}
    if not any(name.lower() == "host" for name in headers):
        headers["Host"] = [given]
    aimed: Options = {"HTTP": parts._replace(netloc=netloc).geturl(), "Header": headers}
    return {**aimed, **_tls_name(options, old_host)} if parts.scheme == "https" else aimed


def _tls_name(options: Options, old_host: str) -> dict[str, object]:
    return {"TLSServerName": options.get("TLSServerName") or old_host.strip("[]")}


def _is_localhost(host: str) -> bool:
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        return host.lower().removesuffix(".") == "localhost"
    return ip.is_loopback or ip.is_unspecified


SCRIPTS_DISABLED: Final = (
    "Scripts are disabled on this agent from remote calls; "
    "to enable, configure 'enable_script_checks' to true"
)
# These checks must run on the service's host, where there may be no raftreg node.
_ON_ITS_HOST: Final = {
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
        if check.type in _ON_ITS_HOST:
            raise Refused(400, f"Invalid check: {_ON_ITS_HOST[check.type]}")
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
