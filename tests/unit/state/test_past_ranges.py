"""A range read at a past revision is correct, and does not scan the keys that were created since."""

import random
from unittest import mock

import pytest

from kvstore.model import commands
from kvstore.state.base import keyspace
from kvstore.state.past import PastOverrides
from tests.support.store.machines import apply, new_machine


def key(number):
    return b"%04d" % number


@pytest.mark.parametrize("seed", range(6))
def test_pages_at_a_past_revision_equal_those_read_at_that_time(seed, monkeypatch):
    monkeypatch.setattr(keyspace, "_CHUNK_KEYS", 3)
    rng = random.Random(seed)
    machine = new_machine()
    apply(machine, *(commands.put(key(number), b"old") for number in rng.sample(range(300), 25)))

    queries = [
        {
            "start": key(rng.randrange(150)),
            "end": rng.choice([None, key(rng.randrange(300))]),
            "after": rng.choice([None, key(rng.randrange(300))]),
            "reverse": rng.random() < 0.5,
            "limit": rng.choice([0, 3, 100]),
            "bytes_max": 1 << 20,
        }
        for _ in range(20)
    ]
    then = machine.revision
    expected = [machine.range(**query) for query in queries]

    for _ in range(3):
        changed = [key(rng.randrange(300)) for _ in range(200)]
        ops = [commands.put(each, b"") if rng.random() < 0.8 else commands.delete(each) for each in changed]
        apply(machine, *ops)
        assert [machine.range(**query, overrides=machine.overrides_at(then)) for query in queries] == expected


@pytest.mark.parametrize("reverse", [False, True])
def test_past_range_examines_few_of_the_keys_created_since(reverse):
    machine = new_machine()
    apply(machine, *(commands.put(key(number), b"") for number in (0, 2_500, 5_000)))
    apply(machine, *(commands.put(key(number), b"") for number in range(5_000)))
    overrides = machine.overrides_at(3)

    with mock.patch.object(PastOverrides, "get", side_effect=overrides.get) as examined:
        page, count, _ = machine.range(b"", None, limit=10, bytes_max=1 << 20, reverse=reverse, overrides=overrides)

    assert len(page) == count == 3
    assert examined.call_count < 1_000
