"""The simulated network: links that delay, stall and break, and the connections over them.

A `Path` is one direction between two hosts. Data on a connection arrives in order. A cut path loses nothing: as with
TCP retransmission, data arrives late unless the connection closes first. An endpoint learns that its peer has closed
from a close message or by timeout.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import permutations
from typing import Any

from raftreg.checkers.randomness import RandomStreams, Stream
from raftreg.clock import Clock
from raftreg.consensus.messages import JOIN
from raftreg.consensus.network.connection import DialTarget
from raftreg.consensus.network.handshake import Hello
from raftreg.consensus.network.transport import Delegate
from raftreg.sim.loop import SimLoop, SimProcess

SILENCE_S = 2.0  # idle timeout of a connection; scaled by the profile's timing
SWEEP_S = 0.5
RETRANSMISSION_S = 0.2
HANDSHAKE_RETRY_S = (0.02, 0.25)
NEVER = float("inf")


@dataclass(slots=True)
class NetworkConditions:
    """Baseline network conditions: delays in seconds, and per-packet probabilities."""

    delay_s: float = 0.0004
    spread_s: float = 0.001
    late: float = 0.01  # delayed by up to 50 ms more
    loss: float = 0.001  # sent again after RETRANSMISSION_S
    duplicate: float = 0.0  # delivered twice


class Path:
    """One direction between two hosts."""

    __slots__ = (
        "chance",
        "cut_at",
        "cuts",
        "detour_s",
        "duplicating_until",
        "held",
        "slow_s",
        "source",
        "stalled_until",
        "target",
        "troubled_at",
        "weather",
    )

    def __init__(self, source: str, target: str, weather: NetworkConditions, chance: Stream) -> None:
        self.source = source
        self.target = target
        self.weather = weather
        self.chance = chance
        self.cut_at = 0.0  # when the present cut began
        self.cuts = 0  # number of faults that currently cut it
        self.stalled_until = 0.0
        self.duplicating_until = 0.0
        self.detour_s = 0.0  # extra delay for connections affected by `Network.leak`
        self.slow_s = 0.0  # additional delay of every packet
        self.troubled_at = 0.0  # when a fault last began or ended
        self.held: list[Callable[[], None]] = []  # callbacks that send the packets held during a cut

    def delay_s(self) -> float:
        """Return how long the next packet takes."""
        conditions = self.weather
        random = self.chance.random
        draw = random()
        delay = conditions.delay_s + random() * conditions.spread_s
        if draw < conditions.loss:
            return delay + RETRANSMISSION_S
        if draw < conditions.loss + conditions.late:
            return delay + random() * 0.05
        return delay

    def duplicates(self, now: float) -> bool:
        """Return whether this packet arrives twice."""
        if now < self.duplicating_until:
            return self.chance.random() < 0.6
        probability = self.weather.duplicate
        return probability > 0.0 and self.chance.random() < probability


class Network:
    """All paths and connections. `trace` is a hash of all deliveries and their times."""

    def __init__(
        self, loop: SimLoop, chance: RandomStreams, names: list[str], weather: NetworkConditions
    ) -> None:
        self.loop = loop
        self.chance = chance.stream("network")
        self.numbers = {name: number for number, name in enumerate(names)}
        self.wires: dict[str, SimTransport] = {}
        self.paths = {
            (source, target): Path(source, target, weather, chance.stream("path", source, target))
            for source, target in permutations(names, 2)
        }
        self.send_limit = 4000  # packets in flight per connection
        self.silence_s = SILENCE_S
        self.when_sent: list[tuple[str, str, Callable[[], None]]] = []  # (kind, sender, callback), used once
        self.trace = 0
        self.connections = 0
        self._dialing: set[frozenset[str]] = set()
        loop.at(SWEEP_S, loop.world, self._sweep)

    # -- faults --
    def cut(self, source: str, target: str) -> None:
        """Cut one direction: nothing arrives any more."""
        path = self.paths[source, target]
        if not path.cuts:
            path.cut_at = self.loop.now
        path.cuts += 1
        path.troubled_at = self.loop.now

    def mend(self, source: str, target: str) -> None:
        """Undo one cut, and deliver the waiting data."""
        path = self.paths[source, target]
        path.cuts = max(0, path.cuts - 1)
        path.troubled_at = self.loop.now
        if not path.cuts:
            held = path.held
            path.held = []
            for send in held:
                send()

    def mend_all(self) -> None:
        for path in self.paths.values():
            path.stalled_until = path.duplicating_until = path.slow_s = 0.0
            path.cuts = 1
            self.mend(path.source, path.target)

    def break_connection(self, one: str, other: str) -> None:
        """Reset a connection: each end notices independently, and data in flight is lost."""
        self.paths[one, other].troubled_at = self.loop.now
        transport = self.wires.get(one)
        for end in list(transport.live.values()) if transport is not None else []:
            if end.other.wires.name == other:
                for side in (end, end.other):
                    delay = self.chance.random() * 0.05
                    self.loop.at(self.loop.now + delay, side.wires.life, side.lost)

    def leak(self, one: str, other: str, detour_s: float) -> None:
        """Delay the current connection's data, so that it may arrive after the connection was replaced."""
        for source, target in ((one, other), (other, one)):
            transport = self.wires.get(source)
            path = self.paths[source, target]
            path.detour_s = detour_s
            path.troubled_at = self.loop.now + detour_s
            for end in list(transport.live.values()) if transport is not None else []:
                if end.other.wires.name == target:
                    end.leaks = end.other.leaks = True

    def break_end(self, name: str, peer: str, delay: float) -> None:
        """Close only one end of a connection, leaving it half-open."""
        self.paths[name, peer].troubled_at = self.loop.now
        transport = self.wires.get(name)
        for end in list(transport.live.values()) if transport is not None else []:
            if end.other.wires.name == peer:
                self.loop.at(self.loop.now + delay, end.wires.life, end.lost)

    # -- hosts --
    def up(self, wires: "SimTransport") -> None:
        """Register a host that listens, and let it dial the others."""
        self.wires[wires.name] = wires
        for name in self.numbers:
            if name != wires.name:
                self.want(wires.name, name)  # either of the two dials

    def down(self, wires: "SimTransport", silent: bool) -> None:
        """Remove a host whose process exited. With `silent`, as after a power cut, peers get no close message."""
        if self.wires.get(wires.name) is wires:
            del self.wires[wires.name]
        for end in list(wires.live.values()):
            end.live = False
            if not silent:
                end.say_goodbye(abrupt=self.chance.random() < 0.5)

    # -- dialing --
    def want(self, one: str, other: str) -> None:
        """Keep trying to connect two hosts until it succeeds."""
        pair = frozenset((one, other))
        if pair not in self._dialing:
            self._dialing.add(pair)
            self._retry_later(pair)

    def _retry_later(self, pair: frozenset[str]) -> None:
        delay = self.chance.uniform(*HANDSHAKE_RETRY_S)
        self.loop.after(delay, self._dial, pair)

    def _dial(self, pair: frozenset[str]) -> None:
        one, other = (self.wires.get(name) for name in sorted(pair))
        if one is None or other is None:
            self._dialing.discard(pair)  # The one that comes up again dials.
        elif other.name not in one.aims and one.name not in other.aims:
            self._dialing.discard(pair)  # Neither knows of the other.
        elif one.linked(other) and other.linked(one):
            self._dialing.discard(pair)
        elif self.is_open(one.name, other.name) and self.is_open(other.name, one.name):
            self._dialing.discard(pair)
            dialer, acceptor = (one, other) if self.chance.random() < 0.5 else (other, one)
            if acceptor.name not in dialer.aims:
                dialer, acceptor = acceptor, dialer
            dialer.greet(acceptor)
        else:
            self._retry_later(pair)

    def calm_since(self, one: str, other: str) -> float:
        """Return the time since which the link has been fault-free. It is in the future during a fault."""
        since = 0.0
        for path in (self.paths[one, other], self.paths[other, one]):
            since = max(since, NEVER if path.cuts else 0.0, path.troubled_at, path.stalled_until)
        return since

    def within_reach(self, name: str, seconds: float) -> set[str]:
        """Return the hosts that `name` could have reached in the last `seconds`, including itself."""
        cut_pairs = self._cut_for(seconds)
        return {other for other in self.numbers if cut_pairs.isdisjoint([(name, other), (other, name)])}

    def hears_no_one(self, name: str, seconds: float) -> bool:
        """Return whether no packet could have arrived at `name` in the last `seconds`."""
        cut_pairs = self._cut_for(seconds)
        return all((other, name) in cut_pairs for other in self.numbers if other != name)

    def _cut_for(self, seconds: float) -> set[tuple[str, str]]:
        """Return the sources and targets of the paths that have been cut for longer than `seconds`."""
        since = self.loop.now - seconds
        return {pair for pair, path in self.paths.items() if path.cuts and path.cut_at < since}

    def is_open(self, source: str, target: str) -> bool:
        """Return whether a packet would arrive."""
        path = self.paths[source, target]
        return not path.cuts and path.stalled_until <= self.loop.now

    def _sweep(self) -> None:
        """Close ends that were silent for too long. Running processes send keepalives."""
        now = self.loop.now
        for transport in list(self.wires.values()):
            for end in list(transport.live.values()):
                peer = end.other
                is_responsive = peer.live and peer.wires.life.alive and peer.wires.life.paused_until <= now
                if is_responsive and self.is_open(peer.wires.name, transport.name):
                    end.heard_at = now
                elif now - end.heard_at > self.silence_s and transport.life.paused_until <= now - SWEEP_S:
                    self.loop.soon(transport.life, end.lost)
        self.loop.at(now + SWEEP_S, self.loop.world, self._sweep)

    def sent(self, name: str, kind: str) -> None:
        """Resume the faults that wait for this host to send this kind of message."""
        due = [waiting for waiting in self.when_sent if waiting[:2] == (kind, name)]
        self.when_sent = [waiting for waiting in self.when_sent if waiting not in due]
        for _, _, resume in due:
            self.loop.soon(self.loop.world, resume)

    def note(self, end: "End", messages: list[Any]) -> None:
        """Count a delivery, and add it to the trace."""
        self.trace = hash((self.trace, self.loop.now, self.numbers[end.wires.name], len(messages)))


