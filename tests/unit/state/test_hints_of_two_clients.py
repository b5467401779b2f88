"""Two clients write one key, and repeat some writes at level ONE. The copies reach the log in every possible order.

The first copy of a write to arrive takes effect, unless a later write has arrived before it. A write counts as made at
the time of its earliest copy so far.
"""

from itertools import permutations, product
from typing import NamedTuple

import pytest

from kvstore.model import commands
from kvstore.model.commands import Origin
from kvstore.model.features import HINT_STAMPS, LEVEL
from kvstore.model.primitives import Stamp
from tests.support.long_cases import long_after
from tests.support.store.machines import apply, apply_hints, hint_delete, hint_put, load_unverified, new_machine

KEY = b"k"
AT_QUORUM = {
    "put at quorum": commands.put(KEY, b"b2"),
    "delete at quorum": commands.delete(KEY),
    "range delete": commands.delete_range(b"", None),
}
# The writes in the order of their stamps. Client A makes a1 and a2, and B b1 and b2. A second mention is a late copy.
TIMELINES = ["a1 b1 b2 a1", "a1 a2 b2 a1", "a1 b2 a2 a1", "b1 a1 b2 a1", "a1 b2 a2 b2 a1", "a1 b1 b2 a1 b1"]
KINDS_OF_A1 = ["put", "delete"]
KINDS_OF_B2 = ["put", "delete", "unnamed put", *AT_QUORUM]


class Copy(NamedTuple):
    ms: int
    write: str
    kind: str

    @property
    def value(self):
        return None if "delete" in self.kind else self.write.encode()


def logs(timeline):
    writes = timeline.split()
    kinds_of_b2 = KINDS_OF_B2 if writes.count("b2") == 1 else KINDS_OF_A1
    for a1, b2 in product(KINDS_OF_A1, kinds_of_b2):
        kinds = {"a1": a1, "b2": b2}
        copies = [Copy(10 * place, write, kinds.get(write, "put")) for place, write in enumerate(writes, 1)]
        for log in permutations(copies):
            # A write at QUORUM has a higher stamp than all that precedes it in the log.
            if all(copy == max(log[:end]) for end, copy in enumerate(log, 1) if copy.kind in AT_QUORUM):
                yield log


def apply_copy(machine, copy):
    if copy.kind in AT_QUORUM:
        apply(machine, AT_QUORUM[copy.kind], at=copy.ms)
        return

    name = None if copy.kind == "unnamed put" else copy.write.encode()
    if copy.value is None:
        hint = hint_delete(KEY, copy.ms, idempotency_key=name)
    else:
        hint = hint_put(KEY, copy.value, copy.ms, idempotency_key=name)
    apply_hints(machine, Origin(f"n{copy.ms}", epoch=1, previous_epoch=0, first_sequence=1), hint)


def keeps_the_order(log, level=LEVEL, restarts=False):
    machine = new_machine(level)
    made_ms = {}
    expected = None
    for copy in log:
        if copy.write not in made_ms and copy.ms > max(made_ms.values(), default=0):
            expected = copy.value
        made_ms[copy.write] = min(copy.ms, made_ms.get(copy.write, copy.ms))

        apply_copy(machine, copy)
        if restarts:
            machine = load_unverified(machine.snapshot())
        record = machine.get(KEY)
        if (record and record.value) != expected:
            return False

    last_ms = max(made_ms.values())
    return [machine.is_superseded(KEY, Stamp(ms, 0, "n1", 1)) for ms in (last_ms - 1, last_ms + 1)] == [True, False]


@pytest.mark.parametrize(("restarts", "timeline"), long_after(len(TIMELINES), [*product((False, True), TIMELINES)]))
def test_write_takes_effect_unless_a_later_one_has_arrived(restarts, timeline):
    assert [log for log in logs(timeline) if not keeps_the_order(log, restarts=restarts)] == []


def test_overwritten_value_comes_back_below_level_13():
    log = [Copy(30, "b2", "put at quorum"), Copy(40, "a1", "put"), Copy(10, "a1", "put"), Copy(20, "b1", "put")]
    assert keeps_the_order(log)
    assert not keeps_the_order(log, HINT_STAMPS - 1)
