"""The rules of log replication, judged by the messages that a node has received and sent.

- R1: A log loses entries only from a conflict on.
- R2: A follower commits only what a leader has both sent as committed, and compared with its log.
- R3: A rejection points to an earlier place than its request, or to the follower's commit index.
- R4: A reply answers a request of its own term. It acknowledges only durable entries that are the leader's, and no
  uncommitted one beyond its request. A leader counts for a member only what its registered data directory (M5) has
  acknowledged in this term.
- R9: An append of an older term is answered, and not as if it were of the present term.
- R13: A leader's commit index advances only to entries of its term.
"""

from typing import NamedTuple

from kvjepsen.simulator.invariants.observer import Observer
from kvstore.node.base.directory import DataDirectory
from kvstore.raft.leader import Leadership
from kvstore.storage.entry import LogEntry
from kvstore.testing.cluster import SimCluster, SimProcess
from kvstore.transport.messages import NO_MESSAGE, Append, AppendReply, Message, SnapshotChunk, SnapshotReply

Acknowledgements = dict[tuple[str, int], int]
"""The highest index that each data directory has acknowledged in each term, by (identity, term)."""


class _StaleAppend(NamedTuple):
    """When an append of an older term arrived: in which term, and after which request of that term's leader."""

    term: int
    after_seq: int


class ReplicationRules(Observer):
    """Checks the rules above. All processes of a cluster share `acknowledged`."""

    def __init__(
        self, cluster: SimCluster, process: SimProcess, opened: DataDirectory, acknowledged: Acknowledgements
    ) -> None:
        super().__init__(cluster, process, opened)
        self._acknowledged = acknowledged
        self._requests: dict[tuple[int, int], Append] = {}  # by term and sequence number
        self._last_seq: dict[int, int] = {}  # by term
        self._unanswered: dict[str, _StaleAppend] = {}  # by sender

        self._commit_index = self.journal.commit_index
        self._commit_index_max = self._commit_index  # how far its leaders' messages allow it to commit (R2)
        self._uncommitted = self._uncommitted_entries()
        self._leadership: Leadership | None = None  # as of the last `on_change`

    def on_receive(self, peer: str, message: Message) -> None:
        term = self.journal.term
        if type(message) is Append and message.term < term:
            if self.journal.is_term_durable:  # until then a node keeps only so many replies
                self._unanswered[peer] = _StaleAppend(term, self._last_seq.get(term, 0))
        elif type(message) is Append:
            compared = message.prev_index + len(message.entries)
            self._commit_index_max = max(self._commit_index_max, min(message.commit_index, compared))
            if message.seq != NO_MESSAGE:
                self._requests[message.term, message.seq] = message
                self._last_seq[message.term] = message.seq
        elif type(message) is SnapshotChunk and message.term >= term:
            self._commit_index_max = max(self._commit_index_max, message.index)

    def on_send(self, peer: str, message: Message) -> None:
        if type(message) is AppendReply and message.seq == NO_MESSAGE:
            self._unanswered.pop(peer, None)
        elif type(message) is AppendReply:
            self._check_reply(peer, message)
        elif type(message) is SnapshotReply and message.done:
            self._check_acknowledgement(peer, message.term, message.index)

    def _check_reply(self, peer: str, reply: AppendReply) -> None:
        request = self._requests.get((reply.term, reply.seq))
        if request is None:
            self.fail("R4", f"answers no request of term {reply.term} with {reply}")
        elif reply.success:
            compared = request.prev_index + len(request.entries)
            if reply.index > max(compared, self.journal.commit_index):
                self.fail("R4", f"acknowledges entry {reply.index} for a request that ends at {compared}")
            self._check_acknowledgement(peer, reply.term, reply.index)
        elif reply.index > self.journal.commit_index and not _points_back(reply, request):
            self.fail("R3", f"rejects entry {request.prev_index} of term {request.prev_term} with {reply}")

        # Replies leave in the order of their requests. Only a full disk or a new term discards them.
        for sender, stale in self._unanswered.items():
            is_overtaken = stale.term == reply.term and stale.after_seq < reply.seq
            if is_overtaken and self.process.name not in self.cluster.expected_failures:
                self.fail("R9", f"has not answered an append of {sender} from before term {stale.term}")

    def _check_acknowledgement(self, peer: str, term: int, index: int) -> None:
        journal = self.journal
        if journal.durable_term < term or journal.durable_index < index:
            self.fail("R4", f"acknowledges entry {index} in term {term} before both are durable")
        if index <= self._acknowledged.get((self.identity, term), 0):
            return
        self._acknowledged[self.identity, term] = index

        leader = self.cluster.monitors.get(self.cluster.invariants.leader_of(term) or peer)
        if leader is not None and leader.journal.term == term:
            own_term = journal.log.term_at(index)
            leaders_term = leader.journal.log.term_at(index)
            if None not in (own_term, leaders_term) and own_term != leaders_term:
                self.fail(
                    "R4", f"acknowledges entry {index} of term {own_term}, but that of {peer} is of term {leaders_term}"
                )

    def on_change(self) -> None:
        self._check_truncation()
        self._uncommitted = self._uncommitted_entries()

        leadership = self.engine.leadership
        if self.journal.commit_index > self._commit_index:
            self._commit_index = self.journal.commit_index
            # One callback can commit, and then end the leadership.
            self._check_commit(leadership or self._leadership)
        self._leadership = leadership
        if leadership is not None:
            self._check_match_indexes(leadership)

    def _uncommitted_entries(self) -> list[LogEntry]:
        entries = self.journal.entries
        return entries[self.journal.commit_index - entries[0].index + 1 :]

    def _check_truncation(self) -> None:
        log = self.journal.log
        if not self._uncommitted or self._uncommitted[-1].index <= log.last_index:
            return
        if all(log.term_at(entry.index) in (None, entry.term) for entry in self._uncommitted):
            self.fail("R1", f"has dropped its entries after {log.last_index} without a conflict")

    def _check_commit(self, leadership: Leadership | None) -> None:
        index = self._commit_index
        snapshot = self.snapshots.latest()  # it may have been received before this process started
        if index <= max(self._commit_index_max, snapshot.index if snapshot else 0):
            return

        if leadership is None:
            self.fail("R2", f"commits entry {index}, but has matched only up to {self._commit_index_max}")
        elif (term := self.journal.log.term_at(index)) != leadership.term:
            self.fail("R13", f"leads term {leadership.term}, and commits up to entry {index} of term {term}")

    def _check_match_indexes(self, leadership: Leadership) -> None:
        for member in self.journal.configuration.members:
            progress = leadership.progress.get(member.name)
            if progress is None or not member.identity:
                continue
            if progress.match > self._acknowledged.get((member.identity, leadership.term), 0):
                self.fail("R4", f"counts entry {progress.match} for {member.name}, which has not acknowledged it")


def _points_back(rejection: AppendReply, request: Append) -> bool:
    is_same_entry = (rejection.index, rejection.hint_term) == (request.prev_index, request.prev_term)
    return rejection.index <= request.prev_index and rejection.hint_term <= request.prev_term and not is_same_entry