# --- The transport, which replaces `TcpTransport`

Packet = list[Any]


class End:
    """One end of a connection. It is `live` from its first use until it is closed or replaced."""

    __slots__ = (
        "arrives_at", "heard_at", "leaks", "life", "live", "loop", "number", "other", "packet", "packet_at", "path",
        "peer", "under_way", "wires",
    )  # fmt: skip

    def __init__(self, wires: "SimTransport", peer: Hello, path: Path) -> None:
        self.wires = wires
        self.peer = peer
        self.path = path  # the path to the other end
        self.loop = wires.network.loop
        self.other: End
        self.live = False
        self.leaks = False  # fault: packets in flight when it closes arrive on the next connection
        self.number = 0
        self.heard_at = self.loop.now
        self.packet: Packet = []
        self.packet_at = -1.0
        self.arrives_at = 0.0
        self.under_way = 0

    # -- sending --
    def send(self, message: Any) -> None:
        """Send a message. Messages sent at the same instant share one packet."""
        now = self.loop.now
        if self.packet_at == now and self.packet:
            self.packet.append(message)
            return
        self.packet = [message]
        self.packet_at = now
        self.under_way += 1
        self._post(self.packet)

    def _post(self, packet: Packet | None) -> None:
        """Send a packet, or a close if it is None. Packets queue in order while the path is cut."""
        path = self.path
        loop = self.loop
        if path.cuts:
            path.held.append(lambda: self._post(packet))
            return
        delay = path.delay_s() + path.slow_s + (path.detour_s if self.leaks else 0.0)
        when = loop.now + delay
        after = self.arrives_at + 1e-9
        if when < after:
            when = after
        if when < path.stalled_until:
            when = path.stalled_until
        self.arrives_at = when
        other = self.other
        if packet is None:
            loop.at(when, other.wires.life, other.lost)
            return
        loop.at(when, other.wires.life, other.arrive, packet)
        if path.duplicates(loop.now):
            loop.at(when + path.chance.random() * 0.02, other.wires.life, other.arrive, packet)

    def say_goodbye(self, *, abrupt: bool) -> None:
        """Send a close to the other end. With `abrupt`, it may overtake packets in flight, which are lost."""
        loop = self.loop
        if abrupt and not self.path.cuts:
            loop.at(loop.now + self.path.delay_s(), self.other.wires.life, self.other.lost)
        else:
            self._post(None)

    # -- receiving --
    def arrive(self, packet: Packet) -> None:
        """Receive a packet, and deliver its messages."""
        self.other.under_way -= 1
        if not self.live:
            successor = self.wires.live.get(self.peer.member_id) if self.leaks else None
            if successor is not None and successor.peer.nonce != self.peer.nonce:
                packet = [message for message in packet if message[0] != JOIN]  # a JOIN is for one process
            if successor is not None and packet:
                successor.deliver(packet)
            return
        self.deliver(packet)

    def deliver(self, packet: Packet) -> None:
        transport = self.wires
        self.heard_at = self.loop.now
        if self.other.packet is packet:
            self.other.packet = []
        transport.network.note(self, packet)
        delegate = transport.delegate
        member = self.peer.member_id
        for message in packet:
            if not self.live:
                return
            delegate.received(member, message)
        delegate.turn_done()

    # -- life --
    def become_live(self) -> None:
        """Use this connection from now on, instead of an older one."""
        transport = self.wires
        older = transport.live.get(self.peer.member_id)
        if older is not None:
            if older.peer.nonce == self.peer.nonce and older.number > self.number:
                return
            older.retire(by_peer=False)
        self.live = True
        self.heard_at = self.loop.now
        transport.live[self.peer.member_id] = self
        transport.delegate.connected(self.peer)

    def retire(self, *, by_peer: bool) -> None:
        """Stop using this connection."""
        if not self.live:
            return
        self.live = False
        transport = self.wires
        del transport.live[self.peer.member_id]
        transport.heard[self.peer.member_id] = self.heard_at
        if not by_peer:
            self.say_goodbye(abrupt=False)
        if not transport.stopping:
            transport.delegate.disconnected(self.peer.member_id, by_peer)
            transport.network.want(transport.name, self.peer.name)

    def lost(self) -> None:
        """Handle a close by the other end, or a timeout."""
        self.retire(by_peer=True)


