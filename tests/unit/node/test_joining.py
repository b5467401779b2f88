"""A joining node keeps fetching the members. An exception would stop it."""

import asyncio
import errno
from unittest.mock import AsyncMock, Mock

import pytest

from kvstore.errors import NoLeader
from kvstore.node.membership import joining


@pytest.mark.parametrize(
    "error", [NoLeader("no leader"), FileNotFoundError("join.token"), OSError(errno.EMFILE, "Too many open files")]
)
def test_failed_fetch_is_retried(error, monkeypatch):
    monkeypatch.setattr(joining, "POLL_EVERY_S", 0)
    engine = Mock(configuration=Mock(index=0))
    fetch = AsyncMock(side_effect=[error, Mock(joins=None)])
    asyncio.run(joining.poll_members(engine, "n1", fetch))
    assert fetch.await_count == 2
