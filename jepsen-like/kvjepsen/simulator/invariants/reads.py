"""The rule of reads.

- R11: Every read index is confirmed by a majority, and covers all that was committed before.
"""

from collections.abc import Collection

from kvjepsen.simulator.invariants.observer import Observer
from kvstore.errors import KvError
from kvstore.node.base.directory import DataDirectory
from kvstore.raft.interfaces import ReadCallback
from kvstore.testing.cluster import SimCluster, SimProcess
from kvstore.transport.messages import Message, ReadRound, ReadRoundReply


class ReadRules(Observer):
    """Judges each read index that a process gives out as leader, or obtains for its own clients."""

    def __init__(self, cluster: SimCluster, process: SimProcess, opened: DataDirectory) -> None:
        super().__init__(cluster, process, opened)
        # Rounds are given as (term, number).
        self._last_sent = (0, 0)
        self._last_answered: dict[str, tuple[int, int]] = {}

        self._read_by_round = self.engine.read_index
        self._read_by_request = self.engine.read_index_confirmed_by
        self._read_for_clients = self.node.read_index.request
        self.engine.read_index = self._checked_round  # type: ignore[method-assign]
        self.engine.read_index_confirmed_by = self._checked_request  # type: ignore[method-assign]
        self.node.read_index.request = self._checked_for_clients  # type: ignore[method-assign]

    def on_send(self, peer: str, message: Message) -> None:
        if type(message) is ReadRound:
            self._last_sent = max(self._last_sent, (message.term, message.round))

    def on_receive(self, peer: str, message: Message) -> None:
        if type(message) is ReadRoundReply:
            self._last_answered[peer] = max(self._last_answered.get(peer, (0, 0)), (message.term, message.round))

    def _checked_round(self, done: ReadCallback, count: int = 1) -> None:
        sent_before = max(self._last_sent, (self.engine.term, 0))

        def check(index: int, error: KvError | None) -> None:
            if error is None:
                peers = [peer for peer, answered in self._last_answered.items() if answered > sent_before]
                self._check_confirmed(index, peers)
            done(index, error)

        self._read_by_round(check, count)

    def _checked_request(self, peer: str, identity: str, term: int) -> int | None:
        index = self._read_by_request(peer, identity, term)
        if index is not None:
            directories = [(each.name, each.identity) for each in self.journal.configuration.members]
            confirms = term == self.engine.term and (peer, identity) in directories
            self._check_confirmed(index, [peer] if confirms else [])
        return index

    def _check_confirmed(self, index: int, peers: Collection[str]) -> None:
        voters = self.journal.configuration.voters
        confirmed = [name for name in voters if name == self.engine.name or name in peers]
        if 2 * len(confirmed) <= len(voters):
            self.fail("R11", f"gave a read index that only {confirmed} of the voters {voters} had confirmed")

        if self.journal.log.term_at(index) not in (None, self.engine.term):
            self.fail("R11", f"gave the read index {index}, which is of an earlier term")

    def _checked_for_clients(self, done: ReadCallback, count: int = 1) -> bool:
        invariants = self.cluster.invariants
        committed = invariants.commit_index

        def check(index: int, error: KvError | None) -> None:
            if error is None and index < committed and not invariants.may_lose_entries:
                self.fail("R11", f"got the read index {index} for a read that arrived after the commit of {committed}")
            done(index, error)

        return self._read_for_clients(check, count)
