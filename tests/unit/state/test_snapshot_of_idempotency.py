"""Snapshots of the deduplication state: sessions, idempotency keys, and the results of level ONE writes."""

from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.errors import UnknownFeatureLevel
from kvstore.limits import SNAPSHOT_FRAME_BYTES_MAX, SNAPSHOT_FRAME_RECORDS
from kvstore.model.commands import KEEP_LEASE, Origin, close_session, compact, delete, grant, open_session, put
from kvstore.model.results import APPLIED, EXPIRED, GAP, WRONG_EPOCH, OpResult
from kvstore.state.machine import Machine
from kvstore.state.snapshots.snapshot import CorruptSnapshot
from tests.support.long_cases import long_except
from tests.support.store.machines import (
    apply,
    apply_hints,
    contents_of,
    hint_delete,
    hint_put,
    load,
    new_machine,
    small_machine,
    with_header,
)

HEADER, RECORDS, TOMBSTONES, SESSIONS, KEYS, ORIGINS, RUNS, LEASES, HISTORY = range(9)
DELETE_MARKS = 22
DEDUPLICATION_SECTIONS = (SESSIONS, KEYS, ORIGINS, RUNS)


def populated_machine(rows: int = 3) -> Machine:
    """A machine with something in every table.

    It has records, tombstones, a floor, sessions (one closed), idempotency keys, and hint results of several epochs.
    """
    machine = small_machine(tombstones_max=2, idempotency_window_ms=1_000, session_window_ms=1_000)
    apply(machine, put(b"i", b""), at=9_000)

    for number in range(1, rows + 1):
        at = 10_000 + number
        apply(machine, open_session(), put(b"s%d" % number, b"v", idempotency_token=(number, 5, 2)), at=at)
        apply(machine, put(b"k%d" % number, b"v", idempotency_token=b"key %d" % number), at=at)
        hints = [
            hint_put(b"i%d" % number, b"v", ms=at),
            hint_put(b"i", b"old", ms=1),
            hint_delete(b"d%d" % number, at),
        ]
        apply_hints(machine, Origin(f"n{number % 5}", epoch=70, previous_epoch=0, first_sequence=1), *hints, at=at)

    node = "n1"
    epoch, _ = machine.origins.hint_progress(node)
    apply_hints(
        machine,
        Origin(node, epoch=71, previous_epoch=epoch, first_sequence=1),
        hint_put(b"i", b"v", ms=11_000, idempotency_key=b"of a hint"),
    )

    apply(
        machine,
        put(b"k", b"w", condition=9, idempotency_token=(1, 6, 2)),
        delete(b"nothing", idempotency_token=(1, 7, 2)),
        open_session(),
    )
    apply(machine, close_session(rows + 1))
    first, _ = apply(machine, grant(5_000), grant(6_000))
    apply(machine, put(b"leased", b"v", lease=first.revision), put(b"leased", b"w", lease=KEEP_LEASE))
    return machine


def probe_responses(machine: Machine) -> list[Any]:
    """The machine's responses to retries, late copies, new requests and the passing of time."""
    seen: list[Any] = [
        apply(
            machine,
            put(b"s1", b"v", idempotency_token=(1, 5, 2)),
            put(b"s1", b"other", idempotency_token=(1, 5, 2)),
            put(b"s1", b"v", idempotency_token=(1, 1, 1)),
            put(b"k", b"w", condition=9, idempotency_token=(1, 6, 2)),
            put(b"k2", b"v", idempotency_token=b"key 2"),
            put(b"k2", b"other", idempotency_token=b"key 2"),
            put(b"i", b"v", idempotency_token=b"of a hint"),
            put(b"i", b"v", idempotency_token=(4, 1, 1)),
            open_session(),
            at=10_500,
        ),
        apply_hints(machine, Origin("n1", 70, 0, 1), hint_put(b"i", b"again", ms=10_900), at=10_501),
        apply_hints(machine, Origin("n1", 71, 70, 1), hint_put(b"i", b"v", ms=11_000), at=10_502),
        apply_hints(machine, Origin("n1", 71, 70, 3), hint_put(b"i", b"gap", ms=11_000), at=10_503),
        apply_hints(machine, Origin("n2", 70, 0, 4), hint_put(b"d1", b"below the floor", ms=2), at=10_504),
        [machine.origins.result(node, epoch, n) for node in ("n1", "n2") for epoch in (70, 71) for n in range(6)],
        machine.contents.stamp_floor,
    ]

    for at in (11_000, 11_001, 11_002, 11_500, 11_999, 12_000, 12_001, 12_500):
        apply(machine, at=at)
        seen.append((len(machine.sessions), machine.contents.count_kept_results(), machine.last_stamp))
    seen += [apply(machine, open_session()), list(machine.snapshot())]
    return seen


