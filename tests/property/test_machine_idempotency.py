"""Each write is applied exactly once, as `idempotency_model` prescribes, however it is repeated.

Two replicas apply the same random entries as the model. One of them is rebuilt from time to time: from a snapshot of
the other, written while entries are still applied, and the entries after that snapshot.
"""

import copy
from collections import Counter
from collections.abc import Generator
from itertools import pairwise
from typing import NamedTuple
from unittest import mock

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule, run_state_machine_as_test

from kvstore.model import commands
from kvstore.model.commands import Origin, close_session, delete, open_session, put
from kvstore.model.primitives import Stamp
from kvstore.model.results import APPLIED, NOT_FOUND, OpResult
from kvstore.state.retries import applied_hints as origins_module
from kvstore.state.retries import sessions as sessions_module
from kvstore.state.snapshots import snapshot as snapshot_module
from tests.support.examples import examples
from tests.support.store import wire
from tests.support.store.idempotency_model import (
    RESULTS_PER_SESSION_WHEN_SCARCE,
    SMALL_LIMITS,
    Entry,
    HintSource,
    Model,
    SessionToken,
    WireOp,
    split_request_and_token,
)
from tests.support.store.machines import contents_of, load, small_machine, stamp_of

RECEIPT_RUNS_SLACK = 1  # a fifth of receipt_runs_max
EPOCHS_KEPT = 3
NODES = ["n1", "n2", "n3", "n4"]
FORGING_NODE = "n4"
"""The node that replays old epochs. It names the current one as their predecessor, so its hints may apply twice."""


class Epoch(NamedTuple):
    number: int
    predecessor: int


class RequestId(NamedTuple):
    """`scope` is "key", "session", or the node of a hint."""

    scope: str
    name: bytes | tuple[int, int]


# What Hypothesis draws. The numbers are relative to the state at the time of use, so that most of them hit something.
# A session's `age` is 0 for the youngest, and -1 for one that is not open yet. A `value` of None is a delete.


class InSession(NamedTuple):
    """The offset and the rise count from the lowest sequence number that the session still accepts."""

    age: int
    sequence_offset: int
    lowest_sequence_rise: int


class Write(NamedTuple):
    key: bytes
    value: bytes | None
    condition: int | None
    name: InSession | bytes | None


class OpenSession(NamedTuple):
    pass


class CloseSession(NamedTuple):
    age: int


class Retry(NamedTuple):
    writes_ago: int


class Hint(NamedTuple):
    key: bytes
    value: bytes | None
    clock_offset_ms: int
    counter: int
    idempotency_key: bytes | None


ClientOp = Write | OpenSession | CloseSession | Retry

