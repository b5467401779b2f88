"""A mixed workload: bulk imports, overwrites, deletes, and range reads that must show a consistent snapshot."""

import asyncio
import json
from collections.abc import Iterable
from functools import partial
from typing import Final

from kvjepsen.records import History
from kvjepsen.workloads.workload import (
    READ_S_MAX,
    WRITE_S_MAX,
    Check,
    Worker,
    Workload,
    WorkloadContext,
    check_linearizability,
)
from kvstore.model.results import Record
from kvstore.util.tasks import Tasks

_KEY_COUNT: Final = 60
_SHARD_COUNT: Final = 12
_OPS_PER_GENERATION: Final = 600  # then the workload moves on to new keys


class Mixed(Workload):
    """A workload in which four clients write, delete and range-read groups of keys, called shards."""

    name = "mixed"
    title = "imports, deletes and range reads"
    workers = 4
    single_key_operations = True

    def __init__(self, context: WorkloadContext, rate_hz: float) -> None:
        super().__init__(context, rate_hz / 4)  # each call of `run_operation` runs several operations
        self._generation = 0
        self._operations = 0

    def keys(self) -> Iterable[str]:
        return [key for generation in range(self._generation + 1) for key in self._generation_keys(generation)]

    def _generation_keys(self, generation: int) -> list[str]:
        return [key for shard in range(_SHARD_COUNT) for key in self._shard_keys(generation, shard)]

    def _shard_keys(self, generation: int, shard: int) -> list[str]:
        return [f"{self.name}/{generation}/{shard:02d}/{n}" for n in range(_KEY_COUNT // _SHARD_COUNT)]

    async def run_operation(self, worker: Worker) -> None:
        rng = worker.rng
        self._operations += 1
        self._generation = self._operations // _OPS_PER_GENERATION
        generation = self._generation
        shard = rng.randrange(_SHARD_COUNT)

        draw = rng.random()
        if draw < 0.35:
            await self._import_shard(worker, generation, shard)
        elif draw < 0.55:
            key = rng.choice(self._shard_keys(generation, shard))
            raw_key = key.encode()
            await worker.write(
                "delete", key, None, lambda: worker.client.delete(raw_key, timeout_s=WRITE_S_MAX), level="quorum"
            )
        else:
            await self._read_shard(worker, generation, shard)

    async def _import_shard(self, worker: Worker, generation: int, shard: int) -> None:
        """Write all keys of a shard concurrently, each as a separate process in the history."""
        keys = self._shard_keys(generation, shard)

        async def write_key(key: str) -> None:
            value = next(self._values)
            raw_key = key.encode()
            data = json.dumps(value).encode()
            writer = Worker(self.context, worker.name, worker.node, worker.client, worker.rng)
            await writer.write(
                "write", key, value, lambda: worker.client.put(raw_key, data, timeout_s=WRITE_S_MAX), level="quorum"
            )

        await asyncio.gather(*(write_key(key) for key in keys))

    async def _read_shard(self, worker: Worker, generation: int, shard: int) -> None:
        """Read a shard with one range request, and record it as a read of each key."""
        prefix = f"{self.name}/{generation}/{shard:02d}/".encode()

        async def fetch(key: str) -> Record | None:
            return dict((await page).records).get(key.encode())

        async def read_key(key: str) -> None:
            reader = Worker(self.context, worker.name, worker.node, worker.client, worker.rng)
            await reader.read(key, partial(fetch, key), level="quorum")

        with Tasks("range read") as tasks:
            # The reads start first, so that the history has their invocations before the request is sent.
            reads = asyncio.gather(*map(read_key, self._shard_keys(generation, shard)))
            page = tasks.start(worker.client.range(prefix=prefix, timeout_s=READ_S_MAX), awaited=True)
            await reads

    @staticmethod
    def checks(history: History) -> list[Check]:
        return [check_linearizability(history)]
