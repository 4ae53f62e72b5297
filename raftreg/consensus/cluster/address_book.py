"""The Raft address of each member.

An address that the operator configured for a name (`--peers`) always wins. Otherwise the precedence is:

    1. the address in the hello of the member's running process
    2. the address remembered from before this start, as updated by other nodes
    3. the hint in the active configuration
    4. the address reported by other nodes
"""

from collections.abc import Iterable, Mapping

from raftreg.consensus.members import Members, name_of
from raftreg.consensus.network.handshake import Hello
from raftreg.formats.addresses import Address, parse_address

# The key of the address in `Hello.advertise`. The value is host:port; an empty host means the connection's address.
RAFT = "raft"


class AddressBook:
    """Maps member IDs to addresses. Invalid addresses are ignored."""

    def __init__(
        self, given: Mapping[str, tuple[str, int]], remembered: Mapping[str, str] | None = None
    ) -> None:
        """`given`: by name, from the operator. `remembered`: by id, from hellos before this start."""
        self._configured = {name.lower(): address for name, address in given.items()}
        self._from_peers: dict[str, Address] = {}
        self._persisted: dict[str, Address] = {}
        for member, text in (remembered or {}).items():
            self._note(self._persisted, member, text)
        self._hints: dict[str, Address] = {}
        self._announced: dict[str, Address] = {}

    def heard(self, hello: Hello) -> None:
        """Record the address that a running process advertises."""
        self._note(self._from_peers, hello.member_id, hello.advertise.get(RAFT, ""))

    def hinted(self, members: Members) -> None:
        """Record the addresses in the active configuration."""
        self._hints.clear()
        for member, text in members.addresses:
            self._note(self._hints, member, text)

    def told(self, addresses: Mapping[str, str]) -> None:
        """Record the addresses at which another node reaches members."""
        for member, text in addresses.items():
            self._note(self._announced, member, text)
            if member in self._persisted:
                self._note(self._persisted, member, text)

    def keep(self, members: Iterable[str]) -> None:
        """Forget all other members."""
        member_set = set(members)
        for table in (self._from_peers, self._persisted, self._announced):
            for member in set(table) - member_set:
                del table[member]

    def of(self, member: str) -> tuple[str, int] | None:
        """Return the address of a member, or None if it is unknown."""
        if (given := self._configured.get(name_of(member).lower())) is not None:
            return given
        tables = (self._from_peers, self._persisted, self._hints, self._announced)
        return next((table[member] for table in tables if member in table), None)

    def text(self, member: str) -> str:
        """Return host:port, with brackets around an IPv6 host; "" if unknown."""
        address = self.of(member)
        return "" if address is None else str(Address(*address))

    def texts(self, members: Iterable[str]) -> dict[str, str]:
        """Return the known addresses to send to other nodes.

        An advertised address takes precedence over a configured one.
        """
        found = {member: self._from_peers.get(member) or self.of(member) for member in sorted(members)}
        return {member: str(Address(*address)) for member, address in found.items() if address}

    @staticmethod
    def _note(table: dict[str, Address], member: str, text: str) -> None:
        try:
            address = parse_address(text)
        except ValueError:
            return
        if address.port:
            table[member] = address
