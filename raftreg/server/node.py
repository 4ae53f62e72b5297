"""The composition root: builds a node from its configuration, runs it, and stops it on a signal.

    State -> Replica -> RaftNode or LocalConsensus -> Registry -> AclResolver -> Duties -> Frontends

Components start from left to right. SIGTERM and SIGINT shut down gracefully with exit code 0: duties stop, blocking
queries return, requests in flight finish, and a leader transfers leadership. SIGHUP reloads the configuration. An error
that needs an operator exits with a one-line message and code 1. If continuing could break a guarantee, the process
exits immediately with code 70. A cause that may pass (StartDelayed) gives code 75, so that a supervisor retries.
"""

import asyncio
import gc
import logging
import os
import signal
import sys
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, cast

from raftreg.access import AclResolver
from raftreg.clock import Clock, SystemClock
from raftreg.config import ELECTION_TIMINGS, Config
from raftreg.consensus import Consensus, StateMachine
from raftreg.consensus.memory import LocalConsensus
from raftreg.datacenters import Datacenters
from raftreg.duties import Duties
from raftreg.errors import ConfigError, StartDelayed, StartRefused
from raftreg.formats.addresses import Address
from raftreg.model import node_id_of
from raftreg.model.acl import AclMode
from raftreg.registry import Registry, Replica
from raftreg.registry.compaction import Compaction
from raftreg.registry.member_links import MemberLinks
from raftreg.runtime import logs
from raftreg.runtime.audit_log import AuditFile, wait_for_restart
from raftreg.runtime.free_heap import keep_releasing_free_heap
from raftreg.runtime.memory import GcScheduler, budget_for, memory_limit, raft_log_budget, tune_malloc
from raftreg.runtime.metrics import Metrics
from raftreg.runtime.reload import Reloads
from raftreg.runtime.startup import (
    AddressUnavailable,
    ComponentStack,
    check_free,
    load_later,
    slow_libraries,
    wait_for_addresses,
)
from raftreg.server.frontends import Frontends
from raftreg.server.switches import hold_level
from raftreg.state import State
from raftreg.tracing import Traces

if TYPE_CHECKING:
    from raftreg.consensus.node import RaftNode
    from raftreg.tls.server import ServedCertificate

log = logging.getLogger(__name__)

EXIT_REFUSED = 1
EXIT_FATAL = 70  # EX_SOFTWARE of sysexits.h
EXIT_TRY_AGAIN = 75  # EX_TEMPFAIL
# The GIL switch interval. With Python's default of 5 ms, the disk thread would delay every write.
SWITCH_S = 0.0005
STOP_S_MAX = 20.0  # shutdown is aborted after this long
# With this pause before exit code 75, restarts stay below systemd's default limit of five in ten seconds.
RETRY_PAUSE_S = 2.0


def run(config: Config, load: Callable[[], Config] | None = None) -> int:
    """Configure logging and run a node until a signal stops it. Return the exit code.

    `load` re-reads the configuration on a reload.
    """
    logs.configure(config.log_level, as_json=config.log_json, in_background=True)
    sys.setswitchinterval(SWITCH_S)
    tune_malloc()
    gc.freeze()  # exclude the imported modules from garbage collection
    for warning in config.warnings:
        log.warning(warning)
    try:
        if config.data_dir is not None:
            wait_for_addresses(_listen_addresses(config))
        with asyncio.Runner(loop_factory=_loop_factory()) as runner:
            runner.run(_serve(config, load))
    except StartRefused as error:
        log.error(error)
        # The node has already waited for a missing address.
        if isinstance(error, StartDelayed) and not isinstance(error, AddressUnavailable):
            threading.Event().wait(RETRY_PAUSE_S)
        return _exit_code(error)
    return 0


def _exit_code(error: StartRefused) -> int:
    return EXIT_TRY_AGAIN if isinstance(error, StartDelayed) else EXIT_REFUSED


