"""A restarted node authorizes nothing by users and roles that are older than those it had before."""

import pytest

from kvstore import limits
from kvstore.auth import Authenticator
from kvstore.errors import NodeOutdated, Unauthenticated, Unavailable
from kvstore.model import auth, commands
from kvstore.raft.context import RaftSettings
from kvstore.testing.disk import LOST
from tests.support.long_cases import long_except
from tests.support.store.sim_levels import heal, isolate, leader_and_followers, run_until, write
from tests.support.store.sim_workers import cluster_with_workers

ENABLE = (auth.AUTH_ENABLE, bytes(limits.SIGNING_KEY_BYTES), b"record")
ADD_USER = (auth.USER_ADD, "app", b"")
REMOVE_USER = (auth.USER_DELETE, "app")
CERTIFICATE = {"subject": [[("commonName", "app")]]}


class Verdicts:
    """Stands in for a protocol, and records how each process would treat the user `app` after each change of auth."""

    def __init__(self):
        self.of_process = []

    def start(self, process, store):
        authenticator = Authenticator(store, clock=process.clock)
        verdicts = []

        def record():
            verdict = verdict_of(authenticator)
            if not verdicts or verdicts[-1] != verdict:
                verdicts.append(verdict)

        record()
        store.on_auth_changed(record)
        self.of_process.append(verdicts)
        return ""

    def on_exit(self, process, *, power_lost):
        pass


def verdict_of(authenticator):
    if not authenticator.enabled:
        return "anonymous"
    try:
        authenticator.caller(None, CERTIFICATE)
    except Unauthenticated, NodeOutdated:  # a node that is alone makes its refusal retryable
        return "refused"
    except Unavailable:
        return "unavailable"
    return "admitted"


@pytest.fixture
def cluster():
    yield from cluster_with_workers(settings=RaftSettings())


def start_change(cluster, action):
    def change(node):
        op = commands.checked(commands.auth(*action), node.auth.revision if node.auth.enabled else 0)
        return node.write(op, timeout_s=1.0)

    return cluster.call(cluster.leader(), change)


def change_auth(cluster, *actions):
    for action in actions:
        cluster.run(start_change(cluster, action))
    cluster.run_for(0.5)


def restart_alone(cluster, name):
    """Returns the verdicts of the new main process and of its worker."""
    cluster.power_off(name, LOST)
    isolate(cluster, name)
    cluster.redis = Verdicts()
    cluster.start(name)
    cluster.run_for(2.0)
    return cluster.redis.of_process


@pytest.mark.parametrize("role", long_except([0, 1], [1]), ids=["leader", "follower"])
@pytest.mark.parametrize(
    ("actions", "verdict"),
    [
        ([ENABLE], "refused"),
        ([ADD_USER, ENABLE], "admitted"),
        ([ADD_USER, ENABLE, REMOVE_USER], "refused"),
        ([ENABLE, (auth.AUTH_DISABLE,)], "anonymous"),
    ],
    ids=["unknown user", "added user", "removed user", "auth disabled again"],
)
def test_node_admits_no_client_until_it_has_replayed_the_last_change(cluster, role, actions, verdict):
    change_auth(cluster, *actions)
    main, worker = restart_alone(cluster, leader_and_followers(cluster)[role])
    assert main == ["unavailable", verdict]
    assert worker in (main, [verdict])


def test_log_without_a_change_of_auth_delays_no_client(cluster):
    # The value has the bytes of a change of auth, but is only data.
    write(cluster, "n1", b"key", commands.encode([commands.auth(*ENABLE)], cluster.node("n1").stamp()))
    assert restart_alone(cluster, "n1") == [["anonymous"], ["anonymous"]]


def test_change_that_was_applied_just_before_the_crash_is_not_forgotten(cluster):
    change_auth(cluster, ADD_USER, ENABLE)
    _, follower, _ = leader_and_followers(cluster)

    start_change(cluster, REMOVE_USER)
    run_until(cluster, lambda: "app" not in cluster.node(follower).auth.users)
    main, worker = restart_alone(cluster, follower)

    assert main == worker == ["unavailable"]
    heal(cluster)
    assert main == worker == ["unavailable", "refused"]


def test_change_that_is_never_committed_delays_clients_only_until_there_is_a_leader(cluster):
    change_auth(cluster, ADD_USER, ENABLE)
    leader = cluster.leader()
    isolate(cluster, leader)
    removal = start_change(cluster, REMOVE_USER)
    cluster.run_for(2.0)
    assert removal.exception()

    main, worker = restart_alone(cluster, leader)
    heal(cluster)

    assert main == worker == ["unavailable", "admitted"]
