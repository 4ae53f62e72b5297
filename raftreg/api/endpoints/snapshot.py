"""/v1/snapshot: save and restore the whole state.

A restore validates the entire snapshot first, then replicates it through the Raft log in chunks, which every node
buffers. A final command swaps the state on all nodes at the same log index, so a restore is atomic even if a node
crashes.
"""

import asyncio
import hashlib
import logging
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final, cast
from weakref import WeakValueDictionary

from raftreg.agent.registration import OWN_NODE_WAIT_S
from raftreg.api.context import ApiContext
from raftreg.api.member_ids import node_ids
from raftreg.api.request_options import check_datacenter, parse_options
from raftreg.api.responses import empty_response, index_headers
from raftreg.clock import with_rests
from raftreg.errors import NewerFormat, NoLeader, Refused
from raftreg.http.message import Request, Response
from raftreg.registry import ReadOptions, ReadResult, Registry
from raftreg.runtime.memory import FreedInSteps, postpone_collection
from raftreg.state import State, codec
from raftreg.state.commands import RestoreBegin, RestoreChunk, RestoreCommit
from raftreg.state.queries import NodeServices, RestoreProgress
from raftreg.state.restore import first_index_at
from raftreg.state.snapshot import objects

log = logging.getLogger(__name__)
_restores: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()  # by node ID

BODY_MAX: Final = 512 * 1024 * 1024
CONTENT_TYPE: Final = "application/x-gzip"
# A chunk is applied in one event loop iteration: about 256 keys, or 64 catalog records.
CHUNK_BYTES: Final = 8 * 1024
_CATALOG_SECTIONS: Final = frozenset({2, 3, 4})  # section numbers of nodes, services and checks
_CATALOG_ROWS: Final = 64
_CATALOG_WEIGHT: Final = 4  # cost of a catalog byte relative to other sections
_OBJECT_BYTES: Final = 32 * 1024  # larger msgpack objects are split, so they do not delay writes
_ROWS: Final = 256  # rows per msgpack object in a snapshot
_PAIR: Final = 0x92  # msgpack header of a two-element array: [section, rows]
_PAUSE_RATIO: Final = (
    # Pause after a chunk while clients write, as a fraction of the chunk's time. Keeps write latency below double.
    0.6
)


async def get(context: ApiContext, request: Request) -> Response:
    """GET /v1/snapshot: return a snapshot at the requested consistency. It is encoded in a worker thread.

    A stale snapshot that no leader confirms is marked as such.
    """
    options = parse_options(context, request)
    check_datacenter(context, options.datacenter)
    registry = context.registry
    is_stale = options.read.mode == "stale" and not await registry.try_catch_up()
    if is_stale and not registry.consensus.has_leader() and not registry.consensus.is_removed():
        state = await _with_whole_log(registry)
        result = ReadResult(state.index, None, False, registry.freshness.contact("stale")[1])
        headers = index_headers(options, result, effective=False)
    else:
        progress = await registry.read(RestoreProgress(), ReadOptions(options.read.mode))
        state = registry.state
        headers = index_headers(options, progress, effective=False)
    postpone_collection()
    index = state.index
    encode = state.freeze_archive()
    status = registry.consensus.status()
    ids = node_ids(context)
    servers = [(ids.get(peer.name.lower(), peer.id), peer.address) for peer in status.peers if peer.voter]

    def pack() -> list[bytes]:
        # Imported here, so that a node starts without tarfile.
        from raftreg.api.schema import snapshot_archive

        meta = snapshot_archive.Meta(index, status.term, servers, context.clock.wall(), is_stale)
        return snapshot_archive.pack(meta, with_rests(encode()))

    chunks = await asyncio.to_thread(pack)
    if context.note_backup is not None and not is_stale:
        context.note_backup(context.clock.wall())
    return Response(200, headers | {"Content-Type": CONTENT_TYPE}, pieces=FreedInSteps(chunks))


async def _with_whole_log(registry: Registry) -> State:
    """Return the state after all entries of this node's Raft log, as `raftreg recover` would.

    Only a leader can say which of them are committed, and after a restart none is applied. Raises NoLeader if the node
    has no data, or if those entries enable ACLs and no token was checked.
    """
    state = registry.state
    entries = list(registry.consensus.unapplied())
    if entries:
        postpone_collection()
        encode = state.freeze()
        state = State()
        state.become(await asyncio.to_thread(state.decode, with_rests(encode())))
        for entry in entries:
            try:
                state.apply_entry(entry)
            except NewerFormat as newer:
                raise Refused(500, f"The Raft log has {newer}. Upgrade this node first.") from None
            await asyncio.sleep(0)
    if state.index == 1:
        raise NoLeader("this node has no data yet")
    if state.acl.mode != "off" and not registry.is_guarded:
        raise NoLeader("this node has not applied the ACLs in its Raft log, so it cannot check the token")
    return state


