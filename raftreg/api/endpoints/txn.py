"""/v1/txn: atomic transactions over keys and catalog records."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from raftreg.api.context import ApiContext
from raftreg.api.endpoints.agent.records import foreign_instance
from raftreg.api.endpoints.kv import entry_json
from raftreg.api.errors import MISSING
from raftreg.api.moved_records import current_catalog, redirect_operation
from raftreg.api.registry_calls import read, write
from raftreg.api.request_options import UINT64_MAX, RequestOptions, check_datacenter, parse_options
from raftreg.api.responses import json_response, local_rows_response
from raftreg.api.schema.catalog import (
    HEALTH_CHECK,
    LOCALITY,
    NODE_SERVICE,
    Body,
    FindForeign,
    check_node_size,
    check_record,
    check_uuid,
    node_extra,
    service_record,
)
from raftreg.api.schema.decode import (
    BASE64,
    NAMESPACE,
    PARTITION,
    PEER,
    STRING,
    STRING_MAP,
    UINT,
    ListOf,
    Object,
    Scalar,
    decode_list,
)
from raftreg.api.schema.encode import Json, check_json, node_json, service_json
from raftreg.errors import Denied, Refused
from raftreg.formats.json_text import DecodeError
from raftreg.http.large_json import ROWS_MAX, Frame
from raftreg.http.message import Request, Response
from raftreg.http.response_cache import contact_headers
from raftreg.model import Check, KVEntry, Node, Service
from raftreg.model.limits import check_length
from raftreg.registry import ReadResult
from raftreg.registry.validation import InvalidValues
from raftreg.state.commands import KVOperand, OperationError, Record, Transaction, TxnOperation, TxnOutcome
from raftreg.state.queries import TransactionRead
from raftreg.state.transactions import writes
from raftreg.state.wire import decode_outcome
from raftreg.structs import FrozenStruct

BODY_MAX: Final = 512 * 1024
OPERATIONS_MAX: Final = 128

_KV: Final = Object(
    "KVTxnOp",
    {
        "Verb": Scalar("string", "api.KVOp"),
        "Key": STRING,
        "Value": BASE64,
        "Flags": UINT,
        "Index": UINT,
        "Session": STRING,
        "Namespace": NAMESPACE,
        "Partition": PARTITION,
    },
    type_name="api.KVTxnOp",
)
_NODE: Final = Object(
    "Node",
    {
        "ID": STRING,
        "Node": STRING,
        "Address": STRING,
        "Datacenter": STRING,
        "TaggedAddresses": STRING_MAP,
        "Meta": STRING_MAP,
        "Partition": PARTITION,
        "PeerName": PEER,
        "Locality": LOCALITY,
        "CreateIndex": UINT,
        "ModifyIndex": UINT,
    },
    type_name="api.Node",
)
OPERATIONS: Final = ListOf(
    Object(
        "TxnOp",
        {
            "KV": _KV,
            "Node": Object(
                "NodeTxnOp",
                {"Verb": Scalar("string", "api.NodeOp"), "Node": _NODE},
                type_name="api.NodeTxnOp",
            ),
            "Service": Object(
                "ServiceTxnOp",
                {"Verb": Scalar("string", "api.ServiceOp"), "Node": STRING, "Service": NODE_SERVICE},
                type_name="api.ServiceTxnOp",
            ),
            "Check": Object(
                "CheckTxnOp",
                {"Verb": Scalar("string", "api.CheckOp"), "Check": HEALTH_CHECK},
                type_name="api.CheckTxnOp",
            ),
        },
        type_name="api.TxnOp",
    ),
    "api.TxnOps",
)


class Parsed(FrozenStruct, frozen=True):
    """A transaction's parsed operations and their validation errors."""

    operations: tuple[TxnOperation, ...]
    errors: tuple[OperationError, ...]