@pytest.mark.parametrize("rows", [3, 40])
def test_restored_machine_behaves_like_the_original(rows: int) -> None:
    machine = populated_machine(rows)
    frames = list(machine.snapshot())
    restored = load(frames)

    assert list(restored.snapshot()) == frames
    assert (len(restored.sessions), restored.contents.count_kept_results()) == (
        len(machine.sessions),
        machine.contents.count_kept_results(),
    )
    for node in ("n0", "n1", "n2", "n9"):
        assert restored.origins.hint_progress(node) == machine.origins.hint_progress(node)

    results = probe_responses(machine)
    assert probe_responses(restored) == results

    # Make sure that the comparison is not vacuous.
    repeated, late, duplicate, gap, *_ = results
    assert [each.status for each in repeated].count(APPLIED) >= 3
    assert repeated[2] == OpResult(EXPIRED, 0, 0)
    assert [late, [each.status for each in gap]] == [[OpResult(WRONG_EPOCH, 0, 0)], [GAP]]
    assert duplicate != late
    assert results[-2] == [OpResult(APPLIED, rows + 3, 0)]


def test_restored_machine_does_not_reuse_session_numbers() -> None:
    machine = new_machine()
    apply(machine, open_session(), open_session(), close_session(2), close_session(1))
    restored = load(machine.snapshot())
    assert len(restored.sessions) == 0
    assert apply(restored, open_session()) == [OpResult(APPLIED, 3, 0)]


def test_snapshot_has_all_rows_in_order() -> None:
    found = contents_of(populated_machine().snapshot())

    assert [row[:3] for row in found["sessions"]] == [[2, 10_002, 2], [3, 10_003, 2], [1, 11_000, 2]]
    assert [[each[0] for each in row[3]] for row in found["sessions"]] == [[5], [5], [5, 6, 7]]
    assert [row[:2] for row in found["idempotency_keys"]] == [
        [b"key 1", 10_001],
        [b"key 2", 10_002],
        [b"key 3", 10_003],
        [b"of a hint", 10_003],
    ]

    assert found["origins"] == [["n2", 70, 3], ["n3", 70, 3], ["n1", 71, 1]]
    assert [row[:4] for row in found["runs"]] == [
        [node, epoch, start, 1]
        for node, epoch, starts in (("n2", 70, 3), ("n3", 70, 3), ("n1", 70, 3), ("n1", 71, 1))
        for start in range(1, starts + 1)
    ]

    header = found["header"]
    counts = {"sessions": 3, "sessions_next": 5, "idempotency_keys": 4, "origins": 3, "runs": 10}
    assert {name: header[name] for name in counts} == counts
    assert header["stamp_floor"] != [0, 0, "", 0]


