"""One activity of an application, timed around a fault. All times are seconds since the fault."""

import asyncio
import itertools
import random
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from kvstore.client import AsyncClient

PASSWORD: Final = "a password for tests"
ROOT: Final = {"user": "root", "password": PASSWORD}
APPLICATION: Final = {"user": "app", "password": PASSWORD}
END_S: Final = 28.0
"""How long the fault lasts: longer than the longest wait of a call plus its timeout."""
CHANGES_AT: Final = (-0.004, 0.3, 2.0, 6.0)

_PREFIX: Final = "app/"
_CALLS_AT: Final = (0.1, 0.6, 2.2, 7.0)


class Activity(NamedTuple):
    """`work` raises if the client lets it down. `options` are those of its client, which logs in as root if `admin`,
    and knows only the node that does not fail if `one_endpoint`.
    """

    work: Callable[[Trial], Awaitable[None]]
    options: dict[str, Any]
    admin: bool
    one_endpoint: bool


@dataclass
class Scenario:
    """What the trials at one cluster share."""

    now: Callable[[], float]
    other: AsyncClient  # another program, which prefers a node that does not fail
    begin_s: float  # when the clients make their first call
    timeout_s: float  # of the clients
    slack_s: float  # how late a call or a change may be
    ttl_s_min: float
    rng: random.Random
    healed: asyncio.Event = field(default_factory=asyncio.Event)


async def enable_auth(client: AsyncClient) -> None:
    """Creates the users. That of the applications is restricted to their keys."""
    await client.add_role("app")
    await client.grant_permission("app", ["read", "write", "delete", "watch", "lease"], prefix=_PREFIX)
    await client.add_user("app", PASSWORD)
    await client.grant_role("app", "app")
    await client.enable_auth(PASSWORD)


def expect(found: object, expected: object) -> None:
    """An assertion whose message has both values, for `Trial.problem`."""
    assert found == expected, f"{found!r} instead of {expected!r}"


class Trial:
    """`kv` is the client under test, and `key` the name and the prefix of what it may write."""

    def __init__(self, scenario: Scenario, name: str, kv: AsyncClient) -> None:
        self.scenario = scenario
        self.kv = kv
        self.other = scenario.other
        self.now = scenario.now
        self.key = _PREFIX + name
        self.problem: str | None = "it has not finished"
        self.slowest_call_s = 0.0

    async def run(self, activity: Activity) -> None:
        """Runs `activity`, sets `problem`, and closes the client."""
        try:
            await activity.work(self)
            self.problem = None
        except Exception as error:
            frames = traceback.extract_tb(error.__traceback__)
            line = [frame.lineno for frame in frames if frame.filename.endswith("activities.py")][-1]
            self.problem = f"{error!r} at {self.now():.2f} s, in line {line} of activities.py"
        await self.kv.close()

    def ttl(self, seconds: float = 10) -> float:
        """A time to live that a stall of the test itself cannot exceed."""
        return max(seconds, self.scenario.ttl_s_min)

    async def at(self, moment_s: float) -> None:
        """Sleeps until then."""
        await asyncio.sleep(moment_s - self.now())

    async def begin(self) -> None:
        """Sleeps until the first call is due."""
        await self.at(self.scenario.begin_s)

    async def turns(self) -> AsyncIterator[int]:
        """Counts from 1: once at the beginning, then without a pause into the fault, and a few times after it."""
        count = itertools.count(1)
        await self.begin()
        yield next(count)

        await self.at(-self.scenario.rng.uniform(0.001, 0.015))
        while self.now() < 0:
            yield next(count)

        for moment_s in _CALLS_AT:
            await self.at(moment_s)
            yield next(count)

    async def call[T](self, call: Awaitable[T], extra_s: float = 0.0) -> T:
        """The result of `call`, which must return or raise within the client's timeout plus `extra_s`."""
        started = self.now()
        try:
            async with asyncio.timeout(extra_s + self.scenario.timeout_s + self.scenario.slack_s):
                return await call
        finally:
            self.slowest_call_s = max(self.slowest_call_s, self.now() - started)

    async def changes(
        self, write: Callable[[str], Awaitable[object]], moments: Sequence[float] = CHANGES_AT
    ) -> list[str]:
        """Writes "0", "1" and so on at `moments`, and returns these values."""
        values = [str(number) for number in range(len(moments))]
        for value, moment_s in zip(values, moments, strict=True):
            await self.at(moment_s)
            await write(value)
        return values

    async def expect_at_end(self, found: Callable[[], object], expected: object) -> None:
        """`found()` must be as expected before the fault ends."""
        await self.at(END_S)
        deadline = self.now() + self.scenario.slack_s
        while found() != expected and self.now() < deadline:
            await self.at(self.now() + 0.1)
        expect(found(), expected)


async def while_running(endless: Coroutine[Any, Any, None], work: Coroutine[Any, Any, None]) -> None:
    """Runs `work`, during which `endless` must neither fail nor end."""
    endless_task = asyncio.create_task(endless)
    work_task = asyncio.create_task(work)
    try:
        await asyncio.wait([endless_task, work_task], return_when=asyncio.FIRST_COMPLETED)
        if endless_task.done():
            raise endless_task.exception() or AssertionError("the loop has ended")
        work_task.result()
    finally:
        endless_task.cancel()
        work_task.cancel()
