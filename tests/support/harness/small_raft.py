"""A small replicated store on virtual time that generates histories. It is correct unless a bug is switched on.

It is a minimal Raft: elections, log replication, majority commit, confirmed reads, and a disk that loses unsynced data.
It shares no code with the product, so that the checkers are tested independently of the code that they check.
`small_runs.py` adds clients and faults.
"""

import heapq
import random
from collections.abc import Callable
from typing import NamedTuple

from tests.support.harness.small_state import BUGS, Entry, Respond, State

HEARTBEAT_MS = 12.0
ELECTION_MS = 70.0
STEP_DOWN_MS = 350.0
BATCH_SIZES = (1, 1, 1, 6)


class Clock:
    """Virtual time in milliseconds, and the scheduled events."""

    def __init__(self) -> None:
        self.now = 0.0
        self._due: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0

    def after(self, ms: float, action: Callable[[], None]) -> None:
        self._count += 1
        heapq.heappush(self._due, (self.now + ms, self._count, action))

    def run_until(self, end: float) -> None:
        while self._due and self._due[0][0] <= end:
            self.now, _, action = heapq.heappop(self._due)
            action()
        self.now = end


class LeaderState(NamedTuple):
    """What a leader sends with every message: its commit index, its heartbeat round, and the time at which they were
    current.
    """

    commit: int
    round: int
    fresh: float


