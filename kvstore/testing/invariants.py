"""The safety invariants of a cluster. Nodes' actions are reported as they happen, and a violation raises at once.

The names follow the Raft paper (Ongaro and Ousterhout 2014, figure 3) where possible.

One vote a term        a data directory and all its copies cast at most one vote per term
Election safety        at most one leader per term
Log matching           two logs that hold an entry with the same index and term are identical up to that entry
Leader completeness    a leader's log holds every entry committed in earlier terms
State machine safety   no two nodes commit different entries at one index, or differ in state after applying it
Commit safety          a committed entry is durable on a majority of the voters
Monotony               term, commit index and applied index never decrease within a process; durable state
                       (entries, term, vote) survives a restart
One change at a time   at most one uncommitted configuration

A disk that is restored from an older copy loses entries that it acknowledged (`record_disk_restore`). Committed entries
may then be lost if a leader without them is elected. Only this is tolerated: a later leader may replace entries of
terms up to the restore. Its entries become authoritative, and the replaced ones are recorded in `lost`. Nodes that had
committed them are listed in `astray`: such a node may serve the lost entries until the new leader contacts it, and must
not respond afterwards. All other invariants still hold.

`Invariants` is independent of nodes and network. The simulator feeds it after every step (`NodeMonitor`); a live
harness can feed it what nodes publish: `record_leader` with every leader seen, `check_digest` with every digest seen.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from kvstore.raft.core import LEADER, Core
from kvstore.raft.node import RaftNode
from kvstore.storage.entry import LogEntry
from kvstore.storage.journal import Journal

ONE_VOTE = "one vote a term"
_CONFIGURATION_ENTRY_TAG = b"\x04"
_FIRST_INDEX = 2  # the index of `Invariants.committed[0]`: every log begins with a no-op at index 1


class InvariantBroken(AssertionError):
    """A safety invariant was violated. `rule` is its name in the module docstring."""

    def __init__(self, rule: str, detail: str) -> None:
        super().__init__(f"{rule}: {detail}")
        self.rule = rule
        self.detail = detail


class RaftPosition(NamedTuple):
    """The term and indexes of one process at one instant. `incarnation` counts the starts of its node."""

    node: str
    incarnation: int
    term: int
    commit_index: int
    applied_index: int


class LostEntries(NamedTuple):
    """Committed entries that a later leader overwrote because its log lacked them. `start` is the first one's index."""

    start: int
    entries: tuple[LogEntry, ...]


class _Leader(NamedTuple):
    """The process that was elected in a term."""

    node: str
    identity: str
    incarnation: int


