"""Starts the client-facing components of a node.

The order is: links to other datacenters, health checks, DNS, xDS, Nacos, the HTTP listener, reloads, and
systemd notifications.
"""

import asyncio
import logging
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from raftreg import __version__
from raftreg.access import AclResolver
from raftreg.access.redaction import is_token_secret
from raftreg.api.context import ApiContext
from raftreg.api.dispatch import body_limit
from raftreg.api.endpoints.datacenters import add_link_metrics
from raftreg.api.errors import error_response
from raftreg.api.filter.subsets import choose
from raftreg.api.forwarding import may_stream
from raftreg.api.middleware import ListenerCalls, listener_calls
from raftreg.api.protocols import HttpProtocol, all_routes, not_implemented
from raftreg.api.routes import EAGER
from raftreg.checks import ProbeFactory, Prober, ProbeSettings
from raftreg.clock import Clock
from raftreg.config import Config, exposure
from raftreg.config.dns import DOMAIN
from raftreg.datacenters import Datacenters
from raftreg.datacenters.forwarder import Forwarder
from raftreg.dns.server import DnsService
from raftreg.duties import Duties
from raftreg.duties.metrics import ServiceMetrics, add_gauges
from raftreg.duties.supervisor import DutyWorker
from raftreg.errors import StartRefused
from raftreg.eureka import CatalogMirror, create_protocol
from raftreg.formats.addresses import Address
from raftreg.http.budgets import ClientBudgets
from raftreg.http.listener import Listener
from raftreg.http.proxies import TrustedProxies
from raftreg.http.tls_listener import TlsListener
from raftreg.mesh.authority import RootDuty
from raftreg.registry import Registry
from raftreg.registry.compaction import Compaction
from raftreg.runtime.audit_log import AuditFile
from raftreg.runtime.metrics import Metrics
from raftreg.runtime.redaction import redacting_secrets
from raftreg.runtime.reload import Reloads
from raftreg.runtime.startup import ComponentStack, refusal
from raftreg.server.switches import follow_reloads
from raftreg.server.systemd import Systemd
from raftreg.tracing import Tracer
from raftreg.xds import diagnosis
from raftreg.xds.cache import Discovery
from raftreg.xds.server import start_and_stop

if TYPE_CHECKING:
    from raftreg.tls.server import ServedCertificate

log = logging.getLogger(__name__)

DRAIN_S = 5.0  # grace period for requests in flight at shutdown