class Node:
    """One member. Its durable state is `log` up to `synced`, `term`, `voted_for` and `synced_commit`."""

    def __init__(self, name: str, cluster: Cluster) -> None:
        self.name = name
        self.cluster = cluster
        self.log: list[Entry] = []
        self.synced = 0
        self.synced_commit = 0
        self.term = 0
        self.voted_for: str | None = None
        self.up = True
        self.life = 0  # counts its starts, so that the timers of an earlier one do nothing
        self.deviates = False
        self.start()

    def start(self) -> None:
        """Start or restart from the durable state."""
        self.up = True
        self.role = "follower"
        self.leader = None
        self.life += 1
        self.commit = 0
        self.applied = 0
        self.state = State()
        self.votes: set[str] = set()
        self.last_heard = self.cluster.clock.now
        self.fresh = -1e9  # it knows of every commit up to this time
        self.waiting: dict[int, tuple[int, Respond, str]] = {}
        self.digests: dict[int, int] = {}

        self.commit_to(min(self.synced_commit, len(self.log)), replayed=True)
        self.wait_for_leader()

    def stop(self, *, power: bool) -> None:
        """Kill the node. With `power`, unsynced data is lost too."""
        if not self.up:
            return

        self.up = False
        self.role = "follower"
        if power:
            del self.log[self.synced :]
        self.synced = len(self.log)

        if self.cluster.bug == "lost tail after restart":
            del self.log[max(0, len(self.log) - 3) :]
            self.synced = len(self.log)
        if self.cluster.bug == "vote forgotten":
            self.voted_for = None

    def later(self, ms: float, action: Callable[[], None]) -> None:
        """Run `action` after `ms`, unless the node has stopped or restarted by then."""
        life = self.life
        self.cluster.clock.after(ms, lambda: action() if self.up and self.life == life else None)

    # Elections.

    def wait_for_leader(self) -> None:
        timeout = self.cluster.rng.uniform(ELECTION_MS, 2 * ELECTION_MS)

        def check_timeout() -> None:
            if self.role == "leader" or self.cluster.clock.now - self.last_heard < timeout:
                self.wait_for_leader()
            else:
                self.campaign()

        self.later(max(1.0, self.last_heard + timeout - self.cluster.clock.now), check_timeout)

    def campaign(self) -> None:
        self.role = "candidate"
        self.leader = None
        self.last_heard = self.cluster.clock.now
        self.term += 1
        self.voted_for = self.name
        self.votes = {self.name}

        term = self.term
        last = self.last_term_and_index()
        for other in self.others():
            self.send(other, lambda other=other: other.on_vote_request(self, term, last))
        self.win_if_elected()
        self.wait_for_leader()

    def last_term_and_index(self) -> tuple[int, int]:
        return (self.log[-1].term if self.log else 0, len(self.log))

    def on_vote_request(self, candidate: Node, term: int, last: tuple[int, int]) -> None:
        self.see_term(term)
        granted = term == self.term and self.voted_for in (None, candidate.name) and last >= self.last_term_and_index()
        if granted:
            self.voted_for = candidate.name
            self.last_heard = self.cluster.clock.now
            for callback in list(self.cluster.on_vote):
                callback(self)

        own_term = self.term
        self.send(candidate, lambda: candidate.on_vote(self, own_term, granted))

    def on_vote(self, voter: Node, term: int, granted: bool) -> None:
        self.see_term(term)
        if granted and self.role == "candidate" and term == self.term:
            self.votes.add(voter.name)
            self.win_if_elected()

    def win_if_elected(self) -> None:
        if self.role == "candidate" and len(self.votes) >= self.cluster.majority:
            self.role = "leader"
            self.leader = self
            for callback in list(self.cluster.on_leader):
                callback(self)

            self.match = {node.name: 0 for node in self.others()}
            self.round = 0
            self.confirmed = {node.name: 0 for node in self.others()}
            self.confirmed_at = {node.name: self.cluster.clock.now for node in self.others()}
            self.sent_at = {0: self.cluster.clock.now}
            self.all_applied = {node.name: 0 for node in self.others()}

            noop = Entry(self.term, id=("noop", self.term, self.name), f="noop", key="", value=None)
            self.propose(noop, respond=None, level="quorum")
            self.heartbeat(self.term)

    def see_term(self, term: int) -> None:
        if term > self.term:
            self.term = term
            self.voted_for = None
            self.role = "follower"
            self.leader = None

    # Replication.

    def propose(self, entry: Entry, respond: Respond | None, level: str) -> None:
        if self.cluster.bug == "cross-key swap" and self.log and len(self.log) > self.commit:
            other = self.log[-1]
            if other.f == entry.f == "write" and other.key != entry.key and entry.random_draw < 0.6:
                other.value, entry.value = entry.value, other.value

        self.log.append(entry)
        if respond is not None:
            self.waiting[len(self.log)] = (self.term, respond, level)

        length = len(self.log)
        self.later(self.cluster.sync_ms(), lambda: self.on_synced(length, entry))
        if self.cluster.bug == "lost acknowledged write":
            self.acknowledge_early()
        self.replicate()

    def acknowledge_early(self) -> None:
        """A bug: acknowledge once only the leader has the entry."""
        for index in sorted(self.waiting):
            if (
                self.applied < index <= len(self.log)
                and self.waiting[index][2] != "all"
                and self.log[index - 1].f != "cas"
            ):
                _, respond, _ = self.waiting.pop(index)
                ahead = State()
                for entry in self.log[:index]:
                    result = ahead.apply(entry, "", replayed=False, deviates=False)
                respond(*result)

    def on_synced(self, length: int, entry: Entry) -> None:
        if length <= len(self.log) and self.log[length - 1] is entry:
            self.synced = max(self.synced, length)
        self.advance_commit_index()

    def on_commit_synced(self, commit: int) -> None:
        self.synced_commit = max(self.synced_commit, commit)
        self.advance_commit_index()

    def heartbeat(self, term: int) -> None:
        if self.role != "leader" or self.term != term:
            return

        now = self.cluster.clock.now
        alive = 1 + sum(now - at < STEP_DOWN_MS for at in self.confirmed_at.values())
        if alive < self.cluster.majority and self.cluster.bug != "two leaders acknowledging":
            self.role = "follower"
            self.last_heard = now
            return

        self.replicate()
        self.later(HEARTBEAT_MS, lambda: self.heartbeat(term))

    def replicate(self) -> None:
        """Send each follower its next few entries."""
        self.round += 1
        self.sent_at[self.round] = self.cluster.clock.now
        leader_state = LeaderState(self.commit, self.round, self.fresh)
        for other in self.others():
            self.append_to(other, self.common_prefix_length(other), leader_state)

    def common_prefix_length(self, other: Node) -> int:
        """The number of log entries that the peer has in common with this node.

        In real Raft, the leader finds it by probing.
        """
        low = 0
        high = min(len(self.log), len(other.log))
        while low < high:
            middle = (low + high + 1) // 2
            if self.log[middle - 1] is other.log[middle - 1]:
                low = middle
            else:
                high = middle - 1
        return low

    def append_to(self, other: Node, prev: int, leader_state: LeaderState) -> None:
        term = self.term
        entries = self.log[prev : prev + self.cluster.rng.choice(BATCH_SIZES)]
        before = self.log[prev - 1] if prev > 0 else None
        self.send(other, lambda: other.on_append(self, term, prev, before, entries, leader_state))

    def on_append(
        self,
        leader: Node,
        term: int,
        prev: int,
        before: Entry | None,
        entries: list[Entry],
        leader_state: LeaderState,
    ) -> None:
        self.see_term(term)
        if term < self.term:
            own_term = self.term
            self.send(leader, lambda: leader.see_term(own_term))
            return

        if self.role != "leader":
            self.role = "follower"
        self.leader = leader
        self.last_heard = self.cluster.clock.now
        if prev > len(self.log) or (prev > 0 and self.log[prev - 1] is not before):
            return

        length = prev + len(entries)
        if self.log[prev:length] != entries:
            common_length = prev
            while (
                common_length < min(length, len(self.log)) and self.log[common_length] is entries[common_length - prev]
            ):
                common_length += 1
            self.log = [*self.log[:prev], *entries]
            self.synced = min(self.synced, common_length)

        self.commit_to(min(leader_state.commit, length))
        if leader_state.commit <= length:
            self.fresh = max(self.fresh, leader_state.fresh)

        wait_ms = 0.0 if self.synced >= length and self.synced_commit >= self.commit else self.cluster.sync_ms()
        if self.cluster.bug == "acknowledged before fsync":
            self.reply_to_append(leader, term, length, leader_state.round)
        self.later(
            wait_ms, lambda: self.on_append_synced(leader, term, length, leader_state.commit, leader_state.round)
        )

    def on_append_synced(self, leader: Node, term: int, length: int, commit: int, round_number: int) -> None:
        if term == self.term:
            self.synced = max(self.synced, length)
            self.synced_commit = max(self.synced_commit, min(commit, length))
            self.reply_to_append(leader, term, length, round_number)

    def reply_to_append(self, leader: Node, term: int, length: int, round_number: int) -> None:
        covered = min(self.synced_commit, self.applied)
        self.send(leader, lambda: leader.on_appended(self, term, length, round_number, covered))

    def on_appended(self, follower: Node, term: int, length: int, round_number: int, covered: int) -> None:
        if self.role != "leader" or term != self.term:
            return

        name = follower.name
        self.match[name] = max(self.match[name], length)
        self.all_applied[name] = max(self.all_applied[name], covered)
        self.confirmed[name] = max(self.confirmed[name], round_number)
        self.confirmed_at[name] = self.cluster.clock.now

        if self.match[name] < len(self.log) and round_number == self.round:
            self.replicate()
        self.advance_commit_index()

    def has_committed_in_term(self) -> bool:
        """Whether it has committed an entry of its own term. With some bugs the log ends below the commit index."""
        return 0 < self.commit <= len(self.log) and self.log[self.commit - 1].term == self.term

    def advance_commit_index(self) -> None:
        """Advance the leader's commit index."""
        if self.role != "leader":
            return

        early = self.cluster.bug == "acknowledged before fsync"
        log_lengths = sorted([len(self.log) if early else self.synced, *self.match.values()], reverse=True)
        needed = self.cluster.majority
        if self.cluster.bug == "two leaders acknowledging":
            now = self.cluster.clock.now
            needed = min(needed, 1 + sum(now - at < ELECTION_MS for at in self.confirmed_at.values()))

        index = log_lengths[needed - 1]
        own_term = 0 < index <= len(self.log) and self.log[index - 1].term == self.term
        if index > self.commit and (own_term or self.cluster.bug == "commit of an older term's entry"):
            self.commit_to(index)
            self.later(self.cluster.sync_ms(), lambda: self.on_commit_synced(index))
            self.replicate()

        confirmed_round = sorted([self.round, *self.confirmed.values()], reverse=True)[self.cluster.majority - 1]
        if self.has_committed_in_term():
            self.fresh = max(self.fresh, self.sent_at[confirmed_round])
        self.acknowledge_level_all()

    def acknowledge_level_all(self) -> None:
        """Acknowledge the writes at ALL whose entry is durable on every node."""
        counts = sorted([min(self.applied, self.synced_commit), *self.all_applied.values()])
        everywhere = counts[1 if self.cluster.bug == "ALL acknowledged at n-1" else 0]
        for index in [index for index in self.waiting if index <= everywhere]:
            term, respond, _ = self.waiting.pop(index)
            if index <= len(self.log) and self.log[index - 1].term == term:
                respond(*self.state.results.get(self.log[index - 1].id, ("ok",)))

    def commit_to(self, index: int, *, replayed: bool = False) -> None:
        self.commit = max(self.commit, min(index, len(self.log)))
        while self.applied < self.commit:
            entry = self.log[self.applied]
            result = self.state.apply(entry, self.cluster.bug, replayed=replayed, deviates=self.deviates)
            self.applied += 1
            if self.applied % 4 == 0:
                self.digests[self.applied] = self.state.digest()

            waiter = self.waiting.get(self.applied)
            if waiter is None:
                continue
            term, respond, level = waiter
            if term != entry.term:
                del self.waiting[self.applied]
                respond("fail", "discarded")
            elif level != "all" or result[0] == "fail":
                del self.waiting[self.applied]
                respond(*result)

    # Reads.

    def read(self, key: str, respond: Respond) -> None:
        """A linearizable read: confirm leadership after the request arrives, then respond from the applied state."""
        if self.cluster.bug == "stale read":
            self.respond_to_read(key, respond)
            return
        if not self.has_committed_in_term():
            self.later(4.0, lambda: self.read(key, respond) if self.role == "leader" else None)
            return

        self.replicate()
        round_number = self.round
        index = self.commit
        term = self.term

        def respond_if_confirmed() -> None:
            if self.role != "leader" or self.term != term:
                return
            if (
                1 + sum(confirmed >= round_number for confirmed in self.confirmed.values())
                >= self.cluster.majority
                >= 1
            ):
                assert self.applied >= index
                self.respond_to_read(key, respond)
            else:
                self.later(1.0, respond_if_confirmed)

        self.later(1.0, respond_if_confirmed)

    def respond_to_read(self, key: str, respond: Respond) -> None:
        value, revision, version = self.state.records.get(key, (None, None, None))
        if self.cluster.bug == "dirty read of a failed write" and value is not None:
            value = self.state.dirty.get(key, value)
        respond("ok", revision, version, value)

    def read_locally(self, key: str, expected_revision: int | None, age_ms: float | None, respond: Respond) -> None:
        """A read at level ONE: respond as soon as the local state is fresh enough."""
        behind = (
            expected_revision is not None
            and self.state.revision < expected_revision
            and self.cluster.bug != "non-monotonic session"
        )
        if behind or (age_ms is not None and self.cluster.clock.now - self.fresh > age_ms and self.role != "leader"):
            self.later(2.0, lambda: self.read_locally(key, expected_revision, age_ms, respond))
        elif age_ms is not None and self.role == "leader":
            self.read(key, respond)
        else:
            value, revision, version = self.state.records.get(key, (None, None, None))
            respond("ok", revision, version, value)

    def others(self) -> list[Node]:
        return [node for node in self.cluster.nodes if node is not self]

    def send(self, to: Node, action: Callable[[], None]) -> None:
        """Send a message. It is sometimes delayed, and is lost if the link is cut or the receiver is down on
        arrival."""

        def arrive() -> None:
            if to.up and self.cluster.linked(self, to):
                action()

        if self.cluster.linked(self, to):
            rng = self.cluster.rng
            late = self.cluster.clock.now < self.cluster.late_until or rng.random() < 0.05
            self.cluster.clock.after(rng.uniform(5, 40) if late else rng.uniform(0.5, 3), arrive)


