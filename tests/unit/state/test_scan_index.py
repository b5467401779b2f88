"""Scans of hashes, sets and sorted sets miss no element despite changes. A page's cost depends only on its size."""

import random
from unittest import mock
from zlib import crc32

import pytest

from kvstore.state.datatypes import scan_index
from kvstore.state.datatypes.collection_types import Hash, SortedSet
from kvstore.state.datatypes.scan_index import ScanIndex


def filled_collection(kind, count):
    collection = kind()
    collection.put_all({b"m%d" % number: b"" if kind is Hash else float(number) for number in range(count)})
    return collection


@pytest.mark.parametrize("kind", [Hash, SortedSet])
@pytest.mark.parametrize("count", [100, 600, 3_000])
def test_scan_returns_each_stable_member_once_despite_changes(kind, count):
    collection = filled_collection(kind, count)
    rng = random.Random(count)
    stable = set(collection.members())

    seen = []
    cursor = 0
    while True:
        cursor, page = collection.scan(cursor, count=50)
        assert set(page) <= set(collection.members())
        seen += page
        if not cursor:
            break

        for _ in range(30):
            collection.put_all({b"new%d" % rng.randrange(500): b"" if kind is Hash else rng.random()})
            member = b"m%d" % rng.randrange(count)
            collection.discard_all([member])
            stable.discard(member)
        collection = collection.copy()

    assert len(seen) == len(set(seen))
    assert stable <= set(seen)


def test_page_examines_few_members_of_a_large_hash():
    collection = filled_collection(Hash, 20_000)
    with mock.patch.object(scan_index, "crc32", side_effect=crc32) as examined:
        _, page = collection.scan(1 << 31, count=10)

    assert len(page) == 10
    assert examined.call_count <= 512


def test_a_large_page_takes_whole_buckets_without_examining_them():
    collection = filled_collection(Hash, 5_000)
    with mock.patch.object(scan_index, "crc32", side_effect=crc32) as examined:
        _, page = collection.scan(1 << 30, count=3_000)

    assert len(page) == 3_000
    assert examined.call_count <= 512


def test_range_removal_updates_the_index_but_not_its_copy():
    ranking = filled_collection(SortedSet, 3_000)
    copied = ranking.copy()
    ranking.delete_range(range(600, 3_000))
    assert sorted(ranking.scan(0, count=10_000)[1]) == sorted(ranking.members())
    assert len(copied.scan(0, count=10_000)[1]) == 3_000


def test_members_with_equal_crcs_stay_on_one_page():
    with mock.patch.object(scan_index, "crc32", lambda member: 7 if member < b"z" else 9):
        index = ScanIndex([b"z", *(b"%d" % number for number in range(300))])
        index.add(b"a")
        index.remove_all([b"0"])

        cursor, page = index.page(0, 10)
        assert (cursor, len(page)) == (9, 300)
        assert index.page(cursor, 10) == (0, [b"z"])
