"""The queues of job libraries and their sizes, as far as the libraries' keys tell (docs/guides/jobs.md).

Each library has a function that finds its queues in one database, by their default names. None of these functions
iterates over the per-job keys.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from kvstore import limits
from kvstore.model import permissions
from kvstore.model.auth import READ
from kvstore.model.primitives import database_prefix, prefix_end
from kvstore.node.queries import Query, State
from kvstore.state.datatypes.collection_types import Collection, Hash, Set, SortedSet
from kvstore.state.machine import Machine

_KOMBU_SEPARATOR: Final = b"\x06\x16"
_KOMBU_PRIORITIES: Final = range(1, 10)
_KOMBU_ROUTE_BYTES_MAX: Final = 1_024


class QueueSizes(NamedTuple):
    """The number of jobs in each state, for one queue.

    A count is None if it cannot be derived from the library's keys. `running` includes prefetched jobs.
    """

    queue: bytes
    waiting: int | None
    running: int | None = None
    scheduled: int | None = None
    failed: int | None = None


class JobQueue(NamedTuple):
    """A job queue: its database, its library and its job counts."""

    database: int
    library: str
    sizes: QueueSizes


class JobListing(NamedTuple):
    """The queues that were found. `truncated`: a limit was exceeded, so queues may be missing or miscounted."""

    queues: list[JobQueue]
    truncated: bool


def job_queues(database: int | None, now_ms: int) -> Query[JobListing]:
    """A query for the job queues in `database`, or in all databases if it is None.

    The result is sorted by database, library and queue name.
    """

    def run(state: State) -> JobListing:
        limiter = _Limiter()
        numbers = range(limits.REDIS_DATABASES) if database is None else (database,)
        queues = (
            JobQueue(number, library, sizes)
            for number in numbers
            for library, find in _LIBRARIES.items()
            for sizes in find(_Database(state.machine, database_prefix(number), now_ms, limiter))
        )
        listed = limiter.take(queues, limits.JOB_QUEUES_LISTED_MAX)
        return JobListing(listed, limiter.truncated)

    # Database 0 has the empty prefix, so its permission covers all databases.
    return Query("jobs", permissions.on_prefix(READ, database_prefix(database or 0)), run)


@dataclass
class _Limiter:
    """Cuts the scans of one query at their limits, and records whether anything was left out."""

    truncated: bool = False

    def take[T](self, items: Iterable[T], limit: int) -> list[T]:
        taken = list(islice(items, limit + 1))
        if len(taken) > limit:
            self.truncated = True
        return taken[:limit]


class _Database(NamedTuple):
    """A read-only view of one Redis database. Its methods take and return key names without the database's prefix."""

    machine: Machine
    prefix: bytes
    now_ms: int
    limiter: _Limiter

    def get[C: Collection](self, name: bytes, cls: type[C]) -> C:
        """The collection `name`; an empty one if it is missing, or not of the type `cls`."""
        collection = self.machine.collections.get(self.prefix + name)
        return collection if isinstance(collection, cls) else cls()

    def length(self, *names: bytes) -> int:
        """The total number of elements in the collections `names`."""
        return sum(len(self.machine.collections.get(self.prefix + name) or ()) for name in names)

    def members(self, name: bytes) -> list[bytes]:
        return self.limiter.take(self.get(name, Set).fields, limits.JOB_KEYS_EXAMINED_MAX)

    def suffixes(self, start: bytes) -> list[bytes]:
        """The key names that begin with `start`, with that prefix removed."""
        start = self.prefix + start
        names = self.limiter.take(self.machine.contents.names(start, prefix_end(start)), limits.JOB_KEYS_EXAMINED_MAX)
        return [name.removeprefix(start) for name in names]

    def name_segments_after(self, start: bytes) -> Iterator[bytes]:
        """Yield each distinct NAME for which a collection's key begins with `start` + NAME + ":"."""
        start = self.prefix + start
        cursor = start
        for _ in range(limits.JOB_KEYS_EXAMINED_MAX):
            name = next(self.machine.collections.names(cursor, prefix_end(start)), None)
            if name is None:
                return

            segment, colon, _ = name.removeprefix(start).partition(b":")
            if colon:
                yield segment
                cursor = start + segment + b";"  # skips the other keys of this segment: ";" follows ":"
            else:
                cursor = name + b"\0"  # the next possible name

        if next(self.machine.collections.names(cursor, prefix_end(start)), None) is not None:
            self.limiter.truncated = True


def _arq_queues(keys: _Database) -> Iterator[QueueSizes]:
    """The queues of the library arq.

    Each queue is a sorted set of jobs, scored by due time. A job stays in the set while it runs.
    """
    in_progress = dict.fromkeys(keys.suffixes(b"arq:in-progress:"))
    names = {b"arq:queue" + suffix.removesuffix(b":health-check") for suffix in keys.suffixes(b"arq:queue")}
    for name in sorted(names):
        jobs = keys.get(name, SortedSet)
        running = len(jobs.scores.keys() & in_progress.keys())
        scheduled = len(jobs.ranks(low=keys.now_ms, low_open=True, high=float("inf"), high_open=False))
        waiting = max(len(jobs) - running - scheduled, 0)
        yield QueueSizes(name, waiting, running, scheduled)


