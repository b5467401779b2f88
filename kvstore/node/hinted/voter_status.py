"""Whether this node may serve level ONE by itself."""

from kvstore.errors import KvError, NotAVoter
from kvstore.model.membership import Configuration
from kvstore.model.primitives import Level
from kvstore.node.base.context import NodeContext
from kvstore.node.base.directory import DataDirectory
from kvstore.node.hinted.retirement import Retirement


class VoterStatus:
    """Decides whether this node may serve requests at level ONE locally.

    The node must be a voter, be registered with its current data directory, and not be about to be removed. Its reads
    at level ONE must also see every write acknowledged at level ALL. So before it serves them, it applies all entries
    that were committed before its last stop, or before it became a voter.
    """

    def __init__(
        self, context: NodeContext, opened: DataDirectory, retirement: Retirement, committed: Configuration
    ) -> None:
        """Derive the initial status. `committed` is the cluster configuration at this node's stored commit index."""
        self._context = context
        self._name = opened.identity.name
        self._identity = opened.identity.identity
        self._retirement = retirement
        journal = opened.journal
        self._listed_as_voter = self.is_voter_in(journal.configuration)

        self.replay_end = journal.commit_index
        """The last log index that this node knew to be committed when it started. It gets there without a leader."""
        self.serves_from = self.replay_end
        """The log index that a read at level ONE waits for."""
        if not self.is_voter_in(committed):
            self.serves_from = max(self.replay_end, journal.configuration.index)

    @property
    def _is_voter(self) -> bool:
        """Whether this node is a voter, as far as it knows.

        A cluster's first configuration lists names, but not the identities of data directories. In that case a matching
        name is enough, provided that this node is a founding member.
        """
        if self._listed_as_voter:
            return True
        engine = self._context.engine
        own = engine.configuration.member(self._name)
        if own is None or not own.voter:
            return False
        if own.identity:
            return False  # the voter is another data directory under this name, whose data this node lacks
        return engine.is_founder

    @property
    def serves_level_one(self) -> bool:
        """Whether this node may serve level ONE without a leader: it is a voter and has not retired."""
        return self._is_voter and not self._retirement.retired

    @property
    def is_promotion_uncommitted(self) -> bool:
        """Whether the next leader may still make this voter a learner again, whose writes level ALL would not await."""
        if self.serves_from <= self._context.state.machine.applied_index:
            return False
        engine = self._context.engine
        index = engine.configuration.index  # all earlier changes are committed (M3)
        return index > engine.status().commit_index and self._name not in engine.configuration_at(index - 1).voters

    def refusal(self, level: Level, *, read: bool) -> KvError | None:
        """The error with which to refuse a request at `level`, or None if it may proceed.

        A fenced node refuses every request. A new node refuses level ONE until it has reached its peers, because it
        may be a member that has lost its disk. It would then lack data, and its writes would never be replicated.
        """
        if (fenced := self._context.fence.refusal(read=read, level=level)) is not None:
            return fenced
        if level is not Level.ONE:
            return None

        waits_for = self._context.engine.waits_for
        if not waits_for:
            return None
        return NotAVoter(f"{self._name} is new, and has not heard from {', '.join(waits_for)}", level=level, read=read)

    def members_changed(self, configuration: Configuration) -> None:
        """Update whether this node is a voter, after the cluster configuration has changed."""
        was_voter = self._is_voter
        self._listed_as_voter = self.is_voter_in(configuration)
        if self._listed_as_voter and not was_voter:
            # Earlier writes at level ALL did not wait for this node. Its reads would miss those not yet applied here.
            self.serves_from = configuration.index

    def is_voter_in(self, configuration: Configuration) -> bool:
        """Whether `configuration` lists this node as a voter, with the identity of this data directory.

        A matching name is not enough: after a node has lost its disk, the log still lists its name with the identity of
        the lost directory.
        """
        return any(
            member.voter and member.name == self._name and member.identity == self._identity
            for member in configuration.members
        )
