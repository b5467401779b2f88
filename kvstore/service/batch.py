"""A batch: independent reads and writes in one call. They are grouped by level, and each group waits once.

The writes of a group share log entries, or a sync of the hint log; its reads share a ReadIndex round. Only reads at
level ALL go one by one, a few at a time, because each of them queries every voter.

All groups run concurrently, so a read may or may not see a write of the same batch.
"""

import asyncio
import copy
from collections.abc import Sequence
from operator import attrgetter
from typing import Final, NamedTuple

from kvstore import limits
from kvstore.errors import KvError, NotFound, TooLarge
from kvstore.model import permissions
from kvstore.model.auth import READ
from kvstore.model.commands import AnyPut, Delete
from kvstore.model.operations import op_bytes
from kvstore.model.primitives import Level
from kvstore.model.results import Record, WriteAnswer
from kvstore.node import queries
from kvstore.node.queries import Query, State
from kvstore.node.store import Acks, SubmitResult
from kvstore.node.writes.awaited_writes import submit_future, write_answer
from kvstore.node.writes.writes import parts
from kvstore.service.store import Store
from kvstore.util import slices

# In items of `kvstore.util.slices`: proposing a write, and applying it later.
_WRITE_ITEMS: Final = 2


class BatchItem(NamedTuple):
    """A put or delete of `key`, or, without `op`, a read of it."""

    key: bytes
    level: Level
    op: AnyPut | Delete | None = None


BatchResult = WriteAnswer | Record | KvError


async def execute_batch(store: Store, items: Sequence[BatchItem], *, timeout_s: float) -> list[BatchResult]:
    """The result of each item, in order. Raises only if the batch uses the session of another user (Forbidden)."""
    batch = _Batch(store, items, timeout_s)
    groups: dict[tuple[Level, bool], list[int]] = {}  # (level, whether they read) -> positions in `items`
    for position, item in enumerate(items):
        groups.setdefault((item.level, item.op is None), []).append(position)

    if store.caller is not None:
        # A write's name is an idempotency key, or (session, sequence, floor).
        names = [item.op.token for item in items if item.op is not None]
        for session in {name[0] for name in names if isinstance(name, tuple)}:
            await store.check_session(session, timeout_s=batch.left_s)

    await slices.pause(len(items))
    work = [
        batch.read(level, positions) if is_read else batch.write(level, positions)
        for (level, is_read), positions in groups.items()
    ]
    if len(work) == 1:
        await work[0]  # `gather` would create a task
    else:
        await asyncio.gather(*work)

    await slices.pause(len(items))
    return [batch.results[position] for position in range(len(items))]


class _Batch:
    """Executes the groups of one batch, and collects the `results` by the position of their item."""

    def __init__(self, store: Store, items: Sequence[BatchItem], timeout_s: float) -> None:
        self.results: dict[int, BatchResult] = {}
        self._store = store
        self._items = items
        self._loop = asyncio.get_running_loop()
        self._deadline = self._loop.time() + timeout_s
        self._room = limits.BATCH_VALUES_BYTES_MAX
        """How many more bytes of values the response may hold."""

    @property
    def left_s(self) -> float:
        return max(self._deadline - self._loop.time(), 0.001)

    async def write(self, level: Level, positions: list[int]) -> None:
        ops = [op for position in positions if (op := self._items[position].op) is not None]
        futures: list[asyncio.Future[tuple[Sequence[SubmitResult], Acks]]] = []
        submitted_keys: set[bytes] = set()
        for part in parts(ops, lambda op: (1, op_bytes(op))):
            keys = set(map(attrgetter("key"), part))
            if level is not Level.ONE and not keys.isdisjoint(submitted_keys):
                # An earlier write of the key may wait for a write at level ONE, or be sent again after a failover.
                await asyncio.wait(futures)
            submitted_keys |= keys
            await slices.take(_WRITE_ITEMS * len(part))
            futures.append(submit_future(self._store, part, level, self._deadline))

        submitted = zip(positions, ops, strict=True)  # each part takes as many as it has results
        for future in futures:
            results, acks = await future
            await slices.take(len(results))
            for result, (position, op) in zip(results, submitted, strict=False):
                self.results[position] = write_answer(op, level, result, acks)

    async def read(self, level: Level, positions: list[int]) -> None:
        if level is Level.ALL:
            queue = iter(positions)  # shared by the workers

            async def worker() -> None:
                for position in queue:
                    await self._read_at_all(position)

            await asyncio.gather(*(worker() for _ in range(min(len(positions), limits.BATCH_ALL_READS_MAX))))
            return

        keys = [self._items[position].key for position in positions]

        def run(state: State) -> None:
            for position, key in zip(positions, keys, strict=True):
                try:
                    if self._store.caller is not None:
                        self._store.check(permissions.on_key(READ, key))
                    self.results[position] = self._result(state.record(key), level, state.leader)
                except KvError as error:
                    self._fail([position], error)

        try:
            query = Query("batch", permissions.any_user, run, footprint=keys, items=lambda _: len(positions))
            await self._store.view(query, level=level, timeout_s=self.left_s)
        except KvError as error:
            self._fail(positions, error)

    async def _read_at_all(self, position: int) -> None:
        try:
            query = queries.get(self._items[position].key)
            answer = await self._store.view(query, level=Level.ALL, timeout_s=self.left_s)
        except KvError as error:
            self._fail([position], error)
        else:
            self.results[position] = self._result(answer.record, Level.ALL, answer.leader)

    def _fail(self, positions: list[int], error: KvError) -> None:
        error = copy.copy(error)  # writes may have got the same instance
        error.outcome = None  # a read has none
        self.results.update(dict.fromkeys(positions, error))

    def _result(self, record: Record | None, level: Level, leader: str | None) -> BatchResult:
        if record is None:
            return NotFound("the key is absent", read=True, level=level, leader=leader)
        if len(record.value) > self._room:
            detail = f"the values of a batch have {limits.BATCH_VALUES_BYTES_MAX:,} bytes at most; read this one alone"
            return TooLarge(detail, read=True, level=level)
        self._room -= len(record.value)
        return record
