"""Accepts writes at level ONE, and acknowledges them once the hint log has made them durable."""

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
from kvstore.model.primitives import Level
from kvstore.node.hinted.hints import Hint, HintLog
from kvstore.node.hinted.receipts import receipt_id
from kvstore.node.hinted.voter_status import VoterStatus
from kvstore.node.request_timeouts import RequestTimeouts
from kvstore.node.store import NO_ENTRY, Entry, Pending, Result
from kvstore.state.machine import MachineOwner

_LEVEL_ONE_ENTRY_METADATA: Final = Entry(at_index=0, required=1, acked=1)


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
            # The sync may still finish, and the write is then handed off. So it must not be reported as refused.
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
        pending.level = Level.ONE
        pending.count = len(ops)
        pending.ended = True  # only `_SyncWait` completes it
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
            # Level ALL drains only voters, and a removed member cannot hand off what it has acknowledged.
            raise NotAVoter(f"{self._name} is not a voter, or is about to be removed: ask another node", level=level)
        value = op.value if isinstance(op, commands.Put) else None
        try:
            return self._hints.append_write(op.key, value, idempotency_token)
        except KvError as error:
            error.level = level
            raise
