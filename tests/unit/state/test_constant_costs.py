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
    machine = row.start()
    events = Counter()
    previous = sys.getprofile()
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
        pytest.param(
            "pending events",
            commands.consume(
                ONE, stream_actions.ReadOwn(b"g", word(0, 256), count=10, bytes_max=1_000, after=FIRST_ID)
            ),
            id="pending events",
        ),
        pytest.param("users", GROWTH["users"].add(1_000), id="users"),
    ],
)
def test_cost_is_the_same_in_a_larger_table(name, op):
    assert calls_to_apply(op, GROWTH[name], count=1_000) < 1.5 * calls_to_apply(op, GROWTH[name], count=20)
