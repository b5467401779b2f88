"""Locks and elections on leases, as in etcd's concurrency package.

1. A contender for the lock NAME puts the key NAME/<lease id as 16 hexadecimal digits> with a lease that keeps itself
   alive. The key with the lowest create_revision holds the lock; the others wait in that order.
2. Each waits for the deletion of the key just before its own, so a release wakes one contender, not all
   (lock_queue.py).
3. The fencing token is the create_revision of the holder's key, and is higher than that of every earlier holder.
4. A lock is lost with its lease or its key. The holder may notice that late, so a write that must not happen then has
   `guard` among its comparisons.
5. An election is a lock whose key has a value; the leader is the holder.
6. One object serves all threads or tasks of a program, as threading.Lock does: while it is held or contending, other
   callers wait locally. So an object has at most one key.
7. With `once`, a block that ends without an exception writes NAME.done/LABEL under the guard. That key is outside
   NAME/, where etcd's clients would take it for a contender.
8. A waiter leaves the queue when it is cancelled or its client is closed. Otherwise it would win, and do no work.
"""

import asyncio
import copy
import functools
import inspect
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import ExitStack
from datetime import UTC, datetime
from types import TracebackType
from typing import Any, ClassVar, Final, NamedTuple, Protocol, Self

from kvstore.client import txn
from kvstore.client._calls.levels import at_quorum
from kvstore.client._calls.lock_queue import (
    DONE_MARK,
    LocalContenders,
    Place,
    Reader,
    contender_key,
    contenders,
    done_key,
    is_contender,
)
from kvstore.client.arguments import Duration, optional_seconds
from kvstore.client.batches import Get
from kvstore.client.data import Data, printable
from kvstore.client.leases import AsyncLease
from kvstore.client.results import WriteResult
from kvstore.client.txn import Comparison, Step, TxnResult
from kvstore.errors import Compacted, KvError, LeaseLost, LeaseNotFound, LocalError
from kvstore.model.records import Record

# How long a LockTimeout may be delayed in order to name the holder.
_HOLDER_TIMEOUT_S: Final = 2.0


class LockClient(Reader, Protocol):
    """What locks and elections need of a client."""

    _contenders: LocalContenders

    async def put(
        self, key: bytes, value: bytes, *, if_absent: bool = ..., lease: int | None = ..., timeout_s: float | None = ...
    ) -> WriteResult: ...

    async def get(self, key: bytes, *, timeout_s: float | None = ...) -> Record | None: ...

    async def txn(
        self, compare: Sequence[Comparison] = ..., then: Sequence[Step] = ..., *, timeout_s: float | None = ...
    ) -> TxnResult: ...

    def lease(self, ttl: float = ..., *, timeout_s: float | None = ...) -> AsyncLease: ...

    def _reopen_if_forked(self) -> None: ...

    async def _in_batch(self, op: Get, timeout_s: float) -> object: ...


class Leader(NamedTuple):
    """The leader of an election, or the holder of a lock: its value, its key and its fencing token."""

    value: bytes
    key: bytes
    token: int


class Holder(NamedTuple):
    """The holder of a lock, and when it requested the lock."""

    leader: Leader
    since: datetime

    def __str__(self) -> str:
        value, key, token = self.leader
        name = printable(value) or "another client"
        return f"{name} (token {token}, key {printable(key)}, since {self.since:%Y-%m-%d %H:%M:%S} UTC)"


class LockTimeout(TimeoutError):
    """The lock was not acquired within `wait_s`. `holder` held it then, and had requested it at `since`; both are None
    if it had been released meanwhile, or the holder could not be read.
    """

    holder: Leader | None = None
    since: datetime | None = None


class AlreadyDone(Exception):
    """A block with this lock and this `once` label has already finished, at `finished_at`."""

    finished_at: datetime | None = None


