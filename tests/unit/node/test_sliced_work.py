"""Expensive queries leave turns of the event loop to other work."""

import asyncio
import math
from functools import partial

import pytest

from kvstore import limits
from kvstore.errors import DeadlineExceeded
from kvstore.model import commands, stream_actions
from kvstore.model.primitives import ZERO_STAMP
from kvstore.model.streams import pack_fields
from kvstore.node import queries
from kvstore.node.datatypes import keys
from kvstore.state.views.dumps import Cursor
from kvstore.state.views.inventory import Position
from tests.support.store.machines import apply, new_machine

COUNT = 20
VALUE_BYTES = 32 << 10
FIRST = Position(b"")


@pytest.fixture
def machine():
    """COUNT strings, streams and leases."""
    machine = new_machine()
    event = stream_actions.Add(b"", pack_fields([b"f", b"v"]), trim=None, must_exist=0)
    for number in range(COUNT):
        put = commands.put(b"k%d" % number, bytes(VALUE_BYTES))
        apply(machine, put, commands.stream(b"s%d" % number, event), commands.grant(ttl_ms=5_000))
    return machine


def execute(query, machine, deadline=math.inf):
    return queries.execute(query, lambda: queries.State(machine, None, "n1", ZERO_STAMP, 0), deadline)


@pytest.mark.parametrize(
    "new_query",
    [
        partial(keys.listing, b"", None, FIRST, COUNT),
        partial(keys.dump, b"", None, Cursor(FIRST), COUNT, {}),
        partial(keys.usage, b"", None, FIRST, 1, 1),
        partial(queries.key_range, b"", None, limit=COUNT),
        partial(queries.key_names, b"", None, limit=COUNT, after=None, revision=None),
        partial(queries.leases),
        partial(queries.streams, b""),
        partial(queries.stream, b"s0", lambda stream: [stream] * COUNT),
    ],
    ids=lambda new_query: new_query.func.__name__,
)
async def test_other_work_runs_between_two_expensive_queries(machine, monkeypatch, new_query):
    monkeypatch.setattr(limits, "TURN_ITEMS_MAX", COUNT)
    other_work = asyncio.Event()
    asyncio.get_running_loop().call_soon(other_work.set)

    await execute(new_query(), machine)
    assert not other_work.is_set()

    await execute(new_query(), machine)
    assert other_work.is_set()


async def test_read_of_an_old_revision_is_prepared_in_slices_until_its_deadline(machine, monkeypatch):
    monkeypatch.setattr(limits, "SLICE_ITEMS_MAX", 2)
    query = queries.key_range(b"", None, limit=COUNT, revision=machine.get(b"k0").mod_revision)
    with pytest.raises(DeadlineExceeded) as raised:
        await execute(query, machine, deadline=0)
    assert raised.value.retry_safe
    assert len((await execute(query, machine)).records) == 1
