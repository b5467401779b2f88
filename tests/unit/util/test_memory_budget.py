"""The budget for clients' buffers: admission, stalled consumers, and the bound."""

import pytest

from kvstore import limits
from kvstore.errors import Overloaded
from kvstore.util.memory_budget import MemoryBudget

MIB = 1 << 20


class Fixture:
    def __init__(self):
        self.now = 0.0
        self.budget = MemoryBudget(lambda: self.now)
        self.budget.bytes_max = 16 * MIB
        self.evicted = []

    def holding(self, name, mib):
        account = self.budget.account("responses", lambda error: self.evicted.append(name))
        account.add(mib * MIB)
        return account


@pytest.fixture
def fixture():
    return Fixture()


def test_largest_consumer_is_evicted_at_the_bound(fixture):
    small, large = fixture.holding("small", 5), fixture.holding("large", 10)
    assert not fixture.evicted
    small.add(2 * MIB)
    assert fixture.evicted == ["large"]
    large.add(MIB)
    large.add(-10 * MIB)
    assert fixture.budget.used == fixture.budget.usage()["responses"] == 7 * MIB
    assert fixture.budget.evictions["responses"] == 1


def test_stalled_consumer_is_evicted_before_a_larger_one_that_makes_progress(fixture):
    fixture.holding("stalled", 5)
    reading = fixture.holding("reading", 11)
    fixture.now += limits.BUFFER_STALLED_S + 1
    reading.add(-1)
    reading.add(2)
    assert fixture.evicted == ["stalled"]


def test_second_half_admits_only_small_consumers(fixture):
    fixture.holding("first", 8)
    late = fixture.budget.account("requests")
    late.reserve(limits.BUFFER_SMALL_BYTES)
    with pytest.raises(Overloaded, match="buffer_bytes_max is 16,777,216"):
        late.reserve(1)
    assert not fixture.evicted


def test_stalled_consumers_make_room_for_admission(fixture):
    fixture.holding("stalled", 3)
    fixture.holding("most stalled", 4)
    active = fixture.holding("active", 2)
    fixture.now += limits.BUFFER_STALLED_S + 1
    active.touch()
    assert fixture.budget.admits(2 * MIB)
    assert fixture.evicted == ["most stalled"]


def test_account_without_evict_is_never_evicted(fixture):
    with fixture.budget.account("requests") as executing:
        executing.add(15 * MIB)
        fixture.holding("other", 2)
        assert (fixture.evicted, executing.size) == (["other"], 15 * MIB)
    assert (fixture.budget.used, fixture.budget.accounts) == (0, {})
