"""A write at level ALL that changed nothing returns at once, since there is nothing to replicate."""

from collections.abc import Callable
from typing import Any

import pytest

from kvstore.errors import KvError, NotFound, PreconditionFailed
from kvstore.model import transactions, txn_steps
from kvstore.model.primitives import Level
from kvstore.node.node import Node
from kvstore.node.writes import awaited_writes
from kvstore.testing import SimCluster
from tests.support.store.sim_levels import leader_and_followers


@pytest.mark.parametrize(
    ("write", "refused"),
    [
        (lambda node: node.put(b"k", b"w", level=Level.ALL, condition=99, timeout_s=5.0), PreconditionFailed),
        (lambda node: node.delete(b"absent", level=Level.ALL, timeout_s=5.0), NotFound),
    ],
    ids=["failed condition", "absent key"],
)
def test_refused_level_all_write_waits_for_no_voter(write: Callable[[Node], Any], refused: type[KvError]) -> None:
    cluster = SimCluster(["n1", "n2", "n3"], seed=1)
    cluster.start_all()
    cluster.run(cluster.call("n1", lambda node: node.put(b"k", b"v", level=Level.ALL, timeout_s=5.0)))

    leader = cluster.leader()
    assert leader is not None
    node = cluster.node(leader)
    assert node is not None
    waited: list[int] = []
    node.engine.when_all_have = lambda index, _done: waited.append(index)  # type: ignore[method-assign]

    with pytest.raises(refused):
        cluster.run(cluster.call(leader, write))
    assert waited == []
    cluster.close()


@pytest.mark.parametrize("build", [transactions.transaction, transactions.large_transaction])
def test_failed_transaction_is_not_called_committed_when_a_voter_is_slow(cluster, build) -> None:
    leader, follower, _ = leader_and_followers(cluster)
    cluster.slow_disk(follower, 20.0, delay_s=5.0)
    never = txn_steps.Comparison(transactions.TARGET_VERSION, b"absent", transactions.EQUAL, 7)
    op = build([never], [txn_steps.Put(b"k", b"v", 0)], [])

    sent = cluster.call(leader, lambda node: awaited_writes.transact(node, op, level=Level.ALL, timeout_s=2.0))

    assert not cluster.run(sent).succeeded
