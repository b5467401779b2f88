"""The results of named writes that are too large for the replicated state, such as a batch of popped jobs.

The state stores EXPIRED in their place, so a retry after a failover would not learn what the first attempt has taken.
But every member computes the result when it applies that attempt, and caches it here. A retry gets it if the leader or
the client's own node still has it.

The cache is in memory only. It is in no snapshot or digest, and never refuses a write: the oldest results make room.
"""

import asyncio
from collections.abc import Sequence
from operator import attrgetter
from typing import Final, NamedTuple

from kvstore import limits
from kvstore.model import commands
from kvstore.model.commands import IdempotencyToken, Op
from kvstore.model.results import EXPIRED, OpResult
from kvstore.model.settings import KEPT_ANSWER_BYTES_MAX
from kvstore.node.base.context import NodeContext

EXPIRED_RESULT: Final = OpResult(EXPIRED, 0, 0)
_DETAIL: Final = attrgetter("detail")

_Name = bytes | tuple[int, int]
"""An idempotency key, or a session and a sequence number."""


class _Cached(NamedTuple):
    result: OpResult
    expiry: asyncio.TimerHandle


class LargeResults:
    """The large results that this node has computed recently, oldest first."""

    def __init__(self, context: NodeContext) -> None:
        self._loop = context.loop
        self._state = context.state
        self._cache: dict[_Name, _Cached] = {}
        self._bytes = 0

    def on_entry(self, ops: Sequence[Op], results: list[OpResult]) -> None:
        """Cache the large results of an applied entry, and put cached ones into `results` for its retries."""
        stored_bytes_max = self._state.machine.settings[KEPT_ANSWER_BYTES_MAX]
        largest = max(map(len, map(_DETAIL, results)), default=0)
        if largest <= stored_bytes_max and EXPIRED_RESULT not in results:
            return  # the usual case, found without a loop over the writes

        for place, result in enumerate(results):
            op = commands.plain(ops[place])
            if not isinstance(op, commands.AtomicBatch | commands.Consume | commands.LargeTxn) or op.token is None:
                continue  # other named writes are refused if their result is too large
            if result == EXPIRED_RESULT:
                results[place] = self.first_result(op) or result
            elif len(result.detail) > stored_bytes_max:
                self._add(op.token, result)

    def first_result(self, op: Op) -> OpResult | None:
        """The result of an earlier attempt of `op`, from the state or from this cache."""
        # The state decides whether `op` is a retry: another request may have used its name.
        stored = self._state.machine.kept_result(op)
        token = commands.plain(op).token
        if token is None or stored != EXPIRED_RESULT:
            return stored

        cached = self._cache.get(_name_of(token))
        return stored if cached is None else cached.result

    def clear(self) -> None:
        """Drop all results. After a snapshot, a name may belong to a later write that this node has not applied."""
        for name in list(self._cache):
            self._drop(name)

    def _add(self, token: IdempotencyToken, result: OpResult) -> None:
        for name in [name for name in self._cache if _is_obsolete(name, token)]:
            self._drop(name)

        name = _name_of(token)
        self._cache[name] = _Cached(result, self._loop.call_later(limits.LARGE_RESULT_AGE_S_MAX, self._drop, name))
        self._bytes += len(result.detail)
        while self._bytes > limits.LARGE_RESULTS_BYTES_MAX:
            self._drop(next(iter(self._cache)))

    def _drop(self, name: _Name) -> None:
        result, expiry = self._cache.pop(name)
        expiry.cancel()
        self._bytes -= len(result.detail)


def _name_of(token: IdempotencyToken) -> _Name:
    return token if isinstance(token, bytes) else token[:2]


def _is_obsolete(name: _Name, token: IdempotencyToken) -> bool:
    """Whether a new write with `token` reuses `name`, or confirms that its client has received the result of `name`."""
    if name == _name_of(token):
        return True
    if isinstance(name, bytes) or isinstance(token, bytes):
        return False

    session, _, floor = token
    cached_session, cached_sequence = name
    return cached_session == session and cached_sequence < floor