class SimTransport:
    """Implements `raftreg.consensus.environment.Transport` for one process."""

    def __init__(
        self, network: Network, life: SimProcess, delegate: Delegate, clock: Clock, name: str
    ) -> None:
        self.network = network
        self.life = life
        self.delegate = delegate
        self.clock = clock
        self.name = name
        self.live: dict[str, End] = {}
        self.heard: dict[str, float] = {}
        self.aims: set[str] = set()  # hosts that it dials
        self.stopping = False

    def aim(self, targets: Iterable[DialTarget]) -> None:
        """Set the peers to dial. The host part of each address is a simulated host's name."""
        before = self.aims
        self.aims = {target.address[0] for target in targets} - {self.name}
        if self.network.wires.get(self.name) is self:
            for name in sorted(self.aims - before):
                self.network.want(self.name, name)

    async def start(self) -> None:
        self.network.up(self)

    async def stop(self) -> None:
        self.stopping = True
        for end in list(self.live.values()):
            end.retire(by_peer=False)
        self.network.down(self, silent=True)

    def send(self, member_id: str, message: Sequence[Any]) -> bool:
        end = self.live.get(member_id)
        if end is None or end.under_way > self.network.send_limit:
            return False
        if self.network.when_sent:
            self.network.sent(self.name, message[0])
        end.send(message)
        return True

    def flush(self) -> None:
        """Do nothing: sends are not buffered."""

    def has_room(self, member_id: str) -> bool:
        end = self.live.get(member_id)
        return end is not None and 2 * end.under_way <= self.network.send_limit

    def connected(self) -> set[str]:
        return set(self.live)

    def last_heard(self, member_id: str) -> float | None:
        end = self.live.get(member_id)
        heard = self.heard.get(member_id) if end is None else end.heard_at
        return None if heard is None else self.clock.now() - (self.network.loop.now - heard)

    def reset(self, member_id: str) -> None:
        end = self.live.get(member_id)
        if end is not None:
            end.retire(by_peer=False)

    def linked(self, other: "SimTransport") -> bool:
        """Return whether this side has a connection with that process."""
        return any(end.other.wires is other for end in self.live.values())

    # -- handshake --
    def greet(self, acceptor: "SimTransport") -> None:
        """Start a handshake with another process. Each message has network latency, and either side may reject."""
        SimulatedHandshake(self.network, self, acceptor).begin()


