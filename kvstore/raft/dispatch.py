"""Passes each Raft message to the part of the node that handles it."""

from kvstore.raft import assertions
from kvstore.raft.context import Context
from kvstore.raft.elections import Elections
from kvstore.raft.first_election import FirstElection
from kvstore.raft.follower import Follower
from kvstore.raft.leader import Leadership
from kvstore.transport import messages as wire

Reply = wire.AppendReply | wire.SnapshotReply | wire.ReadRoundReply


class Dispatcher:
    """Dispatches the messages of a full step, and drops those that this node must not act on."""

    def __init__(
        self, context: Context, first_election: FirstElection, elections: Elections, follower: Follower
    ) -> None:
        self._context = context
        self._first_election = first_election
        self._elections = elections
        self._follower = follower

    def receive(self, peer: str, message: wire.Message, lead: Leadership | None) -> None:
        """Handle one message from `peer`. `lead` is this node's leadership as of the start of the step."""
        core = self._context.core
        if self._first_election.is_undecided:
            # This node may have lost its disk (M6). It must not simply adopt a term: after a restart it would look like
            # a founder that has voted before, and no longer wait.
            if isinstance(message, wire.Append | wire.SnapshotChunk):
                self._first_election.join()
            elif self._first_election.must_wait:
                self._context.count_dropped_message()
                return

        if not core.knows(peer):
            core.add_unknown_peer(peer)

        match message:
            case wire.Append():
                assertions.check_single_leader(self._context, peer, message.term)
                self._follower.append(peer, message)
            case wire.SnapshotChunk():
                assertions.check_single_leader(self._context, peer, message.term)
                self._follower.on_snapshot_chunk(peer, message)
            case wire.ReadRound():
                self._follower.on_read_round(peer, message)
            case wire.VoteRequest():
                self._elections.on_vote_request(peer, message)
            case wire.VoteReply():
                self._elections.on_vote_reply(peer, message)
            case wire.TimeoutNow():
                # This election skips the pre-vote, so a former leader's delayed request would depose the present one.
                if message.term == core.term and peer == core.leader:
                    self._elections.campaign_for_transfer()
            case wire.AppendReply() | wire.SnapshotReply() | wire.ReadRoundReply():
                self._receive_reply(peer, message, lead)
            case _:
                self._context.count_dropped_message()

    def _receive_reply(self, peer: str, message: Reply, lead: Leadership | None) -> None:
        core = self._context.core
        if message.term > core.term:
            core.step_down(message.term)  # another leader may have been elected (Raft 5.1)
        elif lead is None or lead.term != core.term:
            self._context.count_dropped_message()  # this node does not lead, or was deposed earlier in this step
        elif message.term < core.term:
            # Its index refers to the log of an earlier term, which may have been overwritten since. Counting it could
            # commit an entry that the follower never received (R4).
            self._context.count_dropped_message()
        elif isinstance(message, wire.AppendReply):
            lead.on_append_reply(peer, message)
        elif isinstance(message, wire.SnapshotReply):
            lead.snapshot_sender.on_reply(peer, message)
        else:
            lead.on_read_reply(peer, message)