async def put(context: ApiContext, request: Request) -> Response:
    """PUT /v1/txn: apply the operations atomically. A read-only transaction is served as a read."""
    try:
        bodies = decode_list(request.body, OPERATIONS)
    except DecodeError as error:
        raise Refused(400, f"Failed to parse body: {error}") from None
    if len(bodies) > OPERATIONS_MAX:
        text = f"Transaction contains too many operations ({len(bodies)} > {OPERATIONS_MAX})"
        raise Refused(413, text)
    parsed = parse_operations(bodies, partial(foreign_instance, context))
    is_write = any(map(writes, parsed.operations))
    nodes = {record.node for one in parsed.operations for record in (one.service, one.check) if record}
    if nodes:
        # A stale read must not wait for a leader.
        catalog = await current_catalog(context.registry, nodes if is_write else ())
        parsed = replace(
            parsed, operations=tuple(redirect_operation(catalog, one) for one in parsed.operations)
        )
    if is_write:
        return await _write(context, request, parsed)
    options = parse_options(context, request)
    options = replace(options, read=replace(options.read, index=0, wait_s=0.0))
    try:
        result = await read(context, options, TransactionRead(parsed.operations))
    except Denied as denied:
        response = _denial_response(context, denied, pretty=options.pretty)
        response.headers.update(contact_headers(context.registry.consensus.has_leader(), 0))
        return response
    return _read_response(context, options, result, parsed)


async def _write(context: ApiContext, request: Request, parsed: Parsed) -> Response:
    check_datacenter(context, request.query.get("dc"))
    if parsed.errors:
        return _response(context, TxnOutcome(errors=parsed.errors), pretty="pretty" in request.query)
    try:
        written = await write(context, request, Transaction(parsed.operations))
    except Denied as denied:
        return _denial_response(context, denied, pretty="pretty" in request.query)
    except InvalidValues as invalid:
        return _response(context, TxnOutcome(errors=invalid.errors), pretty="pretty" in request.query)
    if written.value == b"":
        what = f"the transaction was applied at index {written.index}, but its results are not kept any more"
        raise Refused(500, f"rpc error: {what}")
    assert isinstance(written.value, bytes)
    response = _response(context, decode_outcome(written.value), pretty="pretty" in request.query)
    response.headers["X-Consul-Index"] = str(written.index)
    return response


def _denial_response(context: ApiContext, denied: Denied, *, pretty: bool) -> Response:
    """Return a 409 that lists the denied operations. Re-raises `denied` if it applies to the whole request."""
    if not denied.operations:
        raise denied
    errors = tuple(OperationError(number, denied.text) for number in denied.operations)
    response = _response(context, TxnOutcome(errors=errors), pretty=pretty)
    response.headers[MISSING] = denied.missing
    return response


def _read_response(
    context: ApiContext, options: RequestOptions, result: ReadResult[TxnOutcome], parsed: Parsed
) -> Response:
    """Return the response to a read-only transaction, with consistency fields but no index to block on."""
    outcome = TxnOutcome(errors=parsed.errors) if parsed.errors else result.value
    more: Json = {
        "Index": 0,
        "LastContact": result.last_contact_ms,
        "KnownLeader": result.known_leader,
        "ConsistencyLevel": "",
    }
    response = _response(context, outcome, more, pretty=options.pretty)
    response.headers.update(contact_headers(result.known_leader, result.last_contact_ms))
    return response


def _response(
    context: ApiContext, outcome: TxnOutcome, more: Json | None = None, *, pretty: bool
) -> Response:
    if outcome.errors:
        errors = [{"OpIndex": error.index, "What": error.what} for error in outcome.errors]
        return json_response({"Results": None, "Errors": errors, **(more or {})}, pretty=pretty, status=409)
    rows = (_record_json(context, record) for record in outcome.results)
    if _is_small(outcome.results):
        return json_response({"Errors": None, **(more or {}), "Results": list(rows)}, pretty=pretty)
    return local_rows_response(
        rows, frame=Frame("[]", {"Errors": None, **(more or {})}, "Results"), pretty=pretty
    )


def _is_small(records: Sequence[Record]) -> bool:
    """Return whether the records are few entries without values, as writes return them. They need no chunks."""
    return len(records) <= ROWS_MAX and all(type(one) is KVEntry and not one.value for one in records)


