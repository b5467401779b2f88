"""The base class for work that only one agent of the fleet does at a time, chosen by leader election."""

import asyncio
import random
import re
from abc import ABC, abstractmethod
from contextlib import AsyncExitStack, suppress
from typing import Any, Final

import structlog

from kvfleet import limits
from kvstore.client import AsyncClient
from kvstore.client.locks import AsyncElection
from kvstore.client.tables import Cache
from kvstore.errors import KvError, LocalError
from kvstore.util.tasks import Tasks

log = structlog.get_logger("kvfleet")

_RETRY_RANGE_S: Final = 1.0, 2.0
_CANDIDATE_ID: Final = re.compile(r"(?<=/)[0-9a-f]{16}\b")  # differs in each attempt
_LOG_AGAIN_AFTER_S: Final = 60.0


class ElectedWorker(ABC):
    """Campaigns in an election between `start` and `stop`, and runs `_lead` while it is the leader."""

    def __init__(
        self,
        client: AsyncClient,
        election: str,
        host: str,
        *caches: Cache[Any],
        retry_range_s: tuple[float, float] = _RETRY_RANGE_S,
    ) -> None:
        """`host`: this host's name. `caches` are kept up to date while this host leads. `retry_range_s`: the minimum
        and maximum pause before a retry after a failure.
        """
        self.is_leader = False
        self.problem = ""
        """Why this agent cannot stand for election or act as the leader; "" if there is no problem."""

        self._client = client
        self._election = election
        self._host = host
        self._caches = caches
        self._retry_range_s = retry_range_s

        self._changed = asyncio.Event()
        """Set by each change of the caches."""
        self._logged_problems: set[str] = set()
        self._last_failure_s = 0.0
        self._tasks = Tasks("leader election", essential=True)

    async def start(self) -> None:
        """Stand for election, whether or not the store is reachable."""
        for cache in self._caches:
            cache.on_change(lambda _: self._changed.set())
        self._tasks.start(self._run())

    async def stop(self) -> None:
        """Withdraw from the election, so that another agent can lead. Idempotent."""
        await self._tasks.stop()

    async def _run(self) -> None:
        while True:
            # A candidate that has waited for leadership this long without an error has recovered from its last problem.
            recovery = asyncio.get_running_loop().call_later(limits.FLEET_LEASE_S, self._clear_problem)
            try:
                async with (
                    self._client.elect(self._election, self._host, limits.FLEET_LEASE_S) as election,
                    AsyncExitStack() as stack,
                ):
                    recovery.cancel()
                    self._clear_problem()
                    for cache in self._caches:
                        await stack.enter_async_context(cache)
                    self.is_leader = True
                    await self._lead(election)
            except (KvError, LocalError) as error:
                self.problem = _CANDIDATE_ID.sub("", str(error))
                if self._is_new_problem():
                    self._log_problem(self.problem)
            except Exception as error:
                self.problem = f"internal error in the {type(self).__name__.lower()}: {type(error).__name__}"
                if self._is_new_problem():
                    log.exception("internal error")
            finally:
                recovery.cancel()
                self.is_leader = False
            await asyncio.sleep(random.uniform(*self._retry_range_s))

    def _clear_problem(self) -> None:
        self.problem = ""

    def _is_new_problem(self) -> bool:
        """Whether the current problem should be logged, because it has not been logged recently. All recent messages
        are remembered, since the same problem can be worded differently in each attempt.
        """
        now = asyncio.get_running_loop().time()
        if now - self._last_failure_s >= _LOG_AGAIN_AFTER_S:
            self._logged_problems.clear()
        self._last_failure_s = now

        logged = self.problem in self._logged_problems
        self._logged_problems.add(self.problem)
        return not logged

    async def _wait_for_change(self, timeout_s: float) -> bool:
        """Wait up to `timeout_s` until one of the caches changes. Returns False on timeout."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._changed.wait()
        return self._changed.is_set()

    @abstractmethod
    async def _lead(self, election: AsyncElection) -> None:
        """Do the leader's work until leadership is lost."""

    @abstractmethod
    def _log_problem(self, problem: str) -> None:
        """Log why this agent cannot act as the leader."""
