"""`Operation`, which describes one heavy operation, and the test data that the operations of all protocols share."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

from kvjepsen.run.access import NO_CREDENTIALS, Access
from kvstore import limits
from kvstore.client import AsyncClient, Put
from kvstore.errors import KvError, LocalError, Overloaded, StorageFull

PREFIX: Final = "overload/"
TIMEOUT_S: Final = 120.0
"""Of one request. The operations are about load, not about latency."""
CLIENTS: Final = 8
"""How many clients send a read at the same time."""
CHANGES_MAX: Final = 10_000
"""The keys that one request may change, by default."""

CONNECTING_MAX: Final = 100


@dataclass(frozen=True)
class Target:
    """The addresses of one node: its HTTP URL, and the HOST:PORT of its Redis and etcd listeners, if any."""

    http: str
    redis: str | None = None
    etcd: str | None = None
    access: Access = NO_CREDENTIALS

    def client(self) -> AsyncClient:
        """A client of the HTTP API."""
        return self.access.client([self.http], timeout_s=TIMEOUT_S)


Run = Callable[[], Awaitable[None]]


class Operation(NamedTuple):
    """A heavy operation.

    `covers` lists the routes, commands or methods that it sends. `size` is a typical size, and `size_max` is either ten
    times the typical size or the documented maximum. `load(target, size)` is a context manager that writes the data,
    yields a function that runs the operation once, and removes the data. If the operation is heavy only on a slow
    network, `link_mbit` is the bandwidth between the nodes of that network. `wait_s_max` is how long other clients may
    have to wait; it is higher only for the large atomic writes that docs/operations/load.md lists.
    """

    name: str
    protocol: Literal["http", "redis", "etcd"]
    covers: tuple[str, ...]
    size: int
    size_max: int
    load: Callable[[Target, int], AbstractAsyncContextManager[Run]]
    link_mbit: int = 0
    wait_s_max: float = 2.0


class Job(NamedTuple):
    """A request to run one heavy operation, as the subprocess receives it."""

    operation: str
    size: int
    target: Target
    may_be_refused: bool = False
    """Whether the nodes are so small that a refusal for lack of room is no failure."""


class WrongReply(Exception):
    """The node refused a legal request, or its reply was incomplete."""


def is_refusal(error: BaseException) -> bool:
    """Whether the node has said that it lacks room for the request."""
    cause = error.__cause__ if isinstance(error, WrongReply) else error
    return isinstance(cause, StorageFull | Overloaded)


async def read_metric(target: Target, name: str) -> float:
    """The sum of a metric's samples."""
    async with target.client() as client:
        lines = (await client.metrics()).splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith((f"{name} ", f"{name}{{")))


def expect_equal(what: str, actual: object, expected: object) -> None:
    """Raise WrongReply unless the two values are equal."""
    if actual != expected:
        raise WrongReply(f"{what}: {actual!s:.200} instead of {expected!s:.200}")


async def run_concurrently[T](calls: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Run all `calls` concurrently. The first failure cancels the others, and is raised."""
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(call) for call in calls]
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return [task.result() for task in tasks]


async def run_in_batches[T](count: int, call: Callable[[int], Coroutine[Any, Any, T]]) -> list[T]:
    """Await `call(0)` to `call(count - 1)`, a hundred at a time, so that new connections fit the listen backlog."""
    results: list[T] = []
    for first in range(0, count, CONNECTING_MAX):
        results += await run_concurrently(map(call, range(first, min(first + CONNECTING_MAX, count))))
    return results


def key(number: int) -> str:
    """Return the test key with this number. Keys sort in the order of their numbers."""
    return f"{PREFIX}{number:07}"


async def put_keys(client: AsyncClient, numbers: Iterable[int], value: bytes = b"v" * 32) -> None:
    """Put a value under each of these keys, in order."""
    puts = [Put(key(number), value) for number in numbers]
    for first in range(0, len(puts), limits.BATCH_PART_OPS_MAX):
        for result in await client.batch(puts[first : first + limits.BATCH_PART_OPS_MAX]):
            if isinstance(result, (KvError, LocalError)):
                raise result


async def current_revision(client: AsyncClient) -> int:
    """The present revision of the store."""
    return (await client.range(prefix=PREFIX, limit=1)).revision


@asynccontextmanager
async def client_with_keys(target: Target, count: int = 0) -> AsyncIterator[AsyncClient]:
    """Yield a client after writing the first `count` test keys. All test keys are deleted on exit."""
    async with target.client() as client:
        await _delete_keys(client)  # a failed operation may have left keys behind
        try:
            await put_keys(client, range(count))
            yield client
        finally:
            await _delete_keys(client)


async def _delete_keys(client: AsyncClient) -> None:
    while records := (await client.range(prefix=PREFIX, limit=CHANGES_MAX)).records:
        last_key, _ = records[-1]
        await client.delete_range(start=PREFIX, end=last_key + b"\0")
