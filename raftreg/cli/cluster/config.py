"""`raftreg config check`: validates a node's settings, or translates those of a Consul agent, and prints them."""

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import click

from raftreg.cli.cluster.agent import with_settings
from raftreg.cli.common import output as table
from raftreg.cli.common.documents import Members, as_list, files_in, read_document
from raftreg.cli.common.options import CommandGroup, output
from raftreg.cli.common.transport import CommandFailed
from raftreg.cli.mesh.config_entries import delete, list_entries, read, write
from raftreg.clock import SystemClock
from raftreg.config import explain, load
from raftreg.config.settings import BY_NAME, SETTINGS
from raftreg.errors import ConfigError
from raftreg.formats.addresses import Address

# --- Translation of a Consul agent's configuration

# Consul's key, and the setting that takes the same value.
_RENAMED_KEYS: Final = {
    "node_name": "node",
    "data_dir": "data-dir",
    "datacenter": "dc",
    "translate_wan_addrs": "translate-wan-addrs",
    "advertise_addr": "advertise",
    "domain": "dns-domain",
    "alt_domain": "dns-domain",
    "recursors": "dns-recursors",
    "log_level": "log-level",
    "log_json": "log-json",
    "enable_script_checks": "enable-script-checks",
    "enable_local_script_checks": "enable-local-script-checks",
    "raft_snapshot_threshold": "snapshot-entries",
    "limits.http_max_conns_per_client": "http-max-conns-per-client",
    "dns_config.node_ttl": "dns-node-ttl",
    "dns_config.only_passing": "dns-only-passing",
    "dns_config.udp_answer_limit": "dns-udp-answer-limit",
    "dns_config.enable_truncate": "dns-enable-truncate",
    **{f"{block}cert_file": "tls-cert-file" for block in ("", "tls.defaults.", "tls.https.")},
    **{f"{block}key_file": "tls-key-file" for block in ("", "tls.defaults.", "tls.https.")},
}
# (Consul's port name, raftreg setting, default port)
_LISTENERS: Final = (("http", "http", 8500), ("https", "https", 0), ("dns", "dns", 8600), ("grpc", "xds", 0))
_PEERS_ADVICE: Final = "list all nodes in peers, or add a node to a running cluster with join"
_KEY_ADVICE: Final = "use cluster-key-file (raftreg keygen), which authenticates and encrypts Raft traffic"
# What to do instead, by key or by block.
_ADVICE: Final = {
    "server": "every raftreg node is a server; there are no client agents",
    **dict.fromkeys(("bootstrap", "bootstrap_expect", "retry_join", "start_join"), _PEERS_ADVICE),
    **dict.fromkeys(("encrypt", "auto_encrypt", "verify_outgoing", "tls.internal_rpc"), _KEY_ADVICE),
    **dict.fromkeys(("ui", "ui_config"), "the web UI is always served at /ui/"),
    **dict.fromkeys(("service", "services", "check", "checks"), "run raftreg services register FILE"),
    **dict.fromkeys(
        ("ca_file", "verify_incoming", "tls"), "for mutual TLS on the API, set tls-client-ca-file"
    ),
    **dict.fromkeys(("acl.tokens.initial_management", "acl.tokens.master"), "use acl-management-token-file"),
    "acl.tokens": "run raftreg acl set-agent-token",
    "config_entries": "run raftreg config write FILE",
    "connect": "for mutual TLS between services, run raftreg mesh enable",
    "performance": "see the timing setting",
    "retry_join_wan": "use the setting datacenters",
    "telemetry": "Prometheus metrics are always served at /metrics",
    "watches": "run raftreg watch",
}
_OTHER_KEYS: Final = """
    addresses advertise_addr_wan autopilot bind_addr client_addr disable_remote_exec disable_update_check enable_debug
    enable_central_service_config enable_syslog gossip_lan http_config leave_on_terminate log_file node_id node_meta
    peering pid_file ports primary_datacenter raft_protocol rejoin_after_leave retry_interval
    skip_leave_on_interrupt verify_server_hostname
"""
AGENT_KEYS: Final = frozenset(
    key.partition(".")[0] for key in (*_RENAMED_KEYS, *_ADVICE, *_OTHER_KEYS.split())
)


