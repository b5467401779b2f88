"""After a stall, an HTTP/2 connection runs no request that its client has cancelled meanwhile."""

import asyncio
import weakref

import pytest

from kvstore import limits
from kvstore.net.http2 import frames as f
from kvstore.net.http2.server import Http2Server
from kvstore.net.stalls import StallGuard
from kvstore.testing.loop import SimLoop, VirtualTime
from kvstore.util.memory_budget import MemoryBudget
from tests.support.fakes.http2_client import FrameClient, data

BODY = b"put"


class Node:
    """A server on a loop that can stall, with one client. `executed` has the ids of the streams that it has run."""

    def __init__(self):
        self.has_peers = True
        self.executed = []
        clock = VirtualTime()
        self.loop = SimLoop(clock)
        self._outside = SimLoop(clock)
        self.loop.run_until_complete(self._start())

    async def _start(self):
        stalls = StallGuard(lambda: self.has_peers)
        stalls.start()
        budget = MemoryBudget(self.loop.time)
        self.client = FrameClient(Http2Server(self._serve, self.loop, budget, begin=self._begin, stalls=stalls))

    def _begin(self, stream):
        self.executed.append(stream.id)
        return True

    async def _serve(self, stream):
        await stream.read(len(BODY))
        self.executed.append(stream.id)

    def run_for(self, seconds):
        self._outside.run_until_complete(asyncio.sleep(seconds))

    def send(self, *frames, stall_s=0):
        """The frames wait through a stall of `stall_s`. As on a real loop, they are read before any timer runs."""
        self.loop.pause()
        self.loop.call_soon(self.client.send, *frames)
        self.run_for(stall_s)
        self.loop.resume()
        self.run_for(0.01)

    def request(self, stream):
        return self.client.headers(stream) + data(stream, BODY, ends=True)

    def acknowledgments(self):
        """For the pings since the last call."""
        pings = [frame for frame in self.client.received_frames() if frame.kind == f.PING]
        assert not any(ping.flags or ping.stream for ping in pings)
        return [f.frame(f.PING, f.ACK, 0, ping.payload) for ping in pings]

    def answer_pings(self):
        while acknowledgments := self.acknowledgments():
            self.send(*acknowledgments)


@pytest.fixture
def node(monkeypatch):
    monkeypatch.setattr("kvstore.net.stalls.is_disconnected", lambda _transport: False)
    node = Node()
    yield node
    node.loop.kill()


def cancel(stream):
    return f.rst_stream(stream, f.CANCEL)


def test_only_requests_that_were_not_cancelled_run(node):
    streams = range(1, limits.HTTP2_FRAMES_AT_ONCE_MAX + 10, 2)
    node.send(*map(node.request, streams), *map(cancel, streams[1:-1]), stall_s=2)
    node.answer_pings()
    assert node.executed == [streams[0], streams[-1]]


def test_cancellation_may_arrive_late_and_behind_an_acknowledgment(node):
    node.send(node.request(1), node.request(3), stall_s=2)
    node.run_for(10)
    node.send(*node.acknowledgments())
    node.send(cancel(1))
    node.answer_pings()
    assert node.executed == [3]


def test_request_that_began_before_the_stall_is_held_too(node):
    node.send(node.client.headers(1), node.client.headers(3))
    node.send(data(1, BODY, ends=True), data(3, BODY, ends=True), stall_s=2)
    node.send(*node.acknowledgments())
    node.send(cancel(1), *node.acknowledgments())
    assert node.executed == [3]


def test_acknowledgment_that_waited_through_another_stall_does_not_count(node):
    node.send(node.request(1), node.request(3), stall_s=2)
    node.send(*node.acknowledgments())
    node.send(*node.acknowledgments(), stall_s=2)
    node.send(cancel(1))
    node.answer_pings()
    assert node.executed == [3]


def test_requests_are_held_once_for_each_stall(node):
    for stream in (1, 5):
        node.send(node.request(stream), stall_s=2)
        assert stream not in node.executed

        node.answer_pings()
        node.send(node.request(stream + 2))
        assert node.executed[-2:] == [stream, stream + 2]


@pytest.mark.parametrize(("has_peers", "stall_s"), [(False, 2), (True, 0.5)])
def test_nothing_is_held_in_a_cluster_of_one_or_after_a_short_pause(node, has_peers, stall_s):
    node.has_peers = has_peers
    node.send(node.request(1), stall_s=stall_s)
    assert node.executed == [1]


def test_held_request_counts_against_the_limits_until_it_is_cancelled(node):
    connection = node.client.connection
    node.send(node.request(1), stall_s=2)
    assert (len(connection.running), connection.account.size) == (1, len(BODY))

    streams_in_memory = weakref.WeakSet(connection.running)
    node.send(cancel(1))
    assert (len(streams_in_memory), connection.account.size) == (0, 0)


def test_client_that_answers_no_ping_is_disconnected_although_it_sends(node):
    node.send(node.request(1), stall_s=2)
    node.run_for(limits.HTTP2_PING_ANSWER_S_MAX - 1)
    node.send(node.request(3))
    assert not node.client.transport.closed

    node.run_for(10)
    assert node.client.transport.closed == "aborted"
    assert not node.executed
    assert not node.client.connection.running