class Invariants:
    """Checks observations of one cluster against all earlier ones. Violations raise InvariantBroken."""

    def __init__(self) -> None:
        self.committed: list[LogEntry] = []  # from `_FIRST_INDEX` on
        self.restored_index = 0  # the entries up to here are those of an earlier cluster
        self.elections_total = 0
        self._commits: list[tuple[int, int]] = [(0, 1)]  # (term, commit index reached in it), both ascending
        self._positions: dict[str, RaftPosition] = {}  # the latest, by node

        # The first report of each fact, with which all later ones must agree.
        self._leaders: dict[int, _Leader] = {}  # by term
        self._votes: dict[tuple[str, int], tuple[str, str]] = {}  # (identity, term) -> (candidate, voting node)
        self._entries: dict[tuple[int, int], tuple[bytes, int]] = {}  # (index, term) -> (command, previous term)
        self._digests: dict[tuple[int, int], tuple[int, str]] = {}  # (index, term) -> (digest, node)

        # After a disk was restored from an older copy; see the module's docstring.
        self._forgotten_term = -1  # the last term whose acknowledgements a restored disk may have lost; -1: no restore
        self.lost: list[LostEntries] = []
        self.astray: set[str] = set()  # the nodes that have committed entries which the cluster has lost
        self.losing: Callable[[LostEntries], None] = lambda _lost: None  # called for each new item of `lost`

    @property
    def commit_index(self) -> int:
        """The highest commit index of any node."""
        return _FIRST_INDEX + len(self.committed) - 1

    @property
    def last_elected_term(self) -> int:
        """The highest term that has had a leader; 0 before the first election."""
        return max(self._leaders, default=0)

    @property
    def may_lose_entries(self) -> bool:
        """Whether a disk was restored from an older copy, so that a later leader may lack committed entries."""
        return self._forgotten_term >= 0

    def leader_of(self, term: int) -> str | None:
        """The host that was elected in `term`, if any."""
        return self._leaders[term].node if term in self._leaders else None

    def _committed_at(self, index: int) -> LogEntry:
        return self.committed[index - _FIRST_INDEX]

    def record_restore(self, entries: Iterable[LogEntry]) -> None:
        """Record that the cluster is restored or recovered from the state after `entries`, before any node starts."""
        self.committed += entries
        self.restored_index = self.commit_index

    def record_vote(self, node: str, identity: str, term: int, candidate: str) -> None:
        """Record the vote in `term` of `node`, whose data directory is `identity`."""
        first_candidate, voter = self._votes.setdefault((identity, term), (candidate, node))
        if first_candidate != candidate:
            raise InvariantBroken(
                ONE_VOTE, f"in term {term}, {node} votes for {candidate}, and {voter} has voted for {first_candidate}"
            )

    def record_leader(self, node: str, incarnation: int, term: int, identity: str = "") -> bool:
        """Record that `node` leads `term`; True on the first such report.

        `identity` identifies its data directory, if known.
        """
        known = self._leaders.get(term)
        if known is None:
            self._leaders[term] = _Leader(node, identity, incarnation)
            self.elections_total += 1
            return True

        if known != (node, identity, incarnation):
            # Two processes on copies of one data directory have each cast that directory's vote for themselves.
            rule = ONE_VOTE if identity and known.identity == identity else "election safety"
            raise InvariantBroken(
                rule, f"{node} (start {incarnation}) and {known.node} (start {known.incarnation}) lead term {term}"
            )
        return False

    def forget_leader(self, term: int) -> None:
        """Record that the election of `term` was lost in a crash before anything depended on it."""
        self._leaders.pop(term, None)

    def check_leader_completeness(
        self, node: str, term: int, last_index: int, term_at: Callable[[int], int | None]
    ) -> None:
        """Check leader completeness for a new leader. `term_at` gives the term of a log entry, None if compacted."""
        # By log matching, it is enough to look for the last entry that was committed in an earlier term.
        index = max((commit_index for commit_term, commit_index in self._commits if commit_term < term), default=1)
        if index < _FIRST_INDEX:
            return
        entry_term = self._committed_at(index).term
        if entry_term <= self._forgotten_term:
            return  # a restored disk may have lost the entry

        if last_index < index or term_at(index) not in (None, entry_term):
            raise InvariantBroken(
                "leader completeness",
                f"{node} leads term {term} with a log up to {last_index} that lacks entry {index} of term "
                f"{entry_term}, committed before",
            )

    def check_log_matching(self, node: str, entries: Sequence[LogEntry], start: int) -> None:
        """Check log matching for `entries[start:]`, which `node` appended after `entries[start - 1]`."""
        # If equal entries always have equal predecessors, then by induction the logs are equal up to them.
        previous_term = entries[start - 1].term
        for position in range(start, len(entries)):
            command, index, term = entries[position]
            content = (command, previous_term)
            if self._entries.setdefault((index, term), content) != content:
                raise InvariantBroken(
                    "log matching", f"entry {index} of term {term} on {node} is not the one elsewhere"
                )
            previous_term = term

    def check_single_change(self, node: str, uncommitted: Sequence[LogEntry]) -> None:
        """Check that at most one membership change is uncommitted. `uncommitted` is the log of `node` after its commit
        index.

        After a crash, that index may be too low. Entries that any other node has committed therefore do not count.
        """
        changes = [
            index
            for command, index, term in uncommitted
            if command[:1] == _CONFIGURATION_ENTRY_TAG and not self.is_committed(index, term)
        ]
        if len(changes) > 1:
            raise InvariantBroken("one change at a time", f"{node} holds uncommitted configurations at {changes}")

    def record_commit(
        self, node: str, term: int, entries: Sequence[LogEntry], index: int, holders: Callable[[LogEntry], str | None]
    ) -> None:
        """Record that `node` has committed up to `index` in `term`. `entries` is its log since the last compaction.

        `holders` is called for each newly committed entry. It returns None if a majority has the entry on disk, and
        otherwise a description of the problem.
        """
        first_index = entries[0].index
        known_index = self.commit_index
        for new_index in range(max(known_index, first_index) + 1, index + 1):
            entry = entries[new_index - first_index]
            problem = holders(entry)
            if problem is not None:
                raise InvariantBroken(
                    "commit safety", f"{node} committed entry {new_index} of term {entry.term}: {problem}"
                )
            if new_index != self.commit_index + 1:
                raise InvariantBroken("commit safety", f"{node} committed {new_index} right after {self.commit_index}")
            self.committed.append(entry)

        if index > known_index:
            last_term, _ = self._commits[-1]
            self._commits.append((max(term, last_term), index))

    def record_disk_restore(self, node: str, term: int) -> None:
        """Record that the disk of `node` was restored from an older copy; `term` is the highest term so far."""
        self._forgotten_term = max(self._forgotten_term, term)
        self.record_disk_loss(node)

    def is_authoritative(self, node: str, entries: Sequence[LogEntry], start: int, end: int) -> bool:
        """Whether the entries `start` to `end`, which `node` is about to commit, belong to the cluster's current log.

        This is false only after a disk was restored from a copy, and only for entries that were appended after entries
        which the cluster has since lost. If instead they replace committed entries, those are recorded as lost.
        """
        if not self.may_lose_entries or not self.committed:
            return True

        first_index = entries[0].index
        cluster_term = self.committed[-1].term
        if first_index > self.commit_index and entries[0].term < cluster_term:
            # The logs do not overlap. But terms never fall along a log, so this one cannot continue the cluster's.
            self.astray.add(node)
            return False

        # The log with the later committed term is authoritative, wherever the two diverge.
        node_wins = entries[end - first_index].term > cluster_term
        # Begin at an entry that both have committed before, because they may have diverged there already.
        compare_from = max(min(start - 1, self.commit_index), first_index, _FIRST_INDEX)
        for index in range(compare_from, min(end, self.commit_index) + 1):
            node_term = entries[index - first_index].term
            if node_term == self._committed_at(index).term:
                continue
            losing_term = cluster_term if node_wins else node_term
            if losing_term > self._forgotten_term:
                continue  # no restored disk explains this difference, so it is left to `check_committed_entries`

            if node_wins:
                self._record_lost_entries(index, winner=node)
            else:
                self.astray.add(node)
            return node_wins
        return True

    def _record_lost_entries(self, start: int, *, winner: str) -> None:
        """Give up the committed entries from the index `start` on, because the log of `winner` replaces them."""
        lost = LostEntries(start, tuple(self.committed[start - _FIRST_INDEX :]))
        self.lost.append(lost)
        del self.committed[start - _FIRST_INDEX :]
        self._commits = [(term, min(index, start - 1)) for term, index in self._commits]

        for position in self._positions.values():
            if position.node != winner and position.commit_index >= start:
                self.astray.add(position.node)
        self.losing(lost)

    def check_committed_entries(self, node: str, entries: Sequence[LogEntry], start: int, end: int) -> None:
        """Check the entries `start` to `end` (inclusive), which `node` has just committed, against the entries that
        other nodes committed.
        """
        first_index = entries[0].index
        # `entries[0]` is skipped, because it may be a placeholder without its command.
        for index in range(max(start, first_index + 1, _FIRST_INDEX), end + 1):
            entry = entries[index - first_index]
            expected = self._committed_at(index)
            if entry.term != expected.term or entry.command != expected.command:
                raise InvariantBroken(
                    "state machine safety",
                    f"{node} committed entry {index} of term {entry.term}, elsewhere it is of term {expected.term}",
                )

    def check_digest(self, node: str, index: int, digest: int, term: int = 0) -> None:
        """Check the state digest of `node` after it applied entry `index`, whose `term` is 0 if unknown."""
        first_digest, first_node = self._digests.setdefault((index, term), (digest, node))
        if digest != first_digest:
            raise InvariantBroken(
                "state machine safety", f"{node} and {first_node} differ in content after entry {index}"
            )

    def record_start(self, node: str) -> None:
        """Record a start of `node`. Its commit index may be lower than before the restart."""
        self.astray.discard(node)

    def record_disk_loss(self, node: str) -> None:
        """Record that `node` lost its disk permanently; a later node of that name is a new one."""
        self._positions.pop(node, None)

    def check_monotonic(self, now: RaftPosition) -> None:
        """Check that a process's term and indexes have not decreased, and that it applied only committed entries."""
        before = self._positions.get(now.node)
        self._positions[now.node] = now
        if now.applied_index > now.commit_index:
            raise InvariantBroken("monotony", f"{now.node} applied {now.applied_index} > committed {now.commit_index}")
        if before is None or before.incarnation != now.incarnation:
            return
        if now.term < before.term or now.commit_index < before.commit_index or now.applied_index < before.applied_index:
            raise InvariantBroken("monotony", f"{before} became {now}")

    def check_recovery(
        self,
        node: str,
        durable: tuple[int, str | None, int, int],
        term: int,
        voted_for: str | None,
        last_index: int,
        term_at: Callable[[int], int | None],
    ) -> None:
        """Check that `node` recovered its durable state, given as (term, vote, last index, term of that entry)."""
        old_term, old_vote, old_index, old_index_term = durable
        if term < old_term:
            raise InvariantBroken("monotony", f"{node} restarted in term {term}, term {old_term} was durable")
        if term == old_term and old_vote is not None and voted_for != old_vote:
            raise InvariantBroken(
                "monotony", f"{node} voted for {old_vote} in term {term}, and after a restart for {voted_for}"
            )

        if not self.is_committed(old_index, old_index_term):
            return  # a later truncation may have reached the disk although its sync never returned
        if last_index < old_index:
            raise InvariantBroken(
                "monotony", f"{node} restarted with a log up to {last_index}, committed {old_index} was durable"
            )
        if term_at(old_index) not in (None, old_index_term):
            raise InvariantBroken("monotony", f"{node} restarted with another entry {old_index} than was durable")

    def is_committed(self, index: int, term: int) -> bool:
        """Whether the entry `index` of `term` is known to be committed."""
        return index == 1 or (index <= self.commit_index and self._committed_at(index).term == term)