class Frontends:
    """The HTTP, DNS and xDS frontends of a node. A port is 0 while it is not served."""

    def __init__(
        self,
        config: Config,
        clock: Clock,
        access: AclResolver,
        duties: Duties,
        *,
        metrics: Metrics,
        reloads: Reloads,
        audit: AuditFile | None,
        certificate: "ServedCertificate | None",
        tracer: Tracer | None,
        compaction: Compaction | None = None,
    ) -> None:
        self._config = config
        self._clock = clock
        self._access = access
        self._duties = duties
        self._metrics = metrics
        self._reloads = reloads
        self._audit = audit
        self._tracer = tracer
        self._certificate = certificate
        self._compaction = compaction
        self._budgets = ClientBudgets()
        self._budgets.add_metrics(metrics)
        pauses = access.registry.standing.pauses
        self._budgets.queues.since_pause_s = lambda: clock.now() - pauses.resumed_at()
        self._budgets.queues.is_locked = partial(_is_locked, access.registry)
        self.http_port = self.https_port = self.dns_port = 0
        self.datacenters = Datacenters(access.registry)

    async def start(
        self, parts: ComponentStack, doors: ComponentStack, node_id: str, end: Callable[[], None] | None
    ) -> None:
        """Start serving.

        Shutdown steps are pushed on `parts`, and those of the listener on `doors`, which is closed later. `end` is
        called after the node has left its cluster.
        """
        config = self._config
        access = self._access
        metrics = self._metrics
        certificate = self._certificate
        registry = access.registry
        doors.enter_context(redacting_secrets(partial(is_token_secret, access)))
        datacenters = await self._start_links(doors)
        forwarder = Forwarder(lambda: registry.stopping, self._budgets.connections)
        context = _make_context(config, access, self._clock, metrics, node_id, end)
        setup = follow_reloads(registry, self._duties.holds, config, self._reloads)
        context = replace(
            context,
            reload=self._reloads.run,
            certificate=certificate,
            cluster_view=self._duties.cluster.view,
            datacenters=datacenters,
            forwarder=forwarder,
            compaction=self._compaction,
            level_hold=self._duties.level_hold,
            removal_holds=self._duties.holds,
            setup=replace(setup, connections=self._budgets.connections, queues=self._budgets.queues),
            discovery=Discovery(
                choose, tuple(filter(None, (DOMAIN, config.dns_options.domain))), datacenters
            ),
        )
        mirror = CatalogMirror(registry)
        await parts.start(mirror.start, mirror.stop)
        prober = self._create_prober(context)
        https = None
        if certificate is not None and config.https is not None:
            https = TlsListener(config.https.address, lambda: certificate.context)
        protocols = [create_protocol(mirror), _nacos_protocol(config, context, access)]
        calls = listener_calls(context, metrics, config.limits, self._audit, self._tracer, protocols)
        listener = _make_listener(config, calls, access, https, protocols, self._budgets)
        listener.may_stream = partial(may_stream, config.dc)
        listener.proxies = context.proxies
        listener.cluster_id = context.cluster_id
        doors.push_async_callback(listener.stop, DRAIN_S)
        doors.push_async_callback(_drain, registry, datacenters)
        await parts.start(prober.start, prober.stop)
        _start_root_duty(parts, registry)
        dns = DnsService(
            config, access, self._clock, metrics, self._audit, datacenters, self._budgets.connections
        )
        await parts.start(dns.start, dns.stop)
        xds_tls = None if certificate is None else certificate.lasting_context()
        await parts.start(*start_and_stop(config, access, context.discovery, xds_tls, self._budgets))
        await self._start_nacos(parts, context)
        await _listen(config, listener)
        token_files = lambda config: (access.tokens.path, config.management_token_file)  # noqa: E731
        self._reloads.add("tokens of this node", partial(_read_tokens, access, self._duties), token_files)
        await parts.start(self._reloads.start, self._reloads.stop)
        systemd = Systemd(registry, self._clock, os.environ)
        await parts.start(systemd.start, systemd.stop)
        self.http_port = listener.port
        self.https_port = https.port if https is not None else 0
        add_gauges(metrics, registry, self._duties)
        diagnosis.add_metrics(metrics, context.discovery, registry)
        self._add_probe_gauges(prober)
        self.dns_port = dns.address.port if dns.address is not None else 0
        _log_listeners(config, (self.http_port, self.https_port), dns.address)

    async def _start_links(self, frontends: ComponentStack) -> Datacenters:
        """Start following the other datacenters, without waiting for any of them."""
        datacenters = self.datacenters
        frontends.push_async_callback(datacenters.stop)
        await datacenters.configure(self._config.links)
        add_link_metrics(self._metrics, datacenters)
        self._access.on_change(datacenters.recheck_blocking_queries)
        self._reloads.add(
            "configuration of datacenters",
            lambda config: datacenters.configure(config.links),
            lambda config: config.links.files,
        )
        return datacenters

    def _add_probe_gauges(self, prober: Prober) -> None:
        metrics = self._metrics
        metrics.add_gauge("checks_probed", "Health checks that this node probes.", lambda: len(prober))
        metrics.add_gauge(
            "checks_in_flight", "Probes of health checks that run now.", lambda: prober.in_flight
        )

    def _create_prober(self, context: ApiContext) -> Prober:
        unreachable = context.unreachable_checks
        text = "Checks whose targets this node cannot reach, although another member can."
        self._metrics.add_gauge("checks_unreachable", text, lambda: len(unreachable))
        probes = _create_probes(self._config, self._reloads)
        return Prober(self._access.registry, context.check_outputs.note, probes, self._metrics, unreachable)

    async def _start_nacos(self, parts: ComponentStack, context: ApiContext) -> None:
        config = self._config
        if config.nacos is None:
            return
        try:
            from raftreg.nacos.server import NacosServer
        except ImportError as error:
            text = f"Nacos (--nacos) needs more packages: run pip install '.[nacos]' in the clone ({error})"
            raise StartRefused(text) from None
        tls = None if self._certificate is None else self._certificate.lasting_context()
        server = NacosServer(context, config.nacos, tls, self._audit, config.limits, self._budgets)
        await parts.start(server.start, server.stop)


def _start_root_duty(parts: ComponentStack, registry: Registry) -> None:
    task = asyncio.create_task(DutyWorker().run(RootDuty(registry)), name=f"duty: {RootDuty.name}")
    parts.push_async_callback(asyncio.wait, (task,))
    parts.callback(task.cancel)


def _nacos_protocol(config: Config, context: ApiContext, access: AclResolver) -> HttpProtocol:
    """Return the HTTP part of Nacos. A node without the setting does not import the package."""
    if config.nacos is None:
        text = "The Nacos API is disabled on this node. Enable it with the setting nacos."
        return HttpProtocol("nacos", (not_implemented("nacos", text),))
    from raftreg.nacos import http_api

    return http_api.create_protocol(context, access)


async def _listen(config: Config, listener: Listener) -> None:
    """Listen for HTTP and HTTPS. Raises StartRefused if an address cannot be bound."""
    what = "HTTP (--http)"
    address = config.http
    try:
        await listener.start()
        what = "HTTPS (--https)"
        address = config.https_address
        listener.start_https()
    except OSError as error:
        assert address is not None
        raise StartRefused(f"{what}: {refusal(address, error)}") from None


async def _read_tokens(access: AclResolver, duties: Duties, config: Config) -> str:
    """Reload the agent and management tokens. Return a description of the change, or ""."""
    is_new = duties.use_management_token(config.management_token)
    access.first_token = config.management_token
    others = await access.read_tokens()
    return "tokens of this node" if is_new or others else ""


