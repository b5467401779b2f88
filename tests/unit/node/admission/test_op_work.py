"""Expensive operations get log entries of their own; cheap ones share one."""

import asyncio
from types import SimpleNamespace

import pytest

from kvstore import limits
from kvstore.model import commands, steps, stream_actions, transactions, txn_steps
from kvstore.model.primitives import ZERO_STAMP
from kvstore.model.streams import FIRST_ID, pack_fields
from kvstore.node.admission.proposals import Proposals
from tests.support.store.machines import apply, new_machine

MEMBERS = tuple(b"m%d" % number for number in range(100))


def batch_op(kind, name, *arguments, **fields):
    return commands.atomic_batch((), [kind((name,), *arguments, **fields)])


@pytest.fixture(scope="module")
def machine():
    machine = new_machine()
    apply(machine, *(commands.put(member, b"") for member in MEMBERS))
    apply(
        machine,
        *[commands.stream(b"stream", stream_actions.Add(b"", pack_fields([b"f", b"v"]), trim=None, must_exist=0))]
        * 100,
    )
    scored = tuple(part for member in MEMBERS for part in (member, 1.0))
    apply(
        machine,
        batch_op(steps.Push, b"list", left=0, elements=MEMBERS, only_if_present=0),
        batch_op(steps.Score, b"ranked", scored, flags=0),
    )
    group = stream_actions.CreateGroup(b"group", FIRST_ID, read=-1, create_stream=0)
    apply(machine, commands.put(b"large", bytes(500_000)), commands.stream(b"stream", group))
    return machine


@pytest.mark.parametrize(
    ("op", "entries"),
    [
        pytest.param(commands.put(b"k", b"v"), 1, id="put"),
        pytest.param(batch_op(steps.ListTrim, b"list", start=0, stop=98), 1, id="trim one item"),
        pytest.param(
            batch_op(steps.RemoveScores, b"ranked", low=5.0, low_open=0, high=6.0, high_open=0),
            1,
            id="remove no scores",
        ),
        pytest.param(commands.checkpoint(1, [(1, 1)]), 1, id="checkpoint of one"),
        pytest.param(commands.checkpoint(1, [(lease, 1) for lease in range(100)]), 3, id="checkpoint of many"),
        pytest.param(commands.expire(1, range(100)), 3, id="expire many leases"),
        pytest.param(batch_op(steps.SetAdd, b"set", MEMBERS), 3, id="add many members"),
        pytest.param(batch_op(steps.ListTrim, b"list", start=0, stop=0), 3, id="trim many items"),
        pytest.param(batch_op(steps.Pop, b"list", steps.LIST, left=1, count=100, hold_ms=0), 3, id="pop many items"),
        pytest.param(
            batch_op(steps.RemoveScores, b"ranked", low=0.0, low_open=0, high=6.0, high_open=0),
            3,
            id="remove all scores",
        ),
        pytest.param(
            commands.stream(b"stream", stream_actions.Trim(stream_actions.KeepNewest(length=0, limit=0))),
            3,
            id="trim a stream",
        ),
        pytest.param(batch_op(steps.Expire, b"m1", ttl_ms=1_000, condition=steps.ALWAYS), 1, id="expire a small value"),
        pytest.param(
            batch_op(steps.Expire, b"large", ttl_ms=1_000, condition=steps.ALWAYS), 3, id="expire a large value"
        ),
        pytest.param(
            commands.atomic_batch((), [steps.Rename((b"stream", b"other"), only_if_absent=0)]), 3, id="rename a stream"
        ),
        pytest.param(
            commands.consume(b"stream", stream_actions.ReadNew(b"group", b"c", count=1_000, bytes_max=1_000, no_ack=0)),
            3,
            id="read new events",
        ),
        pytest.param(
            commands.consume(
                b"stream", stream_actions.ReadOwn(b"group", b"c", count=1_000, bytes_max=1_000, after=FIRST_ID)
            ),
            1,
            id="read no own events",
        ),
        pytest.param(
            transactions.transaction((), [txn_steps.Range(b"m", b"n", limit=0, reverse=0)], ()),
            3,
            id="range without a limit",
        ),
        pytest.param(
            transactions.transaction((), [txn_steps.Range(b"m", b"n", limit=1, reverse=0)], ()), 1, id="range of one"
        ),
        pytest.param(commands.checked(commands.delete_range(b"m", b"n"), auth_revision=1), 3, id="delete a range"),
        pytest.param(
            transactions.transaction((), (), [txn_steps.DeleteRange(b"m", b"n")]),
            3,
            id="delete a range in a transaction",
        ),
    ],
)
async def test_operations_share_a_log_entry_only_if_they_are_cheap(machine, monkeypatch, op, entries):
    monkeypatch.setattr(limits, "ENTRY_OPS_MAX", 50)
    engine = SimpleNamespace(notify_proposals=lambda: None)
    loop = asyncio.get_running_loop()
    proposals = Proposals(
        loop, engine, next_stamp=lambda: ZERO_STAMP, wall_ms=lambda: 0, estimate_changes=machine.estimate_changes
    )

    for _ in range(3):
        proposals.add(op)
    assert len(proposals.take(full=False)) == entries
