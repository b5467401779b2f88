"""Changing many elements of a collection at once gives the same result as changing them one by one, with less work."""

import random
from unittest import mock

import pytest

from kvstore.state.datatypes import collection_types, scan_index
from kvstore.state.datatypes.collection_types import Hash, SortedSet
from kvstore.state.datatypes.ranking import Ranking

ITEM_COUNT = 1_500


def items(kind, numbers):
    return {b"m%d" % number: b"v%d" % number if kind is Hash else float(number % 700) for number in numbers}


def filled_collection(kind):
    container = kind()
    container.put_all(items(kind, range(ITEM_COUNT)))
    return container


def observable_state(container):
    cursor, scanned = container.scan(0, 100)
    while cursor:
        cursor, page = container.scan(cursor, 100)
        scanned += page
    assert sorted(scanned) == sorted(container.members())
    return list(container.flat()), container.size, container.checksum


@pytest.mark.parametrize("kind", [Hash, SortedSet])
@pytest.mark.parametrize("count", [20, 1_200, 4_000])
def test_bulk_changes_give_the_same_state_as_single_changes(kind, count):
    rng = random.Random(count)
    bulk = filled_collection(kind)
    singly = filled_collection(kind)
    added = items(kind, rng.sample(range(3 * ITEM_COUNT), count))
    removed = rng.choices(list(items(kind, range(3 * ITEM_COUNT))), k=count)

    bulk.put_all(added)
    for member, value in added.items():
        singly.put_all({member: value})
    assert observable_state(bulk) == observable_state(singly)

    assert bulk.discard_all(removed) == sum(singly.discard_all([member]) for member in removed)
    assert observable_state(bulk) == observable_state(singly)


def test_overwritten_hash_equals_one_that_was_written_once():
    overwritten = Hash()
    direct = Hash()
    overwritten.put_all({b"grows": b"", b"shrinks": b"long value", b"stays": b"1"})
    for container in (overwritten, direct):
        container.put_all({b"grows": b"abc", b"shrinks": b"", b"stays": b"1", b"new": b"2"})
    assert observable_state(overwritten) == observable_state(direct)

    overwritten.discard_all(list(direct.fields))
    assert observable_state(overwritten) == observable_state(Hash())


@pytest.mark.parametrize("ranks", [range(5, 9), range(700), range(100, 1_400), range(800), range(ITEM_COUNT)], ids=str)
def test_range_removal_matches_single_removals_and_hashes_only_the_smaller_part(ranks):
    bulk = filled_collection(SortedSet)
    singly = filled_collection(SortedSet)

    for _, member in singly.slice(ranks):
        singly.discard_all([member])
    with mock.patch.object(collection_types, "_new_hash", side_effect=collection_types._new_hash) as hashed:
        bulk.delete_range(ranks)

    assert observable_state(bulk) == observable_state(singly)
    assert hashed.call_count == min(len(ranks), ITEM_COUNT - len(ranks))


def test_bulk_change_does_not_search_the_scan_index_for_each_member():
    with mock.patch.object(scan_index, "insort") as inserted, mock.patch.object(scan_index, "bisect_left") as searched:
        filled_collection(Hash).discard_all(items(Hash, range(ITEM_COUNT // 2)))
    assert inserted.call_count == searched.call_count == 0


@pytest.mark.parametrize("seed", range(10))
def test_a_ranking_behaves_like_a_sorted_list(seed):
    rng = random.Random(seed)
    ranking = Ranking()
    expected = []
    ranking._reset(4)

    for _ in range(30):
        for entry in [(rng.random(), b"m") for _ in range(rng.randrange(40))]:
            ranking.add(entry)
            expected = sorted([*expected, entry])
        copied = ranking.copy()
        before = expected.copy()

        start, stop = sorted(rng.choices(range(len(expected) + 1), k=2))
        del ranking[start:stop], expected[start:stop]

        assert [ranking[rank] for rank in range(len(ranking))] == list(ranking) == expected
        assert list(map(ranking.bisect_left, expected)) == list(range(len(expected)))
        assert copied[:] == before
