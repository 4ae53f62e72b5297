"""The format of the replication stream.

A frame is its length in four bytes, big-endian, then the msgpack array [VERSION, `CatalogFrame`]. Records have the
rows that snapshots use. A full copy is BEGIN, any number of ROWS and CHANGES, and COMPLETE. After that, or when a
stream resumes, CHANGES and COMPLETE alternate. Only a receiver that sends the parameter `partial` gets partial units.
"""

from typing import Annotated, Final, Literal

from raftreg.model import Check, Node, Service
from raftreg.state import codec
from raftreg.state.changes import fold
from raftreg.state.sizes import check_size, node_size, service_size
from raftreg.structs import LATER, FrozenStruct

VERSION: Final = 1
LENGTH_BYTES: Final = 4
FRAME_BYTES_MAX: Final = 64 * 1024 * 1024
UNITS_MAX: Final = 64  # per frame
HEARTBEAT_S = 1.0  # the longest pause between COMPLETE frames
NO_PERMISSION: Final = "Permission denied: the link's token may read no node"


class CatalogUnit(FrozenStruct, frozen=True):
    """An instance with its checks or, without `service_id`, a node with its own checks.

    Without a record, it does not exist. `index` is that of the command that changed it; in ROWS, it is the index of the
    service or node. `service_name` is the instance's name at that index, which may not be that of the record.

    A partial unit has `check_ids`. It replaces or removes only those checks, and leaves a missing record as it is.
    """

    index: int
    node_name: str
    service_id: str = ""
    service_name: str = ""
    node: Node | None = None
    service: Service | None = None
    checks: tuple[Check, ...] = ()
    check_ids: Annotated[tuple[str, ...] | None, LATER] = None

    def size(self) -> int:
        """Return the estimated memory of its records."""
        own = service_size(self.service) if self.service else node_size(self.node) if self.node else 0
        return own + sum(map(check_size, self.checks))

    def is_consistent(self) -> bool:
        """Return whether all records belong to the node and the instance that the unit names."""
        owners = {(check.node, check.service_id) for check in self.checks}
        if self.node is not None:
            owners.add((self.node.name, ""))
        if self.service is not None:
            owners.add((self.service.node, self.service.id))
        own = fold(self.node_name), self.service_id
        return all((fold(node), service_id) == own for node, service_id in owners)


class CatalogFrame(FrozenStruct, frozen=True):
    """One frame. `counters` has the last change of the nodes, of the services and of the checks; 0 for none.

    BEGIN: a full copy as of `index` follows. `floors` has the last deletion of a node and of a service.
    ROWS: a chunk of that copy.
    CHANGES: the units that the commands up to `index` changed. It is 0 if the last command continues in the next frame.
    COMPLETE: there are no further changes up to `index`. The receiver resumes with this `epoch`.
    """

    kind: Literal["begin", "rows", "changes", "complete"]
    index: int = 0
    units: tuple[CatalogUnit, ...] = ()
    counters: tuple[int, ...] = (0, 0, 0)
    floors: tuple[int, int] = (0, 0)
    epoch: str = ""


_SHAPE: Final = codec.shape_of(CatalogFrame)


def encode_frame(frame: CatalogFrame) -> bytes:
    """Return the frame with its length."""
    body = codec.new_packer()((VERSION, frame))
    return len(body).to_bytes(LENGTH_BYTES) + body


def frame_length(prefix: bytes) -> int:
    """Decode the length that precedes a frame. Raises ValueError if it is above the limit."""
    length = int.from_bytes(prefix)
    if length > FRAME_BYTES_MAX:
        raise ValueError(f"malformed frame: its length is {length} bytes (limit: {FRAME_BYTES_MAX})")
    return length


def decode_frame(body: bytes) -> CatalogFrame:
    """Decode a frame without its length. Raises ValueError with the reason if it is malformed or newer."""
    row = codec.unpack_bare(body, "frame")
    version = row[0] if type(row) is list and row else None
    if type(version) is int and version > VERSION:
        raise ValueError(f"frame of version {version}, but this release knows {VERSION}: upgrade this node")
    try:
        if type(row) is not list or len(row) != 2 or version != VERSION:
            raise ValueError("not an array of the version and the contents")
        frame = _SHAPE.record(row[1])
        if len(frame.counters) != 3 or not all(map(CatalogUnit.is_consistent, frame.units)):
            raise ValueError("its fields contradict each other")
    except ValueError as error:
        raise ValueError(f"malformed frame: {error}") from None
    return frame