def _listen_addresses(config: Config) -> dict[str, Address | None]:
    return {
        "HTTP (--http)": config.http,
        "HTTPS (--https)": config.https_address,
        "Raft (--raft)": config.raft,
        "DNS (--dns)": config.dns if config.dns_is_given else None,
        "xDS (--xds)": config.xds,
        "Nacos (--nacos)": config.nacos,
    }


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    """Return uvloop's factory if it is installed, or None for the standard loop."""
    try:
        import uvloop
    except ImportError:
        return None
    return uvloop.new_event_loop


def end_process(error: BaseException) -> None:
    """Exit immediately, without further disk or network writes.

    `error` is a violated invariant, or a StartRefused raised while the node was running.
    """
    if isinstance(error, StartRefused):
        log.error(error)
        code = _exit_code(error)
    else:
        log.critical("fatal, stopping at once: %s", error, exc_info=error)
        code = EXIT_FATAL
    logging.shutdown()
    os._exit(code)


async def _serve(config: Config, load: Callable[[], Config] | None) -> None:
    """Run a node until SIGTERM or SIGINT."""
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    for number in (signal.SIGUSR1, signal.SIGUSR2):  # each would end the process by default
        loop.add_signal_handler(number, _ignore_signal, number)
    clock = SystemClock()
    server = Server(config, clock, end_process, stop.set, load)
    server.reloads.add("log level", _set_log_level, lambda config: (config.file,))
    loop.add_signal_handler(signal.SIGHUP, server.reloads.request, signal.SIGHUP.name)
    gc_scheduler = GcScheduler(server.leads, clock.now, server.tables)
    async with server:
        if slow := slow_libraries():
            log.warning(slow)
        gc_scheduler.settle()
        load_later()
        gc_task = asyncio.create_task(gc_scheduler.run())
        heap_task = asyncio.create_task(keep_releasing_free_heap())
        await stop.wait()
        gc_task.cancel()
        heap_task.cancel()
        log.info("stopping")
        loop.call_later(STOP_S_MAX, _give_up_stopping)
    log.info("stopped")


def _ignore_signal(number: signal.Signals) -> None:
    """Log and ignore a signal that other servers use for reloads."""
    log.info("%s changes nothing: SIGHUP reads certificates, keys, tokens and settings again", number.name)


async def _set_log_level(config: Config) -> str:
    """Apply the `log-level` setting. Return a description of the change, or ""."""
    return f"log level {config.log_level}" if logs.set_level(config.log_level) else ""


def _give_up_stopping() -> None:
    """Exit although a component has not stopped. All acknowledged writes are already durable."""
    end_process(RuntimeError(f"not stopped within {STOP_S_MAX:g} s"))