@pytest.mark.long
def test_frames_of_each_kind_are_bounded() -> None:
    machine = new_machine()
    for _ in range(101):
        apply(machine, *(open_session() for _ in range(10)))
    for number in range(SNAPSHOT_FRAME_RECORDS + 1):
        apply(machine, put(b"k", b"v", idempotency_token=b"%0256d" % number))
    for sequence in range(1, 1_025):
        apply(machine, *(put(b"k", b"v", idempotency_token=(session, sequence, 1)) for session in range(1, 101)))

    frames = list(machine.snapshot())
    assert max(map(len, frames)) <= SNAPSHOT_FRAME_BYTES_MAX

    sizes: dict[int, list[int]] = {}
    for kind, rows in map(msgpack.unpackb, frames[1:]):
        sizes.setdefault(kind, []).append(len(rows))
    assert sizes[SESSIONS] == [50] * 20 + [10]
    assert sizes[KEYS] == [SNAPSHOT_FRAME_RECORDS, 1]
    assert list(load(frames).snapshot()) == frames


def test_snapshot_is_unaffected_by_concurrent_changes() -> None:
    expected = list(populated_machine(40).snapshot())
    machine = populated_machine(40)

    frames = machine.snapshot()
    seen = []
    for step in range(200):
        at = 11_000 + step * 20
        # At first sessions and keys change and grow; from 12,000 on the old ones expire.
        apply(
            machine,
            put(b"s1", b"w", idempotency_token=(1 + step % 40, 6 + step, 3 + step)),
            put(b"k%d" % step, b"w", idempotency_token=b"new %d" % step),
            open_session(),
            close_session(step),
            delete(b"i%d" % step),
            at=at,
        )
        epoch, mark = machine.origins.hint_progress("n2")
        apply_hints(
            machine,
            Origin("n2", epoch=epoch, previous_epoch=0, first_sequence=mark + 1),
            hint_put(b"i", b"w", ms=at),
            hint_put(b"i", b"", ms=1),
        )
        apply_hints(
            machine,
            Origin("n3", epoch=100 + step, previous_epoch=machine.origins.hint_progress("n3")[0], first_sequence=1),
            hint_delete(b"d", at),
        )
        if (frame := next(frames, None)) is not None:
            seen.append(frame)
    seen += frames

    assert len(seen) >= len(expected)
    restored = load(seen)
    assert list(restored.snapshot()) == expected
    assert list(machine.snapshot()) != expected
    assert probe_responses(restored) == probe_responses(populated_machine(40))


def test_missing_or_repeated_frame_is_refused() -> None:
    frames = list(populated_machine(3).snapshot())
    assert [msgpack.unpackb(frame)[0] for frame in frames] == [*range(9), DELETE_MARKS]

    for index in range(len(frames)):
        with pytest.raises(CorruptSnapshot):
            load([*frames[:index], *frames[index + 1 :]])
        with pytest.raises(CorruptSnapshot):
            load([*frames[: index + 1], *frames[index:]])
    with pytest.raises(CorruptSnapshot):
        load([*frames[:ORIGINS], frames[RUNS], frames[ORIGINS]])


@pytest.mark.parametrize("name", ["sessions", "idempotency_keys", "origins", "runs", "sessions_next"])
@pytest.mark.parametrize("value", [0, 1, 2, None, "3", [3], True], ids=repr)
def test_header_with_wrong_counts_is_refused(name: str, value: Any) -> None:
    frames = list(populated_machine().snapshot())
    with pytest.raises(CorruptSnapshot):
        load(with_header(frames, **{name: value}))


def snapshot_with_rows(kind: int, rows: Any) -> list[bytes]:
    """A snapshot in which the frame of this kind holds `rows`, with a header that has the matching count."""
    machine = new_machine()
    apply(
        machine,
        open_session(),
        open_session(),
        put(b"k", b"v", idempotency_token=(2, 1, 1)),
        put(b"k", b"v", idempotency_token=b"key"),
        at=1_000,
    )
    apply_hints(machine, Origin("n2", epoch=7, previous_epoch=0, first_sequence=1), hint_put(b"k", b"w", ms=1_001))
    apply(machine, grant(5_000), grant(6_000), put(b"k", b"x", lease=1), compact(3))

    frames = [msgpack.packb((kind, rows)) if msgpack.unpackb(each)[0] == kind else each for each in machine.snapshot()]
    name = {
        SESSIONS: "sessions",
        KEYS: "idempotency_keys",
        ORIGINS: "origins",
        RUNS: "runs",
        LEASES: "leases",
        HISTORY: "history",
    }[kind]
    return with_header(frames, **{name: len(rows)})


