"""Hints with a time to live in the log: their entry's clock reading, and their deadline in the state."""

from types import SimpleNamespace

import pytest

from kvstore.model import commands, steps
from kvstore.model.commands import ClockReading, HintedPutTtl, Origin, UnknownCommand
from kvstore.model.features import FEATURE_LEVEL, LEVEL
from kvstore.model.operations import check_command
from kvstore.model.primitives import Stamp
from kvstore.model.settings import EVICT_VOLATILE
from kvstore.node.clocks.expiry_clock import ExpiryClock
from kvstore.state.effects import pins
from kvstore.state.machine import Machine
from kvstore.storage.entry import REGULAR_ENTRY, LogEntry
from tests.support.store.machines import apply, hint_put, load

KEY = b"__db2__:key"
STAMP = Stamp(ms=1_000, counter=0, node="n1", sequence=0)
ORIGIN = Origin("n2", epoch=1, previous_epoch=0, first_sequence=1, wall_ms=1_000)
PLAIN = hint_put(KEY, b"v", ms=1_000)
EXPIRING = HintedPutTtl(KEY, b"v", ms=1_000, counter=0, idempotency_key=None, ttl_ms=5_000)


def entry(hint, clock_ms):
    return commands.encode_hints([hint], STAMP, ORIGIN, None if clock_ms is None else ClockReading(clock_ms))


@pytest.fixture
def machine():
    """A state whose database 2 evicts keys with a time to live."""
    created = Machine()
    settings = {FEATURE_LEVEL: LEVEL, "db2_bytes_max": 10_000, "db2_evict": EVICT_VOLATILE}
    apply(created, *(commands.set_setting(*setting) for setting in settings.items()), clock_ms=0)
    return created


def hand_off(machine, clock_ms):
    machine.apply(machine.applied_index + 1, machine.applied_term, commands.decode(entry(EXPIRING, clock_ms)))


@pytest.mark.parametrize(("hint", "clock_ms"), [(EXPIRING, None), (PLAIN, 7)], ids=["missing", "needless"])
def test_entry_has_a_reading_exactly_if_a_hint_has_a_time_to_live(hint, clock_ms):
    with pytest.raises(UnknownCommand):
        check_command(commands.decode(entry(hint, clock_ms)))


def test_deadline_counts_from_the_reading_of_its_own_entry(machine):
    hand_off(machine, clock_ms=60_000)
    assert load(machine.snapshot()).remaining_ms(KEY, 61_000, stream=False) == 4_000


def test_key_can_be_evicted_although_it_replaces_a_lock(machine):
    take = steps.Replace((KEY,), b"owner", ttl_ms=0)
    apply(machine, commands.atomic_batch([machine.guard_of(KEY)], [take]), clock_ms=0)
    assert pins.has_pending_pin(machine.contents, KEY)

    hand_off(machine, clock_ms=0)
    assert not pins.has_pending_pin(machine.contents, KEY)

    for number in range(12):
        page = steps.Replace((KEY + b"%d" % number,), bytes(1_000), ttl_ms=60_000)
        apply(machine, commands.atomic_batch([], [page]), clock_ms=0)
    assert machine.get(KEY) is None


def test_new_leader_continues_from_the_reading_of_unapplied_hints(machine):
    clock = ExpiryClock(lambda: 0.0, SimpleNamespace(machine=machine))
    newest_first = [entry(PLAIN, None), entry(EXPIRING, 60_000)]

    clock.lead(3, [LogEntry(REGULAR_ENTRY + data, 3 - age, 2) for age, data in enumerate(newest_first)])
    assert (clock.now_ms(), clock.is_asking) == (60_000, True)
