"""A workload whose clients mix levels on keys of their own, and expect their requests to keep their order."""

from contextlib import AsyncExitStack
from functools import partial
from typing import Final

from kvjepsen.checking import order
from kvjepsen.records import ANY_NODE, History
from kvjepsen.workloads.workload import WRITE_S_MAX, Check, Worker, Workload, WorkloadContext, make_check
from kvstore.client import LevelName

_PAIRS_PER_KEY: Final = 3


class Order(Workload):
    """Each client follows a write at ONE immediately with a request at QUORUM.

    Half of the keys are used at the client's own node. For the others, each request goes to the next node.
    """

    name = "order"
    title = "one client's requests at mixed levels"
    workers = 3
    writes_at_one = True

    def __init__(self, context: WorkloadContext, rate_hz: float) -> None:
        super().__init__(context, rate_hz / (2 * _PAIRS_PER_KEY))
        self._moving: dict[str, Worker] = {}
        self._clients = AsyncExitStack()

    async def run(self) -> None:
        async with self._clients:
            await super().run()

    async def run_operation(self, worker: Worker) -> None:
        rng = worker.rng
        key = f"{self.name}/{len(self._keys)}"
        self._keys.append(key)
        if rng.random() < 0.5:
            worker = await self._moving_worker(worker)

        for pair in range(_PAIRS_PER_KEY):
            await self._request(worker, rng.choice(("write", "write", "delete")), key, 2 * pair, "one")
            if not worker.succeeded:
                return
            await self._request(worker, rng.choice(("read", "cas", "delete", "write")), key, 2 * pair + 1, "quorum")

    async def _moving_worker(self, worker: Worker) -> Worker:
        """The counterpart of `worker` that sends each request to the next node."""
        name = f"{worker.name}-moving"
        if name not in self._moving:
            client = self.context.access.client(list(self.context.nodes.values()), balance="round_robin")
            await self._clients.enter_async_context(client)
            self._moving[name] = Worker(self.context, name, ANY_NODE, client, worker.rng)
        return self._moving[name]

    async def _request(self, worker: Worker, f: str, key: str, value: int, level: LevelName) -> None:
        client = worker.client
        if f == "read":
            await worker.get(key, level)
            return

        if f == "delete":
            delete = partial(client.delete, key, level=level, timeout_s=WRITE_S_MAX)
            result = await worker.write(f, key, None, delete, level=level)
        else:
            put = partial(client.put, key, str(value), level=level, if_absent=f == "cas", timeout_s=WRITE_S_MAX)
            result = await worker.write(f, key, [None, value] if f == "cas" else value, put, level=level)
        self.remember_receipt(worker, result)

    @staticmethod
    def checks(history: History) -> list[Check]:
        promise = "a client's request follows its own earlier writes, at any mix of levels"
        return [make_check("order", promise, order.check(history), history)]
