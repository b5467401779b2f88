"""Watches: clients put and delete keys, singly or in transactions, while watchers follow from the start of the run.

Each node has a watcher that uses only that node, and one more watcher uses all nodes. Watchers resume by themselves
after every fault. At the end, each catches up to one last change, and its events are recorded in the history.
"""

import asyncio
import json
import random
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvjepsen.checking import watches
from kvjepsen.records import History
from kvjepsen.run.access import Access
from kvjepsen.workloads import etcd
from kvjepsen.workloads.workload import (
    ETCD,
    FINAL_S_MAX,
    HTTP,
    WRITE_S_MAX,
    Check,
    Worker,
    Workload,
    WorkloadContext,
    make_check,
)
from kvstore.client import AsyncClient
from kvstore.client.txn import Delete, Put, Step
from kvstore.errors import CannotConnect, Compacted, ConnectionLost, DeadlineExceeded, KvError, LocalError, Unavailable
from kvstore.util.tasks import Tasks

_HISTORY_KEY: Final = "watch/changes"  # the history records all changes under this key, whichever keys they touch
_KEYS: Final = [f"watch/key/{number}" for number in range(40)]
_PREFIX: Final = b"watch/key/"
_LAST_KEY: Final = "watch/key/last"
_TRANSACTION_KEYS_MAX: Final = 5
_CATCH_UP_S_MAX: Final = 60.0
_RETRY_S: Final = 0.1
_EVENTS_PER_LINE: Final = 1_000
_NOT_BEGUN: Final = (CannotConnect, ConnectionLost, DeadlineExceeded, Unavailable)  # a node is down, frozen or cut off


class _Event(NamedTuple):
    revision: int
    key: str
    number: int | None  # None for a delete


@dataclass
class _Watcher:
    """One watcher and the events that it has received. It resumes at revision `start` after an interruption."""

    name: str
    endpoints: Sequence[str]
    access: Access
    start: int = 1
    received: list[_Event] = field(default_factory=list)
    gaps: list[tuple[int, int]] = field(default_factory=list)  # the first and last revision of each compacted range
    error: str | None = None

    async def follow(self, until: int | None = None) -> None:
        """Collect events forever, or up to revision `until`."""
        async with self.access.client(self.endpoints) as client:
            while self.error is None:
                try:
                    await self._watch_once(client, until)
                    return
                except Compacted as compacted:
                    self._skip_compacted(compacted)
                except _NOT_BEGUN:  # a watch resumes by itself only once it has begun
                    await asyncio.sleep(_RETRY_S)
                except (KvError, LocalError) as error:
                    self.error = error.code if isinstance(error, KvError) else type(error).__name__

    def _skip_compacted(self, compacted: Compacted) -> None:
        """Record the revisions that the node no longer has as a gap, and resume after them."""
        resume_at = compacted.revision or self.start
        self.gaps.append((self.start, resume_at - 1))
        self.start = resume_at

    async def _watch_once(self, client: AsyncClient, until: int | None) -> None:
        watch = client.watch(prefix=_PREFIX, start=self.start, timeout_s=_CATCH_UP_S_MAX)
        try:
            async for event in watch:
                number = None if event.value is None else json.loads(event.value)
                self.received.append(_Event(event.revision, event.key.decode(), number))
                if until is not None and event.revision >= until:
                    return
        finally:
            watch.close()
            # Drop a partly received revision: the next watch delivers all of it again.
            last_complete_revision = watch.revision or 0
            self.start = max(self.start, last_complete_revision + 1)
            while self.received and self.received[-1].revision >= self.start:
                self.received.pop()


class _EtcdWatcher(_Watcher):
    """A watcher over the etcd protocol. It rotates through its nodes, resuming after the last revision received."""

    async def follow(self, until: int | None = None) -> None:
        turn = 0
        while until is None or self.start <= until:
            async with self.access.etcd(self.endpoints[turn % len(self.endpoints)]) as client:
                turn += 1
                try:
                    async for changes in etcd.watch_changes(client, _PREFIX, self.start):
                        for revision, key, record, _ in changes:
                            number = None if record is None else json.loads(record.value)
                            self.received.append(_Event(revision, key.decode(), number))
                        if changes:
                            self.start = changes[-1].revision + 1
                        if until is not None and self.start > until:
                            return
                except Compacted as compacted:
                    self._skip_compacted(compacted)
                except (KvError, LocalError):
                    await asyncio.sleep(_RETRY_S)