# A session is [number, used_ms, floor, answers], an origin [node, epoch, mark], and a lease [id, ttl_ms].
# An idempotency key is [key, ms, digest, status, revision, version, detail, is a hint].
# A run is [node, epoch, start, count, status, revision].
@pytest.mark.parametrize(
    ("kind", "rows"),
    [
        pytest.param(SESSIONS, [[1, 1_000, 1, []], [2, 1_000, 1, [[1, 5, 0, 1, 1, b""]]]], id="sessions"),
        pytest.param(KEYS, [[b"key", 1_000, 5, 0, 1, 1, b"", 0]], id="idempotency key"),
        pytest.param(ORIGINS, [["n2", 7, 1]], id="origin"),
        pytest.param(RUNS, [["n2", 7, 1, 1, 0, 1]], id="one run"),
        pytest.param(
            RUNS, [["n2", 6, 1, 2, 0, 1], ["n2", 6, 3, 2, 3, 0], ["n2", 7, 1, 1, 0, 1]], id="runs of two epochs"
        ),
        pytest.param(LEASES, [[1, 5_000]], id="one lease"),
        pytest.param(LEASES, [[1, 5_000], [2, 6_000]], id="two leases"),
        pytest.param(HISTORY, [[4, b"k", 3, [b"w", 1, 3, 3, 0, [1, 0, "n1", 0]]]], id="history"),
    ],
)
def test_valid_rows_are_accepted(kind: int, rows: list[Any]) -> None:
    frames = snapshot_with_rows(kind, rows)
    assert contents_of(load(frames).snapshot()) == contents_of(frames)


