"""The order within a batch: operations on one key take effect in the order given, however the batch is split.

The client splits a batch into requests, and a node splits a request into proposals and reads. Both do it with a `Plan`.

1. A part holds operations of one kind, in their order. Whatever executes it must keep that order.
2. A part starts once the parts with earlier operations on its keys have ended. The first operation on a key is in a
   part that starts at once, so other keys stay concurrent.
3. A write whose outcome is unknown may still take effect. So the writes of its key in later parts are not executed.
4. A part that has waited until the deadline is not executed either: that would only turn "not applied" into "unknown".
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, NamedTuple

from kvstore.errors import ConnectionLost, DeadlineExceeded, KvError, Unavailable


class Kind(NamedTuple):
    """What the operations of a part have in common."""

    level: str
    write: bool
    has_idempotency_key: bool = False
    round: int = 0  # raised to keep an operation out of the part of the previous one on its key


class Part:
    """Operations that are executed together. `positions` are their places in the batch."""

    __slots__ = ("bytes_left", "count_left", "depth", "followers", "kind", "positions", "waits_for")

    def __init__(self, kind: Kind, depth: int, count_max: int, bytes_max: int) -> None:
        self.kind = kind
        self.positions: list[int] = []
        self.count_left = count_max
        self.bytes_left = bytes_max
        self.depth = depth  # above that of each part that it waits for, so there is no cycle
        self.waits_for = 0  # the number of such parts that have not ended
        self.followers: dict[Part, None] = {}  # the parts that wait for this one, as an ordered set


class Plan[R]:
    """The parts of one batch. `limits_of` returns the most operations and bytes that a part of a kind may hold."""

    def __init__(self, limits_of: Callable[[Kind], tuple[int, int]]) -> None:
        self._limits_of = limits_of
        self._keys: list[bytes] = []
        self._parts: list[Part] = []
        self._newest: dict[tuple[Kind, int], Part] = {}  # by kind and depth
        self._last_part_of: dict[bytes, Part] = {}  # by key
        self._in_doubt: set[bytes] = set()  # the keys of writes whose outcome is unknown

    def extend(self, operations: Iterable[tuple[bytes, Kind, int]]) -> None:
        """Add the next operations of the batch: the key, the kind and the bytes of each."""
        keys = self._keys
        last_part_of = self._last_part_of
        for key, kind, size in operations:
            previous = last_part_of.get(key)
            part = previous or self._newest.get((kind, 0))
            if part is None or part.kind != kind or not part.count_left or part.bytes_left < size:
                part = self._part_after(previous, kind, size)

            part.positions.append(len(keys))
            part.count_left -= 1
            part.bytes_left -= size
            keys.append(key)
            last_part_of[key] = part

    def _part_after(self, previous: Part | None, kind: Kind, size: int) -> Part:
        """A part that starts after `previous`. It has room for an operation of `size` bytes, or else is empty."""
        depth = 0 if previous is None else previous.depth + 1
        part = self._newest.get((kind, depth))
        if part is None or not part.count_left or part.bytes_left < size:
            part = Part(kind, depth, *self._limits_of(kind))
            self._newest[kind, depth] = part
            self._parts.append(part)

        if previous is not None and part not in previous.followers:
            previous.followers[part] = None
            part.waits_for += 1
        return part

    async def run(
        self, execute: Callable[[Part], Awaitable[Sequence[R]]], is_late: Callable[[], bool]
    ) -> Sequence[R | KvError]:
        """The result of each operation, in order. `execute` returns the results or errors of one part. `is_late` says
        whether too little time is left to start another.
        """
        if len(self._parts) == 1:
            return await execute(self._parts[0])  # most batches, which need no task

        results: list[Any] = [None] * len(self._keys)

        async def run_part(part: Part) -> None:
            if part.depth:
                self._drop_unsafe(part, results, is_late=is_late())
            if part.positions:
                for position, result in zip(part.positions, await execute(part), strict=True):
                    results[position] = result
                    if part.followers and _is_unknown(result):
                        self._in_doubt.add(self._keys[position])

            for follower in part.followers:
                follower.waits_for -= 1
                if not follower.waits_for:
                    group.create_task(run_part(follower))

        async with asyncio.TaskGroup() as group:
            for first in [part for part in self._parts if not part.waits_for]:
                group.create_task(run_part(first))
        return results

    def _drop_unsafe(self, part: Part, results: list[Any], *, is_late: bool) -> None:
        """Fail the operations of `part` that must not be executed (rules 3 and 4), and remove them from it."""
        level = part.kind.level
        is_write = part.kind.write
        for position in part.positions:
            if is_write and self._keys[position] in self._in_doubt:
                detail = "not executed, because the outcome of an earlier write of this key in the batch is unknown"
                results[position] = Unavailable(detail, level=level)
            elif is_late:
                detail = "not executed, because earlier operations of the batch took until the deadline"
                results[position] = DeadlineExceeded(detail, read=not is_write, outcome="not_applied", level=level)
        part.positions = [position for position in part.positions if results[position] is None]


def _is_unknown(result: object) -> bool:
    return result.outcome == "unknown" if isinstance(result, KvError) else isinstance(result, ConnectionLost)
