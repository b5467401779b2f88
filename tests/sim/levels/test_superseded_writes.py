"""A node counts and logs those of its writes at level ONE that were superseded."""

from contextlib import closing
from unittest import mock

import pytest

from kvstore.model import commands
from kvstore.node.hinted import superseded
from tests.support.store.sim_levels import NODES, QUORUM, heal, isolate, leader_and_followers, three_nodes, write_one


@pytest.fixture
def cluster():
    with closing(three_nodes()) as cluster:
        yield cluster


@pytest.fixture
def log_line():
    with mock.patch.object(superseded, "log") as log, mock.patch.object(superseded, "_LOG_EVERY_S", 8.0):
        yield log.info


def write_while_away(cluster, site, *keys):
    isolate(cluster, site)
    for key in keys:
        write_one(cluster, site, key, b"v")


def empty_the_inbox_and_heal(cluster, leader):
    cluster.run_for(0.6)  # more than the clocks differ
    op = commands.delete_range(b"inbox/", b"inbox0")
    cluster.run(cluster.call(leader, lambda node: node.write(op, level=QUORUM, timeout_s=2.0)))
    heal(cluster, seconds=1.5)


def logged_counts(log_line):
    return [call.kwargs["count"] for call in log_line.call_args_list]


def test_writes_are_counted_once_by_their_own_node_even_if_it_has_restarted(cluster):
    leader, site, _ = leader_and_followers(cluster)
    write_while_away(cluster, site, b"inbox/1", b"kept", b"inbox/2")
    cluster.kill(site)
    cluster.start(site)
    cluster.run_for(0.5)
    write_while_away(cluster, site, b"inbox/3", b"inbox/4", b"kept")
    empty_the_inbox_and_heal(cluster, leader)

    totals = {name: cluster.node(name).hints_superseded_total for name in NODES}
    assert totals == dict.fromkeys(NODES, 0) | {site: 4}


@pytest.mark.parametrize("stops", [False, pytest.param(True, marks=pytest.mark.long)])
def test_log_has_one_line_per_interval_and_misses_no_write(cluster, log_line, stops):
    leader, site, _ = leader_and_followers(cluster)
    for _ in range(3):
        write_while_away(cluster, site, b"inbox/1")
        empty_the_inbox_and_heal(cluster, leader)
    assert logged_counts(log_line) == [1]

    if stops:
        cluster.stop(site)
    cluster.run_for(4.0)
    assert logged_counts(log_line) == [1, 2]