class AsyncLock:
    """A lock across processes, and an async context manager. Created by `AsyncClient.lock`. Like threading.Lock it can
    be acquired again after a release, and be shared by tasks.

    `key`, `token`, `guard`, `held`, `lost` and `check` refer to the current or the last acquisition. If the lock was
    lost while a block ran, the end of the block raises LeaseLost, unless the block itself raised.
    """

    _subject: ClassVar = "the lock"  # what messages call it
    key: bytes
    token: int

    def __init__(
        self,
        client: LockClient,
        name: str | bytes,
        value: bytes,
        ttl: float,
        timeout_s: float,
        *,
        wait_s: float | None = None,
        once: bytes | None = None,
    ) -> None:
        self.name = name.encode() if isinstance(name, str) else name
        self._client = at_quorum(client)
        self._value = value
        self._ttl_s = ttl
        self._timeout_s = timeout_s
        self._wait_s = wait_s
        self._done_key = None if once is None else done_key(self.name, once)
        self._reset()

    def _reset(self) -> None:
        """Sets the state of a lock that was never acquired: no key, no token, and a lease that has not begun."""
        self.key = b""
        self.token = 0
        self._lease = self._client.lease(self._ttl_s, timeout_s=self._timeout_s)
        self._local = asyncio.Lock()  # the other users of this object wait here (rule 6)
        self._held = False  # acquired and not released; unlike `held`, it stays true if the lock is lost

    def _another(self) -> Self:
        """A lock object with the same arguments that is not held."""
        other = copy.copy(self)
        other._reset()
        return other

    def __call__[**P, T](self, function: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T]]:
        """As a decorator of a coroutine function: each call runs in an `async with` block of this lock."""
        if not inspect.iscoroutinefunction(function):
            raise TypeError("A lock of AsyncClient decorates a coroutine function. For a plain function use Client.")

        @functools.wraps(function)
        async def locked(*args: P.args, **kwargs: P.kwargs) -> T:
            async with self._another():
                result: T = await function(*args, **kwargs)
                return result

        return locked

    @property
    def guard(self) -> Comparison:
        """A comparison for transactions that holds as long as the lock is held."""
        if not self.token:
            raise RuntimeError("the lock has not been acquired")
        return txn.create_revision(self.key) == self.token

    @property
    def held(self) -> bool:
        """Whether it has been acquired, and is neither released nor lost."""
        return self._held and not self.lost

    @property
    def lost(self) -> bool:
        """Whether the lock must be treated as lost."""
        return self._lease.lost

    @property
    def remaining_s(self) -> float:
        """Seconds until it is lost if the cluster cannot be reached; 0 if it is lost or not held."""
        return self._lease.remaining_s

    async def wait_lost(self, timeout_s: Duration | None = None) -> bool:
        """Waits until it is lost, or for `timeout_s`. Returns whether it is lost."""
        return await self._lease.wait_lost(timeout_s)

    def check(self) -> None:
        """Raises LeaseLost unless it is held."""
        if not self._held and not self.lost:
            raise LeaseLost(f"{self._subject} '{printable(self.name)}' is not held")
        self._lease.check()

    async def __aenter__(self) -> Self:
        await self._acquire(self._wait_s)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        lease = self._lease  # after the release, the next holder may replace it
        block_succeeded = error is None
        try:
            # Rule 7. A child that was forked inside the block leaves the record to its parent.
            if block_succeeded and not lease._inherited:
                await self._record_done()
        except BaseException:
            await self._release(strict=False)
            raise

        await self._release(strict=block_succeeded)
        if block_succeeded and lease.lost:
            lease.check()  # raises LeaseLost

    async def acquire(self, wait_s: Duration | None = None) -> bool:
        """Waits for the lock for `wait_s`, by default as long as the lock was created with; 0 takes it only if it is
        free. Returns True. It never returns False: it raises LockTimeout, a TimeoutError, after `wait_s`, and LeaseLost
        if the lease was lost while waiting.

        `wait_s` bounds only the waiting for other holders; each request has the lock's `timeout_s`.
        """
        if self._done_key is not None:
            raise RuntimeError("A lock with 'once' must be used in a 'with' block, whose end records the run.")
        await self._acquire(self._wait_s if wait_s is None else optional_seconds("wait_s", wait_s))
        return True

    async def release(self) -> None:
        """Releases the lock. Does nothing if it is not held. Raises Forbidden if the user may not delete its key; after
        that, and after any other failure, which is logged, the lock stays held until its `ttl` has passed.
        """
        await self._release(strict=True)

    async def _release(self, *, strict: bool) -> None:
        """Ends the lease, and so the key. Unless `strict`, raises nothing that would hide the exception of a block."""
        if not self._held:
            return
        self._held = False
        try:
            failure_message = f"The key of {self._subject} '{printable(self.name)}' was not deleted"
            await self._lease._end(failure_message, strict=strict, has_key=True)
        finally:
            self._local.release()

    async def _acquire(self, wait_s: float | None) -> None:
        """Waits for the other users of this object (rule 6), and then for the other contenders in the cluster."""
        until = None if wait_s is None else asyncio.get_running_loop().time() + wait_s
        self._client._reopen_if_forked()
        own_contenders = self._client._contenders

        try:
            async with asyncio.timeout_at(until):
                await self._local.acquire()
            try:
                await self._contend(own_contenders, until)
                self._held = True
            finally:
                if not self._held:
                    self._local.release()
        except TimeoutError:
            own_contenders.check_open()
            raise await self._timeout_error() from None

    async def _check_not_done(self, key: bytes) -> None:
        record = await self._client.get(key, timeout_s=self._timeout_s)
        if record is not None:
            finished_at = _written_at(record)
            error = AlreadyDone(
                f"This run finished at {finished_at:%Y-%m-%d %H:%M:%S} UTC. To repeat it, delete '{printable(key)}'."
            )
            error.finished_at = finished_at
            raise error

    async def _record_done(self) -> None:
        """Records that the run has finished, if the lock has a `once` label (rule 7)."""
        if self._done_key is None:
            return
        put = txn.Put(self._done_key, DONE_MARK + self._value)
        result = await self._client.txn([self.guard], [put], timeout_s=self._timeout_s)
        if not result.succeeded:
            raise LeaseLost(f"the lock '{printable(self.name)}' was lost, so this run was not recorded as done")

    async def _contend(self, own_contenders: LocalContenders, until: float | None) -> None:
        """Returns once this contender is the first in the queue. After any failure it leaves the queue."""
        own_contenders.check_open()
        self.key = b""
        self.token = 0
        lease = self._client.lease(self._ttl_s, timeout_s=self._timeout_s)
        self._lease = lease
        own_contenders.leases[lease] = None  # an ordered set; closing the client ends these leases (rule 8)

        try:
            self.token = await _unless_stopped(self._queue_up(own_contenders, lease, until), own_contenders, lease)
            # From now on the lease also checks that the key exists, and is lost if it was deleted (rule 4).
            lease._has_key = functools.partial(_has_key, self._client, self.key, self.token)
        except LeaseNotFound:  # this process, or its network, stalled for longer than the lease lives
            await lease.end()
            raise LeaseLost(
                f"{self._subject} '{printable(self.name)}' was not acquired: the lease does not exist any more"
            ) from None
        except BaseException:
            await lease.end()
            raise
        finally:
            del own_contenders.leases[lease]

    async def _queue_up(self, own_contenders: LocalContenders, lease: AsyncLease, until: float | None) -> int:
        """Joins the queue, and waits for its turn. Returns the fencing token."""
        # The key counts as waiting from before its put until its turn, which is beyond the end of `joining`.
        with ExitStack() as waiting:
            async with own_contenders.joining(until):
                await lease.begin()
                self.key = contender_key(self.name, lease.id)
                waiting.enter_context(own_contenders.waiting(self.key))
                put = await self._client.put(
                    self.key, self._value, if_absent=True, lease=lease.id, timeout_s=self._timeout_s
                )
                token = put.revision or 0  # only a write at level one has no revision
                place = Place(self._client, self.name, self.key, token, self._timeout_s)
                await place.locate()
            await place.wait_until_first(own_contenders, until)

        if self._done_key is not None:
            await self._check_not_done(self._done_key)
        lease.check()
        return token

    async def _timeout_error(self) -> LockTimeout:
        current = await holder(self._client, self.name, min(self._timeout_s, _HOLDER_TIMEOUT_S))
        if current is None:
            return LockTimeout(f"{self._subject} was not acquired in time")
        error = LockTimeout(f"{self._subject} is held by {current}")
        error.holder = current.leader
        error.since = current.since
        return error