class NodeMonitor:
    """Inspects one simulated process after every step, and reports its changes to `Invariants`.

    It only reads. When nothing has changed, a check costs a few attribute lookups.

    `name` is the host, `member_name` the member that it runs, and `identity` identifies its disk. `disks` returns the
    latest monitor of every disk, including lost disks.
    """

    def __init__(
        self,
        name: str,
        member_name: str,
        identity: str,
        incarnation: int,
        invariants: Invariants,
        member: RaftNode,
        journal: Journal,
        disks: Callable[[], list[NodeMonitor]],
        on_elected: Callable[[int], None],
    ) -> None:
        self.name = name
        self.member_name = member_name
        self.identity = identity
        self.incarnation = incarnation
        self.journal = journal
        self.engine = member
        self.on_change: list[Callable[[], None]] = []  # further checks
        self._invariants = invariants
        self._core: Core = member._core
        self._disks = disks
        self._on_elected = on_elected

        # As of the last check: a summary of the node's state, its commit index, and the last entry of its log.
        self._seen: tuple[int | str | None, ...] = ()
        self._committed = journal.log.first_index - 1  # the snapshot's last entry is checked too
        self._checked: LogEntry = journal.log[0]
        invariants.record_start(name)

    def check(self) -> None:
        """Check what has changed since the last check. Raises InvariantBroken."""
        core = self._core
        journal = self.journal
        entries = journal.log
        last_entry = journal.entries[-1]
        role = core.role
        term = core.term
        commit = core.commit_index
        applied = core.applied_index
        vote = journal.durable_vote

        summary = (role, term, commit, applied, last_entry.index, last_entry.term, vote)
        if summary == self._seen and last_entry is self._checked:
            return
        self._seen = summary
        invariants = self._invariants

        if last_entry is not self._checked:
            self._check_log()
        if vote is not None:
            invariants.record_vote(self.name, self.identity, journal.durable_term, vote)

        if commit > self._committed:
            first_new = self._committed + 1
            if invariants.is_authoritative(self.name, entries, first_new, commit):
                if commit > invariants.commit_index:
                    invariants.record_commit(self.name, term, entries, commit, self._why_not_durable)
                invariants.check_committed_entries(self.name, entries, first_new, commit)
        self._committed = max(self._committed, commit)

        is_newly_elected = role == LEADER and invariants.record_leader(self.name, self.incarnation, term, self.identity)
        if is_newly_elected:
            invariants.check_leader_completeness(self.name, term, last_entry.index, entries.term_at)
            self._on_elected(term)

        invariants.check_monotonic(RaftPosition(self.name, self.incarnation, term, commit, applied))
        for check in self.on_change:
            check()

    def on_restart(self) -> None:
        """Call this when the next process starts on the host.

        The only voter becomes leader before its vote is durable, and may win the same term again after a crash. That
        is safe only if it has appended nothing but its no-op.
        """
        journal = self.journal
        term = self._core.term
        is_only_voter = journal.configuration.voters == (self.member_name,)
        has_proposed = journal.log.term_at(journal.last_index - 1) == term  # the term has a second entry
        if self._core.role == LEADER and is_only_voter and journal.durable_term < term and not has_proposed:
            self._invariants.forget_leader(term)

    def durable(self) -> tuple[int, str | None, int, int]:
        """The state that the journal reported as durable: (term, vote, last index, term of that entry)."""
        journal = self.journal
        index = journal.durable_index
        term = journal.durable_term
        voted_for = journal.durable_vote
        return term, voted_for, index, journal.log.term_at(index) or 0

    def has_durably(self, entry: LogEntry) -> bool:
        """Whether the journal has reported `entry` as durable. For an ended process, its last report counts."""
        journal = self.journal
        if journal.durable_index < entry.index:
            return False
        return journal.log.term_at(entry.index) in (None, entry.term)  # None: a snapshot covers it

    def _check_log(self) -> None:
        """Check the entries that were appended since the last check."""
        entries = self.journal.log
        first_index = entries.first_index
        position = self._checked.index - first_index
        length = len(entries)
        is_still_in_log = 0 <= position < length and entries[position] is self._checked
        if not is_still_in_log:
            # The log was truncated: treat every entry after the commit index as new.
            last_committed = min(self._committed, entries[-1].index)
            position = max(last_committed - first_index, 0)

        if position + 1 < length:
            self._invariants.check_log_matching(self.name, entries, position + 1)
            commit_position = max(self._core.commit_index - first_index, 0)
            self._invariants.check_single_change(self.name, entries[commit_position + 1 :])
        self._checked = entries[-1]

    def _why_not_durable(self, entry: LogEntry) -> str | None:
        """Return None if a majority of the voters has `entry` on disk, and otherwise a description of the problem.

        For each voter, only the disk that the configuration names counts, even if it was lost later. The disk of a
        replacement node with the same name does not count.
        """
        configuration = self.journal.configuration
        voters = {member.name: member.identity for member in configuration.members if member.voter}
        # While the configuration has no identity for a voter (""), any of its disks counts.
        holders = {
            monitor.member_name
            for monitor in self._disks()
            if voters.get(monitor.member_name) in ("", monitor.identity) and monitor.has_durably(entry)
        }
        if 2 * len(holders) > len(voters):
            return None
        return f"durable only on {sorted(holders)} of the voters {configuration.voters}"
