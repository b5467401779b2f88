"""Exactly-once application against a simple model: sessions, idempotency keys, and level ONE writes of several nodes.

The model below was written from the prose (docs/internals/consistency.md, and the heads of the files in kvstore/state),
with dicts and lists only. Replicated settings are small, so that every bound is met again and again. Two replicas apply
the same entries. One of them reads them from their bytes, and is rebuilt from time to time: from a snapshot of the
other, written while entries are still applied, and the entries after that snapshot.
"""

import copy
from collections.abc import Generator
from typing import Any, NamedTuple
from unittest import mock

import msgpack
import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule, run_state_machine_as_test

from kvstore.model import commands
from kvstore.model.commands import Origin, close_session, delete, open_session, put
from kvstore.model.primitives import ZERO_STAMP, Stamp
from kvstore.model.results import (
    APPLIED,
    DUPLICATE,
    EXPIRED,
    FULL,
    GAP,
    IDEMPOTENCY_CONFLICT,
    NOT_FOUND,
    PRECONDITION_FAILED,
    SUPERSEDED,
    WRONG_EPOCH,
    OpResult,
    Record,
)
from kvstore.state.base.digest import hash_bytes, raw_stamp, tombstone_hasher
from kvstore.state.base.records import record_packer
from kvstore.state.retries import applied_hints as origins_module
from kvstore.state.retries import sessions as sessions_module
from kvstore.state.snapshots import snapshot as snapshot_module
from tests.support.examples import examples
from tests.support.store import wire
from tests.support.store.machines import contents_of, load, small_machine

SMALL_LIMITS = {
    "tombstones_max": 3,
    "clock_drift_ms_max": 10,
    "idempotency_window_ms": 60,
    "idempotency_keys_max": 3,
    "session_window_ms": 50,
    "sessions_max": 3,
    "session_answers_max": 3,
    "answers_max": 5,
    "receipt_runs_max": 5,
    "origins_max": 3,
}
RECEIPT_RUNS_SLACK = 1  # a fifth of receipt_runs_max
EPOCHS_KEPT = 3
RESULTS_PER_SESSION_WHEN_SCARCE = 2
NODES = ["n1", "n2", "n3", "n4"]
FORGING_NODE = "n4"
"""The node that replays old epochs. It names the current one as their predecessor, so its hints may apply twice."""

Request = tuple[int, bytes, bytes, int | None]


WireOp = tuple[Any, ...]


class Entry(NamedTuple):
    """A log entry as the model reads it: without the product's types."""

    kind: int
    ops: Any
    stamp: Stamp
    origin: Origin | None = None


