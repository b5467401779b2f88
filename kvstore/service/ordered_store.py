"""The store for one request whose client has pending writes at level ONE, possibly on other nodes."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

from kvstore.errors import KvError
from kvstore.model.commands import Op
from kvstore.model.primitives import Level, Stamp
from kvstore.model.results import LeaseAnswer
from kvstore.node.hinted.barrier import is_applied, write_refusal
from kvstore.node.queries import Query
from kvstore.node.store import NO_ACKS, Backup, Pending, Watch
from kvstore.service.store import Store


class OrderedStore(Store):
    """Reads and writes at QUORUM wait for the writes that were acknowledged with `stamps`.

    Level ONE never waits, and level ALL waits for the pending writes of all voters anyway.
    """

    def __init__(self, store: Store, stamps: Sequence[Stamp]) -> None:
        super().__init__(store._node, store._authenticator, store.caller, store.tasks)
        self._loop = asyncio.get_running_loop()
        self._awaited = [stamp for stamp in stamps if not is_applied(stamp, self._node.machine)]

    def pending_stamps(self) -> list[Stamp]:
        """The stamps that the client has to send again: their writes are neither applied nor abandoned."""
        return [stamp for stamp in self._awaited if not is_applied(stamp, self._node.machine)]

    async def _wait(self, level: Level, timeout_s: float) -> float:
        """Wait for the client's writes, and return what is left of `timeout_s`. Raises KvError."""
        if level is not Level.QUORUM or not self._awaited:
            return timeout_s
        deadline = self._loop.time() + timeout_s
        await self._node.wait_for_stamps(self._awaited, timeout_s=timeout_s)
        self._awaited = []
        return deadline - self._loop.time()

    def _after_wait(
        self, level: Level, deadline: float, proceed: Callable[[], None], fail: Callable[[KvError], None]
    ) -> None:
        """`_wait` with callbacks."""
        if level is not Level.QUORUM or not self._awaited:
            proceed()
            return

        async def wait() -> None:
            try:
                await self._wait(level, deadline - self._loop.time())
            except KvError as error:
                fail(error)
            else:
                proceed()

        self.tasks.start(wait())

    def submit(self, pending: Pending, ops: Sequence[Op], level: Level, deadline: float) -> None:
        def refuse(error: KvError) -> None:
            pending.count = len(ops)
            pending.on_result([write_refusal(error)] * len(ops), 0, NO_ACKS)

        self._after_wait(level, deadline, partial(super().submit, pending, ops, level, deadline), refuse)

    def read(self, pending: Pending, key: bytes, level: Level, deadline: float) -> None:
        self._after_wait(level, deadline, partial(super().read, pending, key, level, deadline), pending.on_error)

    async def view[T](self, query: Query[T], *, level: Level = Level.QUORUM, timeout_s: float) -> T:
        if query.footprint:
            timeout_s = await self._wait(level, timeout_s)
        return await super().view(query, level=level, timeout_s=timeout_s)

    async def watch(
        self,
        key: bytes,
        *,
        prefix: bool,
        start: int | None,
        within: tuple[bytes, bytes | None] | None = None,
        timeout_s: float,
    ) -> Watch:
        if start is None:
            timeout_s = await self._wait(Level.QUORUM, timeout_s)
        return await super().watch(key, prefix=prefix, start=start, within=within, timeout_s=timeout_s)

    async def backup(self, *, level: Level, timeout_s: float, resume: int | None = None) -> Backup:
        return await super().backup(level=level, timeout_s=await self._wait(level, timeout_s), resume=resume)

    async def lease(self, lease: int, *, timeout_s: float) -> LeaseAnswer:
        return await super().lease(lease, timeout_s=await self._wait(Level.QUORUM, timeout_s))
