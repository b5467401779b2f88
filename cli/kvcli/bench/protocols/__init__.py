"""The protocols that `kv bench` can use, one module each.

Each module has `open_callers(plan)`, an asynchronous context manager that yields callers. Client i uses caller i modulo
their number, so clients may share a connection. Keys are always created and deleted through the client library.

May import the other helpers of `kvcli` and the product, but not `kvcli.commands`.
"""

import importlib
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Final, NamedTuple, Protocol, cast

from kvcli.bench.plan import Operation, Plan
from kvstore.errors import KvError, LocalError


class Caller(Protocol):
    """Executes operations at the plan's level.

    Raises KvError or LocalError, which say whether the operation took effect.
    """

    async def put(self, key: bytes, value: bytes) -> None: ...

    async def get(self, key: bytes) -> None: ...

    async def batch(self, operations: Sequence[tuple[Operation, bytes]], value: bytes) -> list[KvError | LocalError]:
        """Send the operations together; return the errors of those that failed."""
        ...


Opener = Callable[[Plan], AbstractAsyncContextManager[Sequence[Caller]]]


class Entry(NamedTuple):
    """A protocol: its module and its help text."""

    module: str
    help: str


PROTOCOLS: Final[dict[str, Entry]] = {
    "http": Entry("kvcli.bench.protocols.http", "one request per operation"),
    "batch": Entry("kvcli.bench.protocols.batch", "HTTP with automatic batching"),
    "redis": Entry("kvcli.bench.protocols.redis", "one connection per client"),
    "etcd": Entry("kvcli.bench.protocols.etcd", "gRPC, one connection per client"),
}


def open_callers(plan: Plan) -> AbstractAsyncContextManager[Sequence[Caller]]:
    """The callers for the plan's protocol."""
    module = importlib.import_module(PROTOCOLS[plan.protocol].module)
    return cast(Opener, module.open_callers)(plan)
