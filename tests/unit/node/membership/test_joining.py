"""A joining node keeps fetching the members. An exception would stop it."""

import asyncio
import errno
import random
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from kvstore.config import load
from kvstore.errors import NoLeader
from kvstore.node.membership import joining


@pytest.mark.parametrize(
    "error",
    [NoLeader("no leader"), FileNotFoundError("join.token"), OSError(errno.EMFILE, "Too many open files")],
    ids=["no leader", "no token file", "too many open files"],
)
def test_failed_fetch_is_retried(error, monkeypatch):
    monkeypatch.setattr(joining, "POLL_EVERY_S", 0)
    engine = Mock(configuration=Mock(index=0))
    fetch = AsyncMock(side_effect=[error, Mock(joins=None)])
    asyncio.run(joining.poll_members(engine, "n1", fetch))
    assert fetch.await_count == 2


async def test_joining_node_tries_its_endpoints_in_random_order():
    """Otherwise an outdated first endpoint would hide the leader for ever."""
    endpoints = ["http://kv1:8480", "http://kv2:8480", "http://kv3:8480"]
    config = load({"name": "n4", "join": ",".join(endpoints)})
    rng = random.Random(1)
    fetch_cluster = AsyncMock(return_value=MagicMock())

    for _ in range(30):
        await joining.fetch_bootstrap(config, fetch_cluster, rng)

    orders = [call.args[0] for call in fetch_cluster.call_args_list]
    assert {order[0] for order in orders} == set(endpoints)
    assert all(sorted(order) == endpoints for order in orders)
