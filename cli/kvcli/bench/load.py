"""The load of `kv bench put|get|mixed|batch`: each client sends one request after another.

Every run has the same phases: read the cluster's status, create keys, warm up, measure, delete the keys.
"""

import asyncio
import time
from collections.abc import Callable, Coroutine, Sequence
from typing import Final

from kvcli.bench.plan import Operation, Plan
from kvcli.bench.protocols import Caller, open_callers
from kvcli.bench.tally import Tally
from kvstore.client import AsyncClient, BatchOp, Delete, Put
from kvstore.errors import KvError, LocalError, NotFound
from kvstore.util.tasks import Tasks

_KEYS_PER_BATCH: Final = 512


async def prepare(client: AsyncClient, plan: Plan) -> None:
    """Writes every key. Raises the first error."""
    value = plan.value()
    await _apply_to_every_key(client, plan, lambda key: Put(key, value, plan.setup_level))


async def remove(client: AsyncClient, plan: Plan) -> None:
    """Delete every key. Raises the first error."""
    await _apply_to_every_key(client, plan, lambda key: Delete(key, plan.setup_level))


async def _apply_to_every_key(client: AsyncClient, plan: Plan, op: Callable[[bytes], BatchOp]) -> None:
    keys = plan.key_names()
    for first in range(0, len(keys), _KEYS_PER_BATCH):
        for result in await client.batch([op(key) for key in keys[first : first + _KEYS_PER_BATCH]]):
            if isinstance(result, (KvError, LocalError)) and not isinstance(result, NotFound):
                raise result


Show = Callable[[Tally], Coroutine[None, None, None]]

ERROR_PAUSE_S: Final = 0.02


class Run:
    """One benchmark run and its results. `nodes` and `leader` describe the cluster at the start; `warmed` counts the
    operations of the warm-up.
    """

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.tally = self._new_tally()
        self.warmed = 0
        self.nodes = 0
        self.leader: str | None = None
        self.remaining_prefix: str | None = None  # of the run's keys, if they were not deleted
        self._key_names = plan.key_names()
        self._value = plan.value()

    async def run_all(self, show_progress: Show | None = None) -> None:
        """Run all phases. `show_progress` runs during the measurement.

        Raises KvError or LocalError if the preparation fails. Errors during the measurement are counted.
        """
        plan = self.plan
        credentials = plan.credentials._asdict()
        async with AsyncClient(plan.endpoints, timeout_s=plan.timeout_s, tls=plan.tls, **credentials) as client:
            view = await client.cluster()
            self.nodes = len(view.members)
            self.leader = view.leader

            try:
                if plan.needs_keys:
                    await prepare(client, plan)
                await self.measure(show_progress)
            finally:
                await self._clean_up(client)

    def _new_tally(self) -> Tally:
        if self.plan.workload == "batch":
            return Tally(["batch"])
        share = self.plan.reads_percent
        return Tally([name for name, used in (("put", share < 100), ("get", share > 0)) if used])

    async def measure(self, show_progress: Show | None = None) -> None:
        """Warm up and measure. Keys that the workload reads must exist."""
        async with open_callers(self.plan) as callers:
            if self.plan.warmup_s:
                warmup = self._new_tally()
                await self._phase(callers, warmup, self.plan.warmup_s)
                # Errors during the warm-up count too.
                self.tally.errors.update(warmup.errors)
                self.warmed = warmup.total

            async with Tasks("progress") as progress:
                if show_progress is not None:
                    progress.start(show_progress(self.tally))
                await self._phase(callers, self.tally, self.plan.seconds)

    async def _phase(self, callers: Sequence[Caller], tally: Tally, seconds: float) -> None:
        self._on_phase_start(tally)
        tally.start()
        deadline = time.monotonic() + seconds
        async with asyncio.TaskGroup() as group:
            for client_number in range(self.plan.clients):
                group.create_task(self._work(callers[client_number % len(callers)], client_number, tally, deadline))
        await self._drain(tally)
        tally.stop()

    def _on_phase_start(self, tally: Tally) -> None:
        """Hook for subclasses: reset the state of the previous phase."""

    async def _drain(self, tally: Tally) -> None:
        """Hook for subclasses: wait for the effects of the last request."""

    async def _work(self, caller: Caller, client_number: int, tally: Tally, deadline: float) -> None:
        plan = self.plan
        clock = time.monotonic
        call = self._batch if plan.workload == "batch" else self._single
        next_operation = plan.operations(client_number)
        next_key = plan.key_numbers(client_number)

        while clock() < deadline and tally.calls < plan.calls_max:
            tally.calls += 1
            try:
                await call(caller, tally, next_operation, next_key)
            except (KvError, LocalError) as error:
                tally.failed(error)
                await asyncio.sleep(ERROR_PAUSE_S)

    async def _single(
        self, caller: Caller, tally: Tally, next_operation: Callable[[], Operation], next_key: Callable[[], int]
    ) -> None:
        name = next_operation()
        key = self._key_names[next_key()]
        started_at = time.monotonic()
        if name == "put":
            await caller.put(key, self._value)
        else:
            await caller.get(key)
        tally.record_success(name, started_at, time.monotonic())

    async def _batch(
        self, caller: Caller, tally: Tally, next_operation: Callable[[], Operation], next_key: Callable[[], int]
    ) -> None:
        operations = [(next_operation(), self._key_names[next_key()]) for _ in range(self.plan.batch)]
        started_at = time.monotonic()
        errors = await caller.batch(operations, self._value)
        ended_at = time.monotonic()

        for error in errors:
            tally.failed(error)
        if len(errors) < len(operations):
            tally.record_success("batch", started_at, ended_at, len(operations) - len(errors))
        else:
            await asyncio.sleep(ERROR_PAUSE_S)

    async def _clean_up(self, client: AsyncClient) -> None:
        if self.plan.keep:
            self.remaining_prefix = self.plan.stem
            return
        try:
            await remove(client, self.plan)
        except KvError, LocalError:
            self.remaining_prefix = self.plan.stem
