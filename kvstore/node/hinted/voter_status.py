"""Whether this node may serve level ONE by itself."""

from kvstore.errors import KvError, NotAVoter
from kvstore.model.membership import Configuration
from kvstore.model.primitives import Level
from kvstore.node.base.context import NodeContext
from kvstore.node.base.directory import DataDirectory
from kvstore.node.hinted.hints import HintLog


class VoterStatus:
    """Decides whether this node may serve requests at level ONE locally: reads and writes, or neither.

    Level ALL waits only for voters. So the node must be a voter, know that the entry which made it one is committed,
    and not have retired. To show every write at level ALL, its reads wait until that entry is applied, and all entries
    that were committed before its last stop.
    """

    def __init__(self, context: NodeContext, opened: DataDirectory, hints: HintLog) -> None:
        self._context = context
        self._name = opened.identity.name
        self._identity = opened.identity.identity
        self._journal = opened.journal
        self._hints = hints

        self.replay_end = opened.journal.commit_index
        """The last log index that this node knew to be committed when it started. It gets there without a leader."""
        self.serves_from = self.replay_end
        """The log index that a read at level ONE waits for."""
        self._is_registered_voter = False  # the usual case, which saves each request a search of the members
        self.members_changed()

    @property
    def serves_level_one(self) -> bool:
        """Whether this node may serve level ONE without a leader."""
        if self._hints.retired or self.serves_from > self._journal.commit_index:
            return False  # it may be removed, or the next leader may undo its promotion
        return self._is_registered_voter or self._is_voter_in(self._journal.configuration)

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

    def not_a_voter(self, *, read: bool) -> NotAVoter:
        """The error of a request at level ONE while `serves_level_one` is false."""
        detail = f"{self._name} is not a voter, or is about to be removed: ask another node"
        return NotAVoter(detail, level=Level.ONE, read=read)

    def members_changed(self) -> None:
        """Find the entry that made this node a voter, after the cluster configuration has changed."""
        engine = self._context.engine
        configuration = engine.configuration
        own = configuration.member(self._name)
        self._is_registered_voter = own is not None and own.voter and own.identity == self._identity

        # One append can bring several changes, even a removal and a promotion. Those that are applied do not matter.
        self.serves_from = self.replay_end
        while configuration.index > engine.applied_index and self._is_voter_in(configuration):
            previous = engine.configuration_at(configuration.index - 1)
            if previous.index >= configuration.index:
                break  # the log begins with this configuration
            if not self._is_voter_in(previous):
                self.serves_from = max(self.replay_end, configuration.index)
            configuration = previous

    def _is_voter_in(self, configuration: Configuration) -> bool:
        """Whether `configuration` lists this data directory as a voter.

        After a node has lost its disk, the log still lists its name. So a name alone counts only for a founder.
        """
        own = configuration.member(self._name)
        if own is None or not own.voter:
            return False
        return own.identity == self._identity if own.identity else self._context.engine.is_founder
