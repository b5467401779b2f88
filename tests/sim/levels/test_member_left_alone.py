"""Level ONE at a member that is cut off, after each step of each history that a member can have.

It then serves puts, deletes, gets and lists together, or refuses them all as not a voter. If it serves, its reads miss
no write at ALL. A step is any change in what the member knows: its configuration, whether that is committed, its
leader, or that it is about to be removed.
"""

import asyncio
from contextlib import closing, suppress
from itertools import count, product

import pytest

from kvstore.errors import CannotConnect, ConnectionLost, DeadlineExceeded, KvError, MembershipRefused, NotAVoter
from kvstore.model import features
from kvstore.node.hinted import retirement
from kvstore.node.membership import members
from kvstore.testing.disk import LOST
from tests.support.long_cases import long_except
from tests.support.store.changing_cluster import ChangingCluster
from tests.support.store.sim_levels import ALL, ONE, isolate, leader_and_followers, run_until, value, write

RETIREMENT_S = 4.0
ROUND_TRIP_S = 0.02
KEY = b"written at all"


class StepReached(Exception):
    """Ends a history."""


class History(ChangingCluster):
    """Three founders, and a client that keeps writing at ALL.

    A history sets `must_serve` while the manual gives `subject` no reason to refuse level ONE.
    """

    def __init__(self, subject, folder):
        super().__init__(3)
        self.network.delay_s = (ROUND_TRIP_S / 2, ROUND_TRIP_S / 2)
        self.sync_s = dict.fromkeys(self.names, 0.005)
        self.periodic_checks = True
        self.subject = subject
        self.folder = folder
        self.must_serve = False
        self.acknowledged = 0
        self.is_writing = True
        self.counts_steps = True
        self.tasks.start(self._write_at_all())

    async def _write_at_all(self):
        for number in count(1):
            await asyncio.sleep(ROUND_TRIP_S)
            if self.is_writing and (leader := self.leader()):
                with suppress(KvError, CannotConnect, ConnectionLost):
                    await self.call(leader, lambda node, n=number: node.put(KEY, b"%d" % n, level=ALL, timeout_s=0.5))
                    self.acknowledged = number

    def _knowledge(self):
        node = self.node(self.subject)
        if node is None or not self.counts_steps:
            return None
        status = node.engine.status()
        index = node.engine.configuration.index
        return index, index <= status.commit_index, status.leader, node._hints.retired, self.must_serve

    def stop_at_step(self, steps_left, known=None):
        knowledge = self._knowledge()
        if knowledge not in (known, None):
            steps_left -= 1
        if steps_left == 0:
            self.error = StepReached()
        else:
            self.loop.call_later(0.002, self.stop_at_step, steps_left, knowledge)

    def found(self):
        self.counts_steps = False  # these steps are those of the history `founded`
        super().found()
        self.counts_steps = True

    def rest(self):
        """Let the cluster be idle, so that no later write stores the commit index by the way."""
        self.is_writing = False
        self.settle()
        self.run_for(0.2)
        self.must_serve = True
        self.run_for(0.01)

    def remove_subject(self):
        self.make_leader("n1")
        self.must_serve = False
        self.on_leader(lambda node: node.membership.remove(self.subject, timeout_s=3))
        self.members.remove(self.subject)

    def requests_at_one(self):
        """The result or the error of each kind of request at level ONE."""
        options = {"level": ONE, "timeout_s": 5.0}
        requests = {
            "get": lambda node: node.get(KEY, **options),
            "list": lambda node: node.range(KEY, KEY + b"\0", limit=1, **options),
            "put": lambda node: node.put(b"new", b"v", **options),
            "delete": lambda node: node.delete(b"old", **options),
        }
        calls = [self.call(self.subject, request) for request in requests.values()]
        self.wait_until(lambda: all(call.done() for call in calls), "a request has outlasted its timeout")
        return {kind: call.exception() or call.result() for kind, call in zip(requests, calls, strict=True)}

    def check_level_one(self):
        acknowledged = self.acknowledged
        results = self.requests_at_one()

        if any(isinstance(result, Exception) for result in results.values()):
            assert all(isinstance(result, NotAVoter) for result in results.values()), results
            assert not self.must_serve, results
        elif acknowledged:
            ((_, listed),) = results["list"].records
            assert min(int(results["get"].record.value), int(listed.value)) >= acknowledged


# -- the histories


def founded(cluster):
    cluster.start_all()
    while not (cluster.node("n3") and cluster.node("n3").engine.is_founder):
        cluster.run_for(0.002)
    cluster.must_serve = True
    cluster.rest()


def founded_late(cluster):
    cluster.settings = cluster.settings._replace(bootstrap_incomplete=True)
    cluster.start("n1")
    cluster.start("n2")
    cluster.wait_until(cluster.leader, "no leader is elected")
    cluster.start("n3")
    cluster.rest()


def restored(cluster):
    cluster.restore_founders(cluster.folder / "backup")
    cluster.start_all()
    cluster.rest()


def joined(cluster):
    cluster.found()
    cluster.join("n4")
    cluster.rest()


def joined_an_idle_cluster(cluster):
    cluster.found()
    cluster.is_writing = False
    cluster.join("n4")
    cluster.rest()


