"""Which data directory is accepted under a member's name after that member was replaced (rule M5)."""

from contextlib import closing

import pytest

from kvstore.model import commands
from kvstore.testing import SimCluster
from kvstore.testing.cluster import PORT, silence_logs
from kvstore.testing.disk import SimDisk

NAMES = ("n1", "n2", "n3", "n4", "n5")


@pytest.fixture
def cluster():
    """Five nodes, so that one can be replaced while another is down. Their settings list the peers."""
    silence_logs()
    with closing(SimCluster(NAMES, seed=1)) as cluster:
        cluster.start_all()
        cluster.run_for(3.0)
        assert all(cluster.node(name).membership.identity_position() > (0, 0) for name in cluster.names)
        yield cluster


def followers(cluster: SimCluster) -> list[str]:
    return [name for name in cluster.names if name != cluster.leader()]


def replace(cluster: SimCluster, name: str) -> None:
    leader = cluster.leader()
    cluster.wipe(name)
    cluster.run(cluster.call(leader, lambda node: node.membership.remove(name, timeout_s=2.0, force=True)))
    cluster.run(cluster.call(leader, lambda node: node.membership.add(name, f"{name}:{PORT}", timeout_s=2.0)))
    cluster.start(name)
    cluster.run_for(8.0)  # until the others know that the connection to its former host is dead
    assert name in cluster.node(leader).engine.configuration.voters


def assert_follows_replacement(cluster: SimCluster, absent: str) -> None:
    """Replace a member while `absent` is down, make that member the leader, and start `absent`."""
    replaced = next(name for name in followers(cluster) if name != absent)
    replace(cluster, replaced)
    cluster.run(cluster.call(cluster.leader(), lambda node: node.membership.transfer(replaced, timeout_s=2.0)))
    cluster.run_for(1.0)

    cluster.start(absent)
    cluster.run_for(8.0)
    assert cluster.node(absent).engine.leader == cluster.leader() == replaced
    assert cluster.converged()


def test_member_that_missed_a_replacement_follows_the_new_member(cluster):
    absent, *_ = followers(cluster)
    cluster.kill(absent)
    assert_follows_replacement(cluster, absent)


def test_former_leader_with_an_uncommitted_configuration_follows_the_new_member(cluster):
    absent = cluster.leader()
    committed = cluster.node(absent).engine.configuration.index

    cluster.partition([absent], followers(cluster))
    # These entries put the uncommitted configuration at a higher index than the replacement will have.
    for _ in range(20):
        cluster.request(absent, lambda node: node.write(commands.put(b"key", b"value"), timeout_s=5.0))
        cluster.run_for(0.005)
    cluster.request(absent, lambda node: node.membership.add("n6", f"n6:{PORT}", timeout_s=5.0))
    cluster.run_for(0.05)
    uncommitted = cluster.node(absent).engine.configuration.index

    cluster.kill(absent)
    cluster.run_for(5.0)
    cluster.network.heal_all()

    assert_follows_replacement(cluster, absent)
    assert committed < cluster.node(absent).engine.status().last_index < uncommitted


def test_former_directory_of_a_replaced_member_is_refused(cluster):
    replaced, *_ = followers(cluster)
    former = cluster.copy_disk(replaced)
    replace(cluster, replaced)

    cluster.kill(replaced)
    cluster.restore_disk(replaced, former)
    cluster.start(replaced)
    cluster.run_for(3.0)

    async def refusal(node):
        return node.engine.refusal(replaced)

    assert "another data directory" in cluster.run(cluster.call(cluster.leader(), refusal))
    assert cluster.node(replaced).engine.leader is None


def test_connections_to_a_replaced_member_are_closed(cluster):
    """A node that stayed connected to the former data directory would count its votes as those of the new member."""
    leader = cluster.leader()
    partitioned, replaced, *others = followers(cluster)
    cluster.partition([partitioned, replaced], [leader, *others, "new-host"])
    cluster.run_for(3.0)

    cluster.run(cluster.call(leader, lambda node: node.membership.remove(replaced, timeout_s=5.0, force=True)))
    cluster.run_for(2.0)
    cluster.run(cluster.call(leader, lambda node: node.membership.add(replaced, f"new-host:{PORT}", timeout_s=2.0)))
    cluster.wiped.add(replaced)  # so that the new directory joins
    cluster.start_on("new-host", replaced, SimDisk())
    cluster.run_for(8.0)

    cluster.network.heal_all()
    cluster.run_for(8.0)
    cluster.run(cluster.call(leader, lambda node: node.membership.transfer(partitioned, timeout_s=2.0)))
    cluster.run_for(1.0)

    engine = cluster.node(partitioned).engine
    assert engine.peer(replaced).identity == cluster.node("new-host").membership.identity
    assert engine.status().match[replaced] == engine.status().last_index
    assert cluster.node(replaced).engine.leader is None


def test_member_proves_its_identity_while_a_change_is_uncommitted(cluster):
    """A lagging node accepts a replacement only with this proof, and a pending change may need that node to commit."""
    leader = cluster.leader()
    node = cluster.node(leader)
    position = node.membership.identity_position()

    cluster.partition([leader], followers(cluster))
    cluster.request(leader, lambda node: node.membership.add("n6", f"n6:{PORT}", timeout_s=5.0))
    cluster.run_for(0.05)
    assert node.engine.configuration.index > node.engine.applied_index
    assert node.membership.identity_position() == position
