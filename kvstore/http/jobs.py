"""The handler that lists the queues of job libraries."""

from typing import Final

import msgspec

from kvstore import limits
from kvstore.http import parse
from kvstore.http.answer import Answer
from kvstore.http.operations import READ_ERRORS, Operation, stamped
from kvstore.http.parse import Number, Query
from kvstore.http.request import Request, Services, structured_answer
from kvstore.node.datatypes.jobs import job_queues

_DATABASE: Final = Number("database", 0, limits.REDIS_DATABASES - 1, "Only the queues in this Redis database.")
_QUERY: Final = Query(_DATABASE, parse.TIMEOUT_MS)


class JobQueueBody(msgspec.Struct):
    """A queue and the number of its jobs in each state; null where the library's keys do not tell."""

    database: int
    library: str
    queue: str
    waiting: int | None
    running: int | None
    scheduled: int | None
    failed: int | None


class JobQueuesBody(msgspec.Struct):
    """The queues, by database, library and name. `truncated`: there were too many queues or keys, so some queues may
    be missing or miscounted.
    """

    queues: list[JobQueueBody]
    truncated: bool


GET_JOBS: Final = Operation(_QUERY, {200: stamped(JobQueuesBody, "The queues.")}, READ_ERRORS)


async def get_jobs(services: Services, request: Request, raw_key: str, query: str) -> Answer:
    """The queues of Celery, RQ and other job libraries, and their sizes."""
    params = _QUERY.parse(query)
    read = job_queues(_DATABASE.of(params), services.store.host_clock.wall_ms())
    listing = await services.store.view(read, timeout_s=parse.timeout_s(params))
    queues = [
        JobQueueBody(database, library, sizes.queue.decode("utf-8", "backslashreplace"), *sizes[1:])
        for database, library, sizes in listing.queues
    ]
    return structured_answer(services, request, 200, JobQueuesBody(queues, listing.truncated))
