"""Explains why a node has no cluster yet: the peers that it waits for, and recent rejections."""

from collections.abc import Callable

from raftreg.consensus.cluster.address_book import RAFT
from raftreg.consensus.cluster.bootstrap import NOT_ADMITTED, Bootstrap
from raftreg.consensus.network.handshake import UNPROVED, Hello
from raftreg.consensus.settings import RaftSettings
from raftreg.formats.addresses import Address

RECENT_S = 3.0  # a waiting node redials every second, so a persistent rejection is renewed in time


class JoinStatus:
    """Remembers recent rejections between this node and others, by address."""

    def __init__(self, bootstrap: Bootstrap, now: Callable[[], float]) -> None:
        self._bootstrap = bootstrap
        self._now = now
        self._refusals: dict[str, tuple[str, float]] = {}  # address -> text, when

    def refused(self, hello: Hello, text: str) -> None:
        """Record that this node rejected a peer that has no cluster either."""
        if hello.cluster_id is None:
            self._note(hello.advertise.get(RAFT, ""), text)

    def told(self, name: str, text: str, address: tuple[str, int] | None) -> None:
        """Record that the peer dialed at `address` rejected this node."""
        if address is not None:
            self._note(str(Address(*address)), f"{name} rejected this node: {text.removeprefix(UNPROVED)}")

    def _note(self, address: str, text: str) -> None:
        self._refusals = {
            peer: message for peer, message in self._refusals.items() if self._is_recent(message[1])
        }
        self._refusals[address] = text.replace(NOT_ADMITTED, ""), self._now()

    def _is_recent(self, when: float) -> bool:
        return self._now() - when < RECENT_S

    def __str__(self) -> str:
        """Describe what this node waits for, and the latest obstacle."""
        missing = ", ".join(self._bootstrap.missing) or "the other peers to form the cluster"
        waits_for = missing if self._bootstrap.named else "a member of the cluster to join"
        reasons = [text for text, when in self._refusals.values() if self._is_recent(when)]
        return ". ".join([f"waiting for {waits_for}", *reasons[-1:]]).rstrip(".")

    def no_use(self, settings: RaftSettings, address: tuple[str, int]) -> str | None:
        """Return why the node at `address` cannot admit this node to a cluster, or None if it might."""
        if address == settings.listen or str(Address(*address)) == settings.reached_at:
            return f"That address is {settings.name} itself. Pass the address of a cluster member."
        for name, configured in settings.peers.items():
            if configured == address and name not in self._bootstrap.missing:
                return (
                    f"{name} has no cluster either, and both nodes are {self}. Start the missing peers, or "
                    "pass the address of a cluster member."
                )
        text, when = self._refusals.get(str(Address(*address)), ("", 0.0))
        return text if text and self._is_recent(when) else None
