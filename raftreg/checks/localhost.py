"""Rewrites `localhost` in the target of a check to the address of the machine that was meant.

In Consul, checks run on the agent next to the service. Here a cluster node runs them, which may be on another machine.
The `Host` header and the TLS server name keep the original host name.
"""

import ipaddress
from collections.abc import Mapping
from urllib.parse import urlsplit

from msgspec.structs import replace

from raftreg.model import Check

Options = Mapping[str, object]


def targets_localhost(check: Check) -> bool:
    return bool(_options_for_host(check, "client"))


def aimed_at(check: Check, address: str) -> Check:
    """Return the check with localhost replaced by `address`. Other checks are returned unchanged."""
    retargeted = _options_for_host(check, f"[{address}]" if ":" in address else address)
    if check.probe is None or not retargeted:
        return check
    return replace(check, probe=replace(check.probe, options={**(check.probe.options or {}), **retargeted}))


def _options_for_host(check: Check, host: str) -> Options:
    """Return the options that change when localhost becomes `host`. Empty if the check does not probe localhost."""
    options = (check.probe.options if check.probe is not None else None) or {}
    if options.get("HTTP"):
        return _retargeted_http(options, host)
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
        if is_localhost(old_host.strip("[]")):
            retargeted = {name: f"{host}{colon}{port}{slash}{service}"}
            return retargeted | _tls_name(options, old_host) if is_tls else retargeted
    return {}


def _retargeted_http(options: Options, host: str) -> Options:
    try:
        parts = urlsplit(str(options["HTTP"]))
        old_host = parts.hostname or ""
        port = parts.port
    except ValueError:  # the check's output will report the invalid URL
        return {}
    if not is_localhost(old_host):
        return {}
    user, at, given = parts.netloc.rpartition("@")
    netloc = f"{user}{at}{host}" + ("" if port is None else f":{port}")
    headers = options.get("Header")
    headers = dict(headers) if isinstance(headers, Mapping) else {}
    if not any(name.lower() == "host" for name in headers):
        headers["Host"] = [given]
    retargeted: Options = {"HTTP": parts._replace(netloc=netloc).geturl(), "Header": headers}
    return {**retargeted, **_tls_name(options, old_host)} if parts.scheme == "https" else retargeted


def was_localhost(headers: Mapping[str, list[str]]) -> bool:
    """Return whether an HTTP check has the `Host` header that `aimed_at` leaves behind."""
    authority = headers.get("Host", [""])[0]
    return any(is_localhost(host.strip("[]")) for host in (authority, authority.rpartition(":")[0]))


def _tls_name(options: Options, old_host: str) -> dict[str, object]:
    return {"TLSServerName": options.get("TLSServerName") or old_host.strip("[]")}


def is_localhost(host: str) -> bool:
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        return host.lower().removesuffix(".") == "localhost"
    return ip.is_loopback or ip.is_unspecified
