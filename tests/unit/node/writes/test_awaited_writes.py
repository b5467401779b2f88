"""How the result of a write becomes a client's answer or error."""

from unittest.mock import AsyncMock, Mock

import pytest

from kvstore.errors import BadRequest, KvError, NotFound, StorageFull
from kvstore.model import commands, results
from kvstore.model.primitives import Level
from kvstore.model.results import OpResult, WriteAnswer
from kvstore.node.store import Acks, Written
from kvstore.node.writes.awaited_writes import submit_future, transact, write_answer, write_through_log

DELETE = commands.delete(b"k")
DONE = OpResult(results.APPLIED, revision=7, version=0)
ABSENT = OpResult(results.NOT_FOUND, revision=7, version=0)
ACKS = Acks(10, required=2, acked=3, leader="n2")


async def write(op, result, level=Level.QUORUM):
    def submit(pending, ops, _level, _deadline):
        pending.count = len(ops)
        pending.on_result(["of an earlier write", result, "of a later write"], 1, ACKS)

    return await write_through_log(Mock(submit=submit), op, level, timeout_s=1.0)


async def test_write_returns_its_own_result_or_raises_its_error():
    assert await write(DELETE, DONE) == Written(DONE, required=2, acked=3)
    with pytest.raises(StorageFull):
        await write(DELETE, StorageFull("full"))


async def test_write_through_the_log_cannot_have_level_one():
    with pytest.raises(BadRequest, match="use quorum"):
        await write(DELETE, DONE, Level.ONE)


async def test_absent_key_is_an_error_only_for_a_delete():
    assert (await write(commands.revoke(1), ABSENT)).result == ABSENT


@pytest.mark.parametrize(
    ("op", "result", "message", "fields"),
    [
        pytest.param(DELETE, ABSENT, "absent", {}, id="absent"),
        pytest.param(
            DELETE,
            OpResult(results.PRECONDITION_FAILED, revision=7, version=1),
            "mod_revision is 7",
            {"revision": 7},
            id="other revision",
        ),
        pytest.param(
            DELETE,
            OpResult(results.PRECONDITION_FAILED, revision=0, version=0),
            "absent",
            {"revision": 0},
            id="condition on an absent key",
        ),
        pytest.param(
            commands.Compact(8),
            OpResult(results.COMPACTED, revision=7, version=0),
            "not been reached",
            {},
            id="future revision",
        ),
        pytest.param(
            commands.Compact(7),
            OpResult(results.COMPACTED, revision=7, version=0),
            "already compacted",
            {},
            id="already compacted",
        ),
        pytest.param(
            commands.Compact(8),
            OpResult(results.FULL, revision=0, version=0),
            "too many",
            {"retry_after_s": 5.0},
            id="full",
        ),
        pytest.param(
            DELETE,
            OpResult(results.STREAM_FULL, revision=0, version=0, detail=results.STREAM_BOUNDS.encode()),
            "its oldest event",
            {},
            id="stream full",
        ),
    ],
)
async def test_refusal_has_its_reason_level_and_leader(op, result, message, fields):
    with pytest.raises(KvError, match=message) as raised:
        await write(op, result)

    assert (raised.value.level, raised.value.leader) == (Level.QUORUM, "n2")
    assert {name: getattr(raised.value, name) for name in fields} == fields


def test_answer_claims_the_copies_that_its_write_has():
    assert write_answer(DELETE, Level.ONE, "id", ACKS) == WriteAnswer(
        b"k", revision=None, version=None, level=Level.ONE, required=1, acked=1, outcome="pending", receipt="id"
    )
    assert write_answer(DELETE, Level.QUORUM, DONE, ACKS) == WriteAnswer(
        b"k", revision=7, version=0, level=Level.QUORUM, required=2, acked=3, outcome="committed", receipt=None
    )


@pytest.mark.parametrize(
    ("result", "error"), [(ABSENT, NotFound), (StorageFull("full"), StorageFull)], ids=["absent", "storage full"]
)
def test_answer_to_a_failed_write_is_its_error(result, error):
    assert isinstance(write_answer(DELETE, Level.QUORUM, result, ACKS), error)


async def test_cancelled_write_counts_as_abandoned():
    writer = Mock()
    future = submit_future(writer, [DELETE], Level.QUORUM, deadline=1.0)
    pending = writer.submit.call_args.args[0]
    assert not pending.is_abandoned()

    future.cancel()
    assert pending.is_abandoned()


async def test_transaction_is_written_with_its_level_and_timeout():
    store = Mock(write=AsyncMock(side_effect=StorageFull("full")))
    txn = commands.Txn((), (), ())
    with pytest.raises(StorageFull):
        await transact(store, txn, level=Level.ALL, timeout_s=3.0)

    store.write.assert_awaited_once_with(txn, level=Level.ALL, timeout_s=3.0)