async def put(context: ApiContext, request: Request) -> Response:
    """PUT /v1/snapshot: replace the whole cluster's state with a snapshot."""
    options = parse_options(context, request)
    check_datacenter(context, options.datacenter)
    # Drop the request's references, so that the body can be freed incrementally.
    body = request.parts or [request.body]
    request.body = b""
    request.parts = []
    # One at a time, because even a small body may unpack to a large share of the node's memory.
    async with _restores.setdefault(context.node_id, asyncio.Lock()):
        await restore(context, body)
    own = NodeServices(context.node_name)
    found = context.registry.whole.local(own)
    if found.value is None:  # The snapshot is from another cluster. Wait for this node to re-register itself.
        waiting = ReadOptions(mode="stale", index=found.index, wait_s=OWN_NODE_WAIT_S)
        await context.registry.whole.read(own, waiting)
    return empty_response()


async def restore(context: ApiContext, body: list[bytes]) -> None:
    """Restore the snapshot in `body`, consuming the list. Raises Refused if it is invalid."""
    state = context.registry.state
    chunks, index, voter_ids = await asyncio.to_thread(
        _read, state, body, context.registry.quota.restore_limit
    )
    log.info("restoring a snapshot of index %d, %d bytes", index, sum(map(len, chunks)))
    member_ids = set(node_ids(context).values())
    # Only the cluster that saved the snapshot knows which indexes have been used since.
    is_own = bool(member_ids & voter_ids) and index <= state.index
    used_index = index if is_own else max(index, first_index_at(context.clock.wall()))
    new_index = await _replicate(context, chunks, used_index)
    log.info("restored the snapshot of index %d, at index %d now", index, new_index)


def _read(state: State, body: list[bytes], quota: int | None) -> tuple[deque[bytes], int, set[str]]:
    """Validate a snapshot and return its chunks, its index and its voters' IDs. Blocks. Raises Refused."""
    from raftreg.api.schema import snapshot_archive

    meta, dump = snapshot_archive.unpack_all(body, quota)
    try:
        index = state.check_archive(with_rests(dump), quota)
    except ValueError as error:
        raise Refused(500, f"failed to read snapshot file: {error}") from None
    dump.reverse()
    return (
        deque(chunks_of(dump.pop() for _ in range(len(dump)))),
        index,
        {voter_id for voter_id, _ in meta.servers},
    )


async def _replicate(context: ApiContext, chunks: deque[bytes], index: int) -> int:
    """Replicate the chunks, commit the restore above `index`, and return the new index.

    Pauses after each chunk if other clients are writing.
    """
    write = context.registry.write
    now = context.clock.now
    restore_id = context.clock.uuid()
    latest = (await write(RestoreBegin(restore_id, index))).index
    digest = hashlib.sha256()
    for number in range(len(chunks)):
        chunk = chunks.popleft()
        digest.update(chunk)
        began = now()
        applied = (await write(RestoreChunk(restore_id, number, chunk))).index
        if applied > latest + 1:
            await asyncio.sleep((now() - began) * _PAUSE_RATIO)
        latest = applied
    written = await write(RestoreCommit(restore_id, digest.hexdigest(), context.registry.accessor or None))
    return written.index


def chunks_of(dump: Iterable[bytes]) -> Iterator[bytes]:
    """Split a state dump (without its version byte) into chunks of whole msgpack objects."""
    part: list[bytes] = []
    weight = 0
    for packed in objects(dump):
        is_of_catalog = packed[0] == _PAIR and packed[1] in _CATALOG_SECTIONS
        rows_max = _CATALOG_ROWS if is_of_catalog else 0
        if len(packed) > _OBJECT_BYTES:
            rows_max = max(1, (rows_max or _ROWS) * _OBJECT_BYTES // len(packed))
        for each in _split_rows(packed, rows_max) if rows_max else [packed]:
            part.append(each)
            weight += len(each) * (_CATALOG_WEIGHT if is_of_catalog else 1)
            if weight >= CHUNK_BYTES:
                yield b"".join(part)
                part = []
                weight = 0
    if part:
        yield b"".join(part)


def _split_rows(packed: bytes, rows_max: int) -> Iterator[bytes]:
    """Split a msgpack object into several with at most `rows_max` rows each."""
    number, rows = cast("tuple[int, list[object]]", codec.unpack_bare(packed, "piece"))
    pack = codec.new_packer()
    for begin in range(0, len(rows), rows_max):
        yield pack([number, rows[begin : begin + rows_max]])
