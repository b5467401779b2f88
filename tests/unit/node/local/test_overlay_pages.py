"""Range pages at level ONE (applied state plus pending writes) are compared with a merge of two dicts."""

import itertools
from typing import NamedTuple
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.model.commands import delete, put
from kvstore.model.primitives import Stamp
from kvstore.model.results import Record
from kvstore.node.local.overlay import Overlay, OverlayEntry
from kvstore.state.machine import Machine
from tests.support.store.machines import apply, new_machine

KEYS = [b"a", b"a\0", b"a\0\0", b"ab", b"b", b"b\xff", b"c", b"\xff", b"\xff\xff"]
KEY = st.sampled_from(KEYS)
BOUND = st.sampled_from([b"", b"a", b"a\0", b"aa", b"b", b"bb", b"c", b"d", b"\xff", b"\xff\xff\0"])
APPLIED_MS = 50


def with_overlay(
    machine: Machine,
    overlay: Overlay,
    start: bytes,
    end: bytes | None,
    limit: int,
    after: bytes | None,
    reverse: bool,
    bytes_max: int = 1 << 20,
) -> tuple[list[tuple[bytes, Record]], int, bytes | None]:
    overrides = overlay.overrides(machine)
    return machine.range(
        start, end, limit=limit, after=after, bytes_max=bytes_max, reverse=reverse, overrides=overrides
    )


class OverlayCase(NamedTuple):
    """A state and an overlay. `merged` is the expected result of a range over all keys."""

    machine: Machine
    overlay: Overlay
    merged: dict[bytes, bytes]


@st.composite
def cases(draw: st.DrawFn) -> OverlayCase:
    machine = new_machine()
    overlay = Overlay()
    merged: dict[bytes, bytes] = {}
    floors: dict[bytes, int] = {}

    for key, value in draw(st.dictionaries(KEY, st.binary(max_size=3))).items():
        apply(machine, put(key, value), at=APPLIED_MS)
        merged[key] = value
        floors[key] = APPLIED_MS
    for key in draw(st.lists(KEY, unique=True, max_size=3)):
        if key in merged:
            apply(machine, delete(key), at=APPLIED_MS)
            del merged[key]
            floors[key] = APPLIED_MS

    # Of the pending writes, some are older than what was applied.
    writes = st.tuples(KEY, st.none() | st.binary(max_size=3), st.sampled_from([10, 90]))
    for position, (key, value, ms) in enumerate(sorted(draw(st.lists(writes, max_size=8)), key=lambda each: each[2])):
        overlay.add(key, OverlayEntry(position, Stamp(ms, position, "n1", position), value))
        if ms < floors.get(key, 0):
            continue
        if value is None:
            merged.pop(key, None)
        else:
            merged[key] = value
    return OverlayCase(machine, overlay, merged)


def slice_range(
    merged: dict[bytes, bytes], start: bytes, end: bytes | None, reverse: bool
) -> list[tuple[bytes, bytes]]:
    found = sorted((key, value) for key, value in merged.items() if start <= key and (end is None or key < end))
    return found[::-1] if reverse else found


@given(
    case=cases(),
    start=BOUND,
    end=st.none() | BOUND,
    limit=st.integers(1, 12),
    after=st.none() | BOUND | KEY,
    reverse=st.booleans(),
)
def test_page_equals_a_plain_merge_of_state_and_overlay(
    case: OverlayCase, start: bytes, end: bytes | None, limit: int, after: bytes | None, reverse: bool
) -> None:
    whole = slice_range(case.merged, start, end, reverse)
    rest = [row for row in whole if after is None or (row[0] < after if reverse else row[0] > after)]

    page, count, following = with_overlay(case.machine, case.overlay, start, end, limit, after, reverse)
    assert [(key, record.value) for key, record in page] == rest[:limit]
    assert count == len(whole)
    assert following == (rest[limit - 1][0] if len(rest) > limit else None)


@given(
    case=cases(),
    start=BOUND,
    end=st.none() | BOUND,
    limit=st.integers(1, 4),
    bytes_max=st.integers(1, 12),
    reverse=st.booleans(),
)
def test_paging_visits_every_key_once_even_with_byte_limits(
    case: OverlayCase, start: bytes, end: bytes | None, limit: int, bytes_max: int, reverse: bool
) -> None:
    visited: list[tuple[bytes, bytes]] = []
    after = None
    for _ in range(2 * len(KEYS) + 2):
        page, _, after = with_overlay(case.machine, case.overlay, start, end, limit, after, reverse, bytes_max)
        rows = [(key, record.value) for key, record in page]
        assert len(rows) <= limit
        assert sum(map(len, itertools.chain(*rows))) <= bytes_max or len(rows) == 1
        visited += rows
        if after is None:
            break
    else:
        pytest.fail("the walk never ended")

    assert visited == slice_range(case.merged, start, end, reverse)