class Model:
    """The documented rules, implemented plainly. Every list is ordered by age or by last use."""

    def __init__(self) -> None:
        self.index = 1
        self.revision = 0
        self.last_stamp = ZERO_STAMP
        self.floor = ZERO_STAMP
        self.records: dict[bytes, Record] = {}
        self.value_stamps: dict[bytes, tuple[Stamp, int]] = {}
        self.marks: dict[bytes, Stamp] = {}
        self.tombstones: dict[bytes, tuple[Stamp, int]] = {}
        self.sessions: list[dict[str, Any]] = []
        self.next_session = 1
        self.keys: list[dict[str, Any]] = []
        self.origins: list[dict[str, Any]] = []
        # The writes of each key that has a named hint. Those of named hints are the same objects as in `keys`.
        self.recent_writes: dict[bytes, list[dict[str, Any]]] = {}

    # Entries

    def apply(self, command: Entry) -> list[OpResult]:
        self.index += 1
        last = self.last_stamp
        wanted = command.stamp
        self.last_stamp = wanted if wanted > last else Stamp(last.ms, last.counter + 1, wanted.node, 0)
        entry = self.last_stamp

        self.sessions = [
            each for each in self.sessions if entry.ms - each["used_ms"] < SMALL_LIMITS["session_window_ms"]
        ]
        self.keys = [each for each in self.keys if entry.ms - each["ms"] < SMALL_LIMITS["idempotency_window_ms"]]
        named = {each["request"][1] for each in self.keys if each["one"]}
        self.recent_writes = {key: self.recent_writes[key] for key in named}

        if command.origin is None:
            return [self._apply_client_op(op, entry) for op in command.ops]
        return self._apply_hints(command.origin, list(command.ops), entry)

    # Clients

    def _apply_client_op(self, op: WireOp, entry: Stamp) -> OpResult:
        if op[0] == commands.OP_OPEN_SESSION:
            if len(self.sessions) == SMALL_LIMITS["sessions_max"]:
                unused = [each for each in self.sessions if each["floor"] == 1 and not each["answers"]]
                if not unused:
                    return OpResult(FULL, 0, 0, b"sessions_max")
                self.sessions.remove(unused[0])
            self.sessions.append({"number": self.next_session, "used_ms": entry.ms, "floor": 1, "answers": {}})
            self.next_session += 1
            return OpResult(APPLIED, self.next_session - 1, 0)

        if op[0] == commands.OP_CLOSE_SESSION:
            left = [each for each in self.sessions if each["number"] != op[1]]
            closed = len(left) < len(self.sessions)
            self.sessions = left
            return OpResult(APPLIED if closed else NOT_FOUND, self.revision, 0)

        request, idempotency_token = split_request_and_token(op)
        if idempotency_token is None:
            return self._execute(request, entry)
        if isinstance(idempotency_token, bytes):
            return self._apply_with_idempotency_key(request, idempotency_token, entry)
        number, sequence, floor = idempotency_token
        return self._apply_in_session(request, number, sequence, floor, entry)

    def _apply_in_session(self, request: Request, number: int, sequence: int, floor: int, entry: Stamp) -> OpResult:
        found = [each for each in self.sessions if each["number"] == number]
        if not found:
            return OpResult(EXPIRED, 0, 0)

        (session,) = found
        session["used_ms"] = entry.ms
        self.sessions.remove(session)
        self.sessions.append(session)
        session["floor"] = max(session["floor"], floor)
        session["answers"] = {each: kept for each, kept in session["answers"].items() if each >= session["floor"]}

        if sequence < session["floor"]:
            return OpResult(EXPIRED, 0, 0)
        if sequence in session["answers"]:
            first, result = session["answers"][sequence]
            return result if first == request else OpResult(IDEMPOTENCY_CONFLICT, 0, 0)

        share = SMALL_LIMITS["session_answers_max"]
        if 2 * self.stored_result_count() >= SMALL_LIMITS["answers_max"]:
            share = RESULTS_PER_SESSION_WHEN_SCARCE
        if len(session["answers"]) >= share or self.stored_result_count() == SMALL_LIMITS["answers_max"]:
            own = len(session["answers"]) >= SMALL_LIMITS["session_answers_max"]
            return OpResult(FULL, 0, 0, b"session_answers_max" if own else b"answers_max")

        result = self._execute(request, entry)
        session["answers"][sequence] = (request, result)
        return result

    def _apply_with_idempotency_key(self, request: Request, key: bytes, entry: Stamp) -> OpResult:
        for each in self.keys:
            if each["key"] == key:
                return each["result"] if each["request"] == request else OpResult(IDEMPOTENCY_CONFLICT, 0, 0)
        if len([each for each in self.keys if not each["one"]]) >= SMALL_LIMITS["idempotency_keys_max"]:
            return OpResult(FULL, 0, 0, b"idempotency_keys_max")

        result = self._execute(request, entry)
        self.keys.append({"key": key, "ms": entry.ms, "request": request, "result": result, "one": False})
        return result

    def _execute(self, request: Request, stamp: Stamp) -> OpResult:
        kind, key, value, condition = request
        old = self.records.get(key)
        if condition is not None:
            if condition == commands.MUST_BE_ABSENT:
                holds = old is None
            elif condition == commands.MUST_EXIST:
                holds = old is not None
            else:
                holds = old is not None and old.mod_revision == condition
            if not holds:
                return OpResult(PRECONDITION_FAILED, old.mod_revision if old else 0, old.version if old else 0)

        if kind == commands.OP_PUT:
            kept = old and self.value_stamps.get(key, (old.stamp, old.mod_revision))
            result = self._write(key, value, stamp)
            if old and (condition, value) == (old.mod_revision, old.value):
                self.value_stamps[key] = kept
            return result

        self._mark(key, stamp)
        if old is None:
            return OpResult(NOT_FOUND, self.revision, 0)
        return self._delete(key, stamp)

    # Level ONE writes

    def _apply_hints(self, origin: Origin, ops: list[WireOp], entry: Stamp) -> list[OpResult]:
        known = self.origin(origin.node)
        current = known["epoch"] if known else 0
        if origin.epoch != current:
            if origin.previous_epoch != current:
                return [OpResult(WRONG_EPOCH, 0, 0)] * len(ops)
            if origin.first_sequence != 1:
                return [OpResult(GAP, 0, 0)] * len(ops)
            if known is None:
                if len(self.origins) == SMALL_LIMITS["origins_max"]:
                    self.origins.pop(0)
                known = {"node": origin.node, "results": {}}
                self.origins.append(known)
            known["epoch"] = origin.epoch
            known["mark"] = 0
            known["results"].pop(origin.epoch, None)
            known["results"][origin.epoch] = []

        assert known is not None
        self.origins.remove(known)
        self.origins.append(known)
        if origin.first_sequence > known["mark"] + 1:
            return [OpResult(GAP, known["mark"], 0)] * len(ops)

        results = []
        for sequence, op in enumerate(ops, origin.first_sequence):
            if sequence <= known["mark"]:
                results.append(OpResult(DUPLICATE, 0, 0))
                continue
            assert sequence == known["mark"] + 1
            result = self._hint(op, origin.node, sequence, entry, origin.wall_ms)
            known["mark"] = sequence
            known["results"][origin.epoch].append(result)
            results.append(result)
        return results

    def _hint(self, op: WireOp, node: str, sequence: int, entry: Stamp, wall_ms: int) -> OpResult:
        kind, key = op[:2]
        ms, counter, idempotency_token = op[-3:]
        request: Request = (kind, key, op[2] if kind == commands.OP_PUT else b"", None)

        # Hints that are capped share one time, so their sequence decides their order.
        bound = max((wall_ms + SMALL_LIMITS["clock_drift_ms_max"], 0), (entry.ms, entry.counter))
        ms, counter = min((ms, counter), bound)
        stamp = Stamp(ms, counter, node, sequence)

        for each in self.keys:
            if idempotency_token is not None and each["key"] == idempotency_token:
                if each["request"] != request:
                    return OpResult(IDEMPOTENCY_CONFLICT, 0, 0)
                if each["one"] and stamp < each["stamp"]:
                    self._backdate(key, each, stamp)
                return each["result"]

        self.last_stamp = max(self.last_stamp, stamp)
        previous = self._last_written(key)
        if stamp < previous:
            result = OpResult(SUPERSEDED, 0, 0)
        elif kind == commands.OP_PUT:
            result = self._write(key, op[2], stamp)
        else:
            self._mark(key, stamp)
            result = self._delete(key, stamp)

        if idempotency_token is not None:
            write = {"key": idempotency_token, "ms": entry.ms, "request": request, "result": result, "one": True}
            write["stamp"] = stamp
            self.keys.append(write)
            recent = self.recent_writes.setdefault(key, [])
            if result.status == APPLIED and previous != max((each["stamp"] for each in recent), default=None):
                recent.append({"stamp": previous})
            recent.append(write)
        elif result.status == SUPERSEDED and key in self.recent_writes:
            self.recent_writes[key].append({"stamp": stamp})
        return result

    def _last_written(self, key: bytes) -> Stamp:
        mark = ZERO_STAMP if key in self.records else self.marks.get(key, ZERO_STAMP)
        return max(self.stamp_of(key), mark)

    def _backdate(self, key: bytes, write: dict[str, Any], earlier: Stamp) -> None:
        is_last = write["stamp"] == self._last_written(key)
        write["stamp"] = earlier
        stamp = max(each["stamp"] for each in self.recent_writes[key])
        if not is_last or stamp >= self._last_written(key):
            return

        if key in self.records:
            _, written = self.value_stamps.get(key, (None, self.records[key].mod_revision))
            self.value_stamps[key] = (stamp, written)
            return
        if key in self.tombstones:
            self.tombstones[key] = (stamp, self.tombstones[key][1])
        self._mark(key, stamp)

    # Both

    def _write(self, key: bytes, value: bytes, stamp: Stamp) -> OpResult:
        self.revision += 1
        old = self.records.get(key)
        created, version = (old.create_revision, old.version + 1) if old else (self.revision, 1)
        self.records[key] = Record(value, created, self.revision, version, 0, stamp)
        self.tombstones.pop(key, None)
        self.value_stamps.pop(key, None)
        return OpResult(APPLIED, self.revision, version)

    def _delete(self, key: bytes, stamp: Stamp) -> OpResult:
        self.revision += 1
        self.records.pop(key, None)
        self.value_stamps.pop(key, None)
        self.tombstones[key] = (stamp, self.revision)
        if len(self.tombstones) > SMALL_LIMITS["tombstones_max"]:
            oldest = min(self.tombstones, key=lambda each: self.tombstones[each][1])
            self.floor = max(self.floor, self.tombstones.pop(oldest)[0])
        return OpResult(APPLIED, self.revision, 0)

    def _mark(self, key: bytes, stamp: Stamp) -> None:
        self.marks.pop(key, None)
        self.marks[key] = stamp
        if len(self.marks) > SMALL_LIMITS["tombstones_max"]:
            del self.marks[next(iter(self.marks))]

    # Queries

    def stamp_of(self, key: bytes) -> Stamp:
        if key in self.value_stamps:
            return self.value_stamps[key][0]
        if key in self.records:
            return self.records[key].stamp
        return self.tombstones[key][0] if key in self.tombstones else ZERO_STAMP

    def stored_result_count(self) -> int:
        return sum(len(each["answers"]) for each in self.sessions)

    def origin(self, node: str) -> dict[str, Any] | None:
        return next((each for each in self.origins if each["node"] == node), None)

    def hint_progress(self, node: str) -> tuple[int, int]:
        known = self.origin(node)
        return (known["epoch"], known["mark"]) if known else (0, 0)

    def digest(self) -> int:
        total = 0
        for key, record in self.records.items():
            value, created, modified, version, lease, stamp = record
            total += record_packer(raw_stamp(stamp))(key, value, created, modified, version, lease)[1]
        for key, (stamp, revision) in self.tombstones.items():
            total += tombstone_hasher(raw_stamp(stamp))(key, revision)
        for key, (stamp, revision) in self.value_stamps.items():
            total += record_packer(raw_stamp(stamp))(key, b"", revision, revision, 1, 0)[1]
        for mark in self.marks.items():
            total += hash_bytes(msgpack.packb(mark))
        return total % 2**64