KEYS = st.sampled_from([b"a", b"b", b"c", b"d", b"e"])
VALUES = st.sampled_from([b"", b"1", b"2"])
CONDITIONS = st.sampled_from([None, None, None, None, 0, -1, 1, 2])
CLOCK_STEPS_MS = st.sampled_from([0, 0, 0, 1, 2, 5, 12, 30, 49, 50, 60, -1, -15, -40])
IDEMPOTENCY_KEYS = st.sampled_from([b"i1", b"i2", b"i3", b"i4", b"i5"])
SESSION_AGES = st.integers(-1, 3)
IN_SESSION = st.builds(
    InSession,
    age=SESSION_AGES,
    sequence_offset=st.integers(-1, 4),
    lowest_sequence_rise=st.sampled_from([0, 0, 0, 1, 2]),
)
PLAIN_WRITES = st.builds(Write, KEYS, st.none() | VALUES, CONDITIONS, name=st.none())
WRITES_WITH_IDEMPOTENCY_KEY = st.builds(Write, KEYS, st.none() | VALUES, CONDITIONS, name=IDEMPOTENCY_KEYS)
SESSION_WRITES = st.builds(Write, KEYS, st.none() | VALUES, CONDITIONS, name=IN_SESSION)
OPEN_OR_CLOSE_SESSION = st.just(OpenSession()) | st.builds(CloseSession, age=SESSION_AGES)
RETRIES = st.builds(Retry, writes_ago=st.integers(0, 19))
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
    st.builds(
        Hint,
        key=KEYS,
        value=st.none() | VALUES,
        clock_offset_ms=st.integers(-40, 40),
        counter=st.integers(0, 2),
        idempotency_key=st.none() | st.none() | IDEMPOTENCY_KEYS,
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

        # What clients and nodes have sent, and may send again.
        self.sent: list[WireOp] = []
        self.epochs: dict[str, list[Epoch]] = {node: [] for node in NODES}
        self.hints: dict[tuple[str, int], list[WireOp]] = {}
        self.epochs_made = 0

        # The snapshot that is being read, and the entries since its start. None is a skipped index.
        self.unread_frames: Generator[bytes] | None = None
        self.read_frames: list[bytes] = []
        self.model_at_snapshot = self.model
        self.entries: list[bytes | None] = []
        self.results: list[list[OpResult]] = []

        self.executed: dict[RequestId, int] = {}  # when each took effect, in ms

    def teardown(self) -> None:
        for each in self.patches:
            each.stop()

    # -- rules

    @rule(drawn=CLIENT_OPS, step_ms=CLOCK_STEPS_MS, leader=st.sampled_from(NODES))
    def apply_client_operations(self, drawn: list[ClientOp], step_ms: int, leader: str) -> None:
        ops = [self._op(each) for each in drawn]
        self._apply(Entry(commands.KIND_OPS, wire.as_tuples(ops), self._stamp(step_ms, leader)))

    @rule(
        node=st.sampled_from(NODES),
        drawn=HINTS,
        step_ms=CLOCK_STEPS_MS,
        wall_offset_ms=st.sampled_from([0, 0, 0, -5, -40, 3, 20]),
        sequence_offset=st.sampled_from([0, 0, 0, 0, 0, -1, -2, -9, 1, 3]),
        epoch=st.sampled_from(["current"] * 6 + ["older", "oldest", "unheard of"]),
        previous=st.sampled_from(["true"] * 8 + ["none", "its own"]),
    )
    def forward(
        self,
        node: str,
        drawn: list[Hint],
        step_ms: int,
        wall_offset_ms: int,
        sequence_offset: int,
        epoch: str,
        previous: str,
    ) -> None:
        """Forward a node's hints: the next ones, duplicates, hints after a gap, or those of an older epoch."""
        if not self.epochs[node]:
            self._begin_epoch(node, previous=0)
        known = self.epochs[node]
        epochs = {
            "current": known[-1],
            "older": known[-2:][0],
            "oldest": known[0],
            "unheard of": Epoch(99, predecessor=98),
        }
        number, true_predecessor = epochs[epoch]
        predecessor = {"true": true_predecessor, "none": 0, "its own": number}[previous]

        current, last_sequence = self.model.hint_progress(node)
        first = max(1, (last_sequence if current == number else 0) + 1 + sequence_offset)
        log = self.hints.setdefault((node, number), [])
        count = len(drawn)
        while len(log) < first + count - 1:
            log.append(self._hint(drawn[len(log) % count]))

        stamp = self._stamp(step_ms, "n1")
        origin = Origin(node, number, predecessor, first, max(0, stamp.ms + wall_offset_ms))
        ops = log[first - 1 : first - 1 + count]
        self._apply(Entry(commands.KIND_HINTS, ops, stamp, origin))

    @rule(node=st.sampled_from(NODES), follows=st.sampled_from(["applied"] * 4 + ["own", "zero"]))
    def restart(self, node: str, follows: str) -> None:
        """Start a new epoch, whose predecessor is the epoch that the machine knows, the node's last one, or none."""
        own = self.epochs[node][-1].number if self.epochs[node] else 0
        self._begin_epoch(node, {"applied": self._applied_epoch(node), "own": own, "zero": 0}[follows])

    @rule(place=st.integers(0, 9), step_ms=CLOCK_STEPS_MS)
    def forged_predecessor(self, place: int, step_ms: int) -> None:
        """Replay an earlier epoch that names the current one as its predecessor."""
        current = self._applied_epoch(FORGING_NODE)
        epochs = [
            number
            for number, _ in self.epochs[FORGING_NODE]
            if (FORGING_NODE, number) in self.hints and number != current
        ]
        if not epochs:
            return

        number = epochs[place % len(epochs)]
        ops = self.hints[FORGING_NODE, number][:2]
        origin = Origin(FORGING_NODE, number, current, first_sequence=1)
        self._apply(Entry(commands.KIND_HINTS, ops, self._stamp(step_ms, "n2"), origin))

    @rule(node=st.sampled_from(NODES), step_ms=CLOCK_STEPS_MS)
    def empty_batch(self, node: str, step_ms: int) -> None:
        """A node starts a new epoch and forwards no writes in it."""
        self._begin_epoch(node, self._applied_epoch(node))
        origin = Origin(node, *self.epochs[node][-1], first_sequence=1)
        self._apply(Entry(commands.KIND_HINTS, [], self._stamp(step_ms, "n3"), origin))

    @rule()
    def skip(self) -> None:
        for each in (self.machine, self.replica):
            each.skip(each.applied_index + 1, 1)
        self.model.index += 1
        self.entries.append(None)
        self.results.append([])

    @precondition(lambda self: self.unread_frames is None)
    @rule()
    def begin_snapshot(self) -> None:
        self.model_at_snapshot = copy.deepcopy(self.model)
        self.unread_frames = self.machine.snapshot()
        self.read_frames = []
        self.entries = []
        self.results = []

    @precondition(lambda self: self.unread_frames is not None)
    @rule(frames=st.integers(1, 5))
    def read_snapshot_frames(self, frames: int) -> None:
        assert self.unread_frames is not None
        for _ in range(frames):
            frame = next(self.unread_frames, None)
            if frame is None:
                self.unread_frames = None
                self._catch_up()
                return
            self.read_frames.append(frame)

    @precondition(lambda self: self.unread_frames is None)
    @rule()
    def restore(self) -> None:
        frames = list(self.machine.snapshot())
        assert list(self.replica.snapshot()) == frames
        self.machine = load(frames)
        assert list(self.machine.snapshot()) == frames
        assert_contents(frames, self.model)

    @rule()
    def receipts(self) -> None:
        """The stored result of each hint is correct, or was dropped at a limit."""
        for source in self.model.origins:
            newer_runs = 0
            for epoch, results in reversed(source.results.items()):
                self._check_receipts(source, epoch, runs_in_newer_epochs=newer_runs)
                newer_runs += count_runs(results)

        for node in NODES:
            if self.model.origin(node) is None:
                assert self.machine.origins.result(node, self.epochs_made, 1) is None

    # -- invariants

    @invariant()
    def matches_model(self) -> None:
        type(self).steps += 1
        model = self.model
        digest = model.digest()
        for each in (self.machine, self.replica):
            assert (each.applied_index, each.revision) == (model.index, model.revision)
            assert (each.last_stamp, each.contents.stamp_floor) == (model.last_stamp, model.stamp_floor)
            assert each.digest == digest
            assert len(each.sessions) == len(model.sessions) <= SMALL_LIMITS["sessions_max"]
            assert each.contents.count_kept_results() == model.stored_result_count() + len(model.named_writes)
            assert (len(each), len(each.contents.tombstones)) == (len(model.records), len(model.tombstones))

        for node in NODES:
            assert (
                self.machine.origins.hint_progress(node)
                == self.replica.origins.hint_progress(node)
                == model.hint_progress(node)
            )
        for key in (b"a", b"b", b"c", b"d", b"e"):
            assert self.machine.get(key) == self.replica.get(key) == model.records.get(key)
            assert stamp_of(self.machine, key) == stamp_of(self.replica, key) == model.stamp_of(key)

    # -- helpers

    def _stamp(self, step_ms: int, leader: str) -> Stamp:
        self.now_ms = max(0, self.now_ms + step_ms)
        return Stamp(self.now_ms, 0, leader, 0)

    def _op(self, drawn: ClientOp) -> WireOp:
        if isinstance(drawn, OpenSession):
            return open_session()
        if isinstance(drawn, CloseSession):
            return close_session(self._session_number(drawn.age))
        if isinstance(drawn, Retry):
            return self.sent[-1 - drawn.writes_ago % len(self.sent)] if self.sent else open_session()

        token = tuple(self._session_token(drawn.name)) if isinstance(drawn.name, InSession) else drawn.name
        if drawn.value is None:
            op = delete(drawn.key, drawn.condition, token)
        else:
            op = put(drawn.key, drawn.value, drawn.condition, token)
        if token is not None:
            self.sent.append(op)
        return op

    def _session_number(self, age: int) -> int:
        return max(0, self.model.next_session - 1 - age)

    def _session_token(self, drawn: InSession) -> SessionToken:
        number = self._session_number(drawn.age)
        lowest = next((each.lowest_sequence for each in self.model.sessions if each.number == number), 1)
        return SessionToken(number, max(0, lowest + drawn.sequence_offset), lowest + drawn.lowest_sequence_rise)

    def _hint(self, drawn: Hint) -> WireOp:
        ms = max(0, self.now_ms + drawn.clock_offset_ms)
        if drawn.value is None:
            return (commands.OP_DELETE, drawn.key, ms, drawn.counter, drawn.idempotency_key)
        return (commands.OP_PUT, drawn.key, drawn.value, ms, drawn.counter, drawn.idempotency_key)

    def _applied_epoch(self, node: str) -> int:
        epoch, _ = self.model.hint_progress(node)
        return epoch

    def _begin_epoch(self, node: str, previous: int) -> None:
        self.epochs_made += 1
        self.epochs[node].append(Epoch(100 + self.epochs_made, previous))

    def _apply(self, command: Entry) -> None:
        before = (self.machine.revision, self.machine.digest)
        forgotten = {each.node for each in self.model.origins}

        data = wire.entry(command.kind, command.ops, command.stamp, None, command.origin)
        expected = self.model.apply(command)
        assert self.machine.apply(self.machine.applied_index + 1, 1, commands.decode(data)) == expected
        assert self.replica.apply(self.replica.applied_index + 1, 1, commands.decode(data)) == expected
        self.entries.append(data)
        self.results.append(expected)

        forgotten -= {each.node for each in self.model.origins}
        # O5: of a node that was forgotten nothing is known any more.
        self.executed = {name: done for name, done in self.executed.items() if name.scope not in forgotten}
        self._check_exactly_once(command, expected, *before)

    def _check_receipts(self, source: HintSource, epoch: int, runs_in_newer_epochs: int) -> None:
        """A machine keeps a node's newest runs of results, from its newest epochs."""
        runs_max = SMALL_LIMITS["receipt_runs_max"]
        # An epoch that ended without hints takes no place.
        epochs = [number for number, results in source.results.items() if results or number == source.epoch]
        is_epoch_kept = epoch in epochs[-EPOCHS_KEPT:]
        results = source.results[epoch]

        for sequence, result in enumerate(results, start=1):
            stored = self.machine.origins.result(source.node, epoch, sequence)
            assert stored == self.replica.origins.result(source.node, epoch, sequence)

            later_runs = count_runs(results[sequence - 1 :]) - 1  # without its own
            if stored is not None:
                assert stored == OpResult(result.status, result.revision if result.status == APPLIED else 0, 0)
                assert is_epoch_kept
                assert later_runs < runs_max + RECEIPT_RUNS_SLACK
            elif is_epoch_kept and source.node != FORGING_NODE:
                assert later_runs + runs_in_newer_epochs >= runs_max, "the result was dropped too early"

        assert self.machine.origins.result(source.node, epoch, len(results) + 1) is None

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
                assert name.scope == "key"
                assert now_ms - self.executed[name] >= SMALL_LIMITS["idempotency_window_ms"]
            self.executed[name] = now_ms

        assert last == self.machine.revision
        may_have_changed_stamps = any(result.status in (APPLIED, NOT_FOUND) for result in results)
        if last == revision and not may_have_changed_stamps:  # `matches_model` checks those
            assert self.machine.digest == digest

    def _request_id(self, command: Entry, op: WireOp, place: int) -> RequestId | None:
        if command.origin is not None:
            if command.origin.node == FORGING_NODE:
                return None
            return RequestId(command.origin.node, (command.origin.epoch, command.origin.first_sequence + place))

        _, idempotency_token = split_request_and_token(op)
        if idempotency_token is None:
            return None
        if isinstance(idempotency_token, bytes):
            return RequestId("key", idempotency_token)
        return RequestId("session", (idempotency_token.session, idempotency_token.sequence))

    def _catch_up(self) -> None:
        """Rebuild the replica from the snapshot and the later entries."""
        assert_contents(self.read_frames, self.model_at_snapshot)
        self.replica = load(self.read_frames)
        for data, expected in zip(self.entries, self.results, strict=True):
            index = self.replica.applied_index + 1
            if data is None:
                self.replica.skip(index, 1)
            else:
                assert self.replica.apply(index, 1, commands.decode(data)) == expected


def count_runs(results: list[OpResult]) -> int:
    """A run is a sequence of results with the same status and, if applied, consecutive revisions."""
    runs = len(results)
    for result, following in pairwise(results):
        is_consecutive = result.status != APPLIED or following.revision == result.revision + 1
        if following.status == result.status and is_consecutive:
            runs -= 1
    return runs


def assert_contents(frames: list[bytes], model: Model) -> None:
    """Assert that the snapshot's contents other than records match the model, in order and within their bounds."""
    found = contents_of(frames)
    assert found["header"]["sessions_next"] == model.next_session
    assert [(number, used_ms, lowest) for number, used_ms, lowest, _ in found["sessions"]] == [
        (each.number, each.used_ms, each.lowest_sequence) for each in model.sessions
    ]
    answers = [{sequence: OpResult(*result) for sequence, _, *result in rows} for *_, rows in found["sessions"]]
    assert answers == [{sequence: result for sequence, (_, result) in each.answers.items()} for each in model.sessions]
    assert all(len(each) <= SMALL_LIMITS["session_answers_max"] for each in answers)
    assert sum(map(len, answers)) <= SMALL_LIMITS["answers_max"]

    without_stamps = [row[:8] for row in found["idempotency_keys"]]
    assert [(key, ms, OpResult(*result), is_hint) for key, ms, _, *result, is_hint in without_stamps] == [
        (each.idempotency_key, each.applied_ms, each.result, each.is_hint) for each in model.named_writes
    ]

    assert found["origins"] == [[each.node, each.epoch, each.last_sequence] for each in model.origins]
    assert len(found["origins"]) <= SMALL_LIMITS["origins_max"]
    assert len(found["tombstones"]) <= SMALL_LIMITS["tombstones_max"]

    runs = Counter((node, epoch) for node, epoch, *_ in found["runs"])
    assert all(count <= SMALL_LIMITS["receipt_runs_max"] + RECEIPT_RUNS_SLACK for count in runs.values())
    for node in NODES:
        assert sum(each == node for each, _ in runs) <= EPOCHS_KEPT


IdempotencyMachine.TestCase.settings = settings(max_examples=examples(150), stateful_step_count=40, deadline=None)
TestIdempotencyMachine = IdempotencyMachine.TestCase


@pytest.mark.long
def test_machine_matches_the_model_for_two_hundred_thousand_steps() -> None:
    before = IdempotencyMachine.steps
    run_state_machine_as_test(
        IdempotencyMachine, settings=settings(max_examples=2_500, stateful_step_count=100, deadline=None, database=None)
    )
    assert IdempotencyMachine.steps - before >= 200_000
