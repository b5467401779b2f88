"""A node that is stopped hands off its writes at level ONE first, for a bounded time."""

from unittest import mock

import pytest

from kvstore.node import node
from kvstore.runtime.member import HINTED_HANDOFF_S_MAX
from tests.support.store.sim_levels import ALL, NODES, heal, isolate, leader_and_followers, value, write_one

KEYS = [b"a", b"b", b"c"]


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_writes_of_a_stopped_node_are_visible_while_it_is_down(cluster, role):
    leader, follower, other = leader_and_followers(cluster)
    holder = leader if role == "leader" else follower
    cluster.network.extra_s |= {(source, target): 0.03 for source in NODES for target in NODES}
    for key in KEYS:
        write_one(cluster, holder, key, b"v")

    cluster.run(cluster.stop(holder))
    assert [value(cluster, other, key) for key in KEYS] == [b"v"] * 3


def test_cut_off_node_stops_in_time_and_logs_what_remains(cluster):
    leader, holder, _ = leader_and_followers(cluster)
    isolate(cluster, holder)
    for key in KEYS:
        write_one(cluster, holder, key, b"v")

    with mock.patch.object(node, "log") as log:
        cluster.run(cluster.stop(holder), timeout_s=HINTED_HANDOFF_S_MAX + 1)
    log.warning.assert_called_once_with("writes_left_pending", pending=3, advice=mock.ANY)

    cluster.start(holder)
    heal(cluster)
    assert [value(cluster, leader, key, ALL) for key in KEYS] == [b"v"] * 3
