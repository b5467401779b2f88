"""A batch: reads and writes in one call, each with its own result. They run in parts, and each part waits once.

The writes of a part share log entries, or a sync of the hint log; its reads share a ReadIndex round. Only reads at
level ALL go one by one, a few at a time, because each of them queries every voter.

Operations on one key keep their order, and all others run concurrently (`kvstore.util.key_order`).

That order must survive a retry of the whole batch, whose response may be lost. The retry would apply a refused write,
but not repeat a later one that has been applied. So a refusal that may pass also goes to the later writes of its key.
"""

import asyncio
import copy
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvstore import limits
from kvstore.errors import KvError, NotFound, TooLarge
from kvstore.model import permissions
from kvstore.model.auth import READ
from kvstore.model.commands import AnyPut, Delete, PutLeased, PutTtl
from kvstore.model.operations import op_bytes
from kvstore.model.primitives import Level
from kvstore.model.results import Record, WriteAnswer
from kvstore.node import queries
from kvstore.node.queries import Query, State
from kvstore.node.writes.awaited_writes import submit_future, write_answer
from kvstore.service.store import Store
from kvstore.util import slices
from kvstore.util.key_order import Kind, Part, Plan

# In items of `kvstore.util.slices`: proposing a write, and applying it later.
_WRITE_ITEMS: Final = 2

_READS: Final = {level: Kind(level, write=False) for level in Level}
_WRITES: Final = {level: Kind(level, write=True) for level in Level}


class BatchItem(NamedTuple):
    """A put or delete of `key`, or, without `op`, a read of it."""

    key: bytes
    level: Level
    op: AnyPut | Delete | None = None


BatchResult = WriteAnswer | Record | KvError


async def execute_batch(store: Store, items: Sequence[BatchItem], *, timeout_s: float) -> Sequence[BatchResult]:
    """The result of each item, in order. Raises only if the batch uses the session of another user (Forbidden)."""
    batch = _Batch(store, items, timeout_s)
    if store.caller is not None:
        # A write's name is an idempotency key, or (session, sequence, floor).
        names = [item.op.token for item in items if item.op is not None]
        for session in {name[0] for name in names if isinstance(name, tuple)}:
            await store.check_session(session, timeout_s=batch.left_s)

    plan: Plan[BatchResult] = Plan(_part_limits)
    kinds = _WriteKinds(leases_are_scarce=store.is_near_lease_limit(len(items)))
    async for some_items in slices.split(items):
        plan.extend(
            [(key, _READS[level], 0) if op is None else kinds.planned(key, level, op) for key, level, op in some_items]
        )

    results = await plan.run(batch.execute, batch.is_late)
    await slices.pause(len(items))
    return results


class _WriteKinds:
    """Keeps a write out of the part of the previous one on its key, if that might be refused while this one is not.

    At level ONE, a part keeps that order itself (`LocalWrites.write_all`).
    """

    def __init__(self, *, leases_are_scarce: bool) -> None:
        self._leases_are_scarce = leases_are_scarce
        self._lease_ends = 0  # how many of the writes so far may end a lease without creating one
        self._previous: dict[bytes, tuple[Kind, AnyPut | Delete, int]] = {}  # by key: its last write, and that count

    def planned(self, key: bytes, level: Level, op: AnyPut | Delete) -> tuple[bytes, Kind, int]:
        """The next write, as `Plan.extend` takes it."""
        kind = _WRITES[level]
        self._lease_ends += type(op) is not PutTtl
        if key in self._previous:
            previous_kind, previous_op, lease_ends = self._previous[key]
            may_pass_alone = level is not Level.ONE and self._may_pass_alone(op, previous_op, lease_ends)
            kind = kind._replace(round=previous_kind.round + may_pass_alone)
        self._previous[key] = kind, op, self._lease_ends
        return key, kind, op_bytes(op)

    def _may_pass_alone(self, op: AnyPut | Delete, earlier: AnyPut | Delete, earlier_lease_ends: int) -> bool:
        if _need_for_room(op) < _need_for_room(earlier):
            return True
        if {type(op.token), type(earlier.token)} == {bytes, tuple}:
            return True  # idempotency keys and sessions have separate limits

        # `op` needs no new lease, or a write of another key may have made room for it.
        return type(earlier) is PutTtl and self._leases_are_scarce and self._lease_ends > earlier_lease_ends


def _need_for_room(op: AnyPut | Delete) -> int:
    """Rank a write by how soon a full store refuses it (`kvstore.node.admission.quota`).

    A delete (0) is always accepted. A small put with a lease (1) counts as a lock, and is accepted until the reserve
    for locks is used up. Any other put (2) is refused first.
    """
    if isinstance(op, Delete):
        return 0
    return 1 if isinstance(op, PutLeased) and len(op.value) <= limits.LOCK_VALUE_BYTES_MAX else 2