@pytest.mark.parametrize(
    ("kind", "rows"),
    [
        pytest.param(SESSIONS, [[1, 1_000, 1, []], [1, 1_000, 1, []]], id="session twice"),
        pytest.param(SESSIONS, [[0, 1_000, 1, []]], id="session zero"),
        pytest.param(SESSIONS, [[3, 1_000, 1, []]], id="session never opened"),
        pytest.param(SESSIONS, [[1, -1, 1, []]], id="session: negative time"),
        pytest.param(SESSIONS, [[1, 1_000, -1, []]], id="session: negative floor"),
        pytest.param(SESSIONS, [[1, 1_000, 1.0, []]], id="session: floor as float"),
        pytest.param(SESSIONS, [["1", 1_000, 1, []]], id="session as text"),
        pytest.param(SESSIONS, [[1, 1_000, 1, [[1, 5, 0, 1, 1, b""], [1, 5, 0, 1, 1, b""]]]], id="answer twice"),
        pytest.param(SESSIONS, [[1, 1_000, 1, [[1, 5, 0, 1]]]], id="answer too short"),
        pytest.param(SESSIONS, [[1, 1_000, 1, [[1, 5, 0, 1, -1, b""]]]], id="answer: negative version"),
        pytest.param(SESSIONS, [[1, 1_000, 1, [[1, None, 0, 1, 1, b""]]]], id="answer without a digest"),
        pytest.param(SESSIONS, [[1, 1_000, 1, [[1, 5, 0, 1, 1, ""]]]], id="answer: detail as text"),
        pytest.param(SESSIONS, [[1, 1_000, 1, [[1, 5, 0, 1, 1]]]], id="answer without a detail"),
        pytest.param(SESSIONS, [[1, 1_000, 1, 7]], id="answers as a number"),
        pytest.param(SESSIONS, [[1, 1_000, 1]], id="session too short"),
        pytest.param(SESSIONS, [[1, 1_000, 1, []], [2, 999, 1, []]], id="sessions out of order"),
        pytest.param(KEYS, [[b"key", 1_000, 5, 0, 1, 1, b"", 0], [b"key", 1_000, 5, 0, 1, 1, b"", 0]], id="key twice"),
        pytest.param(KEYS, [[b"key", 1_000, 5, 0, 1, 1, "", 0]], id="key: detail as text"),
        pytest.param(KEYS, [["key", 1_000, 5, 0, 1, 1, b"", 0]], id="key as text"),
        pytest.param(KEYS, [[b"", 1_000, 5, 0, 1, 1, b"", 0]], id="empty key"),
        pytest.param(KEYS, [[b"x" * 257, 1_000, 5, 0, 1, 1, b"", 0]], id="key too long"),
        pytest.param(KEYS, [[b"key", 1_000, 5, 0, 1, 1]], id="key: row too short"),
        pytest.param(KEYS, [[b"key", 1_000, 5, 0, 1, 1, b"", 0, 1]], id="key: row too long"),
        pytest.param(KEYS, [[b"key", -1, 5, 0, 1, 1, b"", 0]], id="key: negative time"),
        pytest.param(KEYS, [[b"key", 1_000, 5, 0, 1, 1, b"", 2]], id="key: invalid flag"),
        pytest.param(KEYS, [[b"key", 1_000, 5, 0, 1, True, b"", 0]], id="key: version as boolean"),
        pytest.param(
            KEYS, [[b"one", 1_000, 5, 0, 1, 1, b"", 0], [b"two", 999, 5, 0, 1, 1, b"", 0]], id="keys out of order"
        ),
        pytest.param(ORIGINS, [["n2", 7, 1], ["n2", 7, 1]], id="origin twice"),
        pytest.param(ORIGINS, [["", 7, 1]], id="origin: empty name"),
        pytest.param(ORIGINS, [["n" * 65, 7, 1]], id="origin: name too long"),
        pytest.param(ORIGINS, [[b"n2", 7, 1]], id="origin: name as bytes"),
        pytest.param(ORIGINS, [["n2", 0, 1]], id="origin: epoch zero"),
        pytest.param(ORIGINS, [["n2", 7, -1]], id="origin: negative mark"),
        pytest.param(ORIGINS, [["n2", 7, True]], id="origin: mark as boolean"),
        pytest.param(ORIGINS, [["n3", 7, 1]], id="origin of another node"),
        pytest.param(RUNS, [["n3", 7, 1, 1, 0, 1]], id="run of an unknown node"),
        pytest.param(RUNS, [["n2", 7, 0, 1, 0, 1]], id="run from zero"),
        pytest.param(RUNS, [["n2", 7, 1, 0, 0, 1]], id="empty run"),
        pytest.param(RUNS, [["n2", 7, 1, 1, 7, 1]], id="run: invalid status"),
        pytest.param(RUNS, [["n2", 7, 1, 1, 0, -1]], id="run: negative revision"),
        pytest.param(RUNS, [["n2", 7, 1, 1.0, 0, 1]], id="run: count as float"),
        pytest.param(RUNS, [["n2", 7, 1, 2, 0, 1], ["n2", 7, 2, 1, 3, 0]], id="runs overlap"),
        pytest.param(RUNS, [["n2", 7, 2, 1, 0, 1], ["n2", 7, 1, 1, 3, 0]], id="runs out of order"),
        pytest.param(RUNS, [["n2", 7, 1, 1, 0]], id="run too short"),
        pytest.param(RUNS, [7], id="run as a number"),
        pytest.param(LEASES, [[1, 5_000], [1, 5_000]], id="lease twice"),
        pytest.param(LEASES, [[2, 5_000], [1, 5_000]], id="leases out of order"),
        pytest.param(LEASES, [[1, 5_000], [3, 5_000]], id="lease never granted"),
        pytest.param(LEASES, [[0, 5_000], [1, 5_000]], id="lease zero"),
        pytest.param(LEASES, [[1, 0]], id="lease: TTL zero"),
        pytest.param(LEASES, [[1, 1.5]], id="lease: TTL as float"),
        pytest.param(LEASES, [[1]], id="lease too short"),
        pytest.param(LEASES, [[2, 5_000]], id="lease of a key is missing"),
        pytest.param(HISTORY, [], id="no history"),
        pytest.param(HISTORY, [[3, b"k", 2, None]], id="compacted change"),
        pytest.param(HISTORY, [[5, b"k", 3, None]], id="future change"),
        pytest.param(HISTORY, [[4, b"other", 3, None]], id="change of another key"),
        pytest.param(HISTORY, [[4, "k", 3, None]], id="change: key as text"),
        pytest.param(HISTORY, [[4, b"k", 4, None]], id="change follows itself"),
        pytest.param(HISTORY, [[4, b"k", -1, None]], id="change: negative predecessor"),
        pytest.param(HISTORY, [[4, b"k", 2, [b"w", 1, 3, 3, 0, [1, 0, "n1", 0]]]], id="change contradicts its record"),
        pytest.param(HISTORY, [[4, b"k", 3, [b"w", 1, 3, 3, 0]]], id="change: record too short"),
        pytest.param(HISTORY, [[4, b"k", 3, ["w", 1, 3, 3, 0, [1, 0, "n1", 0]]]], id="change: value as text"),
        pytest.param(
            HISTORY, [[4, b"k", 3, [b"w", 1, 3, 3, 0, [1, 0, "n1", 0]]], [4, b"k", 3, None]], id="change twice"
        ),
        pytest.param(HISTORY, [7], id="change as a number"),
    ],
)
def test_invalid_rows_are_refused(kind: int, rows: list[Any]) -> None:
    with pytest.raises(CorruptSnapshot):
        load(snapshot_with_rows(kind, rows))


