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


def batch_op(kind, name, *arguments):
    return commands.atomic_batch((), [kind((name,), *arguments)])


@pytest.fixture(scope="module")
def machine():
    machine = new_machine()
    apply(machine, *(commands.put(member, b"") for member in MEMBERS))
    apply(machine, *[commands.stream(b"stream", stream_actions.Add(b"", pack_fields([b"f", b"v"]), None, 0))] * 100)
    scored = tuple(part for member in MEMBERS for part in (member, 1.0))
    apply(machine, batch_op(steps.Push, b"list", 0, MEMBERS, 0), batch_op(steps.Score, b"ranked", scored, 0))
    group = stream_actions.CreateGroup(b"group", FIRST_ID, -1, 0)
    apply(machine, commands.put(b"large", bytes(500_000)), commands.stream(b"stream", group))
    return machine


@pytest.mark.parametrize(
    ("op", "entries"),
    [
        (commands.put(b"k", b"v"), 1),
        (batch_op(steps.ListTrim, b"list", 0, 98), 1),
        (batch_op(steps.RemoveScores, b"ranked", 5.0, 0, 6.0, 0), 1),
        (commands.checkpoint(1, [(1, 1)]), 1),
        (commands.checkpoint(1, [(lease, 1) for lease in range(100)]), 3),
        (commands.expire(1, range(100)), 3),
        (batch_op(steps.SetAdd, b"set", MEMBERS), 3),
        (batch_op(steps.ListTrim, b"list", 0, 0), 3),
        (batch_op(steps.Pop, b"list", steps.LIST, 1, 100, 0), 3),
        (batch_op(steps.RemoveScores, b"ranked", 0.0, 0, 6.0, 0), 3),
        (commands.stream(b"stream", stream_actions.Trim(stream_actions.KeepNewest(0, 0))), 3),
        (batch_op(steps.Expire, b"m1", 1_000, steps.ALWAYS), 1),
        (batch_op(steps.Expire, b"large", 1_000, steps.ALWAYS), 3),
        (commands.atomic_batch((), [steps.Rename((b"stream", b"other"), 0)]), 3),
        (commands.consume(b"stream", stream_actions.ReadNew(b"group", b"c", 1_000, 1_000, 0)), 3),
        (commands.consume(b"stream", stream_actions.ReadOwn(b"group", b"c", 1_000, 1_000, FIRST_ID)), 1),
        (transactions.transaction((), [txn_steps.Range(b"m", b"n", 0, 0)], ()), 3),
        (transactions.transaction((), [txn_steps.Range(b"m", b"n", 1, 0)], ()), 1),
        (commands.checked(commands.delete_range(b"m", b"n"), 1), 3),
        (transactions.transaction((), (), [txn_steps.DeleteRange(b"m", b"n")]), 3),
    ],
)
async def test_operations_share_a_log_entry_only_if_they_are_cheap(machine, monkeypatch, op, entries):
    monkeypatch.setattr(limits, "ENTRY_OPS_MAX", 50)
    engine, loop = SimpleNamespace(notify_proposals=lambda: None), asyncio.get_running_loop()
    proposals = Proposals(loop, engine, lambda: ZERO_STAMP, lambda: 0, estimate_changes=machine.estimate_changes)
    for _ in range(3):
        proposals.add(op)
    assert len(proposals.take(full=False)) == entries
