"""The table of all settings, which defines their flags, environment variables and TOML keys.

The setting `data-dir` is the flag `--data-dir`, the variable `RAFTREG_DATA_DIR` and the TOML key `data-dir`. All three
go through the same parser, which raises ValueError with a message for the user.
"""

import base64
import binascii
import re
from collections.abc import Callable

from raftreg.config.client_limits import AUDITS, parse_connections, parse_file_size, parse_rate
from raftreg.config.datacenters import parse_links
from raftreg.config.dns import (
    parse_datagram_size,
    parse_domain,
    parse_limit,
    parse_listen,
    parse_servers,
    parse_service_ttls,
    parse_ttl,
)
from raftreg.config.parsers import (
    one_of,
    parse_count,
    parse_level,
    parse_path,
    parse_percent,
    parse_quota,
    parse_switch,
    parse_timeout,
)
from raftreg.config.proxies import parse_proxies
from raftreg.formats.addresses import parse_address, parse_name, parse_peers, parse_seeds
from raftreg.formats.lazy_regex import lazy_pattern
from raftreg.structs import FrozenStruct

ACL_MODES = ("off", "allow", "deny")
_UUID = lazy_pattern("[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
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
    """Return one of LOG_LEVELS. Also accepts `warn`, `err` and `trace`."""
    return one_of(*LOG_LEVELS)({"warn": "warning", "err": "error", "trace": "debug"}.get(text.lower(), text))


def parse_datacenter(text: str) -> str:
    """Validate a datacenter name and return it in lowercase."""
    if not text.replace("-", "").replace("_", "").isalnum() or not text.isascii():
        raise ValueError(f'bad datacenter "{text}": use letters, digits, hyphens and underscores')
    return text.lower()


def parse_cluster_key(text: str, where: str = "") -> bytes:
    """Decode a 32-byte key from base64. The error message never contains the key."""
    try:
        key = base64.b64decode(text.strip(), validate=True)
    except (binascii.Error, ValueError):
        key = b""
    if len(key) != CLUSTER_KEY_SIZE:
        raise ValueError(
            f"not base64 of {CLUSTER_KEY_SIZE} bytes{where}. Create a key with `raftreg keygen`."
        )
    return key


def parse_cluster_keys(text: str) -> tuple[bytes, ...]:
    """Decode one key per line, ignoring blank lines and `#` comments."""
    lines = enumerate((line.partition("#")[0].strip() for line in text.splitlines()), 1)
    key_lines = [(number, line) for number, line in lines if line] or [(1, "")]
    line_hints = [f" in line {number}" if len(key_lines) > 1 else "" for number, _ in key_lines]
    keys = [parse_cluster_key(line, where) for (_, line), where in zip(key_lines, line_hints, strict=True)]
    return tuple(dict.fromkeys(keys))


def parse_secret(text: str) -> str:
    """Validate a token secret, which is a UUID. The error message never contains it."""
    secret = text.strip()
    if _UUID.fullmatch(secret) is None:
        raise ValueError("not a UUID, such as uuidgen makes")
    return secret


def parse_host(text: str) -> str:
    """Validate a host name or IP address without a port."""
    if not text or any(character in text for character in " /[]=,") or text.count(":") == 1:
        raise ValueError(f'bad host "{text}": write a host name or an IP address, without a port')
    return text


def parse_hosts(text: str) -> tuple[str, ...]:
    """Parse `registry.example,*.corp.example` into lowercase names. `*.` matches all subdomains."""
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
    Setting(
        "node",
        "Name of this node. It identifies the node and cannot be changed later.",
        parse_name,
        metavar="NAME",
        in_dev=True,
    ),
    Setting(
        "data-dir",
        "Directory for the Raft log, snapshots and the node's identity.",
        parse_path,
        metavar="DIR",
    ),
    Setting(
        "http",
        "Listen address of the HTTP API; `off` to serve only HTTPS.",
        parse_listen,
        default="127.0.0.1:8500",
        metavar="HOST:PORT",
        in_dev=True,
    ),
    Setting(
        "https",
        "Listen address of the HTTP API over TLS, usually on port 8501.",
        parse_listen,
        metavar="HOST:PORT",
        in_dev=True,
    ),
    Setting(
        "tls-cert-file",
        "PEM file with the HTTPS certificate. By default the node derives one from the cluster key.",
        parse_path,
        metavar="FILE",
        in_dev=True,
    ),
    Setting(
        "tls-key-file",
        "PEM file with the private key of the HTTPS certificate.",
        parse_path,
        metavar="FILE",
        in_dev=True,
    ),
    Setting(
        "tls-client-ca-file",
        "PEM file with CA certificates for mutual TLS. If set, HTTPS clients need a certificate signed by one of "
        "them.",
        parse_path,
        metavar="FILE",
        in_dev=True,
    ),
    Setting(
        "allowed-hosts",
        "Extra host names, besides private ones, to accept in the `Origin` header and, on loopback, in the `Host` "
        "header.",
        parse_hosts,
        metavar="NAME,...",
        in_dev=True,
    ),
    Setting(
        "acl",
        "Minimum ACL mode of the cluster: `off`, `allow` by default, or `deny` by default.",
        one_of(*ACL_MODES),
        default="off",
        metavar="off|allow|deny",
        in_dev=True,
    ),
    Setting(
        "acl-management-token-file",
        "File with the secret of the initial management token, a UUID.",
        parse_path,
        metavar="FILE",
        in_dev=True,
    ),
    Setting(
        "acl-management-token",
        "Secret of the initial management token. Environment variable only.",
        parse_secret,
        metavar="UUID",
        has_flag=False,
        in_dev=True,
    ),
    Setting(
        "audit-file",
        "Audit log file. Each write, denied request and ACL request adds a line of JSON.",
        parse_path,
        metavar="FILE",
        in_dev=True,
    ),
    Setting(
        "audit",
        "What the audit log records: `writes` (including denied and ACL requests), or `all` to add reads.",
        one_of(*AUDITS),
        default="writes",
        metavar="writes|all",
        in_dev=True,
    ),
    Setting(
        "audit-rotate-bytes",
        "Size at which the audit log is rotated; 0 disables rotation.",
        parse_file_size,
        default="104857600",
        metavar="BYTES",
        in_dev=True,
    ),
    Setting(
        "audit-rotate-max-files",
        "Number of rotated audit log files to retain.",
        parse_count,
        default="10",
        metavar="COUNT",
        in_dev=True,
    ),
    Setting(
        "client-rate",
        "Rate limit in requests per second for each token, or each address without one. Excess requests get 429.",
        parse_rate,
        default="off",
        metavar="COUNT|off",
        in_dev=True,
    ),
    Setting(
        "http-max-conns-per-client",
        "Maximum connections per client address; further ones get 429. `auto` is half of the open file limit.",
        parse_connections,
        default="auto",
        metavar="COUNT|auto|off",
        in_dev=True,
    ),
    Setting(
        "trusted-proxies",
        "IP addresses and CIDR ranges of load balancers and NAT gateways. For their requests, the client's address "
        "is taken from `X-Forwarded-For` or `Forwarded`.",
        parse_proxies,
        metavar="CIDR,...",
        in_dev=True,
    ),
    Setting(
        "register-address",
        "Default address of a service that is registered from another machine: the client's or the node's.",
        one_of(*REGISTER_ADDRESSES),
        default="client",
        metavar="client|node",
        in_dev=True,
    ),
    Setting(
        "agent-view",
        "Services that the agent endpoints list: those of the client's host and of the `node`, or only of the `host`.",
        one_of("node", "host"),
        default="node",
        metavar="node|host",
        in_dev=True,
    ),
    Setting(
        "agent-scope",
        "Whether maintenance, `leave` and checks without a service always concern the sender's `host`, or only behind "
        "a proxy on that host (`auto`).",
        one_of("auto", "host"),
        default="auto",
        metavar="auto|host",
        in_dev=True,
    ),
    Setting(
        "raft",
        "Listen address for traffic between nodes. Any address other than loopback requires a cluster key.",
        parse_address,
        default="127.0.0.1:8300",
        metavar="HOST:PORT",
    ),
    Setting(
        "dns",
        "Listen address for DNS over UDP and TCP; `off` disables DNS.",
        parse_listen,
        default="127.0.0.1:8600",
        metavar="HOST:PORT",
        in_dev=True,
    ),
    Setting(
        "xds",
        "Listen address of the xDS server for Envoy and gRPC clients. Uses TLS if `https` is set. Requires the `xds` "
        "extra.",
        parse_address,
        metavar="HOST:PORT",
        in_dev=True,
    ),
    Setting(
        "nacos",
        "Listen address for Nacos clients, which are given this port minus 1000. Uses TLS if `https` is set. Requires "
        "the `nacos` extra.",
        parse_address,
        metavar="HOST:PORT",
        in_dev=True,
    ),
    Setting(
        "dns-domain",
        "Additional DNS domain to serve besides `consul`.",
        parse_domain,
        metavar="DOMAIN",
        in_dev=True,
    ),
    Setting(
        "dns-service-ttl",
        "TTL of DNS records for services, either one value or per service: `web=10s,db*=1m,*=5s`.",
        parse_service_ttls,
        default="0s",
        metavar="DURATION",
        in_dev=True,
    ),
    Setting(
        "dns-node-ttl",
        "TTL of DNS records for nodes.",
        parse_ttl,
        default="0s",
        metavar="DURATION",
        in_dev=True,
    ),
    Setting(
        "dns-only-passing",
        "Omit instances with a warning from DNS answers, in addition to critical ones.",
        parse_switch,
        default="false",
        metavar="true|false",
        is_switch=True,
        in_dev=True,
    ),
    Setting(
        "dns-recursors",
        "Upstream DNS servers for all other domains, tried in order.",
        parse_servers,
        metavar="HOST[:PORT],...",
        in_dev=True,
    ),
    Setting(
        "dns-udp-answer-limit",
        "Maximum records in a UDP response to a client without EDNS; 0 for as many as fit.",
        parse_limit,
        default="3",
        metavar="COUNT",
        in_dev=True,
    ),
    Setting(
        "dns-enable-truncate",
        "Set the TC flag when a UDP response omits records, so that clients retry over TCP.",
        parse_switch,
        default="false",
        metavar="true|false",
        is_switch=True,
        in_dev=True,
    ),
    Setting(
        "dns-udp-size-max",
        "Maximum size of a UDP response in bytes, even if the client allows more with EDNS. "
        "Unless you set it, it applies only to clients that retry over TCP (see dns-enable-truncate).",
        parse_datagram_size,
        default="1232",
        metavar="BYTES",
        in_dev=True,
    ),
    Setting(
        "peers",
        "Names and Raft addresses of all initial members of the cluster, including this node.",
        parse_peers,
        metavar="NAME=HOST:PORT,...",
    ),
    Setting(
        "join",
        "Raft addresses of members of an existing cluster to join. Use instead of `peers`.",
        parse_seeds,
        metavar="HOST:PORT,...",
    ),
    Setting(
        "rejoin",
        "When a member returns with an empty data directory: wait for an operator, or replace its old entry after 30 "
        "s.",
        one_of(*REJOINS),
        default="manual",
        metavar="manual|auto",
    ),
    Setting(
        "admit",
        "When a new node requests to join: wait for an operator, or add it after 5 s.",
        one_of(*ADMITS),
        default="manual",
        metavar="manual|auto",
    ),
    Setting(
        "advertise",
        "Address to advertise in the catalog and to other nodes. Defaults to this node's host in `peers`, then in "
        "`raft`.",
        parse_host,
        metavar="HOST",
        in_dev=True,
    ),
    Setting(
        "cluster-key-file",
        "File with the shared key that authenticates nodes to each other (see `raftreg keygen`). For key rotation, "
        "list one key per line: the first is used, all are accepted.",
        parse_path,
        metavar="FILE",
    ),
    Setting(
        "cluster-key",
        "Cluster key: 32 bytes in base64. Environment variable only.",
        parse_cluster_keys,
        metavar="BASE64",
        has_flag=False,
    ),
    Setting("dc", "Name of the datacenter.", parse_datacenter, default="dc1", metavar="NAME", in_dev=True),
    Setting(
        "datacenters",
        "HTTP addresses of other datacenters to link to. Repeat a name for each of its nodes; `https://` selects TLS.",
        parse_links,
        metavar="NAME=HOST:PORT,...",
        in_dev=True,
    ),
    Setting(
        "datacenter-tokens-file",
        "File with lines of `NAME=SECRET`: the token with which this node copies the catalog of each datacenter.",
        parse_path,
        metavar="FILE",
        in_dev=True,
    ),
    Setting(
        "datacenter-ca-file",
        "PEM file with the CA certificates to trust for other datacenters, instead of the system's.",
        parse_path,
        metavar="FILE",
        in_dev=True,
    ),
    Setting(
        "datacenter-cert-file",
        "PEM file with the client certificate for other datacenters, instead of this node's HTTPS certificate.",
        parse_path,
        metavar="FILE",
        in_dev=True,
    ),
    Setting(
        "datacenter-key-file",
        "PEM file with the private key of `datacenter-cert-file`.",
        parse_path,
        metavar="FILE",
        in_dev=True,
    ),
    Setting(
        "translate-wan-addrs",
        "Return the tagged `wan` address of nodes and instances in other datacenters.",
        parse_switch,
        default="false",
        metavar="true|false",
        is_switch=True,
        in_dev=True,
    ),
    Setting(
        "timing",
        "How long the leader may be silent before an election: 120 to 180 ms for `lan`, 240 to 345 ms for `wan` "
        "(several zones).",
        one_of(*TIMINGS),
        default="lan",
        metavar="lan|wan",
    ),
    Setting(
        "write-timeout",
        "How long a write is retried, across failovers, before it fails.",
        parse_timeout,
        default="10s",
        metavar="DURATION",
        in_dev=True,
    ),
    Setting(
        "read-timeout",
        "How long a read waits for a leader before it fails.",
        parse_timeout,
        default="10s",
        metavar="DURATION",
        in_dev=True,
    ),
    Setting(
        "snapshot-entries",
        "Approximate number of writes between snapshots, or more if the state is large. Members stagger their "
        "snapshots.",
        parse_count,
        default="20000",
        metavar="COUNT",
    ),
    Setting(
        "max-state-bytes",
        "Storage quota, such as 512MiB; above it, writes that grow the state get 507. `auto` derives it from the "
        "memory limit; `off` disables it.",
        parse_quota,
        default="auto",
        metavar="SIZE",
        in_dev=True,
    ),
    Setting(
        "max-feature-level",
        "Hold the cluster's feature level at this number, so that an upgrade can be undone. `auto` raises it once all "
        "members support the next.",
        parse_level,
        default="auto",
        metavar="LEVEL|auto",
    ),
    Setting(
        "enable-script-checks",
        "Allow any HTTP API client to register script checks. Requires that the API listens only on loopback.",
        parse_switch,
        default="false",
        metavar="true|false",
        is_switch=True,
        in_dev=True,
    ),
    Setting(
        "enable-local-script-checks",
        "Allow script checks, but only if they are registered from this machine.",
        parse_switch,
        default="false",
        metavar="true|false",
        is_switch=True,
        in_dev=True,
    ),
    Setting(
        "check-ca-file",
        "PEM file with CA certificates that HTTPS and gRPC checks trust in addition to the system's.",
        parse_path,
        metavar="FILE",
        in_dev=True,
    ),
    Setting(
        "check-cert-file",
        "PEM file with the client certificate that checks present to targets that require mutual TLS.",
        parse_path,
        metavar="FILE",
        in_dev=True,
    ),
    Setting(
        "check-key-file",
        "PEM file with the private key of `check-cert-file`.",
        parse_path,
        metavar="FILE",
        in_dev=True,
    ),
    Setting(
        "member-grace",
        "How long a member may be absent before its instances move and its sessions need a renewal to stay. At "
        "least `read-timeout` plus 3 s.",
        parse_timeout,
        default="60s",
        metavar="DURATION",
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
        "Log level: `debug`, `info`, `warning` or `error`.",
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