def split_request_and_token(op: WireOp) -> tuple[Request, Any]:
    """Split a client's put or delete into the request and its idempotency token."""
    if op[0] == commands.OP_PUT:
        return (op[0], op[1], op[2], op[3]), op[4] if len(op) == 5 else None
    return (op[0], op[1], b"", op[2]), op[3] if len(op) == 4 else None


def later_run_counts(results: list[OpResult]) -> list[int]:
    """For each result, the number of later runs.

    A run is a sequence of results with the same status and, if applied, consecutive revisions.
    """
    behind = [0] * len(results)
    runs = 0
    for place in range(len(results) - 2, -1, -1):
        this = results[place]
        after = results[place + 1]
        one_run = this.status == after.status and (this.status != APPLIED or this.revision + 1 == after.revision)
        runs += not one_run
        behind[place] = runs
    return behind


KEYS = st.sampled_from([b"a", b"b", b"c", b"d", b"e"])
VALUES = st.sampled_from([b"", b"1", b"2"])
CONDITIONS = st.sampled_from([None, None, None, None, 0, -1, 1, 2])
CLOCK_STEPS_MS = st.sampled_from([0, 0, 0, 1, 2, 5, 12, 30, 49, 50, 60, -1, -15, -40])
IDEMPOTENCY_KEYS = st.sampled_from([b"i1", b"i2", b"i3", b"i4", b"i5"])
PLAIN_WRITES = st.tuples(st.just("plain"), KEYS, st.none() | VALUES, CONDITIONS)
WRITES_WITH_IDEMPOTENCY_KEY = st.tuples(st.just("keyed"), KEYS, st.none() | VALUES, CONDITIONS, IDEMPOTENCY_KEYS)
# How far below the youngest session, which sequence above the session's floor, and whether the floor rises.
SESSION_WRITES = st.tuples(
    st.just("session"),
    KEYS,
    st.none() | VALUES,
    CONDITIONS,
    st.integers(-1, 3),
    st.integers(-1, 4),
    st.sampled_from([0, 0, 0, 1, 2]),
)
OPEN_OR_CLOSE_SESSION = st.tuples(st.just("open")) | st.tuples(st.just("close"), st.integers(-1, 3))
RETRIES = st.tuples(st.just("again"), st.integers(0, 19))
CLIENT_OPS = st.lists(
    SESSION_WRITES
    | WRITES_WITH_IDEMPOTENCY_KEY
    | PLAIN_WRITES
    | OPEN_OR_CLOSE_SESSION
    | RETRIES
    | SESSION_WRITES
    | RETRIES,
    min_size=1,
    max_size=5,
)
HINTS = st.lists(
    st.tuples(
        KEYS, st.none() | VALUES, st.integers(-40, 40), st.integers(0, 2), st.none() | st.none() | IDEMPOTENCY_KEYS
    ),
    min_size=1,
    max_size=4,
)


