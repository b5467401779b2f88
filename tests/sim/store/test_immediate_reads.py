"""Reads of a node's state that do not wait."""

from contextlib import closing

from tests.support.store.sim_levels import ONE, QUORUM, isolate, running, three_nodes, write, write_one


def test_pending_write_is_shown_at_one_but_not_at_quorum():
    with closing(three_nodes()) as cluster:
        name = cluster.leader()
        write(cluster, name, b"k", b"committed")
        isolate(cluster, name)
        write_one(cluster, name, b"k", b"pending")

        node = running(cluster, name)
        for level, expected in ((ONE, b"pending"), (QUORUM, b"committed")):
            assert node.record_now(b"k", level).value == expected
            assert node.read_now(b"k", level).record.value == expected