class Watchers(Workload):
    """A workload in which six clients change keys, while watchers on every node record the events."""

    name = "watch"
    title = "every change is delivered to every watcher once, in order, over all failures"
    workers = 6
    supported_protocols = (HTTP, ETCD)

    def __init__(self, context: WorkloadContext, rate_hz: float) -> None:
        super().__init__(context, rate_hz)
        access = context.access
        self._watchers = [_Watcher(f"watch-at-{name}", [url], access) for name, url in context.nodes.items()]
        self._watchers.append(_Watcher("watch-at-all", list(context.nodes.values()), access))
        if ETCD in context.protocols:
            for name, address in context.etcd.items():
                self._watchers.append(_EtcdWatcher(f"watch-by-etcd-at-{name}", [address], access))
            self._watchers.append(_EtcdWatcher("watch-by-etcd-at-all", list(context.etcd.values()), access))

    def keys(self) -> Iterable[str]:
        return [*_KEYS, _LAST_KEY]

    async def run(self) -> None:
        # The history of a cluster that was not started for this run may hold the changes of an earlier one.
        async with self.context.access.client(list(self.context.nodes.values()), timeout_s=FINAL_S_MAX) as client:
            with suppress(KvError, LocalError):
                revision = (await client.range(prefix=_PREFIX, limit=1)).revision
                for watcher in self._watchers:
                    watcher.start = revision + 1

        async with Tasks("watchers") as following:
            for watcher in self._watchers:
                following.start(watcher.follow())
            await super().run()

    async def run_operation(self, worker: Worker) -> None:
        rng = worker.rng
        if rng.random() < 0.3:
            keys = rng.sample(_KEYS, rng.randint(2, _TRANSACTION_KEYS_MAX))
            put_count = rng.randint(1, len(keys))
            await self._change(worker, put=keys[:put_count], delete=keys[put_count:])
        elif rng.random() < 0.8:
            await self._change(worker, put=[rng.choice(_KEYS)], delete=[])
        else:
            await self._change(worker, put=[], delete=[rng.choice(_KEYS)])

    async def _change(self, worker: Worker, put: list[str], delete: list[str], timeout_s: float = WRITE_S_MAX) -> None:
        number = next(self._values)
        value = {"n": number, "put": put, "delete": delete}
        data = b"%d" % number
        client = worker.client

        if len(put) + len(delete) > 1:
            steps: list[Step] = [*(Put(key.encode(), data) for key in put), *(Delete(key.encode()) for key in delete)]
            await worker.transact("change", _HISTORY_KEY, value, lambda: client.txn((), steps, timeout_s=timeout_s))
        elif put:
            key = put[0].encode()
            await worker.write("change", _HISTORY_KEY, value, lambda: client.put(key, data, timeout_s=timeout_s))
        else:
            key = delete[0].encode()
            await worker.write("change", _HISTORY_KEY, value, lambda: client.delete(key, timeout_s=timeout_s))

    async def prepare_final_reads(self) -> None:
        """Make one last change, wait for every watcher to receive it, and record their events.

        If that change fails, nothing tells when a watcher has received everything. Then no watcher is recorded, and the
        check is undecided.
        """
        async with self.context.access.client(list(self.context.nodes.values()), timeout_s=FINAL_S_MAX) as client:
            first_node = next(iter(self.context.nodes))
            worker = Worker(self.context, "watch-last", first_node, client, random.Random(0))
            await self._change(worker, put=[_LAST_KEY], delete=[], timeout_s=FINAL_S_MAX)
        if not worker.succeeded:
            return

        await asyncio.gather(*(self._catch_up(watcher, self.context.last_revision) for watcher in self._watchers))
        for watcher in self._watchers:
            self._record(watcher)

    async def _catch_up(self, watcher: _Watcher, until: int) -> None:
        try:
            async with asyncio.timeout(_CATCH_UP_S_MAX):
                await watcher.follow(until)
        except TimeoutError:
            watcher.error = f"it has not caught up within {_CATCH_UP_S_MAX:g} s"

    def _record(self, watcher: _Watcher) -> None:
        recorder = self.context.recorder

        def record_operation(f: str, value: object, error: str | None = None) -> None:
            invocation = recorder.invoke(
                self.context.new_process(), f, key=f"watch/by/{watcher.name}", client=watcher.name
            )
            if error is None:
                recorder.ok(invocation, value=value)
            else:
                recorder.fail(invocation, error)

        for gap in watcher.gaps:
            record_operation("compacted", gap)
        for first in range(0, len(watcher.received), _EVENTS_PER_LINE):
            record_operation("watched", watcher.received[first : first + _EVENTS_PER_LINE])
        if watcher.error is not None:
            record_operation("watched", value=None, error=watcher.error)

    @staticmethod
    def checks(history: History) -> list[Check]:
        promise = "every watcher receives every change once, in order, and all receive the same"
        return [make_check("watch", promise, watches.check(history), history)]
