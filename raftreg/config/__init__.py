"""Node configuration. Flags override environment variables, which override the TOML file.

`load` merges and validates them into a frozen `Config`; no other code reads settings from the environment. Unknown keys
in the file are errors. Unknown RAFTREG_ variables cause at most a warning, because orchestrators set their own
variables with that prefix.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple, TypedDict

from msgspec import field, structs

from raftreg.config.client_limits import AuditOptions, ClientLimits, connections_max
from raftreg.config.datacenters import LinkOptions, parse_link_tokens, unused_link_settings
from raftreg.config.dns import DnsOptions
from raftreg.config.https import FILES, HttpsOptions, https_options
from raftreg.config.proxies import Network
from raftreg.config.settings import SETTINGS, Setting, parse_cluster_keys, parse_secret
from raftreg.config.sources import (
    GivenValue,
    SettingValues,
    doubtful_peers,
    file_of,
    given_values,
    misspelt_variables,
    read_secret,
    warn_if_readable,
)
from raftreg.errors import ConfigError
from raftreg.formats.addresses import Address
from raftreg.formats.text_files import read_text
from raftreg.structs import FrozenStruct

# Variables that are not settings: those of the CLI client, and the path of the configuration file.
OTHER_VARIABLES = (
    "RAFTREG_CACERT",
    "RAFTREG_CAPATH",
    "RAFTREG_CLIENT_CERT",
    "RAFTREG_CLIENT_KEY",
    "RAFTREG_CONFIG",
    "RAFTREG_HTTP_ADDR",
    "RAFTREG_HTTP_SSL",
    "RAFTREG_HTTP_SSL_VERIFY",
    "RAFTREG_HTTP_TOKEN",
    "RAFTREG_HTTP_TOKEN_FILE",
    "RAFTREG_TLS_SERVER_NAME",
)
# Minimum and maximum election timeout, and heartbeat interval, in seconds.
ELECTION_TIMINGS = {"lan": (0.15, 0.30, 0.06), "wan": (0.30, 0.60, 0.12)}


class Config(FrozenStruct, frozen=True):
    """The validated settings of a node. Durations are in seconds. `warnings` are logged at start-up."""

    node: str
    data_dir: Path | None  # None for an in-memory node
    http: Address | None  # None if only HTTPS is served
    raft: Address
    dns: Address | None  # None if disabled
    dns_is_given: bool  # set explicitly, so failing to bind it is fatal
    dns_options: DnsOptions
    peers: Mapping[str, Address]  # by name, including this node; empty if not set
    join: tuple[Address, ...]
    rejoin: str
    admit: str
    advertise: str
    raft_advertise: Address  # where the other nodes reach this one
    cluster_key: bytes | None
    dc: str
    timing: str
    write_timeout_s: float
    read_timeout_s: float
    snapshot_entries: int
    enable_script_checks: bool
    enable_local_script_checks: bool
    check_ca_file: Path | None
    log_level: str
    log_json: bool
    warnings: tuple[str, ...] = ()
    register_address: str = "client"
    allowed_hosts: tuple[str, ...] = ()
    acl: str = "off"
    management_token: str | None = None
    management_token_file: Path | None = None
    other_cluster_keys: tuple[bytes, ...] = ()  # also accepted, for key rotation
    cluster_key_file: Path | None = None
    https: HttpsOptions | None = None
    xds: Address | None = None  # None if disabled
    file: Path | None = None  # the configuration file
    audit: AuditOptions | None = None
    limits: ClientLimits = field(default_factory=ClientLimits)
    hold_removals_above: float | None = 30.0  # percent; None if disabled
    max_state_bytes: int = -1  # see `raftreg.config.parsers`
    agent_view: str = "node"
    links: LinkOptions = field(default_factory=LinkOptions)
    nacos: Address | None = None  # None if disabled
    member_grace_s: float = 60.0
    trusted_proxies: tuple[Network, ...] = ()
    max_feature_level: int | None = None  # None raises the level automatically
    check_cert_file: Path | None = None
    check_key_file: Path | None = None
    agent_scope: str = "auto"

    @property
    def https_address(self) -> Address | None:
        """The HTTPS listen address, or None if HTTPS is disabled."""
        return None if self.https is None else self.https.address


class _Dns(TypedDict):
    dns: Address | None
    dns_is_given: bool
    dns_options: DnsOptions


def load(
    flags: Mapping[str, str | None],
    environ: Mapping[str, str],
    file: Path | None = None,
    *,
    in_dev: bool = False,
) -> Config:
    """Return the configuration of an agent, or of `raftreg dev` with `in_dev`. Raises ConfigError with one line.

    `flags` maps names of settings to text; None means not given. `file` overrides RAFTREG_CONFIG.
    """
    variables = [*(setting.variable for setting in SETTINGS), *OTHER_VARIABLES]
    warnings = list(misspelt_variables(environ, variables))
    file = file or file_of(environ)
    values = SettingValues(given_values(flags, environ, file))
    config = _dev_config(values, warnings) if in_dev else _agent_config(values, warnings)
    return structs.replace(config, file=file)


def cluster_keys_of(
    flags: Mapping[str, str | None], environ: Mapping[str, str], file: Path | None
) -> tuple[bytes, ...]:
    """Return the configured cluster keys without validating other settings. Raises ConfigError."""
    return _cluster_keys(SettingValues(given_values(flags, environ, file)), [])


def _cluster_keys(values: "SettingValues", warnings: list[str]) -> tuple[bytes, ...]:
    return read_secret(values, "cluster-key", tuple, parse_cluster_keys, warnings, "raftreg keygen") or ()


class EffectiveSetting(NamedTuple):
    """A setting's effective value and its source: a flag, a variable, the file, or the default."""

    name: str
    text: str | None
    source: str


