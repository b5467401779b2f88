"""Every short life cycle of a member, interrupted at each step of its catching up (rules M5 to M7).

A cluster is founded or restored, grows, and goes through one of `HISTORIES`. Then members arrive in one of the ways in
`ARRIVALS`, and catch up one entry at a time. Whenever the last of them has stored another term or other voters, the
simulation is forked for each of `INTERRUPTIONS`. No invariant may break, and all members must end up serving.
"""

import gc
import multiprocessing
from contextlib import closing
from functools import partial
from itertools import product

import pytest

from kvstore import limits
from tests.support.store.changing_cluster import NAMES, SETTLE_S_MAX, ChangingCluster

# The forked process only computes, and needs no lock that another thread could hold.
pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")


def shrink_and_grow(cluster):
    cluster.make_leader("n1")
    for name in ("n2", "n3"):
        cluster.remove(name)
        cluster.lose_disk(name)
    cluster.write()
    cluster.join("n2", "n3")


def change_minority(change, cluster):
    for name in ("n2", "n3") if len(cluster.members) == 5 else ("n3",):
        change(cluster, name)
        cluster.settle()
    cluster.make_leader("n3")


def add_leader(cluster):
    cluster.join("n6")
    cluster.settle()
    cluster.make_leader("n6")


HISTORIES = {
    "unchanged": lambda cluster: None,
    "shrunk": shrink_and_grow,
    "leader_replaced": partial(change_minority, ChangingCluster.replace),
    "leader_replaced_elsewhere": partial(change_minority, partial(ChangingCluster.replace, elsewhere=True)),
    "leader_moved": partial(change_minority, ChangingCluster.move),
    "leader_added": add_leader,
}


def return_while_two_fail(cluster, name):
    cluster.start(name)
    cluster.kill("n1")
    cluster.kill("n4")


def remove_and_keep_running(cluster, name):
    cluster.remove(name)
    cluster.wait_until(lambda: cluster.member(name).fence.removed, "the removed node is not fenced")


replace_as_founders = partial(ChangingCluster.replace, as_founders=True)

# The members, how they leave before the history if they do, and how they arrive after it.
ARRIVALS = {
    "joins": (["n7"], None, ChangingCluster.join),
    "replaced": (["n1"], None, ChangingCluster.replace),
    "replaced_as_founder": (["n1"], None, replace_as_founders),
    "two_replaced": (["n1", "n2"], None, ChangingCluster.replace),
    "two_replaced_as_founders": (["n1", "n2"], None, replace_as_founders),
    "added_again": (["n5"], remove_and_keep_running, ChangingCluster.join),
    "returns": (["n5"], ChangingCluster.kill, ChangingCluster.start),
    "returns_while_two_fail": (["n5"], ChangingCluster.kill, return_while_two_fail),
}


def cut_links(cluster, names):
    others = [name for name in cluster.members if name not in names]
    cluster.partition([cluster.hosts[name] for name in names], [cluster.hosts[name] for name in others])
    cluster.run_for(1.0)
    cluster.network.heal_all()


def restart(cluster, names):
    for name in names:
        cluster.kill(cluster.hosts[name])
    cluster.run_for(0.1)
    for name in names:
        cluster.start(cluster.hosts[name])
    if len(names) > 1:
        cut_links(cluster, names)  # so that they reach each other before the leader reaches them


def restart_leader(cluster, _names):
    if (leader := cluster.leader()) is not None:
        cluster.run(cluster.stop(leader))
        cluster.start(leader)


INTERRUPTIONS = (restart, cut_links, restart_leader)


