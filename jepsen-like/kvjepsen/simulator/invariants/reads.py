"""The rule of reads.

- R11: Every read index is confirmed by a majority, and covers all that was committed before. What a leader
  answers from its own memory, about leases (LK1) or members, needs such a confirmation after the request has arrived.
"""

from collections.abc import Collection, Sequence

from kvjepsen.simulator.invariants.observer import Observer
from kvstore.errors import KvError, MembershipRefused
from kvstore.node.base.directory import DataDirectory
from kvstore.node.membership.members import ADD
from kvstore.node.peer_api import ChangeRequest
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
        # The leader's requests for a confirmation are numbered from 1.
        self._last_requested = 0
        self._last_confirmed = 0

        self._read_by_round = self.engine.read_index
        self._read_by_request = self.engine.read_index_confirmed_by
        self._read_for_clients = self.node.read_index.request
        self.engine.read_index = self._checked_round  # type: ignore[method-assign]
        self.engine.read_index_confirmed_by = self._checked_request  # type: ignore[method-assign]
        self.node.read_index.request = self._checked_for_clients  # type: ignore[method-assign]

        self._query_leases = self.node.leases._query_locally
        self._change_members = self.node.membership._execute
        self.node.leases._query_locally = self._checked_leases  # type: ignore[method-assign]
        self.node.membership._execute = self._checked_members  # type: ignore[method-assign]

    def on_send(self, peer: str, message: Message) -> None:
        if type(message) is ReadRound:
            self._last_sent = max(self._last_sent, (message.term, message.round))

    def on_receive(self, peer: str, message: Message) -> None:
        if type(message) is ReadRoundReply:
            self._last_answered[peer] = max(self._last_answered.get(peer, (0, 0)), (message.term, message.round))

    def _checked_round(self, done: ReadCallback, count: int = 1) -> None:
        sent_before = max(self._last_sent, (self.engine.term, 0))
        self._last_requested += 1
        number = self._last_requested

        def check(index: int, error: KvError | None) -> None:
            if error is None:
                peers = [peer for peer, answered in self._last_answered.items() if answered > sent_before]
                self._check_confirmed(index, peers)
                self._last_confirmed = max(self._last_confirmed, number)
            done(index, error)

        self._read_by_round(check, count)

    def _checked_request(self, peer: str, identity: str, term: int) -> int | None:
        index = self._read_by_request(peer, identity, term)
        if index is not None:
            directories = [(member.name, member.identity) for member in self.journal.configuration.members]
            confirms = term == self.engine.term and (peer, identity) in directories
            self._check_confirmed(index, [peer] if confirms else [])
        return index

    def _check_confirmed(self, index: int, peers: Collection[str]) -> None:
        if not self.is_majority_with(peers):
            voters = self.journal.configuration.voters
            self.fail("R11", f"gave a read index that only it and {peers} of the voters {voters} had confirmed")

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

    async def _checked_leases(self, leases: Sequence[int], deadline: float, *, renew: bool) -> list[tuple[int, int]]:
        requested_before = self._last_requested
        times_ms = await self._query_leases(leases, deadline, renew=renew)
        self._check_confirmed_since(requested_before, "a request for leases")
        return times_ms

    async def _checked_members(self, request: ChangeRequest, deadline: float) -> tuple[bool, int | None]:
        if request.verb == ADD and request.name not in self.journal.configuration.names:
            return await self._change_members(request, deadline)  # its commit confirms the leader

        requested_before = self._last_requested
        try:
            outcome = await self._change_members(request, deadline)
        except MembershipRefused:
            self._check_confirmed_since(requested_before, request)
            raise
        self._check_confirmed_since(requested_before, request)
        return outcome

    def _check_confirmed_since(self, requested_before: int, request: object) -> None:
        if self._last_confirmed <= requested_before:
            self.fail("R11", f"answered {request} without confirming that it still leads")
