"""The queue of a lock: its keys, and how a contender finds the one to wait for without reading all of them.

The queue is ordered by create_revision, but a range is read in the order of keys, which is that of lease ids. The two
orders differ only among contenders that arrived at nearly the same time. So a contender reads backwards from the
highest key that existed when it arrived, and stops at the first page with an older key. It holds the lock only after
it has read to the beginning without finding one, so mutual exclusion does not depend on the orders being similar.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Final, Protocol

from kvstore import limits
from kvstore.client import _lazy
from kvstore.client.data import printable
from kvstore.client.leases import AsyncLease
from kvstore.client.results import RangePage
from kvstore.errors import Compacted, ConnectionLost, LeaseLost
from kvstore.model.records import Record
from kvstore.util.tasks import Tasks

CLIENT_LOCKS_JOINING_MAX: Final = 32

_LEASE_ID: Final = re.compile(rb"[0-9a-f]{16}")
_CLOSED: Final = "the client was closed while it waited for the lock"
_DONE: Final = b".done/"
DONE_MARK: Final = b"kvstore once: "
"""The beginning of the value of a `done_key`. It sets the key apart from a user's key of the same form."""
_FIRST_PAGE_KEYS: Final = 4


class Reader(Protocol):
    """The methods of a client that read a queue."""

    async def range(
        self,
        *,
        prefix: bytes | None = ...,
        start: bytes | None = ...,
        end: bytes | None = ...,
        limit: int | None = ...,
        cursor: str | None = ...,
        reverse: bool = ...,
        revision: int | None = ...,
        timeout_s: float | None = ...,
    ) -> RangePage: ...

    def watch(
        self, key: bytes | None = ..., *, prefix: bytes | None = ..., start: int | None = ...
    ) -> _lazy.AsyncWatch: ...


def contender_key(name: bytes, lease_id: int) -> bytes:
    """The key that the owner of this lease puts in order to contend for `name`."""
    return name + b"/%016x" % lease_id


def is_contender(name: bytes, key: bytes) -> bool:
    """Whether `key`, which is under NAME/, belongs to the queue of `name`."""
    after_slash = key[len(name) + 1 :]
    return _LEASE_ID.fullmatch(after_slash) is not None


def done_key(name: bytes, label: bytes) -> bytes:
    """The key that records the finished run `label` of the lock `name`."""
    return name + _DONE + label


def is_done_key(key: bytes, prefix: bytes = b"") -> bool:
    """Whether `key` has the form of a `done_key` after its `prefix`. A prefix such as NAME.done/ asks for these keys,
    so they are ordinary ones there.
    """
    return _DONE in key.removeprefix(prefix)


def is_done_record(key: bytes, record: Record, prefix: bytes) -> bool:
    """Whether a lock has written this record for a finished run. For `prefix`, see `is_done_key`."""
    return is_done_key(key, prefix) and record.value.startswith(DONE_MARK)


def belongs_to_lock(key: bytes, record: Record) -> bool:
    """Whether `key` has the form of a contender's key or of a `done_key`. etcd's clients do not pad the lease id."""
    _, _, last_segment = key.rpartition(b"/")
    return is_done_key(key) or last_segment.lstrip(b"0") == b"%x" % record.lease


async def contenders(client: Reader, name: bytes, timeout_s: float) -> tuple[int, list[tuple[bytes, Record]]]:
    """A revision, and the keys that hold or wait for `name` at that revision."""
    queue: list[tuple[bytes, Record]] = []
    cursor: str | None = None
    while True:
        page = await client.range(prefix=name + b"/", cursor=cursor, timeout_s=timeout_s)
        queue += [(key, record) for key, record in page.records if is_contender(name, key)]
        cursor = page.cursor
        if cursor is None:
            return page.revision, queue


