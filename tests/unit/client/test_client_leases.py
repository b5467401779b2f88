"""When a client sends keepalives, and when it treats its lease as lost. The tests run on virtual time."""

import asyncio
import math
from unittest.mock import AsyncMock

import pytest

from kvstore.client.leases import CLIENT_KEEPALIVE_GATHER_S, AsyncLease, KeepAliveBatch
from kvstore.client.results import KeptAlive
from kvstore.client.retry import Pacing
from kvstore.errors import NoQuorum
from kvstore.testing.loop import SimLoop, VirtualTime

TTL_S = 30.0
REPLY_S = 4.0


class SlowCluster:
    """Replies after REPLY_S, and falls silent after `renewals` keepalives. `sent_at` has the time of each request."""

    def __init__(self, renewals=math.inf, grant_s=REPLY_S):
        self.time = VirtualTime()
        self.loop = SimLoop(self.time, name="client")
        self.sent_at = []
        self._renewals = renewals
        self._grant_s = grant_s

    def lease(self):
        return AsyncLease(self, TTL_S, timeout_s=60.0, pacing=Pacing(now=self.loop.time))

    def run(self, coroutine):
        task = self.loop.create_task(coroutine)
        self.time.run(task.done, self.time.now + 1_000)
        return task.result()

    async def grant(self, ttl, *, timeout_s):
        self.sent_at.append(self.loop.time())
        await asyncio.sleep(self._grant_s)
        return 1

    async def keep_alive(self, lease_ids, *, timeout_s):
        self.sent_at.append(self.loop.time())
        self._renewals -= 1
        await asyncio.sleep(REPLY_S if self._renewals >= 0 else 3_600)
        return KeptAlive(dict.fromkeys(lease_ids, TTL_S), gone=[])

    async def revoke(self, lease_id, *, timeout_s):
        return 0


@pytest.mark.parametrize("renewals", [0, 1, 3])
def test_lease_counts_from_the_sending_of_the_last_successful_request(renewals):
    """The leader may have started to count at once. Counting from the reply would let a lock have two holders."""
    cluster = SlowCluster(renewals)
    lease = cluster.lease()

    cluster.run(lease.begin())
    assert cluster.run(lease.wait_lost())
    assert cluster.loop.time() == pytest.approx(cluster.sent_at[renewals] + TTL_S, abs=0.01)
    cluster.run(lease.end())


@pytest.mark.parametrize("grant_s", [TTL_S - 1, TTL_S + 1])
def test_lease_whose_grant_was_slow_is_renewed_before_it_is_used(grant_s):
    cluster = SlowCluster(grant_s=grant_s)
    lease = cluster.lease()

    cluster.run(lease.begin())
    assert lease.remaining_s == pytest.approx(TTL_S - REPLY_S, abs=0.01)
    assert not cluster.run(lease.wait_lost(2 * TTL_S))
    cluster.run(lease.end())


@pytest.mark.parametrize("result", [KeptAlive(leases={}, gone=[1]), NoQuorum("no majority")], ids=["gone", "failed"])
def test_lease_whose_grant_was_slow_is_lost_unless_it_is_renewed(result):
    cluster = SlowCluster(grant_s=55)
    cluster.keep_alive = AsyncMock(side_effect=[result])
    lease = cluster.lease()

    cluster.run(lease.begin())
    assert lease.lost
    cluster.keep_alive.assert_awaited_once_with([1], timeout_s=pytest.approx(5, abs=0.01))
    cluster.run(lease.end())


def test_keepalive_is_sent_after_each_third_of_the_time_to_live():
    cluster = SlowCluster()
    lease = cluster.lease()

    cluster.run(lease.begin())
    assert not cluster.run(lease.wait_lost(41))
    assert cluster.sent_at == pytest.approx([0, 10, 20, 30, 40], abs=0.01)
    assert lease.remaining_s == pytest.approx(25, abs=0.01)
    cluster.run(lease.end())


def test_loss_that_no_timer_has_noticed_yet_outlasts_the_end():
    cluster = SlowCluster()
    suspended_s = 0.0
    lease = AsyncLease(cluster, TTL_S, timeout_s=60.0, pacing=Pacing(now=lambda: cluster.loop.time() + suspended_s))
    cluster.run(lease.begin())

    suspended_s = TTL_S
    cluster.run(lease.end())

    assert lease.lost


def test_keepalives_that_are_due_at_nearly_the_same_time_share_a_request():
    cluster = SlowCluster()

    async def renew_two():
        batch = KeepAliveBatch(cluster)
        first = asyncio.create_task(batch.is_gone(1, timeout_s=60.0))
        await asyncio.sleep(CLIENT_KEEPALIVE_GATHER_S / 2)
        assert (batch.open, cluster.sent_at) == (True, [])

        assert [await batch.is_gone(2, timeout_s=60.0), await first] == [False, False]
        assert (batch.open, len(cluster.sent_at)) == (False, 1)

    cluster.run(renew_two())


@pytest.mark.parametrize(("cancelled", "requests"), [(1, 1), (2, 0)])
def test_shared_keepalive_is_dropped_only_if_all_of_its_callers_have_left(cancelled, requests):
    cluster = SlowCluster()

    async def renew_two():
        batch = KeepAliveBatch(cluster)
        callers = [asyncio.create_task(batch.is_gone(lease_id, timeout_s=60.0)) for lease_id in (1, 2)]
        await asyncio.sleep(0)

        for caller in callers[:cancelled]:
            caller.cancel()
        await asyncio.sleep(2 * REPLY_S)
        assert not batch.open

    cluster.run(renew_two())
    assert len(cluster.sent_at) == requests
