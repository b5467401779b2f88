"""Short helpers for directed tests of the consistency levels on a simulated cluster."""

from collections.abc import Callable
from typing import Any

from kvstore.model import commands
from kvstore.model.commands import IdempotencyToken
from kvstore.model.primitives import Level
from kvstore.model.results import ReadAnswer, Receipt, WriteAnswer
from kvstore.node.node import Node
from kvstore.service import Service
from kvstore.service.batch import BatchItem, BatchResult, execute_batch
from kvstore.testing import SimCluster
from kvstore.testing.cluster import silence_logs
from kvstore.testing.disk import SimDisk

NODES = ("n1", "n2", "n3")
ONE = Level.ONE
QUORUM = Level.QUORUM
ALL = Level.ALL


def three_nodes(seed: int = 1) -> SimCluster:
    """Start a three-node cluster, and run it until it has had time to elect a leader."""
    silence_logs()
    cluster = SimCluster(NODES, seed=seed)
    cluster.start_all()
    cluster.run_for(2.0)
    return cluster


def run_until(cluster: SimCluster, condition: Callable[[], bool]) -> None:
    """Run in steps shorter than any message's delay, until `condition` holds."""
    deadline = cluster.time.now + 10.0
    while not condition():
        assert cluster.time.now < deadline, "the condition did not hold within 10 s"
        cluster.run_for(0.0002)


def others(*names: str) -> tuple[str, ...]:
    """All nodes but these."""
    return tuple(name for name in NODES if name not in names)


def leader_and_followers(cluster: SimCluster) -> tuple[str, str, str]:
    """The leader, and the other two."""
    leader = cluster.leader()
    assert leader is not None
    near, far = others(leader)
    return leader, near, far


def running(cluster: SimCluster, name: str) -> Node:
    """The node `name`, which must be running."""
    node = cluster.node(name)
    assert node is not None
    return node


def isolate(cluster: SimCluster, name: str) -> None:
    """Drop all messages to and from `name`."""
    cluster.partition([name], others(name))


def heal(cluster: SimCluster, seconds: float = 3.0) -> None:
    """Heal all partitions, and run the cluster for `seconds`."""
    cluster.network.heal_all()
    cluster.run_for(seconds)


def start_write(
    cluster: SimCluster,
    name: str,
    key: bytes,
    value: bytes | None,
    level: Level = QUORUM,
    *,
    idempotency_token: IdempotencyToken | None = None,
    condition: int | None = None,
    timeout_s: float = 2.0,
) -> Any:
    """Start a put, or a delete if `value` is None."""
    if value is None:
        return cluster.call(
            name,
            lambda node: node.delete(
                key, level=level, condition=condition, idempotency_token=idempotency_token, timeout_s=timeout_s
            ),
        )
    return cluster.call(
        name,
        lambda node: node.put(
            key, value, level=level, condition=condition, idempotency_token=idempotency_token, timeout_s=timeout_s
        ),
    )


def write(
    cluster: SimCluster, name: str, key: bytes, value: bytes | None, level: Level = QUORUM, **options: Any
) -> Any:
    """Run a put, or a delete if `value` is None, and return its result."""
    answer: WriteAnswer = cluster.run(start_write(cluster, name, key, value, level, **options))
    return answer


def write_one(
    cluster: SimCluster, name: str, key: bytes, value: bytes | None, idempotency_token: bytes | None = None
) -> str:
    """Write at level ONE, and return the receipt id."""
    answer = write(cluster, name, key, value, ONE, idempotency_token=idempotency_token)
    assert (answer.outcome, answer.acked, answer.revision) == ("pending", 1, None)
    receipt: str = answer.receipt
    return receipt


async def batch_of(node: Node, items: list[BatchItem], *, timeout_s: float) -> list[BatchResult]:
    """Execute a batch, and return its results."""
    return await execute_batch(Service("http", node, None).anonymous, items, timeout_s=timeout_s)


def put_item(key: bytes, value: bytes, level: Level = QUORUM, **options: Any) -> BatchItem:
    """A put in a batch."""
    return BatchItem(key, level, commands.put(key, value, **options))


async def new_lease(node: Node, ttl_ms: int, *, timeout_s: float) -> int:
    """Grant a lease, and return its id."""
    return (await node.write(commands.grant(ttl_ms), timeout_s=timeout_s)).result.revision


def read(cluster: SimCluster, name: str, key: bytes, level: Level = QUORUM, **options: Any) -> ReadAnswer:
    """Run a get at the node `name`, and return its result."""
    options.setdefault("timeout_s", 2.0)
    answer: ReadAnswer = cluster.run(cluster.call(name, lambda node: node.get(key, level=level, **options)))
    return answer


def value(cluster: SimCluster, name: str, key: bytes, level: Level = QUORUM, **options: Any) -> bytes | None:
    """The value of `key` as read at the node `name`, or None if it is absent."""
    record = read(cluster, name, key, level, **options).record
    return None if record is None else record.value


def values(cluster: SimCluster, key: bytes, level: Level = ONE) -> list[bytes | None]:
    """The value of `key` as read at each node."""
    return [value(cluster, name, key, level) for name in NODES]


def receipt(cluster: SimCluster, name: str, text: str) -> Receipt:
    """The receipt that `name` reports for a write at level ONE."""
    found: Receipt = cluster.run(cluster.call(name, lambda node: node.receipt(text, timeout_s=2.0)))
    return found


def states(cluster: SimCluster, text: str) -> list[str]:
    """The state of the receipt according to every node."""
    return [receipt(cluster, name, text).state for name in NODES]


def alarms(cluster: SimCluster, name: str) -> set[tuple[str, str]]:
    """(code, node) of every alarm that `name` shows."""
    view = cluster.run(cluster.call(name, Node.cluster))
    return {(alarm["code"], alarm["node"]) for alarm in view.alarms}


def replace_disk(cluster: SimCluster, name: str, disk: SimDisk) -> None:
    """Restart `name` on another disk.

    The invariant checks forget what the node had acknowledged and voted for before.
    """
    cluster.kill(name)
    cluster.disks[name] = disk
    cluster.monitors.pop(name, None)
    cluster.invariants.record_disk_loss(name)
    cluster.start(name)
