"""Runs the scripts in `conversations/`, which show the messages and states of Raft members.

A script is a series of blocks: comments, commands, a line `----`, and the output of the commands. The commands are the
public methods of `Conversation`. In the output, `3@2` is the entry with index 3 and term 2. After a deliberate change
of the protocol, run pytest with --rewrite, and review the diff.
"""

from pathlib import Path

import pytest
from msgspec.structs import asdict

from raftreg.consensus.messages import RaftMessage
from tests.consensus.nets import Net

SCRIPTS = sorted(Path(__file__).with_name("conversations").glob("*.txt"))
MESSAGES = {message.KIND: message for message in RaftMessage.__subclasses__()}
ROLES = ("follower", "candidate", "leader")  # by pysyncobj's numbers
IRRELEVANT_FIELDS = ("stamp", "checksum", "disk_transfers")


def describe(message):
    decoded = MESSAGES[message[0]].from_wire(message)
    fields = asdict(decoded)
    words = [type(decoded).__name__]
    for name, value in fields.items():
        if name in IRRELEVANT_FIELDS or name in ("prev_term", "last_term") or value is False:
            continue
        if name in ("prev_index", "last_index"):
            entry = name.removesuffix("_index")
            words.append(f"{entry}={value}@{fields[f'{entry}_term']}")
        elif name == "entries":
            entries = [f"{index}@{term}" for index, (_, term) in enumerate(value, decoded.prev_index + 1)]
            words.append(f"entries=[{' '.join(entries)}]")
        elif name == "data":
            words.append(f"bytes={len(value)}")
        else:
            words.append(name if value is True else f"{name}={value}")
    return " ".join(words)


class Conversation:
    """A cluster in which time passes, and election timers fire, only when the script says so."""

    def __init__(self, directory, clock):
        self._directory = directory
        self._clock = clock
        self._last_lost = {}  # by sender and receiver
        self._output = []

    def _run(self, lines):
        self._output = []
        for line in lines:
            command, *arguments = line.split()
            getattr(self, command)(*arguments)
        return self._output or ["ok"]

    def _tick(self):
        self._net.hold()
        for name, raft in self._net.engines.items():
            raft.tick()
            if name not in self._net.unsynced:
                self._net.sync(name)
                raft.tick()

    def cluster(self, *voters):
        self._net = Net(self._directory, self._clock, voters)

    def quietly(self, command, *arguments):
        """Run a command without its output."""
        length = len(self._output)
        getattr(self, command)(*arguments)
        del self._output[length:]

    def status(self):
        for name, raft in sorted(self._net.engines.items()):
            member = raft.member
            role = "learner" if name in member.members.learners else ROLES[member.role]
            log = " ".join(f"{index}@{term}" for _, index, term in member.log.entries)
            vote = member.log.getVotedForNodeId() or "-"
            self._output.append(
                f"{name} {role:9} term={member.term} vote={vote} commit={member.commit_index} "
                f"durable={member.log.durable} log=[{log}]"
            )

    def voters(self):
        """Show the voters of the latest configuration in each member's log."""
        for name in sorted(self._net.engines):
            self._output.append(f"{name} voters=[{' '.join(sorted(self._net.voters(name)))}]")

    # -- the network --
    def deliver(self, rounds="1"):
        """Deliver the messages in flight, so many times. Each connection keeps its order."""
        net = self._net
        for _ in range(int(rounds)):
            self._tick()
            in_flight = sorted(net.queue, key=lambda sent: sent[:2])
            net.queue = []
            for source, target, message in in_flight:
                is_lost = frozenset((source, target)) in net.cut
                self._output.append(f"{source}->{target} {describe(message)}{' (lost)' if is_lost else ''}")
                if is_lost:
                    self._last_lost[source, target] = message
                else:
                    net.engines[target].receive(source, message)
            self._tick()

    def settle(self):
        """Deliver messages until there are no more."""
        self.deliver(20)
        assert not self._net.queue

    def isolate(self, name):
        self._net.isolate(name)

    def cut(self, *pairs):
        self._net.cut_off(*pairs)

    def heal(self):
        self._net.cut.clear()

    def arrive_late(self, source, target):
        """Put the last message that was lost between two members back in flight."""
        self._net.queue.append((source, target, self._last_lost.pop((source, target))))

    def truncate(self, count):
        """Limit each AppendEntries in flight to its first entries, as the limit on a message's size may."""
        for _, _, message in self._net.queue:
            del MESSAGES[message[0]].from_wire(message).entries[int(count) :]

    # -- timers --
    def wait(self, milliseconds):
        self._clock.time += int(milliseconds) / 1000

    def silence(self):
        """Let all members forget their last contact with a leader, as after an election timeout."""
        self._net.forget_leader(*self._net.engines)

    def timeout(self, name):
        """Fire a member's election timer."""
        self._net.engines[name].election.deadline = 0.0
        self._net.engines[name].tick()

    def elect(self, name):
        self.silence()
        self.timeout(name)
        self.settle()

    def heartbeat(self, name):
        self._net.engines[name].member.want_broadcast()

    # -- processes and disks --
    def start(self, name):
        self._net.start(name)

    def kill(self, name):
        self._net.kill(name)

    def stall_disk(self, *names):
        self._net.unsynced |= set(names)

    def resume_disk(self, *names):
        self._net.unsynced -= set(names)

    def snapshot(self, name):
        self._net.engines[name].snapshotter.write_now()
        self._tick()

    # -- clients and operators --
    def write(self, name, value):
        def report(_, is_committed):
            self._output.append(
                f"{name}: write {value} {'is committed' if is_committed else 'has an unknown outcome'}"
            )

        self._net.engines[name].propose(value.encode(), report)

    def read(self, name):
        def report(index):
            self._output.append(f"{name}: read {'fails' if index is None else f'is served at index {index}'}")

        self._net.engines[name].read_index.ask(report, confirm=False)

    def change(self, name, kind, member):
        self._output += [f"{name}: {rejection}" for rejection in self._net.change(name, kind, member)]

    def transfer(self, name, successor):
        self._net.engines[name].election.transfer_leadership(successor)


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_members_converse_as_the_script_shows(path, tmp_path, clock, request):
    conversation = Conversation(tmp_path, clock)
    blocks = []
    for block in path.read_text().strip().split("\n\n"):
        lines = block.partition("\n----")[0].splitlines()
        output = conversation._run(line for line in lines if not line.startswith("#"))
        blocks.append("\n".join([*lines, "----", *output]))
    actual = "\n\n".join(blocks) + "\n"
    if request.config.getoption("--rewrite"):
        path.write_text(actual)
    assert path.read_text() == actual