def _bullmq_queues(keys: _Database) -> Iterator[QueueSizes]:
    for name in keys.name_segments_after(b"bull:"):
        prefix = b"bull:%b:" % name
        if keys.length(prefix + b"meta"):
            yield QueueSizes(
                name,
                waiting=keys.length(prefix + b"wait", prefix + b"paused", prefix + b"prioritized"),
                running=keys.length(prefix + b"active"),
                scheduled=keys.length(prefix + b"delayed"),
                failed=keys.length(prefix + b"failed"),
            )


def _celery_queues(keys: _Database) -> Iterator[QueueSizes]:
    """The queues of Celery, found through their Kombu bindings. Running jobs are counted in the hash `unacked`."""
    routes: dict[tuple[bytes, bytes], bytes] = {}  # (exchange, routing key) -> queue
    for exchange in keys.suffixes(b"_kombu.binding."):
        if exchange.endswith((b".pidbox", b"celeryev")):  # control messages and events, not jobs
            continue
        if len(routes) >= limits.JOB_KEYS_EXAMINED_MAX:
            keys.limiter.truncated = True
            break
        for binding in keys.members(b"_kombu.binding." + exchange):
            routing_key, _, _ = binding.partition(_KOMBU_SEPARATOR)
            _, _, queue = binding.rpartition(_KOMBU_SEPARATOR)
            routes[exchange, routing_key] = queue
            routes[b"", queue] = queue  # the default exchange routes by the queue's name

    unacked = keys.get(b"unacked", Hash).fields
    countable = len(unacked) <= limits.JOB_KEYS_EXAMINED_MAX
    running = Counter(routes.get(_kombu_route(message)) for message in unacked.values() if countable)
    for name in sorted(set(routes.values())):
        # Each priority above 0 has a list of its own.
        priority_lists = [b"%b%b%d" % (name, _KOMBU_SEPARATOR, priority) for priority in _KOMBU_PRIORITIES]
        waiting = keys.length(name, *priority_lists)
        yield QueueSizes(name, waiting, running[name] if countable else None)


def _kombu_route(message: bytes) -> tuple[bytes, bytes]:
    """The (exchange, routing key) of a Kombu message, stored as the JSON array [message, exchange, routing key].

    Both are empty if `message` has another format.
    """
    try:
        # The message may be large, so only what follows its closing brace is decoded.
        _, _, tail = message[-_KOMBU_ROUTE_BYTES_MAX:].rpartition(b"},")
        exchange, routing_key = msgspec.json.decode(b"[" + tail, type=tuple[str, str])
    except msgspec.DecodeError, UnicodeError:
        return b"", b""
    return exchange.encode(), routing_key.encode()


def _dramatiq_queues(keys: _Database) -> Iterator[QueueSizes]:
    """The queues of Dramatiq. It keeps unacknowledged messages in a hash, and the ids of waiting ones in a list."""
    hashes = (key.removesuffix(b".msgs") for key in keys.suffixes(b"dramatiq:") if key.endswith(b".msgs"))
    # Each queue has two companions: ".DQ" for delayed messages, and ".XQ" for dead ones.
    for name in sorted({key.removesuffix(b".DQ").removesuffix(b".XQ") for key in hashes}):
        queue_key = b"dramatiq:" + name
        waiting = keys.length(queue_key)
        unfinished = keys.length(queue_key + b".msgs")
        scheduled = keys.length(queue_key + b".DQ.msgs")
        failed = keys.length(queue_key + b".XQ.msgs")
        yield QueueSizes(name, waiting, max(unfinished - waiting, 0), scheduled, failed)


def _huey_queues(keys: _Database) -> Iterator[QueueSizes]:
    """The queues of Huey. Only `ReliableHuey` lists its running jobs, so without that list their number is unknown."""
    starts = (b"huey.redis.", b"huey.running.", b"huey.schedule.", b"huey.due.")
    for name in sorted({name for start in starts for name in keys.suffixes(start)}):
        waiting, running, scheduled, due = (keys.length(start + name) for start in starts)
        yield QueueSizes(name, waiting, running or None, scheduled + due)


def _rq_queues(keys: _Database) -> Iterator[QueueSizes]:
    for key in sorted(keys.members(b"rq:queues")):
        name = key.removeprefix(b"rq:queue:")
        running = keys.length(b"rq:wip:" + name, key + b":intermediate")
        scheduled = keys.length(b"rq:scheduled:" + name)
        failed = keys.length(b"rq:failed:" + name)
        yield QueueSizes(name, keys.length(key), running, scheduled, failed)


def _taskiq_queues(keys: _Database) -> Iterator[QueueSizes]:
    """The queues of Taskiq: the stream of RedisStreamBroker, or the list of ListQueueBroker."""
    if waiting := keys.length(b"taskiq"):
        yield QueueSizes(b"taskiq", waiting)
    stream = keys.machine.streams.get(keys.prefix + b"taskiq")
    if stream is not None and b"taskiq" in stream.groups:
        group = stream.groups[b"taskiq"]
        yield QueueSizes(b"taskiq", stream.lag(group), len(group.pending))


_LIBRARIES: Final[dict[str, Callable[[_Database], Iterator[QueueSizes]]]] = {
    "arq": _arq_queues,
    "bullmq": _bullmq_queues,
    "celery": _celery_queues,
    "dramatiq": _dramatiq_queues,
    "huey": _huey_queues,
    "rq": _rq_queues,
    "taskiq": _taskiq_queues,
}
