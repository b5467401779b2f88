"""Append-only lists: read a list, then write it back with one more element if its revision is unchanged."""

import json
from typing import Final

from kvjepsen.checking import appends
from kvjepsen.records import History
from kvjepsen.workloads.workload import READ_S_MAX, WRITE_S_MAX, Check, Worker, Workload, WorkloadContext, make_check
from kvstore.client import WriteResult
from kvstore.errors import KvError, PreconditionFailed

_ACTIVE_KEYS: Final = 3
_OPS_PER_LIST: Final = 120
_CAS_ATTEMPTS: Final = 5


class Append(Workload):
    """A workload in which five clients append to lists and read them, using three lists at a time."""

    name = "append"
    title = "append to lists by compare and set, and read them"
    workers = 5

    def __init__(self, context: WorkloadContext, rate_hz: float) -> None:
        super().__init__(context, rate_hz)
        self._key_pool = self._new_pool(self.name, _ACTIVE_KEYS, _OPS_PER_LIST)

    async def run_operation(self, worker: Worker) -> None:
        key = self._key_pool.pick(worker.rng)
        raw_key = key.encode()
        if worker.rng.random() < 0.4:
            await worker.get(key)
            return

        element = next(self._values)
        await worker.write("append", key, element, lambda: _append(worker, raw_key, element), level="quorum")

    @staticmethod
    def checks(history: History) -> list[Check]:
        promise = "appended elements persist, appear once, and have the same order in every read"
        return [make_check("append", promise, appends.check(history), history)]


async def _append(worker: Worker, key: bytes, element: int) -> WriteResult:
    """Append by compare-and-set, retrying on conflict. This is safe because a failed attempt has no effect."""
    for attempt in range(_CAS_ATTEMPTS):
        try:
            record = await worker.client.get(key, timeout_s=READ_S_MAX)
        except KvError as error:
            error.outcome = "not_applied"  # nothing was written yet
            raise

        try:
            if record is None:
                return await worker.client.put(
                    key, json.dumps([element]).encode(), if_absent=True, timeout_s=WRITE_S_MAX
                )
            data = json.dumps([*json.loads(record.value), element]).encode()
            return await worker.client.put(key, data, if_revision=record.mod_revision, timeout_s=WRITE_S_MAX)
        except PreconditionFailed:
            if attempt + 1 == _CAS_ATTEMPTS:
                raise
    raise AssertionError("unreachable")
