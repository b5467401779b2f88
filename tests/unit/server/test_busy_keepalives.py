"""A node keeps sending keepalives during a long iteration of its event loop."""

import signal
from types import SimpleNamespace

import pytest

from kvstore import limits
from kvstore.runtime.keepalives import BusyKeepalives, is_interruptible

HEARTBEAT_S = 1 / 16


def fake_call_stack(*modules):
    """Build a fake call stack through `modules`, outermost first, and return its innermost frame."""
    frame = None
    for module in modules:
        frame = SimpleNamespace(f_globals={"__name__": module}, f_back=frame)
    return frame


APPLYING_FRAME = fake_call_stack(
    "kvstore.server", "kvstore.raft.node", "kvstore.state.collection_types", "sortedcontainers.sortedlist"
)


class FakeNode:
    """A fake node that counts its keepalives. The test drives its clock and its event loop."""

    def __init__(self):
        self.now_s, self.sent = 0.0, 0
        self.keepalives = BusyKeepalives(self, lambda: self.now_s, HEARTBEAT_S, self.send)

    def call_soon_threadsafe(self, callback):
        self.turn = callback

    def send(self):
        self.sent += 1

    def work(self, seconds, frame=APPLYING_FRAME):
        for _ in range(int(seconds * 64)):
            self.now_s += 1 / 64
            self.keepalives.on_signal(signal.SIGVTALRM, frame)


@pytest.fixture
def node():
    return FakeNode()


def test_short_loop_iterations_send_no_keepalive(node):
    for _ in range(100):
        node.work(HEARTBEAT_S / 2)
        node.turn()
    assert node.sent == 0


def test_long_loop_iteration_sends_two_keepalives_per_heartbeat_interval(node):
    node.work(40 * HEARTBEAT_S)
    assert node.sent == 79


def test_endless_loop_iteration_eventually_stops_sending_keepalives(node):
    node.work(limits.BUSY_TURN_S_MAX + 1)
    sent = node.sent
    node.work(10)
    assert node.sent == sent


def test_no_keepalive_is_sent_in_the_middle_of_another_message(node):
    node.work(
        1,
        fake_call_stack("kvstore.redis.connections.connection", "kvstore.transport.peers", "kvstore.tls.stream", "ssl"),
    )
    assert node.sent == 0
    node.work(1 / 64)
    assert node.sent == 1


@pytest.mark.parametrize("modules", [(), ("asyncio.runners",), ("kvstore.server", "uvloop")])
def test_the_event_loop_itself_is_not_interrupted(modules):
    assert not is_interruptible(fake_call_stack(*modules))
