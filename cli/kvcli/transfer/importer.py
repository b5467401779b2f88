"""Write many keys in one transaction or in concurrent batches, surviving the loss of a leader.

A write whose outcome is unknown is repeated only under its first name. Otherwise a stalled node could apply the
abandoned copy after the import has ended. The client does that for strings and transactions, and `_Restore` for the
other types and for keys with a deadline. Duplicate keys and the parts of a key are applied in order: each has at most
one write in flight.

A batch is sent when it is full or nothing else is in flight, so slow input is written as it arrives.
"""

import asyncio
import random
import secrets
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from typing import Any, Final

from kvcli import limits
from kvcli.display.progress import Progress
from kvcli.exit_codes import Exit, has_unknown_outcome
from kvcli.transfer.extra_keys import CannotDelete
from kvcli.transfer.items import Item, Items, Problem, in_order, outlives_limit
from kvcli.transfer.records import now_ms
from kvcli.transfer.summary import Summary
from kvcli.transfer.update import NotAtomic, Overtaken, Transaction, Update
from kvstore import limits as store_limits
from kvstore.client import AsyncClient, KeyPart, LevelName, Put
from kvstore.errors import (
    BadRequest,
    DeadlineExceeded,
    KvError,
    LocalError,
    StorageFull,
    TooLarge,
    UpgradeIncomplete,
    WrongType,
)
from kvstore.util.tasks import Tasks

_BACKOFF_S_MIN: Final = 0.025
_BACKOFF_S_MAX: Final = 1.0
_BACKOFF_DOUBLINGS_MAX: Final = 10  # keeps the power from overflowing
# A stall is reported after so many attempts, or when one attempt to put strings has taken so long.
_REPORT_STALL_TRIES: Final = 8
_REPORT_STALL_S: Final = 5.0
_LAST_S: Final = 2.0  # how long requests in flight may still take after an interruption

_Attempt = Callable[[list[Item]], Awaitable[Sequence[object]]]
"""Sends items once. The result of each is an error, `_ANOTHER_WAY`, or anything else if it was written."""
_ANOTHER_WAY: Final = object()
"""The item was not written, and needs another kind of request."""


