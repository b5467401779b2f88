"""A peer that announces a pause stays alive for the other side, but only until the pause is over."""

import asyncio

import pytest

from kvstore import limits
from kvstore.transport.messages import KEEPALIVE, PAUSES, ReadRound, ReadRoundReply, TimeoutNow
from tests.support.store.peers import Node, pair, started

INTERVAL_S = 0.002
MARKER = TimeoutNow(1)


async def assert_no_further_message(node):
    delivered = len(node.events.messages())
    await asyncio.sleep(10 * INTERVAL_S)
    assert len(node.events.messages()) == delivered


@pytest.mark.parametrize("keepalive", [ReadRound(7, KEEPALIVE), ReadRoundReply(7, KEEPALIVE)])
async def test_keepalives_are_delivered_until_the_pause_ends(keepalive):
    a, b = Node("a", keepalive=lambda _peer: keepalive), Node("b", features=PAUSES)
    async with started(a, b):
        await pair(a, b)
        async with a.transport.paused(INTERVAL_S):
            await b.events.until("message", "a", keepalive, times=5)
        a.transport.send("b", MARKER)
        await b.events.until("message", "a", MARKER)
        await assert_no_further_message(b)


async def test_a_pause_ends_with_its_connection():
    a, b = Node("a", keepalive=lambda _peer: ReadRound(7, KEEPALIVE)), Node("b", features=PAUSES)
    async with started(a, b):
        await pair(a, b)
        async with a.transport.paused(INTERVAL_S):
            await b.events.until("message", "a")
            await a.transport.close()
            await b.events.until("lost", "a")
            await assert_no_further_message(b)


async def test_a_pause_that_is_never_ended_expires(monkeypatch):
    monkeypatch.setattr(limits, "PEER_PAUSE_S_MAX", 3.5 * INTERVAL_S)
    a, b = Node("a", keepalive=lambda _peer: ReadRound(7, KEEPALIVE)), Node("b", features=PAUSES)
    async with started(a, b):
        await pair(a, b)
        async with a.transport.paused(INTERVAL_S):
            await b.events.until("message", "a", times=3)
            await assert_no_further_message(b)


async def test_a_peer_of_an_earlier_release_gets_no_announcement():
    a, b = Node("a", keepalive=lambda _peer: ReadRound(7, KEEPALIVE)), Node("b", features=PAUSES - 1)
    async with started(a, b):
        await pair(a, b)
        frames = a.transport.stats.frames_out
        async with a.transport.paused(INTERVAL_S):
            pass
        assert a.transport.stats.frames_out == frames
