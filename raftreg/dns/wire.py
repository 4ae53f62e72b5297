"""Parses queries and builds names and resource records, as bytes in the format of RFC 1035."""

import struct
from typing import Final

from raftreg.structs import MutableStruct

A: Final = 1
NS: Final = 2
CNAME: Final = 5
SOA: Final = 6
PTR: Final = 12
TXT: Final = 16
AAAA: Final = 28
SRV: Final = 33
OPT: Final = 41
IXFR: Final = 251
AXFR: Final = 252
ANY: Final = 255

IN: Final = 1
CLASS_ANY: Final = 255

NOERROR: Final = 0
FORMERR: Final = 1
SERVFAIL: Final = 2
NXDOMAIN: Final = 3
NOTIMP: Final = 4
REFUSED: Final = 5
BADVERS: Final = 16
RCODES: Final = {
    NOERROR: "NOERROR",
    FORMERR: "FORMERR",
    SERVFAIL: "SERVFAIL",
    NXDOMAIN: "NXDOMAIN",
    NOTIMP: "NOTIMP",
    REFUSED: "REFUSED",
    BADVERS: "BADVERS",
}

QR: Final = 0x8000
AA: Final = 0x0400
TC: Final = 0x0200
RD: Final = 0x0100
RA: Final = 0x0080
CD: Final = 0x0010
_OPCODE: Final = 0x7800
_COPIED_FLAGS: Final = _OPCODE | RD | CD  # flags copied from the query to the response

HEADER: Final = struct.Struct(">HHHHHH")
_RR_HEADER: Final = struct.Struct(">HHIH")  # type, class, TTL, length
HEADER_SIZE: Final = 12
NAME_SIZE_MAX: Final = 255
LABEL_SIZE_MAX: Final = 63
TTL_MAX: Final = 2**31 - 1
UDP_SIZE_MIN: Final = 512  # bytes that a client without EDNS accepts
UDP_SIZE_OWN: Final = 4096  # bytes that this server accepts, as its OPT record says
OPT_SIZE: Final = 11
POINTER_MAX: Final = 0x3FFF
QUESTION_NAME: Final = b"\xc0\x0c"  # a pointer to the name in the question
ROOT: Final = b"\0"

_OPT_HEAD = ROOT + struct.pack(">H", OPT)
# The start of a client subnet option (RFC 7871) with a /32 or a /128: code, length, family and prefix length.
_WHOLE_CLIENT_ADDRESS: Final = (struct.pack(">HHHB", 8, 8, 1, 32), struct.pack(">HHHB", 8, 20, 2, 128))


class Malformed(ValueError):
    """The query is malformed and gets FORMERR."""


class Question(MutableStruct):
    """A parsed query. `raw` is its question section, and `name` is the name in lower-case wire format.

    `udp_size` is the client's EDNS buffer size. Without EDNS it is None, and `edns_version` is -1.
    """

    id: int
    flags: int
    raw: bytes
    name: bytes
    type: int
    klass: int
    udp_size: int | None = None
    edns_version: int = -1
    client: bytes = b""  # the packed address of the original client, if a resolver passed it on

    @property
    def opcode(self) -> int:
        """0 for an ordinary query."""
        return (self.flags & _OPCODE) >> 11


def parse_question(data: bytes) -> Question:
    """Parse a message with exactly one question. Raises Malformed for anything else."""
    if len(data) < HEADER_SIZE:
        raise Malformed("shorter than a header")
    number, flags, questions, answers, authorities, additionals = HEADER.unpack_from(data)
    if questions != 1:
        raise Malformed("not one question")
    end = _end_of_question_name(data)
    if len(data) < end + 4:
        raise Malformed("the question is cut off")
    question = Question(
        number,
        flags,
        data[HEADER_SIZE : end + 4],
        data[HEADER_SIZE:end].lower(),
        int.from_bytes(data[end : end + 2]),
        int.from_bytes(data[end + 2 : end + 4]),
    )
    others = answers + authorities
    if others or additionals:
        _find_edns(question, data, end + 4, others, additionals)
    return question


def _end_of_question_name(data: bytes) -> int:
    """Return the end offset of the question's name. As the first name, it cannot be compressed."""
    at = HEADER_SIZE
    size = len(data)
    while at < size:
        length = data[at]
        if length == 0:
            if at + 1 - HEADER_SIZE > NAME_SIZE_MAX:
                break
            return at + 1
        if length > LABEL_SIZE_MAX:
            break
        at += length + 1
    raise Malformed("the name in the question is malformed")