async def _drain(registry: Registry, datacenters: Datacenters) -> None:
    """Wait up to DRAIN_S for the requests in flight."""
    # This runs once the registry is marked as stopping.
    asyncio.get_running_loop().call_soon(datacenters.recheck_blocking_queries)
    with suppress(TimeoutError):
        async with asyncio.timeout(DRAIN_S):
            await registry.stop()


def _make_listener(
    config: Config,
    calls: ListenerCalls,
    access: AclResolver,
    https: TlsListener | None,
    protocols: Sequence[HttpProtocol],
    budgets: ClientBudgets,
) -> Listener:
    return Listener(
        calls.answer,
        body_limit(all_routes(protocols)),
        *(config.http or (None, 0)),
        https=https,
        eager=(*EAGER, *(f"/{protocol.name}/" for protocol in protocols if protocol.is_eager)),
        policy=access.policy,
        connections_max=config.limits.connections,
        on_refusal=calls.refused,
        known=calls.known,
        writes=calls.writes,
        admit=calls.admit,
        error_response=error_response,
        needs_all_headers=calls.needs_all_headers,
        budgets=budgets,
        downloads=("/v1/snapshot",),
    )


def _cluster_id_source(access: AclResolver, node_id: str) -> Callable[[], str]:
    """Return a cheap function for the cluster's ID, which is empty until the node belongs to a cluster."""
    cluster_id = ""

    def current() -> str:
        nonlocal cluster_id
        if not cluster_id:
            status = access.registry.consensus.status()
            # An in-memory node leads a cluster without an ID. Its own ID is new at each start, as its data is.
            cluster_id = status.cluster_id or (node_id if status.role == "leader" else "")
        return cluster_id

    return current


def _make_context(
    config: Config,
    access: AclResolver,
    clock: Clock,
    metrics: Metrics,
    node_id: str,
    end: Callable[[], None] | None,
) -> ApiContext:
    metrics.before_scrape.append(ServiceMetrics(metrics, access.registry).refresh)
    return ApiContext(
        registry=access.registry,
        access=access,
        clock=clock,
        node_name=config.node,
        node_id=node_id,
        cluster_id=_cluster_id_source(access, node_id),
        datacenter=config.dc,
        advertise_address=config.advertise,
        version=__version__,
        http_port=0 if config.http is None else config.http.port,
        https_port=0 if config.https_address is None else config.https_address.port,
        dns_host=config.dns.host if config.dns is not None else "",
        dns_port=config.dns.port if config.dns is not None else 0,
        raft_port=config.raft_advertise.port,
        register_address=config.register_address,
        hold_removals_above=config.hold_removals_above,
        agent_scope=config.agent_scope,
        agent_view=config.agent_view,
        proxies=TrustedProxies(config.trusted_proxies),
        allowed_hosts=config.allowed_hosts,
        warnings=exposure(config.http, config.https, config.nacos),
        render_metrics=metrics.render,
        summarize_metrics=metrics.summarize,
        refresh_metrics=metrics.refresh,
        note_backup=metrics.note_backup,
        end=end,
        scripts="any"
        if config.enable_script_checks
        else "local"
        if config.enable_local_script_checks
        else "off",
    )


def _is_locked(registry: Registry, key: str) -> bool:
    entry = registry.state.kv.get(key)
    return entry is not None and bool(entry.session)


def _create_probes(config: Config, reloads: Reloads) -> ProbeFactory:
    """Return the factory for probes, whose TLS files are reloaded. Raises ConfigError if one is invalid."""
    scripts = config.enable_script_checks or config.enable_local_script_checks
    probes = ProbeFactory(ProbeSettings(scripts=scripts))

    def files(config: Config) -> tuple[Path | None, Path | None, Path | None]:
        return config.check_ca_file, config.check_cert_file, config.check_key_file

    async def reload(config: Config) -> str:
        has_changed = await asyncio.to_thread(probes.load_tls, *files(config))
        return "new certificates for health checks" if has_changed else ""

    reloads.add("TLS setup of health checks", reload, files)
    probes.load_tls(*files(config))
    return probes


def _log_listeners(config: Config, ports: tuple[int, int], dns: Address | None) -> None:
    served = (("HTTP", config.http, ports[0]), ("HTTPS", config.https_address, ports[1]))
    http = ", ".join(f"{name} on {Address(at.host, port)}" for name, at, port in served if at is not None)
    where = "not served" if dns is None else f"on {dns}"
    if config.data_dir is None:
        log.info("raftreg %s in memory: %s, DNS %s; all data is lost when it stops", __version__, http, where)
        for scheme, at, port in served:
            if at is not None:
                log.info("the web UI is at %s://%s/ui/", scheme.lower(), Address(at.host, port))
        return
    log.info(
        "raftreg %s, node %s: %s, DNS %s, Raft on %s, data in %s",
        *(__version__, config.node, http, where, config.raft, config.data_dir),
    )