def explain(
    flags: Mapping[str, str | None], environ: Mapping[str, str], file: Path | None
) -> tuple[list[EffectiveSetting], tuple[str, ...]]:
    """Return an agent's effective settings and warnings. Raises one ConfigError for all malformed values."""
    given = given_values(flags, environ, file)
    errors = []
    for setting in SETTINGS:
        try:
            SettingValues.parse(setting, given.get(setting.name))
        except ConfigError as error:
            errors.append(str(error))
    if errors:
        raise ConfigError("; ".join(errors))
    warnings = load(flags, environ, file).warnings
    return [_effective_setting(setting, given.get(setting.name)) for setting in SETTINGS], warnings


def _effective_setting(setting: Setting, given: "GivenValue | None") -> EffectiveSetting:
    if given is None:
        return EffectiveSetting(setting.name, setting.default, "default")
    parsed = SettingValues.parse(setting, given)
    # The parsed value has `~` expanded and synonyms replaced.
    text = str(parsed) if isinstance(parsed, str | Path) else given.text
    return EffectiveSetting(setting.name, text if setting.has_flag else "(hidden)", given.source)


def _agent_config(values: SettingValues, warnings: list[str]) -> Config:
    node = values.get("node", str)
    data_dir = values.get("data-dir", Path)
    named: dict[str, Address] = values.optional("peers", dict) or {}
    peers = _peers(values, node, named)
    warnings.extend(doubtful_peers(peers))
    raft = values.get("raft", Address)
    cluster_keys = _cluster_keys(values, warnings)
    if not cluster_keys and not raft.is_loopback:
        raise ConfigError(
            f"{values.source('raft')}: {raft} can be reached from other machines, and there is no cluster "
            "key. Create one with `raftreg keygen cluster.key`. Copy it to every node, and pass "
            "`--cluster-key-file cluster.key`."
        )
    return _config(
        values,
        warnings,
        node=node,
        data_dir=data_dir,
        peers=peers,
        cluster_keys=cluster_keys,
        reached_at=peers.get(node) or _advertise_address(values, raft),
        join=values.optional("join", tuple) or tuple(() if peers else named.values()),
    )


def _peers(values: SettingValues, node: str, peers: dict[str, Address]) -> dict[str, Address]:
    """Return the peers, including this node. Empty if the node joins a cluster or already belongs to one."""
    if peers and node not in peers:
        if values.get("admit", str) == "auto":
            return {}  # this node was added later, so it joins the peers
        raise ConfigError(
            f'{values.source("peers")}: this node, "{node}", is not among {", ".join(peers)}: '
            "name every node, this one included"
        )
    if peers and values.is_given("join"):
        raise ConfigError(
            f"{values.source('join')}: {values.source('peers')} is given as well: peers creates a new cluster, join "
            "adds a node to an existing one; keep one of them"
        )
    return peers


