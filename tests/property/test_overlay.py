"""An overlay behaves like a copy of its base, and never changes the base."""

import random

import pytest

from kvstore.state.datatypes import collection_types, overlay
from kvstore.state.datatypes.collection_types import Hash, List, SortedSet, index_range


def random_member(rng):
    return b"%d" % rng.randrange(60)


def random_list_change(rng, length):
    element = random_member(rng)
    near = rng.choice((0, 0, 1, 5, length // 2))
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


def random_member_change(rng, length, kind):
    name = random_member(rng)
    value = float(rng.randrange(5)) if kind is SortedSet else random_member(rng)
    start = rng.choice((0, 0, rng.randrange(length + 1)))
    ranks = range(start, min(start + rng.choice((1, 2, 2, 3, 99)), length))
    return rng.choice(
        [
            *[lambda target: target.put_all({name: value})] * 4,
            *[lambda target: target.discard_all([name])] * 4,
            lambda target: kind is SortedSet and target.delete_range(ranks),
        ]
    )


def read_everything(target):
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
    monkeypatch.setattr(collection_types, "UNINDEXED_MEMBERS_MAX", 8)
    monkeypatch.setattr(overlay, "_READ_AHEAD", 2)
    for seed in range(15):
        rng = random.Random(seed)
        base = kind()
        for _ in range(40):
            base.load(
                [random_member(rng)] if kind is List else [random_member(rng), 2.0 if kind is SortedSet else b"v"]
            )
        before = read_everything(base)
        copied = base.copy()
        overlaid = overlay.overlay(base)

        for _ in range(30):
            change = (
                random_list_change(rng, len(copied)) if kind is List else random_member_change(rng, len(copied), kind)
            )
            assert change(overlaid) == change(copied), seed
            if seed % 2 or rng.random() < 0.2:
                assert read_everything(overlaid) == read_everything(copied), seed

        assert (read_everything(overlaid), read_everything(base)) == (read_everything(copied), before)