class Importer:
    """One import, with `in_flight` concurrent requests. It ends when a key still fails `give_up_s` after its first
    attempt. `timeout_s` is the least time that an attempt gets.
    """

    def __init__(
        self,
        client: AsyncClient,
        *,
        level: LevelName,
        in_flight: int,
        give_up_s: float,
        progress: Progress,
        timeout_s: float = 5.0,
    ) -> None:
        self._put_timeout_s = max(give_up_s, timeout_s)
        self._client = client
        self._level = level
        self._in_flight = in_flight
        self._give_up_s = give_up_s
        self._progress = progress

        self._batch: list[Item] = []  # the items of the next request
        self._batch_bytes = 0
        self._batch_elements = 0
        self._failed: set[bytes] = set()  # keys whose further parts are dropped
        self._keys: set[bytes] = set()  # the keys that are in the next batch or in flight
        self._requests = Tasks("import")
        self._request_done = asyncio.Event()
        self._fault: BaseException | None = None  # the first exception of a request's task; `run` raises it

        self.summary = Summary()
        self._last_write = 0.0  # when a write was last acknowledged
        self._reported: set[type[Exception]] = set()  # the reasons for a stall that the user has seen

    async def run(self, items: Items) -> Summary:
        """Write all `items`, stopping at a permanent error. On cancellation or an input error, requests in flight may
        finish first; `summary` then has the result.
        """
        return await self._run(self._read(items))

    async def run_update(self, update: Update) -> Summary:
        """Like `run`, but writes only what differs: at one revision, or else key by key, for the reason `not_atomic` of
        the summary. An update that deletes keys is then not written.
        """
        self.summary.problems += update.contents.problems
        self.summary.expired = update.contents.expired
        return await self._run(self._update(update))

    async def _run(self, start_requests: Awaitable[None]) -> Summary:
        summary = self.summary
        started = time.monotonic()
        self._last_write = started
        try:
            await start_requests
            await self._finish(within_s=None)
            if self._fault is not None:
                raise self._fault
        except BaseException:
            summary.interrupted = True
            await self._finish(_LAST_S)
            raise
        finally:
            summary.seconds = time.monotonic() - started
            summary.retries += self._client.retries
        return summary

    @property
    def _is_finished(self) -> bool:
        """Whether nothing more is to be sent."""
        return self.summary.interrupted or self.summary.fatal is not None or self._fault is not None

    async def _update(self, update: Update) -> None:
        if not update.items:
            return

        # As a task of its own, the transaction may finish after an interruption.
        self._start(self._transact_until_done(update))
        await self._request_done.wait()

        if self.summary.not_atomic and not update.deletes:
            self._count_unchanged(len(update.contents.fingerprints) - len(update.differing))
            await self._read(in_order(item for item in update.items if item.key in update.differing))

    async def _transact_until_done(self, update: Update) -> None:
        """Compares and writes, again after each failure that may pass. Raises CannotDelete."""
        loop = asyncio.get_running_loop()
        give_up_at = loop.time() + self._give_up_s
        for tries in count(1):
            try:
                await self._transact(update)
                return
            except NotAtomic as reason:
                self.summary.not_atomic = str(reason)
                return
            except CannotDelete:
                raise
            except (KvError, LocalError) as error:
                is_refused = error.exit_code in (Exit.INVALID, Exit.NOT_ALLOWED) and not isinstance(error, Overtaken)
                if is_refused or self._is_finished or loop.time() >= give_up_at:
                    if isinstance(error, KvError) and error.outcome is None and not self.summary.unknown:
                        error.add_note("Nothing was applied.")  # the error of a read does not say so
                    self.summary.fatal = error
                    return
                self._report_lasting(error, tries)

            self.summary.retries += 1
            await _back_off(tries)
            if self._is_finished:
                return

    async def _transact(self, update: Update) -> None:
        """One attempt. Raises NotAtomic."""
        transaction = await update.transaction()
        try:
            try:
                await self._commit(transaction)
            except UpgradeIncomplete:
                # Until its upgrade is finalized, the cluster cannot check that the omitted keys are still equal.
                await self._commit(await update.transaction_of_all_keys())
        except (TooLarge, UpgradeIncomplete, WrongType) as error:  # a put cannot replace a collection
            raise NotAtomic(f"the cluster refused the transaction ({error})") from None

    async def _commit(self, transaction: Transaction) -> None:
        """Sends a transaction, and records its result. Raises Overtaken if its comparison fails.

        As in `_put`, an outcome that stays unknown ends the import.
        """
        if self._is_finished:  # interrupted while it compared
            return

        summary = self.summary
        unknown_before = summary.unknown
        retries_before = self._client.retries
        summary.unknown = len(transaction.items) + len(transaction.extra)  # this stays if the request is cut off
        try:
            with self._reporting_stall():
                done = await self._client.txn(
                    transaction.compare, transaction.steps, level=self._level, timeout_s=self._put_timeout_s
                )
        except (KvError, LocalError) as error:
            if has_unknown_outcome(error):
                summary.fatal = error
            elif error.exit_code != Exit.UNKNOWN:
                summary.unknown = unknown_before
            if isinstance(error, UpgradeIncomplete):  # the import takes another way, so nothing was amiss
                summary.retries -= self._client.retries - retries_before
            raise
        summary.unknown = 0
        if not done:
            raise Overtaken

        self._count_written(transaction.items)
        self._count_unchanged(transaction.unchanged)
        summary.deleted = len(transaction.extra)
        if transaction.items or transaction.extra:
            summary.revision = done.revision

    async def _read(self, items: Items) -> None:
        async for item in items:
            if isinstance(item, Problem):
                self.summary.problems.append(item)
                continue

            size = item.size
            elements = _elements(item)
            while not self._is_finished and not self._fits_in_batch(item.key, size, elements):
                await self._send()
            if self._is_finished:
                return
            if self._should_skip(item):
                continue

            if not self._batch:
                # The callback runs only once this task waits, so it sends a partial batch if the input is slow.
                asyncio.get_running_loop().call_soon(self._send_if_idle)
            self._batch.append(item)
            self._batch_bytes += len(item.key) + size
            self._batch_elements += elements
            self._keys.add(item.key)

        while self._batch and not self._is_finished:
            await self._send()

    def _should_skip(self, item: Item) -> bool:
        """Whether the key has expired, or an earlier part of it has failed. Counts the expired keys.

        If a key expires halfway, the parts that were written need no cleanup: they have the same deadline.
        """
        if item.part is None:
            return False
        if item.part.part == 0:  # a key that appears again starts afresh
            self._failed.discard(item.key)
        expired = item.expires_at_ms is not None and item.expires_at_ms <= now_ms()
        if expired and item.ends_key:
            self.summary.expired += 1
        return expired or item.key in self._failed

    def _fits_in_batch(self, key: bytes, size: int, elements: int) -> bool:
        """Whether an item can go into the next batch."""
        if key in self._keys:  # the earlier write of this key must finish first
            return False
        if not self._batch:
            return True
        return (
            len(self._batch) < limits.IMPORT_BATCH_OPS_MAX
            and self._batch_bytes + len(key) + size <= limits.IMPORT_BATCH_BYTES_MAX
            and self._batch_elements + elements <= store_limits.DUMP_ELEMENTS_MAX
        )

    async def _send(self) -> None:
        """Send the next batch, or wait for a request to finish if that is not possible yet."""
        has_free_slot = len(self._requests) < self._in_flight
        fits_in_session = len(self._keys) <= store_limits.CLIENT_SESSION_WRITES_MAX
        if self._batch and has_free_slot and fits_in_session:
            self._start_request()
        else:
            self._request_done.clear()
            await self._request_done.wait()

    def _send_if_idle(self) -> None:
        """Send a partial batch if nothing is in flight: the input is slower than the cluster."""
        if self._batch and not self._requests and not self._is_finished:
            self._start_request()

    def _start_request(self) -> None:
        batch = self._batch
        self._batch = []
        self._batch_bytes = 0
        self._batch_elements = 0
        self._start(self._write(batch))

    def _start(self, write: Coroutine[Any, Any, None]) -> None:
        request = self._requests.start(write, awaited=True)
        request.add_done_callback(self._on_request_done)

    def _on_request_done(self, request: asyncio.Task[None]) -> None:
        if not request.cancelled():
            self._fault = self._fault or request.exception()
        self._request_done.set()
        self._send_if_idle()

    async def _finish(self, within_s: float | None) -> None:
        """Wait for the requests in flight, and cancel those that take longer than `within_s`."""
        requests = list(self._requests)
        if requests:
            _, late = await asyncio.wait(requests, timeout=within_s)
            for request in late:
                request.cancel()
            await asyncio.gather(*late, return_exceptions=True)

    async def _write(self, batch: list[Item]) -> None:
        """Put the plain strings, then restore the rest. A put cannot replace a collection, but a restore does."""
        to_put = [item for item in batch if item.part is None]
        to_restore = [item for item in batch if item.part is not None]

        async def put(items: list[Item]) -> Sequence[object]:
            results = list(await self._put(items))
            for position, result in enumerate(results):
                if isinstance(result, WrongType):
                    to_restore.append(items[position])
                    results[position] = _ANOTHER_WAY
            return results

        try:
            await self._retry(to_put, put)
            await self._retry(to_restore, _Restore(self._client, self._level))
        finally:
            self._keys.difference_update([item.key for item in batch])

    async def _put(self, items: list[Item]) -> Sequence[object]:
        """Put strings. An outcome that stays unknown ends the import, because another call would use new names."""
        with self._reporting_stall():
            puts = [Put(item.key, item.value, self._level) for item in items]
            results = await self._client.batch(puts, timeout_s=self._put_timeout_s)

        for result in results:
            if isinstance(result, (KvError, LocalError)) and has_unknown_outcome(result):
                self.summary.fatal = result
        return results

    @contextmanager
    def _reporting_stall(self) -> Iterator[None]:
        """The client retries within one call, so only a timer can notice a stall."""
        stall = DeadlineExceeded("the cluster does not acknowledge writes")
        report = asyncio.get_running_loop().call_later(_REPORT_STALL_S, self._report_stall, stall)
        try:
            yield
        finally:
            report.cancel()

    async def _retry(self, batch: list[Item], attempt: _Attempt) -> None:
        """Retry until each item is written or permanently refused."""
        remaining = batch
        tries = 0
        is_in_flight = False
        give_up_at = time.monotonic() + self._give_up_s
        unknown: set[bytes] = set()
        try:
            while remaining and not self._is_finished:
                is_in_flight = True
                results = await attempt(remaining)
                is_in_flight = False

                tries += 1
                remaining = self._record_results(remaining, results, give_up_at, unknown, tries)
                if remaining and not self._is_finished:
                    self.summary.retries += len(remaining)
                    await _back_off(tries)
        finally:
            if is_in_flight:  # an attempt that was cut off leaves the outcome of all its items unknown
                self.summary.unknown += len(remaining)
            else:
                self.summary.unknown += sum(item.key in unknown for item in remaining)

    def _record_results(
        self,
        batch: list[Item],
        results: Sequence[object],
        give_up_at: float,
        unknown: set[bytes],
        tries: int,
    ) -> list[Item]:
        """Record the `results` in the summary, and return the items of `batch` that need a retry.

        Keys whose outcome is unknown are added to `unknown`.
        """
        now = time.monotonic()
        to_retry: list[Item] = []
        written: list[Item] = []
        for item, result in zip(batch, results, strict=True):
            if result is _ANOTHER_WAY:
                continue
            if not isinstance(result, (KvError, LocalError)):
                written.append(item)
            elif result.exit_code == Exit.INVALID:
                self._failed.add(item.key)
                self.summary.problems.append(
                    Problem(item.where, str(result), by_rule=False, source_key=item.source_key)
                )
            else:
                to_retry.append(item)
                if result.exit_code == Exit.UNKNOWN:
                    unknown.add(item.key)
                if result.exit_code == Exit.NOT_ALLOWED or now >= give_up_at:
                    self.summary.fatal = result
                else:
                    self._report_lasting(result, tries)

        if written:
            self._count_written(written)
        return to_retry

    def _count_written(self, items: list[Item]) -> None:
        summary = self.summary
        now = time.monotonic()
        summary.longest_pause_s = max(summary.longest_pause_s, now - self._last_write)
        self._last_write = now

        keys = [item for item in items if item.ends_key]
        expiring = [item for item in keys if item.expires_at_ms is not None]
        summary.leased += sum(item.leased for item in expiring)
        summary.shortened += sum(outlives_limit(item.expires_at_ms) for item in expiring)

        size = sum(item.size for item in items)
        summary.keys += len(keys)
        summary.bytes += size
        self._progress.advance(size, len(keys))

    def _count_unchanged(self, keys: int) -> None:
        self.summary.unchanged = keys
        self._progress.advance(units=keys)

    def _report_lasting(self, error: KvError | LocalError, tries: int) -> None:
        """Report a failure that has persisted, or that needs an operator."""
        if tries >= _REPORT_STALL_TRIES or isinstance(error, StorageFull):
            self._report_stall(error)

    def _report_stall(self, error: KvError | LocalError) -> None:
        """Report each reason for a stall once."""
        if type(error) in self._reported:
            return
        self._reported.add(type(error))
        self._progress.message(f"{error}; retrying for up to {self._give_up_s:g} s")