def _find_edns(question: Question, data: bytes, at: int, others: int, additionals: int) -> None:
    """Parse the OPT record (RFC 6891), if any. Raises Malformed if the records overrun the message."""
    for number in range(others + additionals):
        start = at
        at = skip_name(data, at)
        if len(data) < at + 10:
            raise Malformed("a record is cut off")
        kind, klass, ttl, length = _RR_HEADER.unpack_from(data, at)
        at += 10 + length
        if len(data) < at:
            raise Malformed("the data of a record are cut off")
        if kind == OPT and number >= others:
            if question.udp_size is not None or data[start] != 0:
                raise Malformed("more than one OPT record, or one with a name")
            _read_options(question, data[at - length : at])
            question.udp_size = klass
            question.edns_version = ttl >> 16 & 0xFF


def skip_name(data: bytes, at: int) -> int:
    """Return the offset after a name, without following pointers."""
    while at < len(data):
        length = data[at]
        if length == 0:
            return at + 1
        if length >= 0xC0:
            return at + 2
        if length > LABEL_SIZE_MAX:
            break
        at += length + 1
    raise Malformed("a name is malformed")


def _read_options(question: Question, data: bytes) -> None:
    at = 0
    while at < len(data):
        if at + 4 > len(data):
            raise Malformed("an EDNS option is cut off")
        end = at + 4 + int.from_bytes(data[at + 2 : at + 4])
        if data.startswith(_WHOLE_CLIENT_ADDRESS, at):
            question.client = data[at + 8 : end]
        at = end
    if at != len(data):
        raise Malformed("an EDNS option is cut off")


def labels_of(name: bytes) -> list[bytes]:
    """Return the labels of a name in wire form, without the root."""
    labels = []
    at = 0
    while name[at]:
        end = at + 1 + name[at]
        labels.append(name[at + 1 : end])
        at = end
    return labels


def join_labels(labels: list[bytes]) -> bytes | None:
    """Return a name in wire form, or None if a label is empty or too long, or the name is too long."""
    if not all(0 < len(label) <= LABEL_SIZE_MAX for label in labels):
        return None
    name = b"".join(bytes((len(label),)) + label for label in labels) + ROOT
    return name if len(name) <= NAME_SIZE_MAX else None


def encode_name(text: str) -> bytes | None:
    """Return a dotted name, with or without its final dot, in wire form. None if it is invalid."""
    raw = text.encode("utf-8", "surrogateescape").removesuffix(b".")
    return join_labels(raw.split(b".")) if raw else None


def record(owner: bytes, kind: int, ttl: int, data: bytes) -> bytes:
    """Return a resource record of class IN. `owner` is a name in wire form, a pointer, or empty to add it later."""
    return owner + _RR_HEADER.pack(kind, IN, ttl, len(data)) + data


def pointer(offset: int) -> bytes:
    """Return a compression pointer to the name at this offset of a message."""
    return (0xC000 | offset).to_bytes(2)


def split_records(data: bytes) -> list[tuple[bytes, bytes]]:
    """Split records made by `record` into pairs of the owner and the rest."""
    records = []
    at = 0
    while at < len(data):
        end = skip_name(data, at)
        length = int.from_bytes(data[end + 8 : end + 10])
        records.append((data[at:end], data[end : end + 10 + length]))
        at = end + 10 + length
    return records


def opt_record(rcode: int) -> bytes:
    """Return the OPT record of an answer. It has the datagram size of this server and the high bits of the rcode."""
    return _OPT_HEAD + struct.pack(">HBBHH", UDP_SIZE_OWN, rcode >> 4, 0, 0, 0)


def text_data(text: str) -> bytes:
    """Return the data of a TXT record: strings of at most 255 bytes each."""
    raw = text.encode("utf-8", "surrogateescape")
    parts = [raw[at : at + 255] for at in range(0, len(raw), 255)] or [b""]
    return b"".join(bytes((len(part),)) + part for part in parts)


def reply_flags(asked: int, extra: int, rcode: int) -> int:
    """Return the response flags for a query whose flags are `asked`."""
    return QR | asked & _COPIED_FLAGS | extra | rcode & 0x0F


def bare_reply(data: bytes, rcode: int) -> bytes:
    """Return a header alone, for a message that could not be parsed."""
    number, flags = struct.unpack_from(">HH", data)
    return HEADER.pack(number, reply_flags(flags, 0, rcode), 0, 0, 0, 0)