def _part_limits(kind: Kind) -> tuple[int, int]:
    """Writes must fit into a message to the leader. Reads stay at this node, and need no splitting."""
    return limits.BATCH_PART_OPS_MAX if kind.write else limits.BATCH_OPS_MAX, limits.BATCH_PART_BYTES_MAX


class _Batch:
    """Executes the parts of one batch."""

    def __init__(self, store: Store, items: Sequence[BatchItem], timeout_s: float) -> None:
        self._store = store
        self._items = items
        self._loop = asyncio.get_running_loop()
        self._deadline = self._loop.time() + timeout_s
        self._reads_at_all = asyncio.Semaphore(limits.BATCH_ALL_READS_MAX)
        self._refusals: dict[bytes, KvError] = {}  # by key, those that a retry may get past
        self._room = limits.BATCH_VALUES_BYTES_MAX
        """How many more bytes of values the response may hold."""

    @property
    def left_s(self) -> float:
        return max(self._deadline - self._loop.time(), 0.001)

    def is_late(self) -> bool:
        return self._loop.time() >= self._deadline

    async def execute(self, part: Part) -> Sequence[BatchResult]:
        level = Level(part.kind.level)
        items = [self._items[position] for position in part.positions]
        if part.kind.write:
            return await self._write_in_order([item.op for item in items if item.op is not None], part)

        keys = [item.key for item in items]
        return await (self._read_at_all(keys) if level is Level.ALL else self._read(keys, level))

    async def _write_in_order(self, ops: list[AnyPut | Delete], part: Part) -> list[BatchResult]:
        """Like `_write`, but a write gets the refusal of an earlier write of its key, and is not executed."""
        level = Level(part.kind.level)
        if not part.depth and not part.followers:
            return await self._write(ops, level)

        refusals = [self._refusals.get(op.key) for op in ops]
        allowed = [op for op, refusal in zip(ops, refusals, strict=True) if refusal is None]
        answers = iter(await self._write(allowed, level) if allowed else ())
        results = [refusal or next(answers) for refusal in refusals]

        for op, result in zip(ops, results, strict=True):
            if isinstance(result, KvError) and result.retry_safe:
                self._refusals[op.key] = result
        return results

    async def _write(self, ops: list[AnyPut | Delete], level: Level) -> list[BatchResult]:
        await slices.take(_WRITE_ITEMS * len(ops))
        results, acks = await submit_future(self._store, ops, level, self._deadline)

        await slices.take(len(results))
        return [write_answer(op, level, result, acks) for op, result in zip(ops, results, strict=True)]

    async def _read(self, keys: list[bytes], level: Level) -> list[BatchResult]:
        results: dict[int, BatchResult] = {}

        def run(state: State) -> None:
            for number, key in enumerate(keys):
                try:
                    if self._store.caller is not None:
                        self._store.check(permissions.on_key(READ, key))
                    results[number] = self._result(state.record(key), level, state.leader)
                except KvError as error:
                    results[number] = _read_error(error)

        try:
            query = Query("batch", permissions.any_user, run, footprint=keys, items=lambda _: len(keys))
            await self._store.view(query, level=level, timeout_s=self.left_s)
        except KvError as error:
            return [_read_error(error)] * len(keys)
        return list(results.values())

    async def _read_at_all(self, keys: list[bytes]) -> list[BatchResult]:
        results: dict[int, BatchResult] = {}
        queue = enumerate(keys)  # shared by the workers

        async def worker() -> None:
            for number, key in queue:
                try:
                    async with self._reads_at_all:  # the bound holds for all parts together
                        answer = await self._store.view(queries.get(key), level=Level.ALL, timeout_s=self.left_s)
                except KvError as error:
                    results[number] = _read_error(error)
                else:
                    results[number] = self._result(answer.record, Level.ALL, answer.leader)

        await asyncio.gather(*(worker() for _ in range(min(len(keys), limits.BATCH_ALL_READS_MAX))))
        return [results[number] for number in range(len(keys))]

    def _result(self, record: Record | None, level: Level, leader: str | None) -> BatchResult:
        if record is None:
            return NotFound("the key is absent", read=True, level=level, leader=leader)
        if len(record.value) > self._room:
            detail = f"the values of a batch have {limits.BATCH_VALUES_BYTES_MAX:,} bytes at most; read this one alone"
            return TooLarge(detail, read=True, level=level)
        self._room -= len(record.value)
        return record


def _read_error(error: KvError) -> KvError:
    error = copy.copy(error)  # writes may have got the same instance
    error.outcome = None  # a read has none
    return error