class Cluster:
    """The simulated nodes, the links between them, and the bug that is switched on, if any."""

    def __init__(self, rng: random.Random, count: int, bug: str = "") -> None:
        assert bug in ("", *BUGS)
        self.clock = Clock()
        self.rng = rng
        self.bug = bug
        self.majority = count // 2 + 1
        self.cut_off: set[str] = set()
        self.on_leader: list[Callable[[Node], None]] = []
        self.on_vote: list[Callable[[Node], None]] = []
        self.sides: dict[str, str] = {}
        self.slow_until = 0.0  # until then every disk is slow
        self.late_until = 0.0  # until then every message is late

        self.nodes: list[Node] = []
        for number in range(count):
            self.nodes.append(Node(f"n{number + 1}", self))
        self.nodes[-1].deviates = True

    def linked(self, a: Node, b: Node) -> bool:
        """Isolated nodes reach no other node, and partitioned nodes only their own side; clients reach every node."""
        sides = {self.sides.get(a.name), self.sides.get(b.name)} - {None}
        return a.name not in self.cut_off and b.name not in self.cut_off and len(sides) < 2

    def sync_ms(self) -> float:
        slow = self.clock.now < self.slow_until or self.rng.random() < 0.05
        return self.rng.uniform(15, 60) if slow else self.rng.uniform(0.5, 4)

    def leader(self) -> Node | None:
        """The running leader with the highest term."""
        leaders = [node for node in self.nodes if node.up and node.role == "leader"]
        return max(leaders, key=lambda node: node.term, default=None)
