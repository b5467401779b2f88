"""A workload that writes and reads at all nine combinations of the consistency levels ONE, QUORUM and ALL.

It checks R + W > N, writes at ONE that lose to newer writes, the staleness of reads at ONE, and session guarantees.
"""

import asyncio
import json
from contextlib import AsyncExitStack
from typing import Final

from kvjepsen.checking import levels, staleness
from kvjepsen.records import History
from kvjepsen.workloads.workload import (
    READ_S_MAX,
    WRITE_S_MAX,
    Check,
    Worker,
    Workload,
    WorkloadContext,
    check_linearizability,
    make_check,
)
from kvstore.client import AsyncClient, LevelName

_LEVELS: Final[tuple[LevelName, ...]] = ("one", "quorum", "all")
_ACTIVE_KEYS: Final = 4
_OPS_PER_KEY: Final = 150
_STALENESS_MS: Final = (500, 2_000)


class Levels(Workload):
    """A workload in which eight clients read and write at all three consistency levels.

    Each key is written at one level only. After a write at ONE, the key is read at ALL on another node. After a write
    at ALL, it is read at ONE on the other nodes.
    """

    name = "levels"
    title = "reads and writes at ONE, QUORUM and ALL"
    workers = 8
    single_key_operations = True
    writes_at_one = True

    def __init__(self, context: WorkloadContext, rate_hz: float) -> None:
        super().__init__(context, rate_hz)
        self._key_pool = {
            level: self._new_pool(f"{self.name}/{level}", _ACTIVE_KEYS, _OPS_PER_KEY) for level in _LEVELS
        }
        self._readers: dict[str, AsyncClient] = {}

    async def run(self) -> None:
        async with AsyncExitStack() as stack:
            for name, endpoint in self.context.nodes.items():
                reader = self.context.access.client([endpoint], sessions=False)
                self._readers[name] = await stack.enter_async_context(reader)
            await super().run()

    async def run_operation(self, worker: Worker) -> None:
        rng = worker.rng
        client = worker.client
        write_level = rng.choice(_LEVELS)
        key = self._key_pool[write_level].pick(rng)
        raw_key = key.encode()

        if rng.random() < 0.45:
            value = next(self._values)
            data = json.dumps(value).encode()
            result = await worker.write(
                "write",
                key,
                value,
                lambda: client.put(raw_key, data, level=write_level, timeout_s=WRITE_S_MAX),
                level=write_level,
            )
            self.remember_receipt(worker, result)
            if result is not None and write_level != "quorum":
                read_level: LevelName = "one" if write_level == "all" else "all"
                await self._read_on_other_nodes(worker, key, read_level)
            return

        level = rng.choice(_LEVELS)
        staleness_ms = rng.choice(_STALENESS_MS) if level == "one" and rng.random() < 0.3 else None
        await worker.read(
            key,
            lambda: client.get(raw_key, level=level, max_staleness_ms=staleness_ms, timeout_s=READ_S_MAX),
            level=level,
            max_staleness_ms=staleness_ms,
        )

    async def _read_on_other_nodes(self, worker: Worker, key: str, level: LevelName) -> None:
        """Read the key on other nodes.

        A read at ONE is served locally, so it is sent to each other node. A read at ALL is sent to one random node.
        """
        others = [name for name in self.context.nodes if name != worker.node] or [worker.node]

        async def read_at(node: str) -> None:
            reader = Worker(self.context, f"{self.name}-at-{node}", node, self._readers[node], worker.rng)
            await reader.get(key, level)

        nodes = others if level == "one" else [worker.rng.choice(others)]
        await asyncio.gather(*map(read_at, nodes))

    @staticmethod
    def checks(history: History) -> list[Check]:
        return [
            check_linearizability(history),
            make_check("levels", "writes at ALL are visible at ONE, and the reverse", levels.check(history), history),
            make_check("staleness", "a read at ONE is no older than its bound", staleness.check(history), history),
        ]
