"""When a member that was about to be removed serves level ONE again."""

import asyncio
from contextlib import closing
from unittest.mock import AsyncMock, Mock

from kvstore.errors import DeadlineExceeded
from kvstore.node.hinted.retirement import RETIREMENT_TIMEOUT_S, Retirement
from tests.support.virtual_time import on_virtual_time

A_MOMENT_S = 0.1


class Hints(list):
    """An empty hint log, whose flag is durable at once."""

    retired = False

    def retire(self, retired, on_durable=lambda: None):
        self.retired = retired
        on_durable()


class Member:
    """A follower that needs `catch_up_s` to catch up with its leader."""

    def __init__(self, catch_up_s=0.0):
        self.catch_up_s = catch_up_s
        self.loop = asyncio.get_running_loop()
        self.hints = Hints()
        self.engine = Mock(leader="n1", has_stored=Mock(return_value=True))
        self.engine.name = "n2"

        context = Mock(loop=self.loop, engine=self.engine, deadlines=AsyncMock())
        context.deadline_in = lambda seconds: self.loop.time() + seconds
        self.retirement = Retirement(context, AsyncMock(), self.hints, self._catch_up)

    async def _catch_up(self, deadline):
        await asyncio.sleep(min(self.catch_up_s, deadline - self.loop.time()))
        if self.loop.time() >= deadline:
            raise DeadlineExceeded("it has not caught up", read=True)

    async def retire(self):
        await self.retirement.retire("n2", self.loop.time() + 1)

    async def is_retired_after(self, seconds):
        await asyncio.sleep(seconds)
        return self.hints.retired

    def close(self):
        self.retirement.close()


@on_virtual_time
async def test_member_that_lags_resumes_once_it_has_caught_up():
    with closing(Member(catch_up_s=20.0)) as member:
        await member.retire()

        assert await member.is_retired_after(RETIREMENT_TIMEOUT_S + 20.0 - A_MOMENT_S)
        assert not await member.is_retired_after(2 * A_MOMENT_S)


@on_virtual_time
async def test_member_resumes_only_when_its_configuration_is_on_disk():
    with closing(Member()) as member:
        member.engine.has_stored.return_value = False
        await member.retire()
        assert await member.is_retired_after(2 * RETIREMENT_TIMEOUT_S)

        member.engine.has_stored.return_value = True
        assert not await member.is_retired_after(A_MOMENT_S)


@on_virtual_time
async def test_second_removal_during_the_catch_up_starts_the_timeout_again():
    with closing(Member(catch_up_s=2.0)) as member:
        await member.retire()
        await asyncio.sleep(RETIREMENT_TIMEOUT_S + 1.0)

        await member.retire()

        assert await member.is_retired_after(RETIREMENT_TIMEOUT_S)
        assert not await member.is_retired_after(2.0 + A_MOMENT_S)


@on_virtual_time
async def test_member_that_loses_its_leader_during_the_catch_up_waits_for_the_next():
    with closing(Member(catch_up_s=2.0)) as member:
        await member.retire()
        await asyncio.sleep(RETIREMENT_TIMEOUT_S + 1.0)

        member.engine.leader = None
        assert await member.is_retired_after(RETIREMENT_TIMEOUT_S)

        member.engine.leader = "n3"
        member.retirement.end_when_due()
        assert not await member.is_retired_after(2.0 + A_MOMENT_S)