@given(case=cases())
def test_pending_writes_have_no_revision_and_applied_ones_keep_records(case: OverlayCase) -> None:
    page, _, _ = with_overlay(case.machine, case.overlay, start=b"", end=None, limit=100, after=None, reverse=False)
    for key, record in page:
        pending = case.overlay.visible_entry(case.machine, key)
        if pending is None:
            assert record == case.machine.get(key)
        else:
            assert (record.create_revision, record.mod_revision, record.version) == (0, 0, 0)
            assert (record.value, record.stamp) == (pending.value, pending.stamp)


def test_many_pending_deletes_do_not_empty_a_page() -> None:
    machine = new_machine()
    overlay = Overlay()
    for number in range(200):
        apply(machine, put(b"%03d" % number, b"v"), at=APPLIED_MS)
    for number in range(150):
        overlay.add(b"%03d" % number, OverlayEntry(number, Stamp(90, number, "n1", number), None))

    page, count, following = with_overlay(machine, overlay, start=b"", end=None, limit=10, after=None, reverse=False)
    assert [key for key, _ in page] == [b"%03d" % number for number in range(150, 160)]
    assert (count, following) == (50, b"159")


@pytest.mark.parametrize("value", [b"v", None])
def test_page_examines_few_of_many_pending_writes(value):
    machine = new_machine()
    overlay = Overlay()
    apply(machine, *(put(b"a%d" % n, b"") for n in range(20)))
    for n in range(1, 2_001):
        overlay.add(b"k%d" % n, OverlayEntry(n, Stamp(n, 0, "n1", n), value))
    with_overlay(machine, overlay, start=b"", end=None, limit=10, after=None, reverse=False)  # builds the indexes

    overlay.add(b"new", OverlayEntry(2_001, Stamp(2_001, 0, "n1", 2_001), b"v"))
    with mock.patch.object(overlay, "visible_entry", wraps=overlay.visible_entry) as examined:
        page, count, _ = with_overlay(machine, overlay, start=b"", end=None, limit=10, after=b"a0", reverse=False)
    assert (len(page), count) == (10, 2_021 if value else 21)
    assert examined.call_count < 30


def test_count_examines_only_its_range_and_each_key_once():
    machine = new_machine()
    overlay = Overlay()

    def add_hints(first, last):
        for n in range(first, last):
            overlay.add(b"%04d" % n, OverlayEntry(n + 1, Stamp(n + 1, 0, "n1", n + 1), b"v"))

    def examined_by_count(first, last):
        with mock.patch.object(overlay, "visible_entry", wraps=overlay.visible_entry) as examined:
            assert overlay.key_count_difference(machine, b"%04d" % first, b"%04d" % last) == last - first
        return examined.call_count

    add_hints(0, 1_000)
    ranges = [(0, 300), (400, 700), (0, 300), (10, 300), (0, 700)]
    assert [examined_by_count(*each) for each in ranges] == [300, 300, 0, 0, 100]

    add_hints(1_000, 1_100)
    assert examined_by_count(0, 300) == 0
    apply(machine, put(b"other", b""))
    assert examined_by_count(0, 300) == 300


EVENT = st.tuples(st.sampled_from(["hint", "hint", "applied", "drop"]), KEY, st.booleans(), BOUND, st.none() | BOUND)


@given(st.lists(EVENT, max_size=20))
def test_cached_count_follows_every_change(events):
    machine = new_machine()
    overlay = Overlay()
    for now_ms, (kind, key, is_put, start, end) in enumerate(events, 1):
        if kind == "hint":
            overlay.add(key, OverlayEntry(now_ms, Stamp(now_ms, 0, "n1", now_ms), b"" if is_put else None))
        elif kind == "applied":
            apply(machine, put(key, b"") if is_put else delete(key), at=now_ms)
        else:
            overlay.remove(key, now_ms)

        with mock.patch("kvstore.node.local.overlay._SCANNED_KEYS_MAX", 0):
            _, count, _ = with_overlay(machine, overlay, start, end, limit=0, after=None, reverse=False)
        in_range = [each for each in KEYS if start <= each and (end is None or each < end)]
        assert count == sum(overlay.record(machine, each) is not None for each in in_range)
