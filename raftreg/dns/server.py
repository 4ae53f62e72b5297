"""The DNS server: its UDP and TCP listeners and their setup. Queries on one TCP connection are answered in order."""

import asyncio
import logging
import socket
import sys
from collections.abc import Callable
from typing import Any, Final, NamedTuple, cast

from raftreg.access import AclResolver
from raftreg.access.dns_view import DnsLookup
from raftreg.access.redaction import masked
from raftreg.clock import Clock, stopwatch
from raftreg.config import Config
from raftreg.config.dns import ZoneSettings
from raftreg.datacenters import Datacenters
from raftreg.datacenters.forwarder import Forwarder
from raftreg.dns import wire
from raftreg.dns.recursors import Recursors
from raftreg.dns.remote import RemoteLookups
from raftreg.dns.remote_queries import RemoteQueries
from raftreg.dns.responder import NOTHING_YET, DnsReply, Responder
from raftreg.errors import StartRefused
from raftreg.formats.addresses import Address
from raftreg.registry import Registry
from raftreg.runtime.audit_log import AuditEvent, AuditFile
from raftreg.runtime.connection_budget import ConnectionBudget
from raftreg.runtime.event_loop import REQUESTS, wait_for_slot
from raftreg.runtime.metrics import Metrics
from raftreg.runtime.startup import check_free, dual_stack, refusal

log = logging.getLogger(__name__)

# --- A UDP socket that replies from the address that was queried
#
# On a wildcard address the kernel chooses the source of a reply by its routes. On a host with several addresses that
# may be another one, and clients then drop the reply.

_DATAGRAM_MAX: Final = 65_535
_RECEIVE_BUFFER: Final = 1024 * 1024
_ANCILLARY_MAX: Final = 64
# Python has this constant from 3.12 on.
_IP_PKTINFO: Final[int] = getattr(socket, "IP_PKTINFO", 26 if sys.platform == "darwin" else 8)
_IPV6_RECVPKTINFO: Final[int] = getattr(socket, "IPV6_RECVPKTINFO", 61)
_ZERO: Final = bytes(4)

Ancillary = list[tuple[int, int, bytes]]


class ReturnPath(NamedTuple):
    """How a reply reaches a client: the socket, the client's address, and the packet info of the query."""

    udp: socket.socket
    client: Any
    info: Ancillary

    def send(self, data: bytes) -> None:
        """Send a reply. Raises OSError."""
        if self.info:
            self.udp.sendmsg([data], [_as_source(*self.info[0])], 0, self.client)
        else:
            self.udp.sendto(data, self.client)


def bind_udp(family: int, host: str, port: int) -> socket.socket:
    """Return a bound, non-blocking socket for `receive`. Raises OSError."""
    udp = socket.socket(family, socket.SOCK_DGRAM)
    try:
        udp.setblocking(False)
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER)
        # On macOS, the send buffer also limits the size of a datagram, to 9 KiB by default.
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _RECEIVE_BUFFER)
        if family == socket.AF_INET6:
            udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        if host == "::":
            udp.setsockopt(socket.IPPROTO_IPV6, _IPV6_RECVPKTINFO, 1)
        elif host == "0.0.0.0":
            udp.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
        udp.bind((host, port))
    except OSError:
        udp.close()
        raise
    return udp


def receive(udp: socket.socket) -> tuple[bytes, ReturnPath]:
    """Return the next datagram, and the path for its reply. Raises BlockingIOError if there is none."""
    data, info, _, client = udp.recvmsg(_DATAGRAM_MAX, _ANCILLARY_MAX)
    return data, ReturnPath(udp, client, info)


def _as_source(level: int, kind: int, info: bytes) -> tuple[int, int, bytes]:
    """Convert a query's packet info for the reply: keep the local address, and let routing pick the interface."""
    if level == socket.IPPROTO_IP:
        # struct in_pktinfo: interface, local address (Linux only), destination
        return level, kind, _ZERO + (info[8:12] if info[4:8] == _ZERO else info[4:8]) + _ZERO
    # struct in6_pktinfo: destination, interface. A link-local address has no meaning without its interface.
    return level, kind, info if info.startswith(b"\xfe\x80") else info[:16] + _ZERO


IDLE_S: Final = 10.0  # an idle connection is closed after this time
WRITE_S: Final = 5.0  # write timeout per response
CONNECTIONS_MAX: Final = 512
FORWARDED_MAX: Final = 256  # waiting queries, for each of the things that they can wait for
_DATAGRAMS_AT_ONCE: Final = 64  # so that a flood leaves time for other work
_TIME_SLICE_S: Final = 0.002
_QUERY_MAX: Final = 4096  # bytes that are parsed, because a query of 64 KiB can take milliseconds
_BACKLOG: Final = 256
_PORT_TRIES: Final = 8