def _advertise_address(values: SettingValues, raft: Address) -> Address:
    """Return the address by which other nodes reach a node that is not in `peers`."""
    host = values.optional("advertise", str)
    if host is None and raft.is_everywhere:
        raise ConfigError(
            f"{values.source('raft')}: {raft} is not an address at which others can reach this node: "
            "give --advertise HOST as well"
        )
    if raft.port == 0:
        raise ConfigError(f"{values.source('raft')}: the others have to know the port: choose one")
    return Address(host or raft.host, raft.port)


def _dev_config(values: SettingValues, warnings: list[str]) -> Config:
    return _config(
        values,
        warnings,
        node=values.optional("node", str) or "dev",
        data_dir=None,
        peers={},
        cluster_keys=(),
        reached_at=Address("127.0.0.1", values.get("raft", Address).port),
    )


def _config(
    values: SettingValues,
    warnings: Iterable[str],
    *,
    node: str,
    data_dir: Path | None,
    peers: Mapping[str, Address],
    cluster_keys: tuple[bytes, ...],
    reached_at: Address,
    join: tuple[Address, ...] = (),
) -> Config:
    http = _address(values, "http")
    acl = values.get("acl", str)
    https = _https(values, has_key=bool(cluster_keys))
    if http is None and https is None:
        raise ConfigError(
            f"{values.source('http')}: no client could reach this node: give --https HOST:8501 too"
        )
    doubts = [*warnings]
    management_token = read_secret(values, "acl-management-token", str, parse_secret, doubts, "uuidgen >")
    links = _links(values, https, cluster_keys, doubts)
    _check_scripts(values, http, https)
    return Config(
        node=node,
        data_dir=data_dir,
        http=http,
        https=https,
        raft=values.get("raft", Address),
        xds=_address(values, "xds"),
        nacos=_address(values, "nacos"),
        **_dns(values),
        peers=peers,
        join=join,
        rejoin=values.get("rejoin", str),
        admit=values.get("admit", str),
        advertise=values.optional("advertise", str) or reached_at.host,
        raft_advertise=reached_at,
        cluster_key=cluster_keys[0] if cluster_keys else None,
        other_cluster_keys=cluster_keys[1:],
        cluster_key_file=values.optional("cluster-key-file", Path),
        dc=values.get("dc", str),
        timing=values.get("timing", str),
        write_timeout_s=values.get("write-timeout", float),
        read_timeout_s=values.get("read-timeout", float),
        snapshot_entries=values.get("snapshot-entries", int),
        enable_script_checks=values.get("enable-script-checks", bool),
        enable_local_script_checks=values.get("enable-local-script-checks", bool),
        check_ca_file=values.optional("check-ca-file", Path),
        check_cert_file=values.optional("check-cert-file", Path),
        check_key_file=values.optional("check-key-file", Path),
        log_level=values.get("log-level", str),
        log_json=values.get("log-json", bool),
        warnings=(*doubts, *(() if acl == "deny" else exposure(http, https, _address(values, "nacos")))),
        acl=acl,
        max_state_bytes=values.get("max-state-bytes", int),
        max_feature_level=values.optional("max-feature-level", int),
        management_token=management_token,
        management_token_file=values.optional("acl-management-token-file", Path),
        register_address=values.get("register-address", str),
        member_grace_s=values.get("member-grace", float),
        hold_removals_above=values.optional("hold-removals-above", float),
        agent_scope=values.get("agent-scope", str),
        agent_view=values.get("agent-view", str),
        allowed_hosts=values.optional("allowed-hosts", tuple) or (),
        trusted_proxies=values.optional("trusted-proxies", tuple) or (),
        audit=_audit(values),
        limits=_limits(values),
        links=links,
    )


def _check_scripts(values: SettingValues, http: Address | None, https: HttpsOptions | None) -> None:
    served = [address for address in (http, https and https.address) if address and not address.is_loopback]
    if values.get("enable-script-checks", bool) and served:
        raise ConfigError(
            f"{values.source('enable-script-checks')}: {served[0]} can be reached from other machines, and whoever "
            "reaches it could run programs here: give --enable-local-script-checks, so that only this machine "
            "registers them"
        )


