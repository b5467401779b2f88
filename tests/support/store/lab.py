"""A small in-process Raft cluster that a test steps manually, with virtual time and in-memory disks.

It is for directed schedules: the test decides which message arrives when, and which disk fails.
"""

import random
from collections import defaultdict, deque
from collections.abc import Callable
from typing import Any

from kvstore.model.membership import Configuration, Member
from kvstore.raft import membership
from kvstore.raft.context import RaftSettings
from kvstore.raft.interfaces import ProposalCallback
from kvstore.raft.node import RaftNode
from kvstore.storage.journal import Journal
from kvstore.storage.snapshots import SnapshotStore
from kvstore.testing.disk import SimDisk
from kvstore.transport.interfaces import Peer
from kvstore.transport.messages import Append, Call, Message, Return


def plain_append(term: int, **fields: Any) -> Append:
    """An Append with neither of its flags set."""
    return Append(term, sync_commit=False, reserve=False, **fields)


class _Timer:
    def __init__(self, at: float, callback: Callable[[], None]) -> None:
        self.at = at
        self.callback = callback
        self.cancelled = False

    def cancel(self) -> None:
        self.cancelled = True


class LabNode:
    """One Raft member. This object is also its host, event loop, disk executor and transport. With `joins`, it starts
    as a learner.
    """

    def __init__(self, lab: Lab, name: str, disk: SimDisk, *, joins: bool = False) -> None:
        self.lab = lab
        self.name = name
        self.disk = disk
        self.soon: deque[Callable[[], None]] = deque()
        self.timers: list[_Timer] = []
        self.queue: list[tuple[bytes, ProposalCallback]] = []
        self.log: list[bytes] = []
        self.error: Exception | None = None
        self.slow_disk = False  # if set, background disk work completes only on `finish`
        self.disk_job: tuple[Callable[[], None], Callable[[OSError | None], None]] | None = None

        self.journal = Journal.open(disk, "/journal", segment_bytes=lab.segment_bytes)
        members = tuple(
            Member(each, peer="", http="", voter=not joins or each != name, identity="")
            for each in sorted({*lab.names, name})
        )
        initial = Configuration(0 if joins else 1, members)
        self.journal.set_configuration(membership.latest_configuration(self.journal.entries, initial))
        self.journal.sync()

        self.snapshots = SnapshotStore(disk, "/snapshots")
        self.member = RaftNode(
            name=name,
            settings=RaftSettings(),
            clock=lab,
            rng=random.Random(name),
            loop=self,
            journal=self.journal,
            snapshots=self.snapshots,
            host=self,
            applied_index=1,
            initial=initial,
            identity=f"id-{name}",
            record_join=lambda: None,
            executor=self,
        )

    # loop

    def call_soon(self, callback: Callable[[], None]) -> None:
        self.soon.append(callback)

    def call_later(self, delay: float, callback: Callable[[], None]) -> _Timer:
        timer = _Timer(self.lab.now + delay, callback)
        self.timers.append(timer)
        return timer

    def run(self) -> None:
        """Run everything that is due now."""
        due = [timer for timer in self.timers if timer.at <= self.lab.now]
        self.timers = [timer for timer in self.timers if timer.at > self.lab.now]
        for timer in due:
            if not timer.cancelled:
                timer.callback()
        while self.soon:
            self.soon.popleft()()

    # disk executor

    def start(self, work: Callable[[], None], done: Callable[[OSError | None], None]) -> None:
        assert self.disk_job is None
        self.disk_job = (work, done)
        if not self.slow_disk:
            self.soon.append(self.finish)

    def start_and_wait(self, work: Callable[[], None], done: Callable[[OSError | None], None], _wait_s: float) -> None:
        assert self.disk_job is None
        self.disk_job = (work, done)
        if not self.slow_disk:
            self.finish()

    def finish(self) -> None:
        if self.disk_job is None:
            return

        work, done = self.disk_job
        self.disk_job = None
        try:
            work()
        except OSError as error:
            done(error)
        else:
            done(None)

    # transport

    def send(self, peer: str, message: Message) -> bool:
        self.lab.wires[self.name, peer].append(message)
        return True

    def flush(self, peer: str) -> None:
        pass

    def peer(self, name: str) -> Peer | None:
        return Peer(name, identity="", incarnation=1, http="")

    def refusal(self, name: str) -> str | None:
        return None

    # host

    def apply(self, index: int, term: int, command: bytes) -> Any:
        self.log.append(command)
        return command

    def skip(self, index: int, term: int) -> None:
        pass

    def on_applied(self, index: int) -> None:
        pass

    def proposals(self, *, full: bool) -> list[tuple[bytes, ProposalCallback]]:
        """Take the queued proposals as a real node does: at most half a segment per step, and only deletes while
        storage is full.
        """
        taken: list[tuple[bytes, ProposalCallback]] = []
        left: list[tuple[bytes, ProposalCallback]] = []
        size = 0
        for command, done in self.queue:
            refused = full and not command.startswith(b"delete")
            size += 0 if refused else len(command)
            if refused or size > self.lab.segment_bytes // 2:
                left.append((command, done))
            else:
                taken.append((command, done))

        self.queue = left
        if size > self.lab.segment_bytes // 2:
            self.member.notify_proposals()
        return taken

    def receive_snapshot(self, incoming: object) -> Any:
        raise AssertionError("no snapshots here")

    def configuration_changed(self) -> None:
        pass

    def leadership_changed(self) -> None:
        pass

    def call(self, peer: str, message: Call | Return) -> None:
        pass

    def peer_gone(self, peer: str) -> None:
        pass

    def failed(self, error: Exception) -> None:
        self.error = error

    def propose(self, command: bytes) -> list[Any]:
        """Propose `command`, and return a list to which its outcome will be appended."""
        outcome: list[Any] = []
        self.queue.append((command, lambda result, _index, error: outcome.append(error or result)))
        self.member.notify_proposals()
        self.run()
        return outcome


