"""Healthy simulated disks and links take time, and a socket delivers its backlog in one read."""

import asyncio
import random
from contextlib import closing

import pytest

from kvjepsen.simulator.environment.hardware import Hardware
from kvjepsen.simulator.planning.generator import make_schedule
from kvstore.model.primitives import Level
from kvstore.testing import SimCluster
from kvstore.testing.loop import SimLoop, VirtualTime
from kvstore.testing.network import SimNetwork


def test_most_plans_have_uneven_hardware_over_the_whole_range():
    drawn = [hardware for seed in range(100) if (hardware := make_schedule(seed, operations=1).hardware)]
    syncs = sorted(ms for each in drawn for ms in each.sync_ms.values())
    round_trips = sorted(ms for each in drawn for ms in each.round_trip_ms.values())

    assert len(drawn) > 75
    assert 0.1 <= syncs[0] < 0.2 < 8 < syncs[-1] <= 10
    assert 0.2 <= round_trips[0] < 0.4 < 30 < round_trips[-1] <= 40
    assert sum(len(set(each.sync_ms.values())) > 1 for each in drawn) > 30


@pytest.mark.parametrize(("sync_ms", "round_trip_ms"), [(10, 0), (0, 10)])
def test_write_waits_for_a_sync_and_a_round_trip_with_jitter(sync_ms, round_trip_ms):
    with closing(SimCluster(("n1", "n2"))) as cluster:
        Hardware({"n1": sync_ms, "n2": sync_ms}, {("n1", "n2"): round_trip_ms}, jitter=0.5).install(cluster)
        cluster.start_all()
        cluster.run_for(2.0)

        took_ms = []
        for _ in range(20):
            cluster.run_for(0.03)
            began_s = cluster.time.now
            cluster.run(
                cluster.call(cluster.leader(), lambda node: node.put(b"k", b"v", level=Level.QUORUM, timeout_s=1))
            )
            took_ms.append((cluster.time.now - began_s) * 1_000)

    assert 5 < min(took_ms) < 10 < max(took_ms) < 30


def test_blocked_process_reads_its_backlog_at_once():
    time = VirtualTime()
    network = SimNetwork(time, random.Random(1))
    sender = SimLoop(time, name="a")
    receiver = SimLoop(time, name="b")
    reads = []

    class Reader(asyncio.Protocol):
        def data_received(self, data):
            reads.append(data)
            receiver.block(0.1)

    async def send():
        stream, _ = await sender.create_connection(asyncio.Protocol, "b", 1)
        for piece in (b"1", b"2", b"3", b"4"):
            stream.write(piece)
            await asyncio.sleep(0.01)
        await asyncio.sleep(1.0)

    network.up("a", sender)
    network.up("b", receiver)
    network.listen(receiver, Reader, "b", 1)
    sender.run_until_complete(send())

    assert reads == [b"1", b"234"]


def test_nodes_with_periodic_checks_measure_their_round_trips():
    with closing(SimCluster(("n1", "n2"))) as cluster:
        cluster.periodic_checks = True
        cluster.network.delay_s = (0.01, 0.01)
        cluster.start_all()
        cluster.run_for(3.5)
        assert cluster.node("n1").peer_poll.round_trips_s() == {"n2": pytest.approx(0.02, abs=0.002)}
