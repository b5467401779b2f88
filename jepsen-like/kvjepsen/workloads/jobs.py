"""Jobs: producers push to a list, and workers take them with blocking pops, as job queue libraries do."""

import asyncio
import random
from typing import Any, Final

from kvjepsen.checking import jobs
from kvjepsen.records import FINAL, History
from kvjepsen.workloads.workload import REDIS, Check, Worker, Workload, WorkloadContext, make_check
from kvstore import limits

_QUEUE: Final = "jobs/queue"
_POP_BLOCK_TIMEOUT_S: Final = 0.1
# Longer than the server takes to give up: a client that hangs up while its reply arrives has received the job.
_TIMEOUT_S: Final = 2 * limits.REDIS_COMMAND_S_MAX + 2
# A job popped through a dead node is requeued when its lease expires, and each election restarts the lease's timer.
_RETURN_S_MAX: Final = 3 * limits.HANDOUT_HOLD_MS / 1_000


class Jobs(Workload):
    """A workload in which eight clients push jobs to one queue and pop them."""

    name = "jobs"
    title = "push jobs to a list, and take them with blocking pops"
    supported_protocols = (REDIS,)

    def __init__(self, context: WorkloadContext, rate_hz: float) -> None:
        super().__init__(context, rate_hz)
        self._acknowledged: set[int] = set()
        self._taken: set[int] = set()

    async def run_operation(self, worker: Worker) -> None:
        if worker.rng.random() < 0.55:
            await self._take(worker)
            return

        job = next(self._values)
        await worker.mutate("enqueue", _QUEUE, job, lambda: _send(worker, "RPUSH", _QUEUE, job))
        if worker.succeeded:
            self._acknowledged.add(job)

    async def _take(self, worker: Worker) -> bool:
        """Pop one job. Return whether the queue was empty."""
        popped: list[int | None] = []

        def to_value(reply: Any) -> int | None:
            popped.append(None if reply is None else int(reply[1]))
            return popped[0]

        await worker.mutate(
            "take", _QUEUE, None, lambda: _send(worker, "BLPOP", _QUEUE, _POP_BLOCK_TIMEOUT_S), to_value
        )
        self._taken.update(job for job in popped if job is not None)
        return popped == [None]

    async def run_final_reads(self) -> None:
        """Pop all remaining jobs, including those that return to the queue because their worker never received them."""
        context = self.context
        loop = asyncio.get_running_loop()
        node = next(iter(context.nodes))
        async with (
            context.access.client([context.nodes[node]]) as client,
            context.access.redis(context.redis[node]) as redis,
        ):
            worker = Worker(context, FINAL, node, client, random.Random(0), redis)
            until = loop.time() + _RETURN_S_MAX
            while loop.time() < until:
                taken_before = len(self._taken)
                is_empty = await self._take(worker)
                if is_empty and self._acknowledged <= self._taken:
                    break
                if len(self._taken) > taken_before:
                    until = loop.time() + _RETURN_S_MAX

    @staticmethod
    def checks(history: History) -> list[Check]:
        promise = "every acknowledged job is taken at least once, and again only after a fault"
        return [make_check("jobs", promise, jobs.check(history), history)]


async def _send(worker: Worker, *words: object) -> Any:
    assert worker.redis is not None
    return await worker.redis.one(*(str(word).encode() for word in words), timeout_s=_TIMEOUT_S)
