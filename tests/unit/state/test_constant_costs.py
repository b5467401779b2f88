"""Operations whose cost must not grow with the state. It is counted in calls of functions, not in time."""

import gc
import sys
from collections import Counter

import pytest

from kvstore.model import commands, stream_actions
from kvstore.model.streams import FIRST_ID
from tests.support.store.growth import GROWTH, ONE, run, word
from tests.support.store.machines import apply


def calls_to_apply(op, row, count):
    machine, events, previous = row.start(), Counter(), sys.getprofile()
    run(machine, map(row.add, range(count)))
    gc.disable()  # finalizers of other objects would count
    sys.setprofile(lambda _frame, event, _argument: events.update([event]))
    try:
        (result,) = apply(machine, op)
    finally:
        sys.setprofile(previous)
        gc.enable()
    assert result.version
    return events["call"] + events["c_call"]


@pytest.mark.parametrize(
    ("name", "op"),
    [
        ("pending events", commands.consume(ONE, stream_actions.ReadOwn(b"g", word(0, 256), 10, 1_000, FIRST_ID))),
        ("users", GROWTH["users"].add(1_000)),
    ],
)
def test_cost_is_the_same_in_a_larger_table(name, op):
    assert calls_to_apply(op, GROWTH[name], 1_000) < 1.5 * calls_to_apply(op, GROWTH[name], 20)