class Lab:
    """A manually stepped Raft cluster. `wires[a, b]` holds the undelivered messages from a to b."""

    def __init__(self, *names: str, segment_bytes: int = 1 << 20) -> None:
        self.names = names
        self.segment_bytes = segment_bytes
        self.now = 100.0
        self.wires: dict[tuple[str, str], deque[Message]] = defaultdict(deque)
        self.nodes = {name: LabNode(self, name, SimDisk()) for name in names}

        for node in self.nodes.values():
            node.member.start(node)
            for other in names:
                if other != node.name:
                    node.member.peer_connected(Peer(other, identity="", incarnation=1, http="", has_log=False))
            node.run()

    def join(self, name: str) -> LabNode:
        """Start a node that is not a member yet, connected to all other nodes."""
        node = LabNode(self, name, SimDisk(), joins=True)
        self.nodes[name] = node
        node.member.start(node)

        for other in list(self.nodes.values()):
            if other is not node:
                node.member.peer_connected(Peer(other.name, identity="", incarnation=1, http=""))
                other.member.peer_connected(Peer(name, identity="", incarnation=1, http=""))
        return node

    def monotonic(self) -> float:
        return self.now

    def wall_ms(self) -> int:
        return int(self.now * 1000)

    def deliver(self, *pairs: tuple[str, str]) -> bool:
        """Deliver one message on each of these wires (default: all). Return whether any was delivered."""
        delivered = False
        for source, target in pairs or list(self.wires):
            if self.wires[source, target]:
                delivered = True
                self.nodes[target].member.peer_message(source, self.wires[source, target].popleft())
                self.nodes[target].run()
        return delivered

    def settle(self, *cut: str) -> None:
        """Deliver messages until none is left. Messages to or from the nodes in `cut` are dropped."""
        while True:
            for (source, target), wire in self.wires.items():
                if source in cut or target in cut:
                    wire.clear()

            connected = [pair for pair in self.wires if not set(pair) & set(cut)]
            if not (connected and self.deliver(*connected)):
                return

    def advance(self, seconds: float, *cut: str, step: float = 0.01) -> None:
        """Advance the clock, delivering messages without delay. The nodes in `cut` are partitioned away."""
        end = self.now + seconds
        while self.now < end:
            self.now += step
            for node in self.nodes.values():
                node.run()
            self.settle(*cut)

    def elect(self) -> LabNode:
        """Advance the clock until there is exactly one leader, and return it."""
        for _ in range(50):
            self.advance(0.1)
            leaders = self.leaders()
            if len(leaders) == 1:
                return leaders[0]
        raise AssertionError("no leader was elected")

    def leaders(self) -> list[LabNode]:
        return [node for node in self.nodes.values() if node.member.leads]