FRAMES = list(populated_machine().snapshot())
CONTENTS = contents_of(FRAMES)


@st.composite
def damaged_frames(draw: st.DrawFn) -> list[bytes]:
    """The snapshot's frames with one damaged: bytes overwritten, removed or inserted, or its end truncated."""
    index = draw(st.integers(0, len(FRAMES) - 1))
    frame = bytearray(FRAMES[index])
    for _ in range(draw(st.integers(1, 3))):
        offset = draw(st.integers(0, max(0, len(frame) - 1)))
        damage = draw(st.sampled_from(["set", "set", "set", "cut", "insert", "end"]))
        if damage == "set" and frame:
            frame[offset] = draw(st.integers(0, 255))
        elif damage == "cut":
            del frame[offset : offset + draw(st.integers(1, 4))]
        elif damage == "insert":
            frame[offset:offset] = draw(st.binary(min_size=1, max_size=4))
        else:
            del frame[offset:]
    return [*FRAMES[:index], bytes(frame), *FRAMES[index + 1 :]]


def check_damaged(frames: list[bytes]) -> None:
    """Assert that loading is refused or gives a consistent machine.

    Checksums are verified elsewhere, by the snapshot store.
    """
    try:
        machine = load(frames)
    except CorruptSnapshot, UnknownFeatureLevel:
        return

    # The loaded machine round-trips, and the keys' contents are unchanged.
    again = list(machine.snapshot())
    assert list(load(again).snapshot()) == again

    found = contents_of(again)
    assert found["records"] == CONTENTS["records"]
    assert found["tombstones"] == CONTENTS["tombstones"]
    for name in (
        "sessions",
        "idempotency_keys",
        "origins",
        "runs",
        "leases",
        "history",
        "records",
        "tombstones",
        "digest",
    ):
        assert found["header"][name] == CONTENTS["header"][name]


@given(frames=damaged_frames())
def test_damaged_frame_is_refused_or_loads_consistently(frames: list[bytes]) -> None:
    check_damaged(frames)


@pytest.mark.parametrize("index", range(len(FRAMES)))
@pytest.mark.parametrize("stride", long_except([31, 1], [31]))
def test_flipped_bit_is_refused_or_gives_a_consistent_machine(index: int, stride: int) -> None:
    for position in range(0, len(FRAMES[index]) * 8, stride):
        frame = bytearray(FRAMES[index])
        frame[position // 8] ^= 1 << position % 8
        check_damaged([*FRAMES[:index], bytes(frame), *FRAMES[index + 1 :]])