def _record_json(context: ApiContext, record: Record) -> Json:
    match record:
        case KVEntry():
            return {"KV": entry_json(record)}
        case Node():
            return {"Node": node_json(record, context.datacenter)}
        case Service():
            return {"Service": service_json(record) | {"Tags": _list(record.tags)}}
        case Check():
            return {"Check": check_json(record) | {"ServiceTags": _list(record.service_tags)}}
    raise TypeError(f"no operation gives a {type(record).__name__}")


def _list(texts: Sequence[str] | None) -> list[str] | None:
    """Return None for unset tags, which this endpoint encodes as null."""
    return None if texts is None else list(texts)


def parse_operations(bodies: list[Body], find_foreign: FindForeign | None = None) -> Parsed:
    """Parse a transaction's operations, skipping empty ones. Any error in the result aborts the transaction."""
    operations: list[TxnOperation] = []
    errors: list[OperationError] = []
    for body in bodies:
        for kind in _PARSERS:
            if kind in body:
                break
        else:
            continue
        try:
            operation = (
                _service(body[kind], find_foreign) if kind == "Service" else _PARSERS[kind](body[kind])
            )
        except Refused as refused:
            errors.append(OperationError(len(operations), refused.text))
            operation = TxnOperation(body[kind].get("Verb", ""), kv=KVOperand("") if kind == "KV" else None)
        operations.append(operation)
    return Parsed(tuple(operations), tuple(errors))


def _kv(body: Body) -> TxnOperation:
    verb = body.get("Verb", "")
    key = body.get("Key", "")
    if not key and verb != "delete-tree":
        raise Refused(409, "Must provide key")
    if verb in ("set", "cas", "lock"):
        check_length(key)
    operand = KVOperand(
        key,
        value=body.get("Value", b""),
        flags=body.get("Flags", 0),
        index=body.get("Index", 0),
        session=body.get("Session", "").lower(),
    )
    return TxnOperation(verb, kv=operand)


def _node(body: Body) -> TxnOperation:
    verb = body.get("Verb", "")
    given = body.get("Node", {})
    node_id = given.get("ID", "").lower()
    if verb == "get":
        return TxnOperation(verb, node=Node(given.get("Node", ""), node_id, ""))
    if not given.get("Node"):
        raise Refused(409, "Must provide node")
    check_uuid(node_id)
    node = Node(
        given["Node"],
        node_id,
        given.get("Address", ""),
        given.get("TaggedAddresses"),
        given.get("Meta"),
        modify_index=_index(given),
        extra=node_extra(given),
    )
    if verb in ("set", "cas"):
        check_length(node.name)
        check_node_size(node)
    return TxnOperation(verb, node=node)


def _service(body: Body, find_foreign: FindForeign | None = None) -> TxnOperation:
    verb = body.get("Verb", "")
    place = body.get("Node", "")
    given = body.get("Service", {})
    service_id = given.get("ID", "")
    name = given.get("Service", "")
    if name and verb != "get":
        service = replace(service_record(place, given, find_foreign), modify_index=_index(given))
        return TxnOperation(verb, service=service)
    if service_id and verb != "get":
        raise Refused(409, "Must provide service name with ID")
    return TxnOperation(verb, service=Service(place, service_id, name, modify_index=_index(given)))


def _check(body: Body) -> TxnOperation:
    verb = body.get("Verb", "")
    given = body.get("Check", {})
    place = given.get("Node", "")
    check_id = given.get("CheckID", "")
    if verb != "get" and (check_id or given.get("Name")):
        check = check_record(place, given)
        check = replace(check, type=given.get("Type", ""), modify_index=_index(given))
        return TxnOperation(verb, check=check)
    service_id = given.get("ServiceID", "")
    return TxnOperation(
        verb, check=Check(place, check_id, "", service_id=service_id, modify_index=_index(given))
    )


def _index(body: Body) -> int:
    """Return the check-and-set index. A negative one becomes UINT64_MAX, which never matches."""
    index: int = body.get("ModifyIndex", 0)
    return index if index >= 0 else UINT64_MAX


_PARSERS: Final[Mapping[str, Callable[[Body], TxnOperation]]] = {
    "KV": _kv,
    "Node": _node,
    "Service": _service,
    "Check": _check,
}
