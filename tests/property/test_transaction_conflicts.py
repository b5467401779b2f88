"""The search for conflicts within a transaction agrees with comparing every pair of steps, as earlier releases do."""

import random
from itertools import combinations, product

from kvstore.model import transactions
from kvstore.model.txn_steps import DeleteRange, Nested, Range

KEYS = [bytes([letter]) for letter in b"abcdefgh"]


def random_range(rng):
    """It may be empty or reversed."""
    start = rng.choice(KEYS)
    end = rng.choice([*KEYS, None])
    return DeleteRange(start, end) if rng.random() < 0.6 else Range(start, end, 0, 0)


def conflict(earlier, later):
    overlap = earlier.start < (later.end or b"z") and later.start < (earlier.end or b"z")
    return overlap and isinstance(earlier, DeleteRange)


def test_transaction_is_invalid_exactly_if_a_step_overlaps_an_earlier_write():
    rng = random.Random(1)
    valid = 0
    for _ in range(5_000):
        groups = [[random_range(rng) for _ in range(rng.randint(1, 2))] for _ in range(rng.randint(2, 5))]
        steps = [Nested((), (first,), tuple(rest)) if rest else first for first, *rest in groups]
        expected = not any(conflict(*pair) for two in combinations(groups, 2) for pair in product(*two))
        assert transactions.is_valid(transactions.transaction((), steps, ())) == expected, steps
        valid += expected

    assert 1_000 < valid < 4_000
