"""An overlay behaves like a copy of its base, and never changes the base."""

import random

import pytest

from kvstore.state import collection, overlay
from kvstore.state.collection import Hash, List, SortedSet, index_range


def member(rng):
    return b"%d" % rng.randrange(60)


def list_change(rng, length):
    element, near = member(rng), rng.choice((0, 0, 1, 5, length // 2))
    position = rng.choice((min(near, length), max(length - near, 0)))
    kept = index_range(rng.choice((0, 0, 2, 30)), rng.choice((-1, -1, -3)), length)
    return rng.choice(
        [
            *[lambda target: target.insert(position, element)] * 5,
            *[lambda target: length and target.delete(min(position, length - 1))] * 4,
            lambda target: target.delete_all(list(target.positions(element, reverse=False))),
            lambda target: target.trim(kept),
        ]
    )


def member_change(rng, length, kind):
    name, value = member(rng), float(rng.randrange(5)) if kind is SortedSet else member(rng)
    start = rng.choice((0, 0, rng.randrange(length + 1)))
    ranks = range(start, min(start + rng.choice((1, 2, 2, 3, 99)), length))
    return rng.choice(
        [
            *[lambda target: target.put_all({name: value})] * 4,
            *[lambda target: target.discard_all([name])] * 4,
            lambda target: kind is SortedSet and target.delete_range(ranks),
        ]
    )


def observed(target):
    seen = [len(target), target.size, target.checksum, list(target.flat())]
    if isinstance(target, List):
        return [*seen, list(reversed(target.elements)), [target.elements[at] for at in range(-len(target), 0)]]
    cursor, scanned = target.scan(0, 7)
    while cursor:
        cursor, page = target.scan(cursor, 7)
        scanned += page
    seen += [sorted(scanned), list(target.members())]
    if isinstance(target, SortedSet):
        seen += [target.slice(range(at, at + 2)) for at in range(0, len(target), 3)]
        seen += [target.ranks(1.0, is_open, 3.0, 0) for is_open in (0, 1)]
        seen += [target.order.bisect_right(entry) for entry in target.order[:3]]
    return seen


@pytest.mark.parametrize("kind", [List, Hash, SortedSet])
def test_an_overlay_equals_a_copy_after_each_change(kind, monkeypatch):
    monkeypatch.setattr(collection, "UNINDEXED_MAX", 8)
    monkeypatch.setattr(overlay, "_READ_AHEAD", 2)
    for seed in range(15):
        rng, base = random.Random(seed), kind()
        for _ in range(40):
            base.load([member(rng)] if kind is List else [member(rng), 2.0 if kind is SortedSet else b"v"])
        before, copied, overlaid = observed(base), base.copy(), overlay.overlay(base)
        for _ in range(30):
            change = list_change(rng, len(copied)) if kind is List else member_change(rng, len(copied), kind)
            assert change(overlaid) == change(copied), seed
            if seed % 2 or rng.random() < 0.2:
                assert observed(overlaid) == observed(copied), seed
        assert (observed(overlaid), observed(base)) == (observed(copied), before)