class IdempotencyMachine(RuleBasedStateMachine):
    """Applies random commands to the model and to two state machines, `machine` and `replica`."""

    steps = 0

    def __init__(self) -> None:
        super().__init__()
        # Small frames, so that a small state needs many of them.
        self.patches = [
            mock.patch.object(snapshot_module, "SNAPSHOT_FRAME_RECORDS", 20),
            mock.patch.object(origins_module, "_HINT_EPOCHS_KEPT", EPOCHS_KEPT),
            mock.patch.object(sessions_module, "_SESSION_ANSWERS_NEAR_LIMIT_MAX", RESULTS_PER_SESSION_WHEN_SCARCE),
        ]
        for each in self.patches:
            each.start()

        self.machine = small_machine(**SMALL_LIMITS)
        self.replica = small_machine(**SMALL_LIMITS)
        self.model = Model()
        self.now_ms = 1_000
        self.entries: list[bytes | None] = []
        self.results: list[list[OpResult]] = []
        self.sent: list[WireOp] = []
        self.epochs: dict[str, list[tuple[int, int]]] = {node: [] for node in NODES}
        self.hints: dict[tuple[str, int], list[WireOp]] = {}
        self.epochs_made = 0
        self.draining: Generator[bytes, None, None] | None = None
        self.drained: list[bytes] = []
        self.model_at_snapshot = self.model
        self.executed: dict[tuple[Any, ...], int] = {}

    def teardown(self) -> None:
        for each in self.patches:
            each.stop()

    # -- rules

    @rule(drawn=CLIENT_OPS, wait=CLOCK_STEPS_MS, leader=st.sampled_from(NODES))
    def apply_client_operations(self, drawn: list[tuple[Any, ...]], wait: int, leader: str) -> None:
        ops = [self._op(each) for each in drawn]
        self._apply(Entry(commands.KIND_OPS, wire.as_tuples(ops), self._stamp(wait, leader)))

    @rule(
        node=st.sampled_from(NODES),
        drawn=HINTS,
        wait=CLOCK_STEPS_MS,
        behind=st.sampled_from([0, 0, 0, -5, -40, 3, 20]),
        place=st.sampled_from([0, 0, 0, 0, 0, -1, -2, -9, 1, 3]),
        epoch=st.sampled_from(["current"] * 6 + ["older", "oldest", "unheard of"]),
        previous=st.sampled_from(["true"] * 8 + ["none", "its own"]),
    )
    def forward(
        self,
        node: str,
        drawn: list[tuple[Any, ...]],
        wait: int,
        behind: int,
        place: int,
        epoch: str,
        previous: str,
    ) -> None:
        """Forward a node's hints: the next ones, duplicates, hints after a gap, or those of an older epoch."""
        if not self.epochs[node]:
            self._begin_epoch(node, 0)
        known = self.epochs[node]
        epochs = {"current": known[-1], "older": known[-2:][0], "oldest": known[0], "unheard of": (99, 98)}
        number, true_predecessor = epochs[epoch]
        predecessor = {"true": true_predecessor, "none": 0, "its own": number}[previous]

        current, mark = self.model.hint_progress(node)
        first = max(1, (mark if current == number else 0) + 1 + place)
        log = self.hints.setdefault((node, number), [])
        count = len(drawn)
        while len(log) < first + count - 1:
            log.append(self._hint(*drawn[len(log) % count]))

        stamp = self._stamp(wait, "n1")
        origin = Origin(node, number, predecessor, first, max(0, stamp.ms + behind))
        ops = log[first - 1 : first - 1 + count]
        self._apply(Entry(commands.KIND_HINTS, ops, stamp, origin))

    @rule(node=st.sampled_from(NODES), follows=st.sampled_from(["applied"] * 4 + ["own", "zero"]))
    def restart(self, node: str, follows: str) -> None:
        """Start a new epoch, whose predecessor is the epoch that the machine knows, the node's last one, or none."""
        own = self.epochs[node][-1][0] if self.epochs[node] else 0
        self._begin_epoch(node, {"applied": self.model.hint_progress(node)[0], "own": own, "zero": 0}[follows])

    @rule(place=st.integers(0, 9), wait=CLOCK_STEPS_MS)
    def forged_predecessor(self, place: int, wait: int) -> None:
        """Replay an earlier epoch that names the current one as its predecessor."""
        current = self.model.hint_progress(FORGING_NODE)[0]
        epochs = [
            number
            for number, _ in self.epochs[FORGING_NODE]
            if (FORGING_NODE, number) in self.hints and number != current
        ]
        if not epochs:
            return

        number = epochs[place % len(epochs)]
        ops = self.hints[FORGING_NODE, number][:2]
        origin = Origin(FORGING_NODE, number, current, 1)
        self._apply(Entry(commands.KIND_HINTS, ops, self._stamp(wait, "n2"), origin))

    @rule(node=st.sampled_from(NODES), wait=CLOCK_STEPS_MS)
    def empty_batch(self, node: str, wait: int) -> None:
        """A node starts a new epoch and forwards no writes in it."""
        self._begin_epoch(node, self.model.hint_progress(node)[0])
        origin = Origin(node, *self.epochs[node][-1], 1)
        self._apply(Entry(commands.KIND_HINTS, [], self._stamp(wait, "n3"), origin))

    @rule()
    def skip(self) -> None:
        for each in (self.machine, self.replica):
            each.skip(each.applied_index + 1, 1)
        self.model.index += 1
        self.entries.append(None)
        self.results.append([])

    @precondition(lambda self: self.draining is None)
    @rule()
    def begin_snapshot(self) -> None:
        self.model_at_snapshot = copy.deepcopy(self.model)
        self.draining = self.machine.snapshot()
        self.drained = []
        self.entries = []
        self.results = []

    @precondition(lambda self: self.draining is not None)
    @rule(frames=st.integers(1, 5))
    def read_snapshot_frames(self, frames: int) -> None:
        assert self.draining is not None
        for _ in range(frames):
            frame = next(self.draining, None)
            if frame is None:
                self.draining = None
                self._catch_up()
                return
            self.drained.append(frame)

    @precondition(lambda self: self.draining is None)
    @rule()
    def restore(self) -> None:
        frames = list(self.machine.snapshot())
        assert list(self.replica.snapshot()) == frames
        self.machine = load(frames)
        assert list(self.machine.snapshot()) == frames
        assert_contents(frames, self.model)

    @rule()
    def receipts(self) -> None:
        """The stored result of each hint is correct or absent.

        It is forgotten only when the limit on stored results is reached.
        """
        for known in self.model.origins:
            epochs = [epoch for epoch, results in known["results"].items() if results or epoch == known["epoch"]]
            for epoch, results in known["results"].items():
                behind = later_run_counts(results)
                younger = list(known["results"].values())[list(known["results"]).index(epoch) + 1 :]
                later = sum(max(later_run_counts(others), default=-1) + 1 for others in younger)

                for sequence, result in enumerate(results, 1):
                    found = self.machine.hint_result(known["node"], epoch, sequence)
                    assert found == self.replica.hint_result(known["node"], epoch, sequence)
                    if found is None:
                        forgotten = known["node"] == FORGING_NODE or epoch not in epochs[-EPOCHS_KEPT:]
                        assert forgotten or later + behind[sequence - 1] >= SMALL_LIMITS["receipt_runs_max"]
                    else:
                        assert found == OpResult(result.status, result.revision if result.status == APPLIED else 0, 0)
                        assert epoch in epochs[-EPOCHS_KEPT:]
                        assert behind[sequence - 1] < SMALL_LIMITS["receipt_runs_max"] + RECEIPT_RUNS_SLACK
                assert self.machine.hint_result(known["node"], epoch, len(results) + 1) is None

        for node in NODES:
            if self.model.origin(node) is None:
                assert self.machine.hint_result(node, self.epochs_made, 1) is None

    # -- invariants

    @invariant()
    def matches_model(self) -> None:
        type(self).steps += 1
        model = self.model
        digest = model.digest()
        for each in (self.machine, self.replica):
            assert (each.applied_index, each.revision) == (model.index, model.revision)
            assert (each.last_stamp, each.stamp_floor) == (model.last_stamp, model.floor)
            assert each.digest == digest
            assert each.sessions_open == len(model.sessions) <= SMALL_LIMITS["sessions_max"]
            assert each.answers_kept == model.stored_result_count() + len(model.keys)
            assert (len(each), each.tombstone_count) == (len(model.records), len(model.tombstones))

        for node in NODES:
            assert self.machine.hint_progress(node) == self.replica.hint_progress(node) == model.hint_progress(node)
        for key in (b"a", b"b", b"c", b"d", b"e"):
            assert self.machine.get(key) == self.replica.get(key) == model.records.get(key)
            assert self.machine.stamp_of(key) == self.replica.stamp_of(key) == model.stamp_of(key)

    # -- helpers

    def _stamp(self, wait: int, leader: str) -> Stamp:
        self.now_ms = max(0, self.now_ms + wait)
        return Stamp(self.now_ms, 0, leader, 0)

    def _op(self, drawn: tuple[Any, ...]) -> WireOp:
        kind = drawn[0]
        if kind == "open":
            return open_session()
        if kind == "close":
            return close_session(max(0, self.model.next_session - 1 - drawn[1]))
        if kind == "again":
            return self.sent[-1 - drawn[1] % len(self.sent)] if self.sent else open_session()

        _, key, value, condition, *token_parts = drawn
        idempotency_token: Any = None
        if kind == "keyed":
            (idempotency_token,) = token_parts
        elif kind == "session":
            below_youngest, above_floor, floor_rise = token_parts
            number = max(0, self.model.next_session - 1 - below_youngest)
            floor = next((each["floor"] for each in self.model.sessions if each["number"] == number), 1)
            idempotency_token = (number, max(0, floor + above_floor), floor + floor_rise)

        if value is None:
            op = delete(key, condition, idempotency_token)
        else:
            op = put(key, value, condition, idempotency_token)
        if idempotency_token is not None:
            self.sent.append(op)
        return op

    def _hint(
        self, key: bytes, value: bytes | None, offset: int, counter: int, idempotency_token: bytes | None
    ) -> WireOp:
        ms = max(0, self.now_ms + offset)
        if value is None:
            return (commands.OP_DELETE, key, ms, counter, idempotency_token)
        return (commands.OP_PUT, key, value, ms, counter, idempotency_token)

    def _begin_epoch(self, node: str, previous: int) -> None:
        self.epochs_made += 1
        self.epochs[node].append((100 + self.epochs_made, previous))

    def _apply(self, command: Entry) -> None:
        before = (self.machine.revision, self.machine.digest)
        forgotten = {each["node"] for each in self.model.origins}

        data = wire.entry(command.kind, command.ops, command.stamp, None, command.origin)
        expected = self.model.apply(command)
        assert self.machine.apply(self.machine.applied_index + 1, 1, commands.decode(data)) == expected
        assert self.replica.apply(self.replica.applied_index + 1, 1, commands.decode(data)) == expected
        self.entries.append(data)
        self.results.append(expected)

        forgotten -= {each["node"] for each in self.model.origins}
        # O5: of a node that was forgotten nothing is known any more.
        self.executed = {name: done for name, done in self.executed.items() if name[0] not in forgotten}
        self._check_exactly_once(command, expected, *before)

    def _check_exactly_once(self, command: Entry, results: list[OpResult], revision: int, digest: int) -> None:
        """Check without the model that each revision comes from one request, and no request creates two."""
        now_ms = self.machine.last_stamp.ms
        last = revision
        for place, (op, result) in enumerate(zip(command.ops, results, strict=True)):
            # A replayed result has its original revision.
            if result.status != APPLIED or op[0] > commands.OP_DELETE or result.revision <= last:
                continue
            last += 1
            assert result.revision == last

            name = self._request_id(command, op, place)
            if name is None:
                continue
            if name in self.executed:
                # Only an idempotency key may name a second request, once its window is over.
                assert name[0] == "key"
                assert now_ms - self.executed[name] >= SMALL_LIMITS["idempotency_window_ms"]
            self.executed[name] = now_ms

        assert last == self.machine.revision
        may_have_changed_stamps = any(result.status in (APPLIED, NOT_FOUND) for result in results)
        if last == revision and not may_have_changed_stamps:  # `matches_model` checks those
            assert self.machine.digest == digest

    def _request_id(self, command: Entry, op: WireOp, place: int) -> tuple[Any, ...] | None:
        if command.origin is not None:
            if command.origin.node == FORGING_NODE:
                return None
            return (command.origin.node, command.origin.epoch, command.origin.first_sequence + place)

        idempotency_token = split_request_and_token(op)[1]
        if idempotency_token is None:
            return None
        if isinstance(idempotency_token, bytes):
            return ("key", idempotency_token)
        session, sequence, _ = idempotency_token
        return ("session", session, sequence)

    def _catch_up(self) -> None:
        """Rebuild the replica from the snapshot and the later entries."""
        assert_contents(self.drained, self.model_at_snapshot)
        self.replica = load(self.drained)
        for data, expected in zip(self.entries, self.results, strict=True):
            index = self.replica.applied_index + 1
            if data is None:
                self.replica.skip(index, 1)
            else:
                assert self.replica.apply(index, 1, commands.decode(data)) == expected


