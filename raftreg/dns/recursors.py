"""Forwards out-of-zone queries to the configured recursors, beginning with the one that responded last."""

import asyncio
import socket
from collections.abc import Sequence
from itertools import accumulate
from typing import Final

from msgspec.structs import replace

from raftreg.clock import Clock
from raftreg.dns import wire
from raftreg.dns.plans import RecordGroup, error_message
from raftreg.dns.responder import DnsReply, Responder
from raftreg.dns.wire import HEADER, HEADER_SIZE
from raftreg.formats.addresses import Address

# --- Parsing of responses. Compressed names are expanded, so that records can be copied into any message.

_POINTERS_MAX = 32
_RR_HEADER_SIZE = 10


def answer_records(message: bytes, question_end: int) -> list[bytes]:
    """Return the A, AAAA and CNAME records in the answer section, or an empty list for a malformed message.

    `question_end` is the offset after the question section.
    """
    try:
        return list(_records(message, question_end))
    except (IndexError, ValueError):
        return []


def _records(message: bytes, at: int) -> list[bytes]:
    records = []
    for _ in range(HEADER.unpack_from(message)[3]):
        owner, at = _read_name(message, at)
        kind = int.from_bytes(message[at : at + 2])
        ttl = int.from_bytes(message[at + 4 : at + 8])
        start = at + _RR_HEADER_SIZE
        at = start + int.from_bytes(message[at + 8 : start])
        if at > len(message):
            raise ValueError("the data of a record are cut off")
        if kind == wire.CNAME:
            records.append(wire.record(owner, kind, ttl, _read_name(message, start)[0]))
        elif kind in (wire.A, wire.AAAA):
            records.append(wire.record(owner, kind, ttl, message[start:at]))
    return records


def _read_name(message: bytes, at: int) -> tuple[bytes, int]:
    """Return a name without pointers, and the offset after it in the message.

    Raises ValueError for a malformed name.
    """
    name = b""
    end = 0
    for _ in range(wire.NAME_SIZE_MAX + _POINTERS_MAX):
        length = message[at]
        if length >= 0xC0:
            end = end or at + 2
            at = (length & 0x3F) << 8 | message[at + 1]
        elif length == 0:
            if len(name) >= wire.NAME_SIZE_MAX:
                break
            return name + wire.ROOT, end or at + 1
        elif length > wire.LABEL_SIZE_MAX:
            break
        else:
            name += message[at : at + 1 + length]
            at += 1 + length
    raise ValueError("not a name")


TIMEOUT_S: Final = 2.0  # for each server
# The first recursor may know names that its fallbacks do not, so one query tries it again after this time.
RETURN_S: Final = 30.0
RECORDS_MAX: Final = 4096  # records to take from an answer: as many as a message over TCP can hold
_MESSAGE_MAX: Final = 65_535
_MISMATCHES_MAX: Final = 16  # mismatched datagrams to ignore before trying the next server