def _links(
    values: SettingValues, https: HttpsOptions | None, cluster_keys: tuple[bytes, ...], warnings: list[str]
) -> LinkOptions:
    """Return the links without the node's own datacenter, so that all sites can share one file."""
    named: dict[str, tuple[Address, ...]] = values.optional("datacenters", dict) or {}
    file = values.optional("datacenter-tokens-file", Path)
    tokens = {}
    if file is not None:
        source = values.source("datacenter-tokens-file")
        try:
            tokens = parse_link_tokens(read_text(file))
            warn_if_readable("datacenter tokens file", file, warnings)
        except OSError as error:
            raise ConfigError(f"{source}: {file} cannot be read: {error.strerror}") from None
        except ValueError as error:
            raise ConfigError(f"{source}: {file}: {error}") from None
    own = values.get("dc", str)
    unused = unused_link_settings(own, named, tokens)
    warnings += unused
    cert_file, key_file = (values.optional(f"datacenter-{kind}-file", Path) for kind in ("cert", "key"))
    if (cert_file is None) != (key_file is None):
        raise ConfigError("datacenter-cert-file and datacenter-key-file belong together: set both")
    if cert_file is None and https is not None:
        cert_file = https.cert_file
        key_file = https.key_file
    return LinkOptions(
        {name: some for name, some in named.items() if name != own},
        tokens,
        file,
        values.optional("datacenter-ca-file", Path),
        cert_file,
        key_file,
        cluster_keys[0] if cluster_keys and https is not None else None,
        values.get("translate-wan-addrs", bool),
        unused,
    )


def _audit(values: SettingValues) -> AuditOptions | None:
    file = values.optional("audit-file", Path)
    if file is None:
        if values.is_given("audit"):
            raise ConfigError(f"{values.source('audit')}: there is no audit file: give --audit-file FILE too")
        return None
    return AuditOptions(
        file=file,
        has_reads=values.get("audit", str) == "all",
        rotate_bytes=values.get("audit-rotate-bytes", int),
        files_max=values.get("audit-rotate-max-files", int),
    )


def _limits(values: SettingValues) -> ClientLimits:
    rate: object = values.get("client-rate", object)
    connections: object = values.get("http-max-conns-per-client", object)
    return ClientLimits(
        rate=rate if isinstance(rate, float) else None,
        connections=connections_max(connections) if isinstance(connections, int | str) else None,
    )


def _address(values: SettingValues, name: str) -> Address | None:
    """Return an address to listen on, or None for `off`."""
    found = values.optional(name, object)
    return found if isinstance(found, Address) else None


def _https(values: SettingValues, *, has_key: bool) -> HttpsOptions | None:
    certificate, key, client_ca = (values.optional(name, Path) for name in FILES)
    return https_options(
        _address(values, "https"), (certificate, key, client_ca), values.source, has_key=has_key
    )


def exposure(
    http: Address | None, https: HttpsOptions | None = None, nacos: Address | None = None
) -> tuple[str, ...]:
    """Return a warning for each address that other machines can reach without authentication."""
    open_to_all = [("HTTP", http)]
    if https is not None and https.client_ca_file is None:
        open_to_all.append(("HTTPS", https.address))
    if https is None or https.client_ca_file is None:
        open_to_all.append(("Nacos", nacos))
    return tuple(
        f"{protocol} on {address} can be reached from other machines, and anyone who reaches it can read and change "
        "everything: restrict access with ACLs, a firewall or a proxy"
        for protocol, address in open_to_all
        if address is not None and not address.is_loopback
    )


def _dns(values: SettingValues) -> _Dns:
    listen: object = values.get("dns", object)
    recursors: tuple[Address, ...] = values.optional("dns-recursors", tuple) or ()
    options = DnsOptions(
        domain=values.optional("dns-domain", str),
        service_ttls=values.get("dns-service-ttl", dict),
        node_ttl=values.get("dns-node-ttl", int),
        only_passing=values.get("dns-only-passing", bool),
        recursors=recursors,
        udp_answer_limit=values.get("dns-udp-answer-limit", int),
        enable_truncate=values.get("dns-enable-truncate", bool),
        udp_size_max=values.get("dns-udp-size-max", int),
        udp_size_is_given=values.is_given("dns-udp-size-max"),
    )
    address = listen if isinstance(listen, Address) else None
    return {"dns": address, "dns_is_given": values.is_given("dns"), "dns_options": options}