def assert_contents(frames: list[bytes], model: Model) -> None:
    """Assert that the snapshot's contents other than records match the model, in order and within their bounds."""
    found = contents_of(frames)
    assert found["header"]["sessions_next"] == model.next_session
    assert [(number, used_ms, floor) for number, used_ms, floor, _ in found["sessions"]] == [
        (each["number"], each["used_ms"], each["floor"]) for each in model.sessions
    ]
    answers = [{each[0]: OpResult(*each[2:]) for each in session[3]} for session in found["sessions"]]
    assert answers == [
        {sequence: result for sequence, (_, result) in each["answers"].items()} for each in model.sessions
    ]
    assert all(len(each) <= SMALL_LIMITS["session_answers_max"] for each in answers)
    assert sum(map(len, answers)) <= SMALL_LIMITS["answers_max"]

    without_stamps = [row[:8] for row in found["idempotency_keys"]]
    assert [(key, ms, OpResult(*result), one) for key, ms, _, *result, one in without_stamps] == [
        (each["key"], each["ms"], each["result"], each["one"]) for each in model.keys
    ]

    assert found["origins"] == [[each["node"], each["epoch"], each["mark"]] for each in model.origins]
    assert len(found["origins"]) <= SMALL_LIMITS["origins_max"]
    assert len(found["tombstones"]) <= SMALL_LIMITS["tombstones_max"]

    runs: dict[tuple[str, int], int] = {}
    for node, epoch, *_ in found["runs"]:
        runs[node, epoch] = runs.get((node, epoch), 0) + 1
    assert all(count <= SMALL_LIMITS["receipt_runs_max"] + RECEIPT_RUNS_SLACK for count in runs.values())
    for node in NODES:
        assert sum(each == node for each, _ in runs) <= EPOCHS_KEPT


IdempotencyMachine.TestCase.settings = settings(max_examples=examples(150), stateful_step_count=40, deadline=None)
TestIdempotencyMachine = IdempotencyMachine.TestCase


@pytest.mark.long
def test_machine_matches_the_model_for_two_hundred_thousand_steps() -> None:
    before = IdempotencyMachine.steps
    run_state_machine_as_test(
        IdempotencyMachine, settings=settings(max_examples=2_200, stateful_step_count=100, deadline=None, database=None)
    )
    assert IdempotencyMachine.steps - before >= 200_000