def new_directory_sequences():
    for origin, founders in (("founded", 1), ("founded", 2), ("founded", 3), ("restored", 1), ("restored", 3)):
        for arrival, history in product(ARRIVALS, HISTORIES):
            names, leave, arrive = ARRIVALS[arrival]
            size = 2 * len(names) + 1
            if leave or (history != "unchanged" and (founders, size) != (3, 3)):
                continue
            if arrive is replace_as_founders and (origin == "restored" or founders <= len(names)):
                continue  # their settings describe another cluster, or no founder is left

            yield origin, founders, size, history, arrival, "log"
            yield origin, founders, size, history, arrival, "early_snapshot"
            if origin == "founded" and history != "unchanged":
                yield origin, founders, size, history, arrival, "late_snapshot"


def old_directory_sequences():
    for arrival, history in product(("added_again", "returns", "returns_while_two_fail"), HISTORIES):
        if history != "shrunk":
            yield "founded", 5, 5, history, arrival, "log"
            yield "founded", 5, 5, history, arrival, "late_snapshot"


IN_EVERY_RUN = {
    ("founded", 5, 5, "leader_replaced_elsewhere", "returns_while_two_fail", "late_snapshot"),
}
SEQUENCES = [
    pytest.param(*sequence, marks=() if sequence in IN_EVERY_RUN else pytest.mark.long)
    for sequence in (*new_directory_sequences(), *old_directory_sequences())
]


def stored_state(cluster, name):
    """The term, the voters and its own entry, as the member `name` would find them after a restart."""
    if (node := cluster.member(name)) is None:
        return None
    journal = cluster.monitors[cluster.hosts[name]].journal
    members = node.engine.configuration_at(journal.durable_index).members
    return journal.durable_term, [member for member in members if member.voter or member.name == name]


def catch_up_steps(cluster, name):
    """Run until the cluster has settled, and yield each new `stored_state` of `name`."""
    state = None
    deadline_s = cluster.time.now + SETTLE_S_MAX

    def must_pause():
        return cluster.error is not None or cluster.time.now > pause_at_s or stored_state(cluster, name) != state

    while cluster.error is None and cluster.time.now < deadline_s and not cluster.is_settled():
        pause_at_s = cluster.time.now + 0.05
        cluster.time.run(must_pause, deadline_s + 1.0)
        if stored_state(cluster, name) != state:
            state = stored_state(cluster, name)
            yield state


def survives(cluster, interrupt, names):
    """Try an interruption in a forked process, which prints the traceback if it fails."""

    def run():
        gc.disable()  # a collection would copy all memory of the parent
        interrupt(cluster, names)
        cluster.assert_serves()

    process = multiprocessing.get_context("fork").Process(target=run)
    process.start()
    process.join()
    return process.exitcode == 0


@pytest.mark.parametrize(("origin", "founders", "size", "history", "arrival", "source"), SEQUENCES)
def test_interrupted_member_catches_up_safely(origin, founders, size, history, arrival, source, tmp_path, monkeypatch):
    names, leave, arrive = ARRIVALS[arrival]
    with closing(ChangingCluster(founders)) as cluster:
        if origin == "restored":
            cluster.restore_founders(tmp_path / "backup")
        cluster.found()
        if source == "early_snapshot":
            cluster.compact_logs()
        cluster.join(*NAMES[founders:size])
        cluster.settle()

        if leave:
            cluster.make_leader("n1")
            leave(cluster, *names)
        HISTORIES[history](cluster)
        cluster.assert_serves()
        if source == "late_snapshot":
            cluster.compact_logs()

        for limit in ("APPEND_ENTRIES_MAX", "IN_FLIGHT_MESSAGES_MAX", "SNAPSHOT_CHUNKS_AHEAD_MAX"):
            monkeypatch.setattr(limits, limit, 1)
        monkeypatch.setattr(limits, "SNAPSHOT_CHUNK_BYTES", 50)
        arrive(cluster, *names)

        steps = 0
        for state in catch_up_steps(cluster, names[-1]):
            steps += 1
            for interrupt in INTERRUPTIONS:
                assert survives(cluster, interrupt, names), f"{interrupt.__name__} at {state}"
        assert steps > 0
        cluster.assert_serves()
