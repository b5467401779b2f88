"""A popped element that is put back recreates its collection with the deadline that it had."""

import pytest

from kvstore.limits import DOWNTIME_CREDIT_DELAY_MS
from kvstore.model import commands, steps
from kvstore.model.commands import KIND_OPS, ClockReading, Command
from kvstore.model.features import FEATURE_LEVEL, REQUEUE_KEEPS_DEADLINE
from kvstore.model.primitives import Stamp
from kvstore.state.machine import Machine
from tests.support.store.machines import apply, load

HOUR_MS = 3_600_000
PUSH = steps.Push((b"q",), left=0, elements=(b"a",), only_if_present=0)
FILL = {steps.LIST: PUSH, steps.SORTED_SET: steps.Score((b"q",), (b"a", 1.0), flags=0)}


def run(machine, *to_apply, clock_ms=0):
    (result,) = apply(machine, commands.atomic_batch((), to_apply), clock_ms=clock_ms)
    return [value for _, value in steps.unpack_results(result.detail)]


def expire(ttl_ms):
    return steps.Expire((b"q",), ttl_ms, steps.ALWAYS)


def pop(machine, kind=steps.LIST):
    """Pop one element, and return its hand-out."""
    ((_, _, handout),) = run(machine, steps.Pop((b"q",), kind, left=1, count=1, hold_ms=10_000))
    return handout


def requeue(machine, handout, clock_ms=1_000):
    return run(machine, steps.Return((), (handout,)), clock_ms=clock_ms)[0]


def with_queue(*to_apply, level=REQUEUE_KEEPS_DEADLINE):
    machine = Machine()
    apply(machine, commands.set_setting(FEATURE_LEVEL, level))
    run(machine, *to_apply)
    return machine


def restored(machine):
    copy = load(machine.snapshot())
    assert copy.digest == machine.digest
    return copy


@pytest.mark.parametrize("kind", FILL)
@pytest.mark.parametrize("cause", ["reset", "end of the lease"])
def test_the_last_element_returns_with_the_deadline(kind, cause):
    machine = with_queue(FILL[kind], expire(5_000))
    handout = pop(machine, kind)
    machine = restored(machine)
    assert (machine.kind_of(b"q"), machine.deadlines.key_count) == (None, 0)

    machine.deadlines.find_earliest()
    if cause == "reset":
        requeue(machine, handout)
    else:
        apply(machine, commands.revoke(handout), clock_ms=1_000)
    assert (machine.remaining_ms(b"q"), machine.deadlines.earliest_ms) == (4_000, 5_000)

    apply(machine, commands.expire_keys(1), clock_ms=5_001)
    assert (machine.kind_of(b"q"), len(machine.deadlines)) == (None, 0)


def test_below_the_feature_level_it_returns_without_one():
    machine = with_queue(PUSH, expire(5_000), level=REQUEUE_KEEPS_DEADLINE - 1)
    handout = pop(machine)
    assert not len(machine.deadlines)
    assert (requeue(machine, handout), machine.remaining_ms(b"q")) == (1, None)


def test_an_element_does_not_return_after_the_deadline():
    machine = with_queue(PUSH, expire(500))
    assert requeue(machine, pop(machine)) == 0
    assert (machine.kind_of(b"q"), len(machine.deadlines), machine.collections.handouts) == (None, 0, {})


@pytest.mark.parametrize(
    "last",
    [
        steps.ListTrim((b"q",), start=1, stop=0),
        steps.Move((b"q", b"other"), from_left=1, to_left=1),
        steps.Rename((b"q", b"other"), only_if_absent=0),
    ],
    ids=["trim", "move", "rename"],
)
def test_the_deadline_is_the_last_one_that_the_collection_had(last):
    machine = with_queue(PUSH, PUSH, expire(2_000))
    handout = pop(machine)

    run(machine, expire(5_000), last)
    requeue(machine, handout)

    assert machine.remaining_ms(b"q") == 4_000


@pytest.mark.parametrize("emptied_again", [False, True])
def test_a_new_collection_of_that_name_does_not_inherit_the_deadline(emptied_again):
    machine = with_queue(PUSH, expire(500))
    handouts = [pop(machine)]
    run(machine, PUSH)
    if emptied_again:
        handouts.append(pop(machine))

    assert all(requeue(machine, handout) for handout in handouts)
    assert (len(machine.collections.get(b"q")), len(machine.deadlines)) == (2, 0)


@pytest.mark.parametrize("end", ["release", "delete"])
def test_the_deadline_is_forgotten_with_the_last_handout(end):
    machine = with_queue(PUSH, expire(5_000))
    handout = pop(machine)
    run(machine, steps.Release((), (handout,)) if end == "release" else steps.Delete((b"q",)))
    assert not len(restored(machine).deadlines)


def test_downtime_while_the_element_is_held_counts():
    machine = with_queue(PUSH, expire(10 * HOUR_MS))
    handout = pop(machine)

    apply(machine, commands.ConfirmOffset(0), clock_ms=0)
    confirmation = commands.ConfirmOffset(2 * HOUR_MS)
    resumed = Command(KIND_OPS, [confirmation], Stamp(2 * HOUR_MS, 0, "n1", 0), clock=ClockReading(0, resumed=True))
    machine.apply(machine.applied_index + 1, machine.applied_term + 1, resumed)
    machine = restored(machine)
    requeue(machine, handout, clock_ms=0)
    apply(machine, at=2 * HOUR_MS + DOWNTIME_CREDIT_DELAY_MS, clock_ms=DOWNTIME_CREDIT_DELAY_MS)

    assert 7 * HOUR_MS < restored(machine).remaining_ms(b"q") < 8 * HOUR_MS


def test_a_time_to_live_from_before_deadlines_returns_too():
    machine = Machine()
    apply(machine, commands.set_setting(FEATURE_LEVEL, 7), commands.atomic_batch((), [PUSH, expire(5_000)]))
    assert machine.collections.lease_of(b"q")

    apply(machine, commands.set_setting(FEATURE_LEVEL, REQUEUE_KEEPS_DEADLINE))
    handout = pop(machine)
    machine = restored(machine)
    requeue(machine, handout)

    assert machine.remaining_ms(b"q") == 4_000