class Server:
    """A node, as an async context manager."""

    def __init__(
        self,
        config: Config,
        clock: Clock,
        on_fatal: Callable[[BaseException], None],
        on_left: Callable[[], None] | None = None,
        load: Callable[[], Config] | None = None,
    ) -> None:
        """`on_fatal` must exit the process immediately.

        `on_left` is called after the node has left its cluster, to shut down gracefully. `load` re-reads the
        configuration.
        """
        self.config = config
        self._clock = clock
        self._on_fatal = on_fatal
        self._on_left = on_left
        self._parts = ComponentStack()
        self.state = State()
        self.reloads = Reloads(config, load)
        self._traces = Traces(os.environ, clock, config.node)
        self._consensus: Consensus | None = None
        self.http_port = self.https_port = 0  # 0 while not served
        self.dns_port = 0  # 0 while not served
        self.datacenters: Datacenters | None = None  # once started

    async def __aenter__(self) -> "Server":
        """Start the node. Raises StartRefused with one line if an operator must act first."""
        try:
            await self._start()
        except BaseException:
            await self._parts.aclose()
            raise
        return self

    def leads(self) -> bool:
        return self._consensus is not None and self._consensus.status().role == "leader"

    def tables(self) -> list[object]:
        """Return the tables of the state and of the copies of other datacenters."""
        return [self.state.tables(), *(self.datacenters.tables() if self.datacenters else ())]

    async def __aexit__(self, *_: object) -> None:
        await self._parts.aclose()

    async def _start(self) -> None:
        config = self.config
        clock = self._clock
        _check_ports(config)
        metrics = Metrics()
        metrics.add_counter(
            "log_lines_dropped", "Lines that are missing in the node's log.", logs.dropped_lines
        )
        certificate = await self._read_certificate(metrics)
        await self._parts.start(self._traces.start, self._traces.stop)
        replica = Replica(self.state)
        replica.recent.bytes_max = budget_for(memory_limit()).recent_changes
        consensus = self._consensus = _make_consensus(
            config, replica, clock, self._on_fatal, self.reloads, metrics
        )
        registry = Registry(
            consensus,
            replica,
            clock,
            node_name=config.node,
            datacenter=config.dc,
            write_timeout_s=config.write_timeout_s,
            read_timeout_s=config.read_timeout_s,
            tracer=self._traces.tracer,
        )
        if config.data_dir is not None:
            keys = cast("RaftNode", consensus).cluster_keys
            registry.membership.links = MemberLinks(consensus, lambda: keys.accepted)
        clock = registry.clock  # cluster time, for all that follows
        access = _make_access(config, registry, clock)
        audit = await self._start_audit(metrics)
        compaction = Compaction(registry, config.data_dir)
        await self._parts.start(consensus.start, consensus.stop)
        await self._parts.start(registry.standing.pauses.start, registry.standing.pauses.stop)
        registry.quota.configure(config.max_state_bytes, config.data_dir)
        node_id = node_id_of(consensus.status().id) or clock.uuid()
        duties = _make_duties(config, registry, access, node_id, self.reloads)
        frontends = ComponentStack()
        self._parts.push_async_callback(frontends.aclose)  # runs after the duties have stopped
        await self._parts.start(access.start, access.stop)
        await self._parts.start(duties.start, duties.stop)
        await self._parts.start(compaction.start, compaction.stop)
        front = Frontends(
            config,
            clock,
            access,
            duties,
            metrics=metrics,
            reloads=self.reloads,
            audit=audit,
            certificate=certificate,
            tracer=self._traces.tracer,
            compaction=compaction,
        )
        await front.start(self._parts, frontends, node_id, self._on_left)
        self.http_port = front.http_port
        self.https_port = front.https_port
        self.dns_port = front.dns_port
        self.datacenters = front.datacenters

    async def _read_certificate(self, metrics: Metrics) -> "ServedCertificate | None":
        """Load the HTTPS certificate, or return None if HTTPS is disabled. Raises StartRefused if it is invalid."""
        if self.config.https is None:
            return None
        # Imported late, for a faster start without HTTPS.
        from raftreg.tls.server import ServedCertificate

        try:
            served = await asyncio.to_thread(ServedCertificate, self.config, self._clock)
        except ConfigError as error:
            # After a reboot, the program that provides the files may not have written them yet.
            if await asyncio.to_thread(_has_run_before, self.config):
                raise StartDelayed(str(error)) from None
            raise
        metrics.add_gauge(
            "certificate_expiration_timestamp_seconds",
            "When the first certificate of the HTTPS chain expires.",
            lambda: served.expires.timestamp(),
        )
        self.reloads.add("certificate for HTTPS", served.reload, served.files)
        await self._parts.start(served.start, served.stop)
        return served

    async def _start_audit(self, metrics: Metrics) -> AuditFile | None:
        if self.config.audit is None:
            self.reloads.add("audit file", wait_for_restart)
            return None
        audit = AuditFile(self.config.audit)
        text = "Events that are missing in the audit log."
        metrics.add_counter("audit_events_dropped", text, lambda: audit.dropped)
        self.reloads.add("audit file", audit.reload)
        await self._parts.start(audit.start, audit.stop)
        return audit


