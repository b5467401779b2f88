"""Whether this node may serve level ONE by itself, and the writes that it accepts at that level."""

import asyncio
from collections.abc import Sequence
from typing import Final

from kvstore import write_failures
from kvstore.errors import (
    BadRequest,
    KvError,
    NotAVoter,
    UpgradeIncomplete,
)
from kvstore.model import commands
from kvstore.model.commands import Op
from kvstore.model.features import USER_SCOPES, is_user_scoped
from kvstore.model.membership import Configuration
from kvstore.model.primitives import Level
from kvstore.node.context import NodeContext
from kvstore.node.hinted.hints import Hint, HintLog
from kvstore.node.hinted.receipts import receipt_id
from kvstore.node.hinted.retirement import Retirement
from kvstore.node.recovery.directory import DataDirectory
from kvstore.node.request_timeouts import RequestTimeouts
from kvstore.node.store import NO_ENTRY, Entry, Pending, Result
from kvstore.state.machine import MachineOwner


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
        self.serves_from = journal.commit_index if self.is_voter_in(committed) else journal.configuration.index
        """The log index that a read at level ONE waits for."""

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
        return own is not None and own.voter and not own.identity and engine.is_founder

    @property
    def serves_level_one(self) -> bool:
        """Whether this node may serve level ONE without a leader: it is a voter and has not retired."""
        return self._is_voter and not self._retirement.retired

    def refusal(self, level: Level, *, read: bool) -> KvError | None:
        """The error with which to refuse a request at `level`, or None if it may proceed.

        A fenced node refuses every request. A new node refuses level ONE until it has heard from its peers, because it
        may be a member that has lost its disk. It would then lack data, and its writes would never be replicated.
        """
        if (fenced := self._context.fence.refusal(read=read, level=level)) is not None:
            return fenced
        if level is not Level.ONE or not (waits_for := self._context.engine.waits_for):
            return None
        return NotAVoter(f"{self._name} is new, and has not heard from {', '.join(waits_for)}", level=level, read=read)

    def members_changed(self, configuration: Configuration) -> None:
        """Update whether this node is a voter, after the cluster configuration has changed."""
        before, self._listed_as_voter = self._is_voter, self.is_voter_in(configuration)
        if self._listed_as_voter and not before:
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


_LEVEL_ONE_ENTRY_METADATA: Final = Entry(0, 1, 1)


class _SyncWait:
    """Completes a request at level ONE once its writes are durable, or at its deadline.

    `writes` has, for each operation, the future of its hint or the error that refused it.
    """

    __slots__ = ("_deadline_bucket", "_node", "_pending", "_unsynced", "_writes")

    def __init__(self, node: str, pending: Pending, writes: "list[asyncio.Future[Hint] | KvError]") -> None:
        self._node = node
        self._pending = pending
        self._writes = writes
        self._unsynced = 0

    def start(self, deadlines: RequestTimeouts, at: float) -> None:
        """Wait for the accepted writes until loop time `at`."""
        for write in self._writes:
            if not isinstance(write, KvError):
                self._unsynced += 1
                write.add_done_callback(self._on_synced)
        if self._unsynced:
            self._deadline_bucket = deadlines.add_waiter(self, at)
        else:
            self._complete(NO_ENTRY)

    def done(self) -> bool:
        """Whether the request has been completed."""
        return not self._unsynced

    def set_exception(self, _expired: Exception) -> None:
        """Called by `RequestTimeouts` at the deadline."""
        self._unsynced = 0
        self._complete(_LEVEL_ONE_ENTRY_METADATA)

    def _on_synced(self, _write: "asyncio.Future[Hint]") -> None:
        if not self._unsynced:
            return  # the request has timed out
        self._unsynced -= 1
        if not self._unsynced:
            del self._deadline_bucket[self]
            self._complete(_LEVEL_ONE_ENTRY_METADATA)

    def _complete(self, entry: Entry) -> None:
        self._pending.on_result(list(map(self._result_of, self._writes)), 0, entry)

    def _result_of(self, write: "asyncio.Future[Hint] | KvError") -> Result:
        if isinstance(write, KvError):
            return write
        if not write.done():
            return write_failures.error(write_failures.NOT_SYNCED, level=Level.ONE)
        if write.cancelled():
            return write_failures.error(write_failures.STOPPED, level=Level.ONE)
        if (failed := write.exception()) is None:
            return receipt_id(self._node, write.result())
        assert isinstance(failed, KvError)
        failed.level = Level.ONE
        return failed


class LocalWrites:
    """Accepts writes at level ONE, which this node acknowledges without contacting other nodes."""

    def __init__(
        self, name: str, hints: HintLog, status: VoterStatus, state: MachineOwner, deadlines: RequestTimeouts
    ) -> None:
        self._name = name
        self._hints = hints
        self._status = status
        self._state = state
        self._deadlines = deadlines

    def write_all(self, pending: Pending, ops: Sequence[Op], at: float) -> None:
        """Accept `ops` together, so that they share a sync of the hint log.

        `pending` receives their receipts or errors, at loop time `at` at the latest.
        """
        pending.level, pending.count, pending.ended = Level.ONE, len(ops), True
        writes: list[asyncio.Future[Hint] | KvError] = []
        for op in ops:
            try:
                writes.append(self._accept(op))
            except KvError as error:
                writes.append(error)
        _SyncWait(self._name, pending, writes).start(self._deadlines, at)

    def _accept(self, op: Op) -> "asyncio.Future[Hint]":
        level = Level.ONE
        op = commands.plain(op)
        idempotency_token = op.token
        if not isinstance(op, (commands.Put, commands.Delete)):
            raise BadRequest("a write at level one takes no lease: its node may not know whether the lease exists")
        if op.condition is not None:
            raise BadRequest("a write at level one takes no condition: its node may not know the present value")
        if idempotency_token is not None and not isinstance(idempotency_token, bytes):
            raise BadRequest("a write at level one takes an idempotency key, but no session")
        if is_user_scoped(idempotency_token) and self._state.machine.feature_level < USER_SCOPES:
            raise UpgradeIncomplete("per-user idempotency keys need every member to be upgraded first", level=level)
        if (refused := self._status.refusal(level, read=False)) is not None:
            raise refused
        if not self._status.serves_level_one:
            raise NotAVoter(f"{self._name} is not a voter, or is about to be removed: ask another node", level=level)
        try:
            return self._hints.append_write(
                op.key, op.value if isinstance(op, commands.Put) else None, idempotency_token
            )
        except KvError as error:
            error.level = level
            raise
