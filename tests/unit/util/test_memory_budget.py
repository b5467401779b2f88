"""The budget for clients' buffers: admission, stalled consumers, and the bound."""

import pytest

from kvstore import limits
from kvstore.errors import Overloaded
from kvstore.util.memory_budget import MemoryBudget

MIB = 1 << 20


class BudgetFixture:
    def __init__(self):
        self.now = 0.0
        self.budget = MemoryBudget(lambda: self.now)
        self.budget.bytes_max = 16 * MIB
        self.evicted = []

    def account_holding(self, name, mib):
        account = self.budget.account("responses", lambda error: self.evicted.append(name))
        account.add(mib * MIB)
        return account


@pytest.fixture
def clients():
    return BudgetFixture()


def test_largest_consumer_is_evicted_at_the_bound(clients):
    small = clients.account_holding("small", mib=5)
    large = clients.account_holding("large", mib=10)
    assert not clients.evicted

    small.add(2 * MIB)
    assert clients.evicted == ["large"]

    large.add(MIB)
    large.add(-10 * MIB)
    assert clients.budget.used == clients.budget.usage()["responses"] == 7 * MIB
    assert clients.budget.evictions["responses"] == 1


def test_stalled_consumer_is_evicted_before_a_larger_one_that_makes_progress(clients):
    clients.account_holding("stalled", mib=5)
    reading = clients.account_holding("reading", mib=11)

    clients.now += limits.BUFFER_STALLED_S + 1
    reading.add(-1)
    reading.add(2)
    assert clients.evicted == ["stalled"]


def test_only_small_consumers_are_admitted_once_half_the_budget_is_used(clients):
    clients.account_holding("first", mib=8)
    late = clients.budget.account("requests")
    late.reserve(limits.BUFFER_SMALL_BYTES)
    with pytest.raises(Overloaded, match="buffer_bytes_max is 16,777,216"):
        late.reserve(1)
    assert not clients.evicted


def test_stalled_consumers_make_room_for_admission(clients):
    clients.account_holding("stalled", mib=3)
    clients.account_holding("most stalled", mib=4)
    active = clients.account_holding("active", mib=2)
    clients.now += limits.BUFFER_STALLED_S + 1
    active.touch()

    assert clients.budget.admits(2 * MIB)
    assert clients.evicted == ["most stalled"]


def test_account_without_an_eviction_callback_is_never_evicted(clients):
    with clients.budget.account("requests") as executing:
        executing.add(15 * MIB)
        clients.account_holding("other", mib=2)
        assert (clients.evicted, executing.size) == (["other"], 15 * MIB)
    assert (clients.budget.used, clients.budget.accounts) == (0, {})


def test_optional_work_evicts_no_consumer_and_yields_to_a_waiting_one(clients):
    clients.account_holding("idle", mib=5)
    assert clients.budget.can_spare(3 * MIB)
    assert not clients.budget.admits(4 * MIB)
    assert not clients.budget.can_spare(1)

    clients.now += limits.BUFFER_STALLED_S + 1
    assert clients.budget.can_spare(3 * MIB)
    assert not clients.budget.can_spare(4 * MIB)
    assert not clients.evicted


def test_account_that_continues_after_the_eviction_of_another_is_spared(clients):
    replies = clients.account_holding("replies", mib=1)
    clients.budget.account("requests", lambda _error: replies.touch()).add(2 * MIB)
    clients.now += limits.BUFFER_STALLED_S + 1
    assert not clients.budget.admits(8 * MIB)
    assert (clients.budget.used, clients.evicted) == (MIB, [])
