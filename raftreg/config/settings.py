"""The table of all settings, from which flags, environment variables and TOML keys follow.

A setting `data-dir` is the flag `--data-dir`, the variable `RAFTREG_DATA_DIR` and the TOML key `data-dir`. All three
sources give text to the same parser, so they accept the same values.
"""

import base64
import binascii
import re
from collections.abc import Callable

from raftreg.addresses import parse_address, parse_name, parse_peers, parse_seeds
from raftreg.config.clients import AUDITS, parse_connections, parse_file_size, parse_rate
from raftreg.config.dns import (
    parse_datagram_size,
    parse_domain,
    parse_limit,
    parse_listen,
    parse_servers,
    parse_service_ttls,
    parse_ttl,
)
from raftreg.config.parsers import one_of, parse_count, parse_path, parse_percent, parse_switch, parse_timeout
from raftreg.patterns import late_pattern
from raftreg.structs import FrozenStruct

ACL_MODES = ("off", "allow", "deny")
_UUID = late_pattern("[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
CLUSTER_KEY_SIZE = 32
LOG_LEVELS = ("debug", "info", "warning", "error")
TIMINGS = ("lan", "wan")
REJOINS = ADMITS = ("manual", "auto")
REGISTER_ADDRESSES = ("client", "node")


class Setting(FrozenStruct, frozen=True):
    """One setting. `default` is text as a user would write it; None means no default."""

    name: str
    help: str
    parse: Callable[[str], object]
    default: str | None = None
    metavar: str = "TEXT"
    is_switch: bool = False  # a flag without a value
    has_flag: bool = True  # False for a secret, which must not appear in a process list
    in_dev: bool = False  # whether `raftreg dev` accepts it too

    @property
    def flag(self) -> str:
        """The flag, such as --data-dir."""
        return f"--{self.name}"

    @property
    def variable(self) -> str:
        """The environment variable, such as RAFTREG_DATA_DIR."""
        return "RAFTREG_" + self.name.upper().replace("-", "_")


def parse_log_level(text: str) -> str:
    """Return one of LOG_LEVELS, also for the names of other programs. Raises ValueError with a text for the user."""
    return one_of(*LOG_LEVELS)({"warn": "warning", "err": "error", "trace": "debug"}.get(text.lower(), text))


def parse_datacenter(text: str) -> str:
    """Return the name of a datacenter in lower case. Raises ValueError with a text for the user."""
    if not text.replace("-", "").replace("_", "").isalnum() or not text.isascii():
        raise ValueError(f'bad datacenter "{text}": use letters, digits, hyphens and underscores')
    return text.lower()


def parse_cluster_key(text: str, where: str = "") -> bytes:
    """Decode 32 bytes from base64. Raises ValueError with a text for the user, which does not show the key."""
    try:
        key = base64.b64decode(text.strip(), validate=True)
    except (binascii.Error, ValueError):
        key = b""
    if len(key) != CLUSTER_KEY_SIZE:
        raise ValueError(f"not base64 of {CLUSTER_KEY_SIZE} bytes{where}: make a key with raftreg keygen")
    return key


def parse_cluster_keys(text: str) -> tuple[bytes, ...]:
    """Decode keys, one per line. Empty lines, and what follows a #, do not count. Raises ValueError as for one key."""
    lines = enumerate((line.partition("#")[0].strip() for line in text.splitlines()), 1)
    filled = [(number, line) for number, line in lines if line] or [(1, "")]
    wheres = [f" in line {number}" if len(filled) > 1 else "" for number, _ in filled]
    keys = [parse_cluster_key(line, where) for (_, line), where in zip(filled, wheres, strict=True)]
    return tuple(dict.fromkeys(keys))


def parse_secret(text: str) -> str:
    """Return a UUID. Raises ValueError with a text for the user, which does not show it."""
    secret = text.strip()
    if _UUID.fullmatch(secret) is None:
        raise ValueError("not a UUID, such as uuidgen makes")
    return secret


def parse_host(text: str) -> str:
    """Check a host name or IP address without a port. Raises ValueError with a text for the user."""
    if not text or any(character in text for character in " /[]=,") or text.count(":") == 1:
        raise ValueError(f'bad host "{text}": write a host name or an IP address, without a port')
    return text


def parse_hosts(text: str) -> tuple[str, ...]:
    """Return `registry.example,*.corp.example` in lower case; `*.` stands for all names below.

    Raises ValueError with a text for the user.
    """
    hosts = tuple(part.strip().lower().removesuffix(".") for part in text.split(",") if part.strip())
    for host in hosts:
        name = host.removeprefix("*.")
        plain = name.replace("-", "").replace("_", "").replace(".", "").isalnum() and name.isascii()
        if not plain or ".." in name or name.startswith("."):
            raise ValueError(
                f'bad host "{host}": write names such as registry.example or *.corp.example, without a port'
            )
    if not hosts:
        raise ValueError("no host is named: write names such as registry.example, separated by commas")
    return hosts


SETTINGS: tuple[Setting, ...] = (
    Setting("node", "Name of this node; its identity for good.", parse_name, metavar="NAME", in_dev=True),
    Setting("data-dir", "Where log, snapshots and identity are kept.", parse_path, metavar="DIR"),
    Setting(
        "http",
        "Where the HTTP API listens; off for nowhere but https.",
        parse_listen,
        default="127.0.0.1:8500",
        metavar="HOST:PORT",
        in_dev=True,
    ),
    Setting(
        "https",
        "Where the HTTP API listens over TLS, usually on port 8501.",
        parse_listen,
        metavar="HOST:PORT",
        in_dev=True,
    ),
    Setting(
        "tls-cert-file",
        "PEM file with the certificate for https; by default the node makes one from the cluster key.",
        parse_path,
        metavar="FILE",
        in_dev=True,
    ),
    Setting("tls-key-file", "PEM file with its private key.", parse_path, metavar="FILE", in_dev=True),
    Setting(
        "tls-client-ca-file",
        "PEM file with the CAs that clients of https must have a certificate of; by default they need none.",
        parse_path,
        metavar="FILE",
        in_dev=True,
    ),
    Setting(
        "allowed-hosts",
        "Hosts, beside private ones, by whose names loopback may be asked, and whose pages may change things.",
        parse_hosts,
        metavar="NAME,...",
        in_dev=True,
    ),
    Setting(
        "acl",
        "Least access control in the cluster: off, allow (what no rule denies) or deny (all but what rules allow).",
        one_of(*ACL_MODES),
        default="off",
        metavar="off|allow|deny",
        in_dev=True,
    ),
    Setting(
        "acl-management-token-file",
        "File with the secret of the first token, a UUID.",
        parse_path,
        metavar="FILE",
        in_dev=True,
    ),
    Setting(
        "acl-management-token",
        "The secret itself; from the environment only.",
        parse_secret,
        metavar="UUID",
        has_flag=False,
        in_dev=True,
    ),
    Setting(
        "audit-file",
        "File that gets a JSON line for each write, each refusal and each request about access control.",
        parse_path,
        metavar="FILE",
        in_dev=True,
    ),
    Setting(
        "audit",
        "What the audit file gets: writes (with refusals and access control), or all (with reads too).",
        one_of(*AUDITS),
        default="writes",
        metavar="writes|all",
        in_dev=True,
    ),
    Setting(
        "audit-rotate-bytes",
        "Size at which the audit file is renamed and another one begins; 0 for never.",
        parse_file_size,
        default="104857600",
        metavar="BYTES",
        in_dev=True,
    ),
    Setting(
        "audit-rotate-max-files",
        "Renamed audit files that are kept.",
        parse_count,
        default="10",
        metavar="COUNT",
        in_dev=True,
    ),
    Setting(
        "client-rate",
        "Requests a second of one client (a token, else an address), beyond which it gets 429; off for no limit.",
        parse_rate,
        default="off",
        metavar="COUNT|off",
        in_dev=True,
    ),
    Setting(
        "http-max-conns-per-client",
        "Connections of one address, beyond which it gets 429; auto for half of the files that the node may open.",
        parse_connections,
        default="auto",
        metavar="COUNT|auto|off",
        in_dev=True,
    ),
    Setting(
        "register-address",
        "Address of a service that is registered without one from another machine: that of its client, or of the node.",
        one_of(*REGISTER_ADDRESSES),
        default="client",
        metavar="client|node",
        in_dev=True,
    ),
    Setting(
        "raft",
        "Where this node listens for the others; beyond loopback only with a cluster key.",
        parse_address,
        default="127.0.0.1:8300",
        metavar="HOST:PORT",
    ),
    Setting(
        "dns",
        "Where DNS listens, over UDP and TCP; off for nowhere.",
        parse_listen,
        default="127.0.0.1:8600",
        metavar="HOST:PORT",
        in_dev=True,
    ),
    Setting(
        "xds",
        "Where Envoy and gRPC clients follow the services by gRPC, over TLS if https is served; needs raftreg[xds].",
        parse_address,
        metavar="HOST:PORT",
        in_dev=True,
    ),
    Setting(
        "dns-domain",
        "A domain that is answered like consul., beside it.",
        parse_domain,
        metavar="DOMAIN",
        in_dev=True,
    ),
    Setting(
        "dns-service-ttl",
        "TTL of answers about services, also by name: web=10s,db*=1m,*=5s.",
        parse_service_ttls,
        default="0s",
        metavar="DURATION",
        in_dev=True,
    ),
    Setting(
        "dns-node-ttl",
        "TTL of answers about nodes.",
        parse_ttl,
        default="0s",
        metavar="DURATION",
        in_dev=True,
    ),
    Setting(
        "dns-only-passing",
        "Leave out instances with a warning too, not only critical ones.",
        parse_switch,
        default="false",
        metavar="true|false",
        is_switch=True,
        in_dev=True,
    ),
    Setting(
        "dns-recursors",
        "Name servers for all other domains, asked in this order.",
        parse_servers,
        metavar="HOST[:PORT],...",
        in_dev=True,
    ),
    Setting(
        "dns-udp-answer-limit",
        "Most answers in a datagram for clients without EDNS; 0 for as many as fit.",
        parse_limit,
        default="3",
        metavar="COUNT",
        in_dev=True,
    ),
    Setting(
        "dns-enable-truncate",
        "Set the TC flag where a datagram lacks answers, so that clients ask again over TCP.",
        parse_switch,
        default="false",
        metavar="true|false",
        is_switch=True,
        in_dev=True,
    ),
    Setting(
        "dns-udp-size-max",
        "Most bytes of a datagram, whatever size a client allows by EDNS.",
        parse_datagram_size,
        default="1232",
        metavar="BYTES",
        in_dev=True,
    ),
    Setting(
        "peers",
        "All nodes that make a cluster, this one included, by name and the address by which this node reaches them.",
        parse_peers,
        metavar="NAME=HOST:PORT,...",
    ),
    Setting(
        "join",
        "Raft addresses of nodes of the cluster that this one is to join; instead of peers.",
        parse_seeds,
        metavar="HOST:PORT,...",
    ),
    Setting(
        "rejoin",
        "A node that comes back with an empty data directory: wait for an operator, or replace what it was after 30 s.",
        one_of(*REJOINS),
        default="manual",
        metavar="manual|auto",
    ),
    Setting(
        "admit",
        "A new node that asks to join: wait for an operator, or add it after 5 s.",
        one_of(*ADMITS),
        default="manual",
        metavar="manual|auto",
    ),
    Setting(
        "advertise",
        "Address of this node in the catalog and for other nodes; by default that of its entry in peers, else of raft.",
        parse_host,
        metavar="HOST",
        in_dev=True,
    ),
    Setting(
        "cluster-key-file",
        "File with the key that nodes prove to each other (raftreg keygen makes one). It may hold several lines: "
        "the first is used, all are accepted.",
        parse_path,
        metavar="FILE",
    ),
    Setting(
        "cluster-key",
        "The key itself, base64 of 32 bytes; from the environment only.",
        parse_cluster_keys,
        metavar="BASE64",
        has_flag=False,
    ),
    Setting("dc", "Name of the datacenter.", parse_datacenter, default="dc1", metavar="NAME", in_dev=True),
    Setting(
        "timing",
        "How long the leader may be silent before another is elected: lan is 120 to 180 ms, wan (several zones) "
        "240 to 345 ms.",
        one_of(*TIMINGS),
        default="lan",
        metavar="lan|wan",
    ),
    Setting(
        "write-timeout",
        "How long a write is tried, across failovers, before it answers an error.",
        parse_timeout,
        default="10s",
        metavar="DURATION",
        in_dev=True,
    ),
    Setting(
        "read-timeout",
        "How long a read waits for a leader before it answers an error.",
        parse_timeout,
        default="10s",
        metavar="DURATION",
        in_dev=True,
    ),
    Setting(
        "snapshot-entries",
        "A snapshot is written after about this many writes, more beside a large state; members take turns.",
        parse_count,
        default="20000",
        metavar="COUNT",
    ),
    Setting(
        "enable-script-checks",
        "Run script checks, which any client of the HTTP API may then register; only where that listens on loopback.",
        parse_switch,
        default="false",
        metavar="true|false",
        is_switch=True,
        in_dev=True,
    ),
    Setting(
        "enable-local-script-checks",
        "Run script checks, but let only requests from this machine register them.",
        parse_switch,
        default="false",
        metavar="true|false",
        is_switch=True,
        in_dev=True,
    ),
    Setting(
        "check-ca-file",
        "PEM file with certificates that HTTPS and gRPC checks trust besides the system's.",
        parse_path,
        metavar="FILE",
        in_dev=True,
    ),
    Setting(
        "hold-removals-above",
        "Suspend DeregisterCriticalServiceAfter while more than this share of the instances, and at least 10, are "
        "silent.",
        parse_percent,
        default="30%",
        metavar="PERCENT|off",
        in_dev=True,
    ),
    Setting(
        "log-level",
        "How much is logged: debug, info, warning or error.",
        parse_log_level,
        default="info",
        metavar="LEVEL",
        in_dev=True,
    ),
    Setting(
        "log-json",
        "Log one JSON object per line instead of text.",
        parse_switch,
        default="false",
        metavar="true|false",
        is_switch=True,
        in_dev=True,
    ),
)
BY_NAME = {setting.name: setting for setting in SETTINGS}
