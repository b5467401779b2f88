"""Sets: each element is a key under the set's prefix, and a read is a range request at a single revision."""

import json
from typing import Any, Final

from kvjepsen.checking import set_full
from kvjepsen.records import History
from kvjepsen.workloads.workload import READ_S_MAX, WRITE_S_MAX, Check, Worker, Workload, WorkloadContext, make_check
from kvstore.client import LevelName
from kvstore.client.results import RangePage

_ACTIVE_KEYS: Final = 2
_OPS_PER_SET: Final = 250


class Sets(Workload):
    """A workload in which six clients add elements to sets and read them, using two sets at a time."""

    name = "set"
    title = "add elements, and read all of them by range"
    workers = 6

    def __init__(self, context: WorkloadContext, rate_hz: float) -> None:
        super().__init__(context, rate_hz)
        self._key_pool = self._new_pool(self.name, _ACTIVE_KEYS, _OPS_PER_SET)

    async def run_operation(self, worker: Worker) -> None:
        key = self._key_pool.pick(worker.rng)
        rng = worker.rng
        if rng.random() < 0.25:
            await self._read_members(worker, key, "quorum", READ_S_MAX)
            return

        element = next(self._values)
        raw_key = f"{key}/{element}".encode()
        level: LevelName = "all" if rng.random() < 0.1 else "quorum"
        await worker.write(
            "add",
            key,
            element,
            lambda: worker.client.put(raw_key, b"1", level=level, timeout_s=WRITE_S_MAX),
            level=level,
        )

    async def _read_members(self, worker: Worker, key: str, level: LevelName, timeout_s: float) -> None:
        prefix = f"{key}/".encode()
        await worker.query(
            key,
            lambda: worker.client.range(prefix=prefix, limit=1_000, level=level, timeout_s=timeout_s),
            _elements,
            level=level,
        )

    async def final_read(self, worker: Worker, key: str, level: LevelName, min_revision: int | None) -> None:
        await self._read_members(worker, key, level, READ_S_MAX)

    @staticmethod
    def checks(history: History) -> list[Check]:
        promise = "an element that was added stays, is there once, and every later read shows it"
        return [make_check("set", promise, set_full.check(history), history)]


def _elements(page: RangePage) -> Any:
    assert page.cursor is None, "a set fits one page"
    return [json.loads(key.rpartition(b"/")[2]) for key, _ in page.records]