Count = Callable[[str, str], None]  # (rcode, udp or tcp)
Note = Callable[[str, DnsReply], None]


class DnsListener:
    """Listens on one address for UDP and TCP. After `start`, `port` is the bound port."""

    def __init__(
        self,
        answerer: Responder,
        host: str,
        port: int,
        *,
        count: Count,
        recursors: Recursors | None = None,
        note: Note | None = None,
        budget: ConnectionBudget | None = None,
        remote_queries: RemoteQueries | None = None,
    ) -> None:
        """`note` is called with the client address and the response whenever ACLs filtered an answer."""
        self.port = port
        self._host = host
        self._responder = answerer
        self._recursors = recursors
        self._remote_queries = remote_queries
        self._count = count
        self._note = note
        self._budget = budget or ConnectionBudget()
        self._udp: list[socket.socket] = []
        self._tcp: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._connections = 0
        self._build_lock = asyncio.Lock()
        # Separate limits, so that a silent recursor or datacenter cannot fail the names that do not need it.
        self._build_slots = asyncio.Semaphore(FORWARDED_MAX + CONNECTIONS_MAX)
        self._datacenter_slots = asyncio.Semaphore(FORWARDED_MAX)
        self._forward_slots = asyncio.Semaphore(FORWARDED_MAX)
        self._alias_slots = asyncio.Semaphore(FORWARDED_MAX)

    async def start(self) -> None:
        """Listen. Raises OSError if the address cannot be bound."""
        loop = asyncio.get_running_loop()
        info = await loop.getaddrinfo(self._host, self.port, type=socket.SOCK_DGRAM, flags=socket.AI_PASSIVE)
        family = info[0][0]
        host = str(info[0][4][0])
        port = self.port
        for attempt in range(_PORT_TRIES):
            try:
                await self._bind(family, host, port)
            except OSError:
                await self._close()
                # Port 0: the port chosen for UDP may be taken for TCP.
                if port != 0 or attempt == _PORT_TRIES - 1:
                    raise
            else:
                return

    async def _bind(self, family: int, host: str, port: int) -> None:
        hosts, port = dual_stack(host, port)
        for one in hosts:
            udp = bind_udp(family if one == host else socket.AF_INET, one, port)
            self._udp.append(udp)
            port = udp.getsockname()[1]
        self._tcp = await asyncio.start_server(self._serve, hosts, port, backlog=_BACKLOG)
        self.port = port
        for udp in self._udp:
            asyncio.get_running_loop().add_reader(udp.fileno(), self._on_readable, udp)

    async def stop(self) -> None:
        """Close the sockets. Clients that wait for an answer get none."""
        await self._close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _close(self) -> None:
        if self._tcp is not None:
            self._tcp.close()
            self._tcp = None
        while self._udp:
            udp = self._udp.pop()
            asyncio.get_running_loop().remove_reader(udp.fileno())
            udp.close()

    # Datagrams.

    def _on_readable(self, udp: socket.socket) -> None:
        end = stopwatch() + _TIME_SLICE_S
        for number in range(_DATAGRAMS_AT_ONCE):
            if number and stopwatch() > end:
                return
            try:
                query, path = receive(udp)
            except BlockingIOError:
                return
            except OSError as error:
                # A client closed its port before the answer came. This socket still works.
                log.debug("DNS: a datagram was not received: %s", error)
                continue
            reply = self._reply(query, path.client[0], udp=True)
            if reply is None:
                continue
            self._report_filtered(reply, path.client)
            if self._is_incomplete(reply):
                self._respond_later(query, reply, path)
            else:
                self._send(reply.data, reply.rcode, path)

    def _send(self, data: bytes, rcode: int, path: ReturnPath) -> None:
        if not self._udp:
            return
        try:
            path.send(data)
        except OSError as error:
            log.debug("DNS: an answer was not sent to %s: %s", path.client, error)
        self._count(wire.RCODES.get(rcode, str(rcode)), "udp")

    def _respond_later(self, query: bytes, reply: DnsReply, path: ReturnPath) -> None:
        async def respond() -> None:
            data = await self._complete(query, reply, path.client[0], udp=True)
            self._send(data, data[3] & 0x0F, path)

        self._spawn(asyncio.get_running_loop().create_task(respond()))

    def _spawn(self, task: asyncio.Task[None]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # Streams.

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        if task is not None:
            self._spawn(task)
        self._connections += 1
        transport = cast("asyncio.Transport", writer.transport)
        if not self._budget.admit(transport):
            self._budget.admit_to_reserve(transport)
        try:
            if self._connections <= CONNECTIONS_MAX:
                await self._serve_connection(reader, writer)
        except (TimeoutError, ConnectionError, asyncio.IncompleteReadError) as error:
            log.debug("DNS: a connection ended: %r", error)
        finally:
            self._connections -= 1
            self._budget.release(transport)
            transport.abort()

    async def _serve_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer queries in order until the client times out or disconnects (RFC 7766)."""
        peer = writer.get_extra_info("peername")
        client = peer[0] if peer else ""
        while True:
            async with asyncio.timeout(IDLE_S):
                query = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
            self._budget.note_request(cast("asyncio.Transport", writer.transport))
            await wait_for_slot(REQUESTS)
            reply = None if writer.is_closing() else self._reply(query, client, udp=False)
            if reply is None:
                return
            self._report_filtered(reply, peer)
            data = reply.data
            rcode = reply.rcode
            if self._is_incomplete(reply):
                data = await self._complete(query, reply, client, udp=False)
                rcode = data[3] & 0x0F
                if writer.is_closing():
                    return
            async with asyncio.timeout(WRITE_S):
                writer.write(len(data).to_bytes(2) + data)
                await writer.drain()
            self._count(wire.RCODES.get(rcode, str(rcode)), "tcp")

    # Both.

    def _report_filtered(self, reply: DnsReply, client: object) -> None:
        """Report a response that was filtered by ACLs."""
        if self._note is not None and reply.plan is not None and reply.plan.lacks:
            self._note(str(client[0]) if isinstance(client, tuple) else "DNS", reply)

    def _reply(self, query: bytes, client: str, *, udp: bool, is_resumed: bool = False) -> DnsReply | None:
        try:
            return self._responder.reply(query[:_QUERY_MAX], udp=udp, goes_on=is_resumed, client=client)
        except Exception:  # A bug fails only this query.
            log.exception("DNS: a query failed unexpectedly: %r", query[:300])
            return DnsReply(wire.bare_reply(query, wire.SERVFAIL), wire.SERVFAIL)

    async def _complete(self, query: bytes, reply: DnsReply, client: str, *, udp: bool) -> bytes:
        """Finish a response that needs a recursor, another datacenter or several event loop iterations."""
        if reply.is_unfinished:
            if self._build_slots.locked():
                return wire.bare_reply(query, wire.SERVFAIL)
            # One at a time, so that each iteration builds one batch.
            async with self._build_slots, self._build_lock:
                while reply.is_unfinished:
                    await asyncio.sleep(0)
                    reply = self._reply(query, client, udp=udp, is_resumed=True) or reply
        reply = await self._with_remote_result(reply, udp=udp)
        return await self._recurse(query, reply, udp=udp) if self._may_recurse(reply) else reply.data

    async def _recurse(self, query: bytes, reply: DnsReply, *, udp: bool) -> bytes:
        assert self._recursors is not None
        is_alias = reply.plan is not None and reply.plan.outside is not None
        slots = self._alias_slots if is_alias else self._forward_slots
        if slots.locked() or not self._budget.may_borrow():
            # A resolver can follow the CNAME itself.
            return reply.data if is_alias else wire.bare_reply(query, wire.SERVFAIL)
        async with slots:
            with self._budget.borrowing():
                return await self._recursors.improve(self._responder, query, reply, udp=udp)

    async def _with_remote_result(self, reply: DnsReply, *, udp: bool) -> DnsReply:
        """Run the prepared query of another datacenter that the reply stands for, if any."""
        question = reply.question
        query = None if reply.plan is None else reply.plan.remote_query
        if query is None or question is None or self._remote_queries is None:
            return reply
        if self._datacenter_slots.locked():
            return reply
        async with self._datacenter_slots:
            result = await self._remote_queries.execute(query)
        if result is None:
            return reply
        async with self._build_lock:
            while True:
                await asyncio.sleep(0)
                reply = self._responder.reply_from(question, query, result, udp=udp)
                if not reply.is_unfinished:
                    return reply

    def _is_incomplete(self, reply: DnsReply) -> bool:
        is_remote = reply.plan is not None and reply.plan.remote_query is not None
        return reply.is_unfinished or is_remote or self._may_recurse(reply)

    def _may_recurse(self, reply: DnsReply) -> bool:
        """Return whether a recursor must be asked before the answer is sent."""
        plan = reply.plan
        if self._recursors is None or plan is None or reply.question is None:
            return False
        return plan.forward or (
            plan.outside is not None and reply.question.type in (wire.A, wire.AAAA, wire.ANY)
        )


# --- Setup from the node's configuration

PURPOSE = "DNS (--dns)"
_TRIMMED_HELP: Final = "DNS answers that omitted records because of a limit on their size or number."


class DnsService:
    """A node's DNS service. `address` is the listening address, or None."""

    def __init__(
        self,
        config: Config,
        access: AclResolver,
        clock: Clock,
        metrics: Metrics,
        audit: AuditFile | None = None,
        datacenters: Datacenters | None = None,
        budget: ConnectionBudget | None = None,
    ) -> None:
        """Raises StartRefused if an explicitly configured port is in use. Opens no socket yet.

        `audit` receives the queries that ACLs deny.
        """
        if config.dns is not None and config.dns_is_given:
            check_free(config.dns, PURPOSE)
        options = config.dns_options
        settings = ZoneSettings(
            datacenter=config.dc,
            node_name=config.node,
            alternative_domain=options.domain,
            service_ttls=options.service_ttls,
            node_ttl=options.node_ttl,
            only_passing=options.only_passing,
            udp_answer_limit=options.udp_answer_limit,
            enable_truncate=options.enable_truncate,
            udp_size_max=options.udp_size_max,
            udp_size_is_given=options.udp_size_is_given,
            recurses=bool(options.recursors),
        )
        registry = access.registry
        lookup = DnsLookup(access)

        def index() -> int:
            # A removed member gets no more changes. SERVFAIL makes resolvers try another node.
            if access.is_starting or registry.consensus.is_removed():
                return NOTHING_YET
            return registry.state.index

        remote = None if datacenters is None else RemoteLookups(datacenters, lookup.registry_of)
        responder = Responder(lookup, settings, clock, index, lookup.lacked, lookup.find_query, remote)
        remote_queries = None
        if datacenters is not None:
            remote_queries = RemoteQueries(datacenters, access, Forwarder(lambda: registry.stopping, budget))
            datacenters.on_topics(responder.on_remote_topics)
        registry.on_topics(responder.on_topics, keys=False)
        access.on_forget(responder.forget)
        metrics.add_counter("dns_answers_trimmed", _TRIMMED_HELP, lambda: responder.trimmed)

        def note(client: str, reply: DnsReply) -> None:
            lookup.note(client, reply.plan.lacks if reply.plan is not None else ())
            if audit is not None and _is_refusal(reply):
                audit.note(_event(reply, client, config.node, lookup.accessor, clock, registry))

        self.address: Address | None = None
        self._config = config
        self._listener: DnsListener | None = None
        if config.dns is not None:
            recursors = Recursors(options.recursors, clock) if options.recursors else None
            self._listener = DnsListener(
                responder,
                *config.dns,
                count=metrics.count_question,
                recursors=recursors,
                note=note,
                budget=budget,
                remote_queries=remote_queries,
            )

    async def start(self) -> None:
        """Start listening. If the default port is in use, the node continues without DNS."""
        listener = self._listener
        configured = self._config.dns
        if listener is None or configured is None:
            return
        try:
            await listener.start()
        except OSError as error:
            why = f"{PURPOSE}: {refusal(configured, error)}"
            if self._config.dns_is_given:
                raise StartRefused(why) from None
            log.warning("%s; this node continues without DNS", why)
        else:
            self.address = Address(configured.host, listener.port)

    async def stop(self) -> None:
        if self._listener is not None:
            await self._listener.stop()


def _is_refusal(reply: DnsReply) -> bool:
    """Return whether ACL filtering left the response without answers."""
    return reply.rcode != wire.NOERROR or not wire.HEADER.unpack_from(reply.data)[3]


def _event(
    reply: DnsReply, client: str, node: str, accessor: str, clock: Clock, registry: Registry
) -> AuditEvent:
    """Return the audit event for a query. Its path is the name, and its status is the response code."""
    labels = [] if reply.question is None else wire.labels_of(reply.question.name)
    name = ".".join(label.decode("ascii", "backslashreplace") for label in labels)
    missing_permissions = () if reply.plan is None else reply.plan.lacks
    return AuditEvent(
        time=clock.wall(),
        id=clock.uuid(),
        node=node,
        accessor=accessor,
        remote=client,
        method="DNS",
        path=masked(name, "", registry.state),
        needs=masked(", ".join(missing_permissions), "", registry.state),
        decision="deny",
        status=reply.rcode,
    )