class LocalContenders:
    """The contenders of one client, for all of its locks."""

    def __init__(self) -> None:
        self._joining = asyncio.Semaphore(CLIENT_LOCKS_JOINING_MAX)
        self._waiting: dict[bytes, asyncio.Event] = {}
        self.tasks = Tasks("client locks")
        # The leases of the contenders that do not hold their lock yet: a set, in order of arrival.
        self.leases: dict[AsyncLease, None] = {}
        self.closed = False

    def close(self) -> list[AsyncLease]:
        """Stops all contenders. Returns their leases, which the caller must end."""
        self.closed = True
        self.tasks.cancel()
        return list(self.leases)

    def check_open(self) -> None:
        """Raises ConnectionLost after `close`."""
        if self.closed:
            raise ConnectionLost(_CLOSED)

    @asynccontextmanager
    async def joining(self, until: float | None) -> AsyncIterator[None]:
        """Admits a few contenders at a time to their queues, so that the requests of a burst do not time out behind
        each other. At `until` a contender goes ahead in any case: a free lock must not cause a LockTimeout.
        """
        admitted = False
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until):
                admitted = await self._joining.acquire()
        try:
            yield
        finally:
            if admitted:
                self._joining.release()

    @contextmanager
    def waiting(self, key: bytes) -> Iterator[None]:
        """Marks the contender with `key` as waiting for its lock until the block ends; see `end_of_wait`."""
        done = asyncio.Event()
        self._waiting[key] = done
        try:
            yield
        finally:
            self._waiting.pop(key, None)
            done.set()

    def end_of_wait(self, key: bytes) -> asyncio.Event | None:
        """If `key` is a waiting contender of this client, the event that is set when it acquires or gives up."""
        return self._waiting.get(key)


class Place:
    """The place of `key`, which was created at `revision`, in the queue of `name`."""

    def __init__(self, client: Reader, name: bytes, key: bytes, revision: int, timeout_s: float) -> None:
        self._client = client
        self._name = name
        self._key = key
        self._revision = revision
        self._timeout_s = timeout_s
        self._end = name + b"/g"  # every older contender is below this key: "g" follows the hexadecimal digits
        self._ahead: tuple[bytes, int] | None = None  # an older contender, and the revision at which it was seen

    async def locate(self) -> None:
        """Reads the queue for the first time, as of this key's arrival, so that no later contender has to be read."""
        try:
            await self._read(self._revision)
        except Compacted:
            await self._read(revision=None)

    async def wait_until_first(self, local: LocalContenders, until: float | None) -> None:
        """Raises TimeoutError if another key is still ahead at `until`, and LeaseLost if its own was deleted."""
        while self._ahead is not None:
            if until is not None and asyncio.get_running_loop().time() >= until:
                raise TimeoutError
            key, revision = self._ahead
            # The queue is read after a timeout too: the watch may be at a frozen node, and have missed the release.
            with suppress(TimeoutError):
                async with asyncio.timeout_at(until):
                    # Behind a waiting task of the same client no watch, and so no connection, is needed.
                    end_of_wait = local.end_of_wait(key)
                    if end_of_wait is None:
                        await self._wait_for_deletion(key, after=revision)
                    else:
                        await end_of_wait.wait()
            await self._read(revision=None)

    async def _wait_for_deletion(self, key: bytes, after: int) -> None:
        """Returns when `key` is deleted after that revision, or if the history is too short to tell."""
        with suppress(Compacted):
            async with self._client.watch(key, start=after + 1) as watch:
                async for event in watch:
                    if event.kind == "delete":
                        return
            raise ConnectionLost(_CLOSED)

    async def _read(self, revision: int | None) -> None:
        """Sets `_ahead` to an older contender, or to None if there is none. `revision=None` reads the present state.

        Pages may be of different revisions, because older contenders only disappear.
        """
        end = self._end
        page_size = _FIRST_PAGE_KEYS
        saw_own_key = False
        while True:
            page = await self._client.range(
                start=self._name + b"/0",
                end=end,
                limit=page_size,
                reverse=True,
                revision=revision,
                timeout_s=self._timeout_s,
            )
            is_first_page = end == self._end
            if is_first_page and page.records:
                highest_key, _ = page.records[0]
                self._end = highest_key + b"\0"  # later reads skip whatever arrives above it

            queue = [(record.create_revision, key) for key, record in page.records if is_contender(self._name, key)]
            saw_own_key = saw_own_key or (self._revision, self._key) in queue
            if older := [(created, key) for created, key in queue if created < self._revision]:
                _, nearest_key = max(older)
                self._ahead = nearest_key, page.revision
                return
            if page.cursor is None:
                break

            end, _ = page.records[-1]
            page_size = min(4 * page_size, limits.RANGE_LIMIT_DEFAULT)

        if not saw_own_key:
            raise LeaseLost(f"'{printable(self._key)}' was deleted while it waited for the lock")
        self._ahead = None