def caught_up_by_snapshot(cluster):
    cluster.found()
    cluster.compact_logs()
    cluster.join("n4")
    cluster.rest()


def replaced(cluster):
    cluster.found()
    cluster.replace("n3")
    cluster.rest()


def led(cluster):
    cluster.found()
    cluster.must_serve = True
    cluster.make_leader("n3")
    cluster.make_leader("n1")
    cluster.rest()


def upgraded(cluster):
    cluster.feature_levels_max = dict.fromkeys(cluster.members, features.LEVEL - 1)
    cluster.found()
    cluster.must_serve = True
    for name in cluster.members:
        cluster.run(cluster.stop(name))
        del cluster.feature_levels_max[name]
        cluster.start(name)
        cluster.settle()
    cluster.rest()


def removal_failed(cluster):
    cluster.found()
    cluster.make_leader("n1")

    async def refuse(*_arguments):
        raise MembershipRefused("another change is in progress")

    cluster.node("n1").membership._commit_change = refuse
    with pytest.raises(MembershipRefused):
        cluster.run(cluster.call("n1", lambda node: node.membership.remove("n3", timeout_s=3)))
    cluster.run_for(RETIREMENT_S + 1.0)
    cluster.rest()


def added_again_at_once(cluster):
    cluster.found()
    cluster.remove_subject()
    cluster.add("n3")
    cluster.run_for(RETIREMENT_S + 1.0)
    cluster.rest()


def added_again_later(cluster):
    cluster.found()
    cluster.remove_subject()
    cluster.run_for(RETIREMENT_S)
    cluster.add("n3")
    cluster.rest()


def added_again_after_a_restart(cluster):
    cluster.found()
    cluster.remove_subject()
    cluster.kill("n3")
    cluster.run_for(0.5)
    cluster.join("n3")
    cluster.run_for(RETIREMENT_S + 1.0)
    cluster.rest()


def added_again_by_snapshot(cluster):
    cluster.found()
    cluster.remove_subject()
    cluster.compact_logs()
    cluster.run_for(RETIREMENT_S)
    cluster.add("n3")
    cluster.rest()


SUBJECTS = {
    founded: "n3",
    founded_late: "n3",
    restored: "n3",
    joined: "n4",
    joined_an_idle_cluster: "n4",
    caught_up_by_snapshot: "n4",
    replaced: "n3",
    led: "n3",
    upgraded: "n3",
    removal_failed: "n3",
    added_again_at_once: "n3",
    added_again_later: "n3",
    added_again_after_a_restart: "n3",
    added_again_by_snapshot: "n3",
}
IN_CI = [
    (founded, "keeps running"),
    (founded, "loses power"),
    (joined_an_idle_cluster, "loses power"),
    (added_again_later, "keeps running"),
]


@pytest.mark.parametrize(("history", "fate"), long_except(product(SUBJECTS, ["keeps running", "loses power"]), IN_CI))
def test_member_that_is_cut_off_serves_all_requests_at_one_or_none(history, fate, monkeypatch, tmp_path):
    monkeypatch.setattr(retirement, "RETIREMENT_TIMEOUT_S", RETIREMENT_S)
    monkeypatch.setattr(members, "RETIREMENT_TIMEOUT_S", RETIREMENT_S)
    subject = SUBJECTS[history]

    has_ended_serving = False
    for step in count(1):
        with closing(History(subject, tmp_path)) as cluster:
            cluster.stop_at_step(step)
            try:
                history(cluster)
            except StepReached:
                cluster.error = None
            else:
                break

            cluster.partition([subject], [name for name in cluster.names if name != subject])
            if fate == "loses power":
                # Until it has stored a term, a founder that restarts looks like one that has lost its disk.
                stored_term, *_ = cluster.monitors[subject].durable()
                cluster.must_serve &= stored_term > 0
                cluster.power_off(subject, LOST)
                cluster.start(subject)
                cluster.run_for(0.1)

            cluster.check_level_one()  # it may still believe in its leader
            cluster.run_for(1.0)
            cluster.check_level_one()
            has_ended_serving = cluster.must_serve

    assert has_ended_serving


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_staleness_counts_from_the_last_contact(cluster, role):
    cluster.run_for(20.0)
    leader, follower, _ = leader_and_followers(cluster)
    alone = leader if role == "leader" else follower
    write(cluster, leader, b"k", b"v", ALL)

    isolate(cluster, alone)
    cluster.run_for(3.0)

    assert value(cluster, alone, b"k", ONE, max_staleness_s=3.5) == b"v"
    with pytest.raises(DeadlineExceeded, match="its staleness is"):
        value(cluster, alone, b"k", ONE, max_staleness_s=2.9)


def test_new_leader_is_no_staler_than_it_was_as_a_follower(cluster):
    leader, successor, _ = leader_and_followers(cluster)
    write(cluster, leader, b"k", b"v", ALL)

    cluster.call(leader, lambda node: node.transfer_leader(successor, timeout_s=1.0))
    run_until(cluster, lambda: cluster.leader() == successor)
    isolate(cluster, successor)

    assert value(cluster, successor, b"k", ONE, max_staleness_s=1.0) == b"v"
