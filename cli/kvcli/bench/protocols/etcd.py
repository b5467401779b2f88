"""The etcd protocol (gRPC), with one connection per client."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager

from kvcli.bench.plan import Operation, Plan
from kvcli.help.usage_errors import needs
from kvstore.client import AsyncClient
from kvstore.errors import KvError, LocalError
from kvstore.etcd.proto.rpc_pb2 import PutRequest, RangeRequest

try:
    from kvstore.etcd.client import EtcdClient
except ImportError as missing:
    raise LocalError(f"{needs('--protocol etcd', 'grpcio')}.") from missing


class EtcdCaller:
    """One connection, for one client of the plan."""

    def __init__(self, client: EtcdClient, timeout_s: float) -> None:
        self._client = client
        self._timeout_s = timeout_s

    async def put(self, key: bytes, value: bytes) -> None:
        await self._client.call("Put", PutRequest(key=key, value=value), timeout_s=self._timeout_s)

    async def get(self, key: bytes) -> None:
        await self._client.call("Range", RangeRequest(key=key), timeout_s=self._timeout_s, read=True)

    async def batch(self, operations: Sequence[tuple[Operation, bytes]], value: bytes) -> list[KvError | LocalError]:
        """Send the operations as concurrent calls."""
        calls = [self.put(key, value) if operation == "put" else self.get(key) for operation, key in operations]
        answers = await asyncio.gather(*calls, return_exceptions=True)
        for answer in answers:
            if isinstance(answer, BaseException) and not isinstance(answer, (KvError, LocalError)):
                raise answer
        return [answer for answer in answers if isinstance(answer, (KvError, LocalError))]


@asynccontextmanager
async def open_callers(plan: Plan) -> AsyncIterator[Sequence[EtcdCaller]]:
    """One caller per client, spread over the plan's etcd endpoints. Each connects on first use."""
    async with AsyncExitStack() as stack:
        token, user, password = plan.credentials
        if token is None and user is not None and password is not None:
            async with AsyncClient(plan.endpoints, timeout_s=plan.timeout_s, tls=plan.tls) as client:
                token, _ = await client.get_token(user, password)

        callers = []
        for number in range(plan.clients):
            address = plan.etcd_endpoints[number % len(plan.etcd_endpoints)]
            connection = await stack.enter_async_context(EtcdClient(address, token=token, tls=plan.tls))
            callers.append(EtcdCaller(connection, plan.timeout_s))
        yield callers
