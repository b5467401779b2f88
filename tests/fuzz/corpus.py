"""Messages recorded between real nodes. The cluster runs in virtual time, so they are the same each time.

They cover writes at every level, batches, elections, a snapshot sent to a learner, and a handover.
"""

from contextlib import suppress
from functools import cache
from typing import Any
from unittest import mock

import msgspec

from kvstore.errors import KvError, LocalError
from kvstore.model.primitives import Level
from kvstore.testing import SimCluster
from kvstore.transport import framing
from kvstore.transport.messages import Message
from tests.support.store.sim_levels import ALL, NODES, ONE, QUORUM, batch_of, others, put_item, three_nodes

PER_TYPE_MAX = 200


@cache
def recorded_messages() -> tuple[Message, ...]:
    """Return at most PER_TYPE_MAX messages of each type."""
    kept: dict[type, list[Message]] = {}
    encode = framing.encode_message

    def recording_encode(message: Message) -> bytes:
        of_type = kept.setdefault(type(message), [])
        if len(of_type) < PER_TYPE_MAX:
            of_type.append(framing.decode_message(msgspec.msgpack.encode(message)))  # typed operations become arrays
        return encode(message)

    with mock.patch.object(framing, "encode_message", recording_encode):
        cluster = three_nodes()
        try:
            _run_scenario(cluster)
        finally:
            cluster.close()
    return tuple(message for of_type in kept.values() for message in of_type)


def _run_scenario(cluster: SimCluster) -> None:
    leader = cluster.leader()
    assert leader is not None
    for number in range(40):
        value = b"%d" % number + b"v" * (number * 97 % 5000)
        level = (QUORUM, ALL, ONE)[number // 3 % 3]
        _call(cluster, NODES[number % 3], _put(b"recorded/%d" % (number % 7), value, level))

    ops = [put_item(b"b%d" % number, b"v" * 200) for number in range(50)]
    _call(cluster, others(leader)[0], lambda node: batch_of(node, ops, timeout_s=2.0))
    _call(cluster, others(leader)[1], lambda node: node.get(b"b1", level=QUORUM, timeout_s=2.0))

    # A follower that is behind the compacted log receives a snapshot; then the leadership moves.
    lagging = others(leader)[1]
    cluster.kill(lagging)
    for number in range(60):
        _call(cluster, leader, _put(b"recorded/%d" % number, b"v" * 500, QUORUM))
    cluster.start(lagging)
    cluster.run_for(3.0)
    _call(cluster, leader, lambda node: node.hand_over(2.0))
    cluster.run_for(2.0)


def _put(key: bytes, value: bytes, level: Level) -> Any:
    return lambda node: node.put(key, value, level=level, timeout_s=2.0)


def _call(cluster: SimCluster, name: str, request: Any) -> None:
    with suppress(KvError, LocalError):
        cluster.run(cluster.call(name, request))