def _has_run_before(config: Config) -> bool:
    # Imported late, for a faster start of `raftreg dev`.
    from raftreg.consensus.cluster.identity import LOG_DIRECTORY

    return config.data_dir is not None and any(config.data_dir.glob(f"{LOG_DIRECTORY}/*"))


def _check_ports(config: Config) -> None:
    """Raise StartRefused if a port is taken, before anything is written."""
    if config.http is not None:
        check_free(config.http, "HTTP (--http)")
    if config.https is not None:
        if config.http == config.https.address and config.http.port:
            raise ConfigError(
                f"--https: {config.http} is the address of --http too: choose another port, such as 8501"
            )
        check_free(config.https.address, "HTTPS (--https)")
    if config.data_dir is not None:
        check_free(config.raft, "Raft (--raft)")


def _advertised_address(config: Config, listen_address: Address | None) -> str:
    """Return the advertised address of a listener, or "" if it is disabled or its port is not fixed."""
    if listen_address is None or not listen_address.port:
        return ""
    return str(Address(config.advertise, listen_address.port))


def _make_consensus(
    config: Config,
    machine: StateMachine,
    clock: Clock,
    on_fatal: Callable[[BaseException], None],
    reloads: Reloads,
    metrics: Metrics,
) -> Consensus:
    """Return the Raft node, with its cluster keys registered for reloads, or an in-memory log for `raftreg dev`."""
    if config.data_dir is None:
        return LocalConsensus(machine, clock, name=config.node, on_fatal=on_fatal)
    # Imported late, for a faster start of `raftreg dev`.
    from raftreg.consensus.cluster.identity import LOG_DIRECTORY
    from raftreg.consensus.node import RaftNode, RaftSettings
    from raftreg.consensus.storage.metrics import add_disk_gauges

    shortest, longest, heartbeat = ELECTION_TIMINGS[config.timing]
    settings = RaftSettings(
        name=config.node,
        data_dir=config.data_dir,
        listen=config.raft,
        peers=config.peers,
        join=config.join,
        advertise=str(config.raft_advertise),
        cluster_key=config.cluster_key,
        other_cluster_keys=config.other_cluster_keys,
        election_timeout_min_s=shortest,
        election_timeout_max_s=longest,
        heartbeat_s=heartbeat,
        snapshot_entries=config.snapshot_entries,
        measured=metrics.observe,
        log_bytes=raft_log_budget(config.data_dir),
    )
    add_disk_gauges(metrics, config.data_dir, config.data_dir / LOG_DIRECTORY)
    node = RaftNode(settings, machine, clock, on_fatal)

    async def read_keys(config: Config) -> str:
        keys = [config.cluster_key or b"", *config.other_cluster_keys]
        is_new = await asyncio.to_thread(node.cluster_keys.replace, keys)
        return f"cluster keys, {len(keys)} accepted" if is_new else ""

    reloads.add("cluster key", read_keys, lambda config: (config.cluster_key_file,))
    return node


def _make_duties(
    config: Config, registry: Registry, access: AclResolver, node_id: str, reloads: Reloads
) -> Duties:
    return Duties(
        registry,
        node_id=node_id,
        address=config.advertise,
        raft_port=config.raft_advertise.port,
        rejoin=config.rejoin == "auto",
        admit=config.admit == "auto",
        hold_removals_above=config.hold_removals_above,
        http_address=_advertised_address(config, config.http),
        https_address=_advertised_address(config, config.https_address),
        member_grace_s=config.member_grace_s,
        acl=access.least,
        management_token=config.management_token,
        level_hold=hold_level(registry, config, reloads),
        free_bytes=registry.quota.free_bytes,
    )


def _make_access(config: Config, registry: Registry, clock: Clock) -> AclResolver:
    """Create the node's ACL resolver. Raises StartRefused if the agent tokens cannot be read."""
    try:
        return AclResolver(
            registry,
            clock,
            least=cast("AclMode", config.acl),
            directory=config.data_dir,
            first_token=config.management_token,
        )
    except (OSError, ValueError) as error:
        raise StartRefused(f"the tokens of this node cannot be read: {error}") from None
