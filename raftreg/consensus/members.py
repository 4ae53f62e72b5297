"""The cluster configuration. Each CONFIG entry holds a complete member set.

A member id is `name.incarnation`: the node name plus 128 random bits generated with the data directory. A node with a
wiped directory is thus a new member, and ids are never reused.

The active configuration is the latest CONFIG entry in the snapshot or log, committed or not (Ongaro 2014, section 4.1).
Learners receive the log but do not count toward a quorum.
"""

import hashlib
from collections.abc import Iterable, Mapping

import msgpack
from msgspec.structs import replace

from raftreg.consensus import MemberChange
from raftreg.errors import NewerFormat, Refused
from raftreg.structs import FrozenStruct

REGULAR = b"\x00"  # pysyncobj's type byte of an entry that is applied
NO_OP = b"\x01"  # pysyncobj's type byte of a new leader's no-op entry
APP = REGULAR + b"\x00"  # prefix of an entry for the state machine
CONFIG = REGULAR + b"\x01"  # prefix of an entry that holds the member set
# Format versions; the second is written only if there are standbys.
_BASE_FORMAT = 1
_STANDBYS_FORMAT = 2
_CONFLICT = 409


def name_of(member_id: str) -> str:
    return member_id.rpartition(".")[0] or member_id


def same_name(one: str, other: str) -> bool:
    """Compare node names case-insensitively."""
    return one.lower() == other.lower()


def goes_by(which: str, member_id: str, name: str, address: str) -> bool:
    """Return whether `which` is a node's id, UUID, Raft address or (case-insensitive) name."""
    incarnation = member_id.rpartition(".")[2]
    is_incarnation = which.replace("-", "").lower() == incarnation
    return which in (member_id, address) or same_name(which, name) or is_incarnation


class Members(FrozenStruct, frozen=True):
    """A member set. `addresses` are fallbacks (member id -> host:port) for nodes with no configured address.

    `standbys` are learners that should not be promoted. Raft treats them like any other learner.
    """

    cluster_id: str
    voters: frozenset[str]
    learners: frozenset[str] = frozenset()
    addresses: tuple[tuple[str, str], ...] = ()
    standbys: frozenset[str] = frozenset()

    def __post_init__(self) -> None:
        if not self.voters or self.voters & self.learners:
            raise ValueError("a member set needs voters, and no member may be both voter and learner")
        if not self.standbys <= self.learners:
            raise ValueError("a standby has to be a learner")

    @property
    def all(self) -> frozenset[str]:
        """Voters and learners."""
        return self.voters | self.learners if self.learners else self.voters

    def majority(self, ids: Iterable[str]) -> bool:
        """Whether the voters among `ids` are more than half of all voters."""
        return 2 * len(self.voters.intersection(ids)) > len(self.voters)

    def encode(self) -> bytes:
        """Return the log entry. The encoding is deterministic."""
        sets = [sorted(self.voters), sorted(self.learners), sorted(self.addresses)]
        if self.standbys:
            body = [_STANDBYS_FORMAT, self.cluster_id, *sets, sorted(self.standbys)]
        else:
            body = [_BASE_FORMAT, self.cluster_id, *sets]
        return CONFIG + bytes(msgpack.packb(body))

    @classmethod
    def decode(cls, entry: bytes) -> "Members | None":
        """Return the member set in a log entry, or None for other entry types.

        Raises ValueError if it is malformed, and NewerFormat if a newer release wrote it.
        """
        if entry[:2] != CONFIG:
            return None
        try:
            version, *body = msgpack.unpackb(entry[2:])
        except (ValueError, TypeError, msgpack.UnpackException) as error:
            raise ValueError(f"malformed member set: {error}") from error
        if type(version) is not int or version < _BASE_FORMAT:
            raise ValueError("malformed member set: no format version")
        if version > _STANDBYS_FORMAT:
            raise NewerFormat(
                f"a member set of format {version}; this release knows formats {_BASE_FORMAT} and {_STANDBYS_FORMAT}"
            )
        try:
            cluster_id, voters, learners, addresses, *more = body
            (standbys,) = more if version == _STANDBYS_FORMAT else ([], *more)
            pairs = tuple((str(member), str(address)) for member, address in addresses)
            return cls(str(cluster_id), frozenset(voters), frozenset(learners), pairs, frozenset(standbys))
        except (ValueError, TypeError) as error:
            raise ValueError(f"malformed member set: {error}") from error

    @classmethod
    def genesis(cls, voters: Iterable[str]) -> "Members":
        """Return the initial member set. The cluster id is a hash of the members' random ids."""
        ids = sorted(voters)
        return cls(hashlib.sha256("\n".join(ids).encode()).hexdigest()[:16], frozenset(ids))

    def step(self, change: MemberChange) -> "Members":
        """Return the set after one change, which adds or removes at most one voter.

        Raises Refused with the reason for an operator.
        """
        member = change.member
        old = change.old
        kind = change.kind
        if kind == "promote":
            return self._promoted(member)
        if change.standby and kind == "remove":
            raise Refused(_CONFLICT, "a removed member cannot be a standby")
        old_id = {"add": "", "remove": member, "replace": old}[kind]
        new_id = member if kind != "remove" else ""
        if new_id and new_id in self.all:
            raise Refused(_CONFLICT, f"{new_id} is a member already")
        if kind != "add" and old_id not in self.all:
            raise Refused(_CONFLICT, f"{old_id or 'nobody'} is not a member, so it cannot be removed")
        if self.voters == {old_id}:
            raise Refused(_CONFLICT, f"{old_id} is the last voter: add another node and promote it first")
        gone = frozenset({old_id})
        added = frozenset({new_id} - {""})
        return replace(
            self,
            voters=self.voters - gone,
            learners=self.learners - gone | added,
            standbys=self.standbys - gone | (added if change.standby else frozenset()),
            addresses=tuple(pair for pair in self.addresses if pair[0] != old_id),
        )

    def _promoted(self, member: str) -> "Members":
        if member in self.voters:
            raise Refused(_CONFLICT, f"{member} is a voter already")
        if member not in self.learners:
            raise Refused(_CONFLICT, f"{member} is not a member: add it first, as a learner")
        one = {member}
        return replace(
            self, voters=self.voters | one, learners=self.learners - one, standbys=self.standbys - one
        )

    def with_addresses(self, known: Mapping[str, str]) -> "Members":
        """Return a copy whose addresses are updated from `known`."""
        hints = {member: address for member, address in self.addresses if member in self.all}
        hints.update((member, address) for member, address in known.items() if member in self.all and address)
        return replace(self, addresses=tuple(sorted(hints.items())))
