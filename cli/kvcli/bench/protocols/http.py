"""HTTP through the client library: one request per operation or batch."""

from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager

from kvcli.bench.plan import Operation, Plan
from kvstore.client import AsyncClient, BatchOp, Get, LevelName, Put
from kvstore.errors import KvError, LocalError


class HttpCaller:
    """One `AsyncClient`, shared by any number of the plan's clients."""

    def __init__(self, client: AsyncClient, level: LevelName) -> None:
        self._client = client
        self._level = level

    async def put(self, key: bytes, value: bytes) -> None:
        await self._client.put(key, value, level=self._level)

    async def get(self, key: bytes) -> None:
        await self._client.get_value(key, level=self._level)

    async def batch(self, operations: Sequence[tuple[Operation, bytes]], value: bytes) -> list[KvError | LocalError]:
        """See Caller."""
        ops: list[BatchOp] = [
            Put(key, value, self._level) if operation == "put" else Get(key, self._level)
            for operation, key in operations
        ]
        return [result for result in await self._client.batch(ops) if isinstance(result, (KvError, LocalError))]


@asynccontextmanager
async def open_callers(plan: Plan, *, batching: bool = False) -> AsyncIterator[Sequence[HttpCaller]]:
    """One caller per endpoint, each preferring a different node, to spread the load."""
    async with AsyncExitStack() as stack:
        callers = []
        for first in range(len(plan.endpoints)):
            endpoints = plan.endpoints[first:] + plan.endpoints[:first]
            credentials = plan.credentials._asdict()
            client = AsyncClient(endpoints, timeout_s=plan.timeout_s, batching=batching, tls=plan.tls, **credentials)
            callers.append(HttpCaller(await stack.enter_async_context(client), plan.level))
        yield callers