class _Restore:
    """The attempts to restore one batch. Once an outcome is unknown, the same request is repeated."""

    def __init__(self, client: AsyncClient, level: LevelName) -> None:
        self._client = client
        self._level = level
        self._in_doubt: tuple[list[KeyPart], str] | None = None  # the parts and the name of the request to repeat

    async def __call__(self, items: list[Item]) -> Sequence[object]:
        if self._in_doubt is not None:
            parts, name = self._in_doubt
        else:
            parts = [item.contents._replace(ttl_ms=item.ttl_ms) for item in items]
            name = secrets.token_hex(16)

        try:
            errors = await self._client.restore(parts, level=self._level, idempotency_key=name)
        except (KvError, LocalError) as error:
            if error.exit_code == Exit.UNKNOWN:
                self._in_doubt = parts, name
            return [error] * len(items)
        return [BadRequest(reason) if reason else None for reason in errors]


async def _back_off(tries: int) -> None:
    ceiling = min(_BACKOFF_S_MAX, _BACKOFF_S_MIN * 2.0 ** min(tries, _BACKOFF_DOUBLINGS_MAX))
    await asyncio.sleep(random.uniform(_BACKOFF_S_MIN, ceiling))


def _elements(item: Item) -> int:
    return 1 if item.part is None else len(item.part.elements)
