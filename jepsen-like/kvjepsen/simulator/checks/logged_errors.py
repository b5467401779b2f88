"""A node survives many of its bugs, and only logs the exception. In a simulation, that fails the run."""

import asyncio
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from logging import ERROR
from typing import NoReturn

import structlog
from structlog.typing import EventDict

from kvstore.errors import StorageFull
from kvstore.storage.journal import JournalFailed
from kvstore.testing import NodeFailed, SimCluster


@contextmanager
def failing_on_logged_exceptions(cluster: SimCluster) -> Iterator[None]:
    """Within the block, a node may log no exception except an error of its own disk, if the run makes that fail."""

    def examine(_logger: object, _level: str, event: EventDict) -> NoReturn:
        error = sys.exception() if event.get("exc_info") is True else event.get("exc_info")
        host = getattr(asyncio._get_running_loop(), "name", None)
        is_injected = host in cluster.expected_failures and isinstance(error, OSError | StorageFull | JournalFailed)
        if error and not is_injected and cluster.error is None:
            cluster.error = NodeFailed(f"an exception was logged: {event['event']}: {error!r}")
            cluster.error.__cause__ = error
        raise structlog.DropEvent

    before = structlog.get_config()
    structlog.configure(processors=[examine], wrapper_class=structlog.make_filtering_bound_logger(ERROR))
    try:
        yield
    finally:
        structlog.configure(**before)
