"""On the simulated network, a lost packet delays all that follows it, and no byte is lost."""

import asyncio
import random

import pytest

from kvstore.testing.loop import SimLoop, VirtualTime
from kvstore.testing.network import SimNetwork


class Link(asyncio.Protocol):
    """Hosts a and b, without delay. `reads` has the time and data of each read at b, and `error` its last error."""

    def __init__(self):
        time = VirtualTime()
        self.network = SimNetwork(time, random.Random(1))
        self.network.delay_s = (0.0, 0.0)
        self.sender = SimLoop(time, name="a")
        self.reads = []
        self.error = None

        receiver = SimLoop(time, name="b")
        self.network.up("a", self.sender)
        self.network.up("b", receiver)
        self.network.listen(receiver, lambda: self, "b", 1)

    def data_received(self, data):
        self.reads.append((round(self.network.time.now, 3), data))

    def connection_lost(self, error):
        self.error = error

    def connect(self):
        self.stream, _ = self.sender.run_until_complete(self.sender.create_connection(asyncio.Protocol, "b", 1))

    def lose_all(self, host, seconds):
        self.network.loss_chance[host] = 1.0
        self.sender.call_later(seconds, self.network.loss_chance.clear)

    def send(self, data, *, then_wait_s):
        self.stream.write(data)
        self.sender.run_until_complete(asyncio.sleep(then_wait_s))


@pytest.mark.parametrize("host", ["a", "b"])
@pytest.mark.parametrize(("loss_s", "arrival_s"), [(0.01, 0.2), (0.3, 0.6), (0.7, 1.4)])
def test_later_data_waits_for_the_retransmission(host, loss_s, arrival_s):
    link = Link()
    link.connect()
    link.lose_all(host, loss_s)
    link.send(b"1", then_wait_s=0.1)
    link.send(b"2", then_wait_s=1.9)
    assert link.reads == [(arrival_s, b"12")]

    link.lose_all(host, 0.01)
    link.send(b"3", then_wait_s=1.0)
    assert link.reads[1:] == [(2.2, b"3")]  # the backoff has ended


def test_share_of_late_packets_is_the_chance_of_loss():
    link = Link()
    link.connect()
    link.network.loss_chance = {"b": 0.1, "bystander": 1.0}
    for _ in range(300):
        link.send(b"x", then_wait_s=4.0)

    assert len(link.reads) == 300
    assert 15 < sum(at_s % 4 > 0 for at_s, _ in link.reads) < 45


def test_connection_that_delivers_nothing_times_out():
    link = Link()
    link.connect()
    link.lose_all("b", 7.0)
    link.send(b"1", then_wait_s=20.0)
    assert isinstance(link.error, TimeoutError)
    assert not link.reads


def test_lost_syn_delays_a_connection_by_a_second():
    link = Link()
    link.lose_all("b", 0.01)
    link.connect()
    assert link.network.time.now == pytest.approx(1.0)