class SimulatedHandshake:
    """One attempt to connect two processes. It is retried if a path is cut meanwhile."""

    def __init__(self, network: Network, dialer: SimTransport, acceptor: SimTransport) -> None:
        self.network = network
        self.dialer = dialer
        self.acceptor = acceptor

    def begin(self) -> None:
        """Send the dialer's hello."""
        self._deliver_step(self.dialer, self._on_dialed)

    def _deliver_step(self, at: SimTransport, step: Any) -> None:
        """Run a step on one side after its packet has travelled. Give up if it cannot arrive."""
        network = self.network
        loop = self.network.loop
        source = self.acceptor if at is self.dialer else self.dialer
        path = network.paths[source.name, at.name]
        if network.is_open(source.name, at.name) and self._alive():
            loop.at(loop.now + path.delay_s(), at.life, self._step, step)
        else:
            loop.after(1e-4, self._redial)
        # If one side dies or pauses mid-handshake, the other times out.
        loop.after(1.0, self._redial)

    def _alive(self) -> bool:
        return all(
            side.life.alive and not side.stopping and self.network.wires.get(side.name) is side
            for side in (self.dialer, self.acceptor)
        )

    def _redial(self) -> None:
        self.network.want(self.dialer.name, self.acceptor.name)

    def _step(self, step: Any) -> None:
        if self._alive():
            step()
        else:
            self._redial()

    def _on_dialed(self) -> None:
        self.hello = self.dialer.delegate.own_hello()
        self._deliver_step(self.acceptor, self._on_accepted)

    def _on_accepted(self) -> None:
        refusal = self.acceptor.delegate.judge(self.hello)
        if refusal is not None:
            self._refuse(self.dialer, self.acceptor.name, refusal)
            return
        self.answer = self.acceptor.delegate.own_hello()
        self._deliver_step(self.dialer, self._on_hello_reply)

    def _on_hello_reply(self) -> None:
        refusal = self.dialer.delegate.judge(self.answer)
        if refusal is not None:
            self._refuse(self.acceptor, self.dialer.name, refusal)
            return
        network = self.network
        self.near = End(self.dialer, self.answer, network.paths[self.dialer.name, self.acceptor.name])
        self.far = End(self.acceptor, self.hello, network.paths[self.acceptor.name, self.dialer.name])
        self.near.other = self.far
        self.far.other = self.near
        if self.dialer.name > self.acceptor.name:
            self._assign_number(self.near)
        else:
            self._deliver_step(self.acceptor, lambda: self._assign_number(self.far))

    def _assign_number(self, end: End) -> None:
        """Assign the connection's number on the arbiter, the side with the greater name.

        The connection is live there at once, and on the other side after one network delay.
        """
        network = self.network
        loop = self.network.loop
        network.connections += 1
        end.number = end.other.number = network.connections
        end.arrives_at = max(loop.now + end.path.delay_s(), end.path.stalled_until)
        loop.at(end.arrives_at, end.other.wires.life, end.other.become_live)
        end.become_live()

    def _refuse(self, side: SimTransport, name: str, text: str) -> None:
        loop = self.network.loop
        dialed = (name, 1) if side is self.dialer else None
        loop.at(loop.now + 0.002, side.life, side.delegate.told_refused, name, text, dialed)