async def _unless_stopped[T](work: Coroutine[Any, Any, T], own_contenders: LocalContenders, lease: AsyncLease) -> T:
    """The result of `work`. Raises LeaseLost as soon as `lease` is lost, and ConnectionLost if the client is closed."""
    task = own_contenders.tasks.start(work, awaited=True)
    lost = own_contenders.tasks.start(lease.wait_lost())
    try:
        await asyncio.wait((task, lost), return_when=asyncio.FIRST_COMPLETED)
    finally:
        task.cancel()
        lost.cancel()
        await asyncio.gather(task, lost, return_exceptions=True)

    own_contenders.check_open()
    if task.cancelled():
        lease.check()  # raises LeaseLost
    return task.result()


class _Leadership(AsyncLock):
    _subject = "leadership"


class AsyncElection:
    """A leader election. Created by `AsyncClient.elect`. As an async context manager it campaigns, and resigns at the
    end; `leader` and `observe` work without campaigning. It can be entered again and shared, as AsyncLock can.
    """

    def __init__(
        self,
        client: LockClient,
        name: str | bytes,
        value: bytes,
        ttl: float,
        timeout_s: float,
        *,
        wait_s: float | None = None,
    ) -> None:
        self._client = at_quorum(client)
        self._timeout_s = timeout_s
        self._lock = _Leadership(client, name, value, ttl, timeout_s, wait_s=wait_s)

    @property
    def key(self) -> bytes:
        """The key of this candidate."""
        return self._lock.key

    @property
    def token(self) -> int:
        """The fencing token: higher than that of every earlier leader."""
        return self._lock.token

    @property
    def guard(self) -> Comparison:
        """A comparison for transactions that holds as long as this candidate leads."""
        return self._lock.guard

    @property
    def held(self) -> bool:
        """Whether this candidate has won, and has neither resigned nor lost its leadership."""
        return self._lock.held

    @property
    def lost(self) -> bool:
        """Whether leadership must be treated as lost."""
        return self._lock.lost

    @property
    def remaining_s(self) -> float:
        """Seconds until leadership is lost if the cluster cannot be reached; 0 if it is lost or not held."""
        return self._lock.remaining_s

    async def wait_lost(self, timeout_s: Duration | None = None) -> bool:
        """Waits until leadership is lost, or for `timeout_s`. Returns whether it is lost."""
        return await self._lock.wait_lost(timeout_s)

    def check(self) -> None:
        """Raises LeaseLost unless leadership is held."""
        self._lock.check()

    async def __aenter__(self) -> Self:
        await self.campaign()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._lock.__aexit__(kind, error, trace)

    async def campaign(self, wait_s: Duration | None = None) -> bool:
        """Returns True once this candidate leads. Raises LockTimeout after `wait_s`."""
        return await self._lock.acquire(wait_s)

    async def proclaim(self, value: Data) -> None:
        """Changes the leader's value. Raises LeaseLost if this candidate no longer leads."""
        step = txn.Put(self.key, value, keep_lease=True)
        result = await self._client.txn([self.guard], [step], timeout_s=self._timeout_s)
        if not result.succeeded:
            raise LeaseLost(f"'{printable(self.key)}' does not lead any more")

    async def resign(self) -> None:
        """Hands leadership to the next candidate. Does nothing if this one does not lead. Raises as a lock's
        `release` does.
        """
        await self._lock.release()

    async def leader(self) -> Leader | None:
        """The current leader, or None."""
        _, queue = await contenders(self._client, self._lock.name, self._timeout_s)
        return _leader(queue)

    async def observe(self) -> AsyncIterator[Leader | None]:
        """The current leader, and then each change of the leader or its value, until the client is closed."""
        has_reported = False
        last_reported: Leader | None = None
        self._client._reopen_if_forked()
        own_contenders = self._client._contenders

        while True:
            revision, queue = await contenders(self._client, self._lock.name, self._timeout_s)
            if own_contenders.closed:
                return

            candidates = dict(queue)
            try:
                async with self._client.watch(prefix=self._lock.name + b"/", start=revision + 1) as watch:
                    while True:
                        leader = _leader(list(candidates.items()))
                        if not has_reported or leader != last_reported:
                            has_reported = True
                            last_reported = leader
                            yield leader

                        event = await anext(watch, None)
                        if event is None:
                            return  # the client was closed
                        if not is_contender(self._lock.name, event.key):
                            continue
                        if event.record is None:  # a deletion
                            candidates.pop(event.key, None)
                        else:
                            candidates[event.key] = event.record
            except Compacted:
                continue  # the watch has missed changes, so the queue is read again


async def holder(client: Reader, name: bytes, timeout_s: float) -> Holder | None:
    """The holder of the lock or election `name`; None if it has none, or it cannot be read."""
    try:
        _, queue = await contenders(client, name, timeout_s)
    except KvError, LocalError:
        return None
    leader = _leader(queue)
    if leader is None:
        return None
    record = dict(queue)[leader.key]
    return Holder(leader, _written_at(record))


async def _has_key(client: LockClient, key: bytes, token: int, timeout_s: float) -> bool:
    """Whether the key that was created at the revision `token` still exists."""
    # The read is batched, so that locks which share a keepalive request also share one request for their keys.
    record = await client._in_batch(Get(key), timeout_s)
    return isinstance(record, Record) and record.create_revision == token


def _written_at(record: Record) -> datetime:
    return datetime.fromtimestamp(record.stamp.ms / 1000, UTC)


def _leader(queue: list[tuple[bytes, Record]]) -> Leader | None:
    if not queue:
        return None
    records = dict(queue)
    oldest_key = min(records, key=lambda key: records[key].create_revision)
    record = records[oldest_key]
    return Leader(record.value, oldest_key, token=record.create_revision)