def translate(document: Members) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the equivalent settings, and advice for each key that has none. Neither contains a secret."""
    given = dict(_flatten(document, ""))
    # Go templates such as {{ GetPrivateIP }} are not evaluated.
    templates = [
        key for key, value in given.items() if "{{" in str(value) and key.partition(".")[0] not in _ADVICE
    ]
    unmatched = dict.fromkeys(templates, "address templates are not supported; write the address")
    given = {key: value for key, value in given.items() if key not in unmatched}
    settings = {name: given.pop(key) for key, name in _RENAMED_KEYS.items() if key in given}
    if "log-level" in settings:
        level = str(settings["log-level"]).lower()
        settings["log-level"] = {"trace": "debug", "warn": "warning", "err": "error"}.get(level, level)
    settings |= _listeners(given)
    api = [settings[name] for name in ("http", "https") if settings.get(name, "off") != "off"]
    is_api_local = all(address.startswith(("127.", "[::1]:", "localhost:")) for address in api)
    if settings.get("enable-script-checks") and not is_api_local:
        # A node would refuse to start with this setting.
        del settings["enable-script-checks"]
        unmatched["enable_script_checks"] = (
            "other machines can reach the API, so use enable-local-script-checks"
        )
    if "acl.enabled" in given:
        policy = given.pop("acl.default_policy", "allow")
        settings["acl"] = policy if given.pop("acl.enabled") else "off"
    prefix = "dns_config.service_ttl."
    if ttls := [
        f"{key.removeprefix(prefix)}={given.pop(key)}" for key in list(given) if key.startswith(prefix)
    ]:
        settings["dns-service-ttl"] = ",".join(ttls)
    for key in given:
        block = max((name for name in _ADVICE if f"{key}.".startswith(f"{name}.")), key=len, default="")
        unmatched[block if block and "." not in block and block != "tls" else key] = _ADVICE.get(block, "")
    return settings, unmatched


def _listeners(given: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the listen addresses, and remove the keys that they come from."""
    client = given.pop("client_addr", None)
    for name, setting, default in (*_LISTENERS, ("server", "raft", 8300)):
        host = given.pop("bind_addr", None) if name == "server" else given.pop(f"addresses.{name}", client)
        port = given.pop(f"ports.{name}", default if host else 0)
        if not isinstance(port, int) or " " in str(host) or "/" in str(host):
            given[f"addresses.{name}"] = host  # several addresses, or a Unix socket
        elif port > 0:
            yield setting, str(Address(str(host or "127.0.0.1").strip("[]"), port))
        elif port < 0 and default:
            yield setting, "off"


def _flatten(members: Members, prefix: str) -> Iterator[tuple[str, Any]]:
    for key, value in members:
        blocks = [block for block in as_list(value) if isinstance(block, tuple) and block]
        for block in blocks:
            yield from _flatten(block, f"{prefix}{key}.")
        if not blocks:
            yield prefix + key, value


_OWN_KEYS = BY_NAME.keys() - AGENT_KEYS


@click.group(cls=CommandGroup)
def config() -> None:
    """Check a node's settings, and manage configuration entries for traffic routing.

    \b
      raftreg config check raftreg.toml
      raftreg config write web-splitter.hcl
      raftreg config read --kind service-splitter --name web
    """


for _command in (write, read, list_entries, delete):
    config.add_command(_command)


@config.command()
@click.argument("file", type=click.Path(path_type=Path), required=False)
@with_settings(tuple(setting for setting in SETTINGS if setting.has_flag))
@output
def check(file: Path | None, as_json: bool, **flags: str | None) -> None:
    """Validate a node's settings, and show the value and source of each.

    Environment variables and flags apply as they do for raftreg agent --config FILE. Exits with 2 if the node would
    not start.

    If FILE is the configuration file or directory of a Consul agent, print the equivalent settings and the keys
    that have no equivalent.

    \b
      raftreg config check raftreg.toml --node n2
      raftreg config check /etc/consul.d/consul.hcl
    """
    if file is not None and (document := _consul_document(file)):
        _show_translation(document, as_json)
        raise ConfigError(
            f"{file} configures a Consul agent; save the settings above as raftreg.toml and check that"
        )
    named = {name.replace("_", "-"): text for name, text in flags.items()}
    settings, warnings = explain(named, os.environ, file)
    configuration = load(named, os.environ, file)
    if configuration.https is not None:
        from raftreg.tls.server import ServedCertificate

        warnings = (*warnings, *ServedCertificate(configuration, SystemClock()).warnings())
    if as_json:
        rows = [{"Name": one.name, "Value": one.text, "Source": one.source} for one in settings]
        table.show_json({"Settings": rows, "Warnings": list(warnings)})
        return
    table.show(("Setting", "Value", "From"), [(one.name, one.text, one.source) for one in settings])
    for warning in warnings:
        click.echo(f"note: {warning}")


def _consul_document(path: Path) -> Members:
    """Parse a Consul agent's configuration file or directory. Return () if `path` is something else."""
    files = files_in(str(path)) if path.is_dir() else [str(path)]
    try:
        document = tuple(
            member for file in files if not file.endswith(".toml") for member in read_document(file)
        )
    except CommandFailed as failed:
        if path.is_dir() or path.suffix in (".hcl", ".json"):
            raise ConfigError(str(failed)) from None
        return ()  # It may be TOML under another name.
    keys = {key for key, _ in document}
    return document if keys & AGENT_KEYS and not keys & _OWN_KEYS else ()


def _show_translation(document: Members, as_json: bool) -> None:
    settings, unmatched = translate(document)
    if as_json:
        rows = [{"Name": name, "Value": value} for name, value in settings.items()]
        table.show_json({"Settings": rows, "NoEquivalent": unmatched})
        return
    table.say("# Equivalent raftreg settings")
    for name, value in settings.items():
        table.say(f"{name} = {json.dumps(value, ensure_ascii=False)}")
    for key, advice in unmatched.items():
        table.say(f"# no equivalent for {key}" + (f": {advice}" if advice else ""))