class Recursors:
    """A client for the configured recursors."""

    def __init__(self, addresses: Sequence[Address], clock: Clock) -> None:
        self._addresses = tuple(addresses)
        self._clock = clock
        self._preferred = 0  # the position of the recursor to begin with
        self._returns_at = 0.0

    async def improve(self, answerer: Responder, query: bytes, reply: DnsReply, *, udp: bool) -> bytes:
        """Return a recursor's response, or `reply` extended with the records of its out-of-zone CNAME target."""
        question = reply.question
        plan = reply.plan
        assert question is not None
        assert plan is not None
        if plan.outside is None:
            response = await self._query(query, udp=udp)
            if response is None:
                return error_message(question, wire.SERVFAIL, wire.RA)
            if len(response) > answerer.space(question, udp).size:
                return error_message(question, response[3] & 0x0F, wire.RA | wire.TC)
            return response
        kind = question.type if question.type in (wire.A, wire.AAAA) else wire.A
        inner = HEADER.pack(0, wire.RD, 1, 0, 0, 0) + plan.outside + kind.to_bytes(2) + wire.IN.to_bytes(2)
        response = await self._query(inner, udp=False)
        records = answer_records(response, len(inner))[:RECORDS_MAX] if response else []
        if not records:
            return reply.data
        space = answerer.space(question, udp)
        count = sum(end <= space.size - len(reply.data) for end in accumulate(map(len, records)))
        # CNAMEs come first. As with instances, a client needs only some of the addresses.
        has_address = any(_is_address(record) for record in records[:count])
        is_truncated = count < len(records) and (space.marks or not has_address)
        answerer.trimmed += count < len(records)
        more = replace(
            plan,
            trims=False,
            tiers=(*plan.tiers, (RecordGroup(b"".join(records[:count]), count),)),
            flags=plan.flags | (wire.TC if is_truncated else 0),
        )
        return answerer.assemble(more, question, udp)

    async def _query(self, query: bytes, *, udp: bool) -> bytes | None:
        """Return the first NOERROR or NXDOMAIN response, with the query's ID, or None.

        Unless `udp` is set, a truncated response is retried over TCP.
        """
        number = self._clock.token(2)
        sent = number + query[2:]
        start = self._preferred
        is_choosing = False  # whether the next recursor that responds becomes the preferred one
        if start and self._clock.now() >= self._returns_at:
            self._returns_at = self._clock.now() + RETURN_S
            start = 0
            is_choosing = True
        for position in (*range(start, len(self._addresses)), *range(start)):
            address = self._addresses[position]
            try:
                async with asyncio.timeout(TIMEOUT_S):
                    response = await _query_udp(address, sent)
                    if response[2] & wire.TC >> 8 and not udp:
                        response = await _query_tcp(address, sent)
            except (TimeoutError, OSError, asyncio.IncompleteReadError):
                # An error response may concern only one name, so only silence changes the order.
                is_choosing |= position == start
                continue
            if is_choosing:
                is_choosing = False
                self._preferred = position
                self._returns_at = self._clock.now() + RETURN_S
            if response[3] & 0x0F in (wire.NOERROR, wire.NXDOMAIN):
                return query[:2] + response[2:]
        return None


def _is_address(record: bytes) -> bool:
    """Return whether a record with an uncompressed owner is A or AAAA."""
    at = 0
    while record[at]:
        at += 1 + record[at]
    return int.from_bytes(record[at + 1 : at + 3]) in (wire.A, wire.AAAA)


async def _query_udp(address: Address, query: bytes) -> bytes:
    loop = asyncio.get_running_loop()
    info = await loop.getaddrinfo(*address, type=socket.SOCK_DGRAM)
    with socket.socket(info[0][0], socket.SOCK_DGRAM) as sock:
        sock.setblocking(False)
        await loop.sock_connect(sock, info[0][4])
        await loop.sock_sendall(sock, query)
        for _ in range(_MISMATCHES_MAX):
            response = await loop.sock_recv(sock, _MESSAGE_MAX)
            if _is_response_to(response, query):
                return response
    raise TimeoutError


async def _query_tcp(address: Address, query: bytes) -> bytes:
    reader, writer = await asyncio.open_connection(*address)
    try:
        writer.write(len(query).to_bytes(2) + query)
        await writer.drain()
        response = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
    finally:
        writer.transport.abort()
    if not _is_response_to(response, query):
        raise OSError(f"{address} sent a response that does not match the query")
    return response


def _is_response_to(response: bytes, query: bytes) -> bool:
    """Return whether a message answers this query: it has the same id, and the same question if it repeats one."""
    if len(response) < HEADER_SIZE or response[:2] != query[:2] or not response[2] & 0x80:
        return False
    if response[4:6] == b"\0\0":
        return response[3] & 0x0F != wire.NOERROR
    end = query.find(b"\0", HEADER_SIZE)
    return response[HEADER_SIZE:end].lower() == query[HEADER_SIZE:end].lower()
