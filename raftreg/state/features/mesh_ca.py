"""The certificate authority of the mesh: one record with its roots and its private key. See `raftreg.mesh`."""

from typing import Final

from msgspec.structs import replace

from raftreg.state.changes import Changes, Topic
from raftreg.state.codec import shape_of
from raftreg.state.commands import Command, command_type
from raftreg.state.feature import CommandHandler, Feature
from raftreg.state.query_base import FeatureQuery, QueryResult
from raftreg.state.sections import SnapshotSection, parse_records
from raftreg.structs import FrozenStruct
from raftreg.versions import MESH

MESH_CA: Final[Topic] = ("mesh ca", "")


class CaRoot(FrozenStruct, frozen=True):
    """A root certificate. Times are Unix seconds."""

    pem: str
    cross_signed_pem: str  # the same name and key, signed by the previous root; "" for the first root
    created_s: int
    # When the last leaf expires that this root signed before the latest change of the CA.
    leaves_expire_s: int = 0


class MeshCa(FrozenStruct, frozen=True):
    """The CA. The first root is the active one, and `key_pem` is its private key."""

    trust_domain: str
    leaf_ttl_s: int
    roots: tuple[CaRoot, ...]
    key_pem: str
    changed_s: int
    create_index: int = 0
    modify_index: int = 0
    leaf_ttl_text: str = ""  # as the operator wrote it, since clients compare it with what they sent

    def __repr__(self) -> str:
        """Omit the key, so that it reaches no log file."""
        return f"MeshCa({self.trust_domain!r}, modify_index={self.modify_index})"


@command_type(57, level=MESH)
class MeshCaSet(Command, frozen=True):
    """Replace the CA if its modify_index is `cas`, which is 0 while there is none. Result: bool."""

    ca: MeshCa
    cas: int


class MeshCaTable:
    def __init__(self) -> None:
        self.record: MeshCa | None = None  # None until the mesh is enabled

    def restore(self, records: list[MeshCa]) -> None:
        for record in records:
            if not record.roots or record.leaf_ttl_s < 3:
                raise ValueError("the CA of the mesh has no root or no lifetime for leaves")
            self.record = record

    def set(self, changes: Changes, command: MeshCaSet) -> bool:
        old = self.record
        if command.cas != (0 if old is None else old.modify_index):
            return False
        created = changes.index if old is None else old.create_index
        self.record = replace(command.ca, create_index=created, modify_index=changes.index)
        changes.touch(MESH_CA)
        return True


class MeshCaGet(FeatureQuery[MeshCaTable, MeshCa | None], frozen=True):
    """Needs no permission, since roots are public. No response may contain `key_pem`."""

    def read(self, table: MeshCaTable) -> QueryResult[MeshCa | None]:
        return QueryResult(1 if table.record is None else table.record.modify_index, table.record)


FEATURE: Final = Feature[MeshCaTable](
    name="mesh_ca",
    empty=MeshCaTable,
    commands={MeshCaSet: CommandHandler(MeshCaTable.set, growth=None)},
    topic=MESH_CA,
    queries=(MeshCaGet,),
    sections=(
        SnapshotSection(
            33,
            copy=lambda table: [] if table.record is None else [shape_of(MeshCa).row(table.record)],
            parse=parse_records(MeshCa),
            load=MeshCaTable.restore,
            rows_max=1,
        ),
    ),
    needed_levels=lambda table: [] if table.record is None else [("the CA of the mesh", MESH)],
)
