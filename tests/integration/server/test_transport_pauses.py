"""A peer of release 0.11 that announces a pause counts as alive, but only until the pause is over."""

import asyncio

import pytest

from kvstore import limits
from kvstore.transport.messages import KEEPALIVE, Pause, ReadRound, ReadRoundReply, TimeoutNow
from tests.support.store.peers import Node, pair, started

INTERVAL_MS = 2
INTERVAL_S = INTERVAL_MS / 1000
MARKER = TimeoutNow(1)


async def assert_no_further_message(node):
    delivered = len(node.events.messages())
    await asyncio.sleep(10 * INTERVAL_S)
    assert len(node.events.messages()) == delivered


@pytest.mark.parametrize(
    "keepalive",
    [
        pytest.param(ReadRound(7, KEEPALIVE), id="of a leader"),
        pytest.param(ReadRoundReply(7, KEEPALIVE), id="of a follower"),
    ],
)
async def test_keepalives_are_delivered_until_the_pause_ends(keepalive):
    a = Node("a")
    b = Node("b")
    async with started(a, b):
        await pair(a, b)
        a.transport.send("b", Pause(term=7, is_leader=isinstance(keepalive, ReadRound), interval_ms=INTERVAL_MS))
        await b.events.until("message", "a", keepalive, times=5)

        a.transport.send("b", Pause(term=0, is_leader=False, interval_ms=0))  # ends the pause
        a.transport.send("b", MARKER)
        await b.events.until("message", "a", MARKER)
        await assert_no_further_message(b)


async def test_a_pause_ends_with_its_connection():
    a = Node("a")
    b = Node("b")
    async with started(a, b):
        await pair(a, b)
        a.transport.send("b", Pause(term=7, is_leader=True, interval_ms=INTERVAL_MS))
        await b.events.until("message", "a")

        await a.transport.close()
        await b.events.until("lost", "a")
        await assert_no_further_message(b)


async def test_a_pause_that_is_never_ended_expires(monkeypatch):
    monkeypatch.setattr(limits, "PEER_PAUSE_S_MAX", 3.5 * INTERVAL_S)
    a = Node("a")
    b = Node("b")
    async with started(a, b):
        await pair(a, b)
        a.transport.send("b", Pause(term=7, is_leader=True, interval_ms=INTERVAL_MS))
        await b.events.until("message", "a", times=3)
        await assert_no_further_message(b)
