"""Transactions, range deletes, leases, historical reads and change lists match a model that keeps every revision.

The model follows the modules' documentation, uses plain dicts, and copies the whole state at each revision.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import msgpack
import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from kvstore.model import txn_steps
from kvstore.model.commands import (
    KEEP_LEASE,
    OP_DELETE,
    OP_DELETE_RANGE,
    OP_PUT,
    OP_TXN,
    Op,
    compact,
    delete,
    delete_range,
    expire,
    grant,
    put,
    revoke,
)
from kvstore.model.results import (
    APPLIED,
    COMPACTED,
    FULL,
    LEASE_NOT_FOUND,
    NOT_FOUND,
    PRECONDITION_FAILED,
    STALE_TERM,
    TOO_LARGE,
    OpResult,
)
from kvstore.model.transactions import transaction
from kvstore.state.base.records import record_of
from kvstore.state.machine import Compacted
from tests.support.examples import examples
from tests.support.store import wire
from tests.support.store.machines import apply, contents_of, load, new_machine, small_machine

SMALL_LIMITS = {
    "tombstones_max": 2,
    "changes_max": 5,
    "lease_keys_max": 2,
    "leases_max": 3,
    "history_revisions_max": 8,
    "answer_bytes_max": 600,
}

KEYS = st.sampled_from([b"a", b"a\x00", b"ab", b"b", b"c", b"\xff"])
BOUNDS = st.sampled_from([b"", b"a", b"ab", b"b", b"c"])
RANGE_ENDS = st.none() | st.sampled_from([b"a\x00", b"b", b"c", b"\xff"])
VALUES = st.sampled_from([b"", b"1", b"2", b"x" * 150])
LEASES = st.sampled_from([0, 0, -1, 1, 2, 3, 4, 5, 6])

# The model reads transactions as the log holds them.
STEP_GET = 20
STEP_RANGE = 21
TARGET_VALUE = 0
TARGET_EXISTS = 5

COMPARISONS = st.one_of(
    st.tuples(st.just(TARGET_VALUE), KEYS, st.integers(0, 3), VALUES),
    st.tuples(st.sampled_from([1, 2, 3, 4]), KEYS, st.integers(0, 3), st.integers(0, 6)),
    st.tuples(st.just(TARGET_EXISTS), KEYS, st.integers(0, 1), st.integers(0, 1)),
)
STEPS = st.one_of(
    st.tuples(st.just(OP_PUT), KEYS, VALUES, LEASES),
    st.tuples(st.just(OP_DELETE), KEYS),
    st.tuples(st.just(OP_DELETE_RANGE), BOUNDS, RANGE_ENDS),
    st.tuples(st.just(STEP_GET), KEYS),
    st.tuples(st.just(STEP_RANGE), BOUNDS, RANGE_ENDS, st.integers(0, 3), st.integers(0, 1)),
)


def transaction_parts(steps: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    branch = st.lists(steps, max_size=3).map(tuple)
    return st.tuples(st.lists(COMPARISONS, max_size=2).map(tuple), branch, branch)


def is_valid_transaction(parts: Any) -> bool:
    return wire.is_accepted((OP_TXN, *parts))


NESTED_TRANSACTIONS = transaction_parts(STEPS).map(lambda parts: (OP_TXN, *parts))
TRANSACTIONS = transaction_parts(STEPS | NESTED_TRANSACTIONS).filter(is_valid_transaction)


class Row(NamedTuple):
    """A key's record, without its stamp."""

    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int


ABSENT = Row(b"", create_revision=0, mod_revision=0, version=0, lease=0)


class Branch(NamedTuple):
    """The branch that a transaction takes. A nested transaction is a Branch among its steps."""

    succeeded: bool
    steps: list[Any]


class Model:
    """The keys at every revision."""

    def __init__(self) -> None:
        self.states: list[dict[bytes, Row]] = [{}]
        self.leases: dict[int, int] = {}
        self.implicit_leases: set[int] = set()  # made by a put with a time to live; they end with their last key
        self.next_lease = 1
        self.dropped = 0

    @property
    def revision(self) -> int:
        return len(self.states) - 1

    @property
    def now(self) -> dict[bytes, Row]:
        return self.states[-1]

    def change(self, puts: dict[bytes, tuple[bytes, int]], deletes: set[bytes]) -> None:
        """Apply the puts and deletes at the next revision. Without any, the revision stays."""
        deletes = {key for key in deletes if key in self.now}
        if not puts and not deletes:
            return

        revision = self.revision + 1
        state = dict(self.now)
        for key, (value, lease) in puts.items():
            old = state.get(key, ABSENT._replace(create_revision=revision))
            new_lease = old.lease if lease == KEEP_LEASE else lease
            state[key] = Row(value, old.create_revision, revision, old.version + 1, new_lease)
        for key in deletes:
            del state[key]
        self.states.append(state)

        for lease in [lease for lease in self.implicit_leases if not self.keys_of_lease(lease)]:
            self.implicit_leases.remove(lease)
            del self.leases[lease]

    def keys_in_range(self, start: bytes, end: bytes | None, revision: int | None = None) -> list[bytes]:
        state = self.now if revision is None else self.states[revision]
        return sorted(key for key in state if key >= start and (end is None or key < end))

    def keys_of_lease(self, lease: int) -> list[bytes]:
        return sorted(key for key, record in self.now.items() if record.lease == lease)

    # One method for each operation; the result is that of the machine, without `detail`.

    def put(self, key: bytes, value: bytes, lease: int) -> OpResult:
        if lease > 0 and lease not in self.leases:
            return OpResult(LEASE_NOT_FOUND, 0, 0)
        if (
            lease > 0
            and key not in self.keys_of_lease(lease)
            and len(self.keys_of_lease(lease)) >= SMALL_LIMITS["lease_keys_max"]
        ):
            return OpResult(TOO_LARGE, 0, len(self.keys_of_lease(lease)))
        self.change({key: (value, lease)}, set())
        return OpResult(APPLIED, self.revision, self.now[key].version)

    def put_ttl(self, key: bytes, value: bytes, ttl_ms: int, absent: bool) -> OpResult:
        old = self.now.get(key, ABSENT)
        if absent and key in self.now:
            return OpResult(PRECONDITION_FAILED, old.mod_revision, old.version)
        freed = old.lease in self.implicit_leases and self.keys_of_lease(old.lease) == [key]
        if len(self.leases) - freed == SMALL_LIMITS["leases_max"]:
            return OpResult(FULL, 0, 0, b"leases_max")

        lease = self.next_lease
        self.next_lease += 1
        self.leases[lease] = ttl_ms
        self.change({key: (value, lease)}, set())
        self.implicit_leases.add(lease)
        return OpResult(APPLIED, self.revision, self.now[key].version)

    def delete(self, key: bytes) -> OpResult:
        if key not in self.now:
            return OpResult(NOT_FOUND, self.revision, 0)
        self.change({}, {key})
        return OpResult(APPLIED, self.revision, 0)

    def delete_range(self, start: bytes, end: bytes | None) -> OpResult:
        keys = self.keys_in_range(start, end)
        if len(keys) > SMALL_LIMITS["changes_max"]:
            return OpResult(TOO_LARGE, 0, len(keys))
        self.change({}, set(keys))
        return OpResult(APPLIED, self.revision, len(keys))

    def end_lease(self, lease: int) -> int:
        keys = self.keys_of_lease(lease)
        self.change({}, set(keys))
        self.leases.pop(lease, None)
        return len(keys)

    # Transactions

    def comparison_holds(self, comparison: Any) -> bool:
        target, key, relation, to = comparison
        record = self.now.get(key)
        if target == TARGET_EXISTS:
            return (record is not None) == bool(to) if relation == 0 else (record is not None) != bool(to)
        if target == TARGET_VALUE and record is None:
            return False

        value, created, modified, version, lease = record or ABSENT
        present: Any = [value, version, created, modified, lease][target]
        return bool([present == to, present != to, present < to, present > to][relation])

    def transact(self, parts: Any) -> tuple[OpResult | None, Any]:
        """Apply a transaction. Return its result, and its responses (`kvstore.model.transactions`) without stamps.

        If it must be refused, return None and the reasons.
        """
        taken: list[Any] = []
        chosen = self.choose_branch(parts, taken)
        puts: dict[bytes, tuple[bytes, int]] = {}
        deletes: set[bytes] = set()
        for kind, key, *arguments in taken:
            if kind == OP_PUT:
                value, lease = arguments
                puts[key] = (value, lease)
            elif kind == OP_DELETE and key in self.now:
                deletes.add(key)
            elif kind == OP_DELETE_RANGE:
                deletes.update(self.keys_in_range(start=key, end=arguments[0]))

        attached = {lease: len(self.keys_of_lease(lease)) for lease in self.leases}
        refusals = []
        for _, lease in puts.values():
            if lease > 0:
                attached[lease] = attached.get(lease, 0) + 1
                if lease not in self.leases:
                    refusals.append(LEASE_NOT_FOUND)
                elif attached[lease] > SMALL_LIMITS["lease_keys_max"]:
                    refusals.append(TOO_LARGE)
        if len(puts) + len(deletes) > SMALL_LIMITS["changes_max"]:
            refusals.append(TOO_LARGE)
        if self.response_bytes(chosen) > SMALL_LIMITS["answer_bytes_max"]:
            refusals.append(TOO_LARGE)
        if refusals:
            return None, refusals

        answers = self.branch_responses(chosen)
        self.change(puts, deletes)
        return OpResult(APPLIED, self.revision, int(chosen.succeeded)), answers

    def choose_branch(self, parts: Any, taken: list[Any]) -> Branch:
        comparisons, then, otherwise = parts
        succeeded = all(self.comparison_holds(each) for each in comparisons)

        steps = []
        for step in then if succeeded else otherwise:
            if step[0] == OP_TXN:
                steps.append(self.choose_branch(step[1:], taken))
            else:
                taken.append(step)
                steps.append(step)
        return Branch(succeeded, steps)

    def response_bytes(self, chosen: Branch) -> int:
        """The accounted size of the responses: 80 bytes per step and record, plus the keys of ranges and all values."""
        total = 0
        for step in chosen.steps:
            total += 80
            if isinstance(step, Branch):
                total += self.response_bytes(step)
                continue

            kind, key, *_ = step
            if kind == STEP_GET and key in self.now:
                total += 80 + len(self.now[key].value)
            elif kind == STEP_RANGE:
                _, rows, _ = self.step_response(step)
                total += sum(80 + len(name) + len(value) for name, value, *_ in rows)
        return total

    def branch_responses(self, chosen: Branch) -> Any:
        return [chosen.succeeded, [self.step_response(step) for step in chosen.steps]]

    def step_response(self, step: Any) -> Any:
        if isinstance(step, Branch):
            return self.branch_responses(step)

        kind, key, *arguments = step
        if kind == OP_PUT:
            return self.now.get(key, ABSENT).version + 1
        if kind == OP_DELETE:
            return int(key in self.now)
        if kind == OP_DELETE_RANGE:
            return len(self.keys_in_range(start=key, end=arguments[0]))
        if kind == STEP_GET:
            record = self.now.get(key)
            return None if record is None else list(record)

        _, start, end, limit, reverse = step
        keys = self.keys_in_range(start, end)
        ordered = keys[::-1] if reverse else keys
        page = ordered[:limit] if limit else ordered
        return [len(keys), [[key, *self.now[key]] for key in page], len(page) < len(keys)]


def without_stamps(answers: Any) -> Any:
    """A transaction's responses, with records in the model's form."""
    succeeded, steps = answers
    plain = []
    for step in steps:
        if isinstance(step, list) and step and isinstance(step[0], bool):
            plain.append(without_stamps(step))
        elif isinstance(step, list) and len(step) == 3:
            count, rows, more = step
            plain.append([count, [row[:-1] for row in rows], more])
        elif isinstance(step, list):
            plain.append(step[:-1])
        else:
            plain.append(step)
    return [succeeded, plain]


class MachineAgainstStates(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.machine = small_machine(**SMALL_LIMITS)
        self.model = Model()

    def apply(self, op: Op) -> OpResult:
        (result,) = apply(self.machine, op)
        return result

    @rule(key=KEYS, value=VALUES, lease=LEASES)
    def put(self, key: bytes, value: bytes, lease: int) -> None:
        assert self.apply(put(key, value, lease=lease)) == self.model.put(key, value, lease)

    @rule(key=KEYS, value=VALUES, ttl_ms=st.integers(1, 9), absent=st.booleans())
    def put_ttl(self, key: bytes, value: bytes, ttl_ms: int, absent: bool) -> None:
        op = put(key, value, 0 if absent else None, ttl_ms=ttl_ms)
        assert self.apply(op) == self.model.put_ttl(key, value, ttl_ms, absent)

    @rule(keys=st.lists(KEYS, min_size=2, max_size=5, unique=True), value=VALUES)
    def put_many(self, keys: list[bytes], value: bytes) -> None:
        """Put several keys, not in key order."""
        steps = tuple(txn_steps.Put(key, value, lease=0) for key in keys)
        assert self.apply(transaction((), steps, ())).status == APPLIED
        self.model.change(dict.fromkeys(keys, (value, 0)), set())

    @rule(key=KEYS)
    def delete(self, key: bytes) -> None:
        assert self.apply(delete(key)) == self.model.delete(key)

    @rule(start=BOUNDS, end=RANGE_ENDS)
    def delete_range(self, start: bytes, end: bytes | None) -> None:
        assert self.apply(delete_range(start, end)) == self.model.delete_range(start, end)

    @rule(ttl_ms=st.integers(1, 9))
    def grant(self, ttl_ms: int) -> None:
        result = self.apply(grant(ttl_ms))
        if len(self.model.leases) == SMALL_LIMITS["leases_max"]:
            assert result.status != APPLIED
            return
        assert result == OpResult(APPLIED, self.model.next_lease, 0)
        self.model.leases[self.model.next_lease] = ttl_ms
        self.model.next_lease += 1

    @rule(lease=st.integers(1, 8))
    def revoke(self, lease: int) -> None:
        if lease not in self.model.leases:
            assert self.apply(revoke(lease)) == OpResult(LEASE_NOT_FOUND, 0, 0)
            return
        result = self.apply(revoke(lease))
        ended = self.model.end_lease(lease)
        assert result == OpResult(APPLIED, self.model.revision, ended)

    @rule(leases=st.lists(st.integers(1, 8), max_size=3, unique=True), stale=st.booleans())
    def expire(self, leases: list[int], stale: bool) -> None:
        term = self.machine.applied_term or 1
        result = self.apply(expire(term - stale, leases))
        if stale:
            assert result == OpResult(STALE_TERM, 0, 0)
            return
        existing = [lease for lease in leases if lease in self.model.leases]
        for lease in existing:
            self.model.end_lease(lease)
        assert result == OpResult(APPLIED, self.model.revision, len(existing))

    @rule(parts=TRANSACTIONS)
    def transact(self, parts: Any) -> None:
        before = self.machine.digest
        result = self.apply(wire.typed((OP_TXN, *parts)))
        expected, answers = self.model.transact(parts)
        if expected is None:
            assert result.status in answers
            assert self.machine.digest == before
            return
        assert result._replace(detail=expected.detail) == expected
        assert without_stamps(msgpack.unpackb(result.detail)) == answers

    @rule(revision=st.integers(0, 40))
    def compact(self, revision: int) -> None:
        before = self.machine.history.compacted
        result = self.apply(compact(revision))
        if before < revision <= self.model.revision:
            assert result == OpResult(APPLIED, revision, 0)
            assert self.machine.history.compacted == revision
        else:
            assert result == OpResult(COMPACTED, before, 0)

    @rule()
    def restore(self) -> None:
        frames = list(self.machine.snapshot())
        self.machine = load(frames)
        assert list(self.machine.snapshot()) == frames

    @invariant()
    def retained_revisions_match_model(self) -> None:
        machine = self.machine
        model = self.model
        assert machine.revision == model.revision
        # What may be forgotten is bounded: revisions beyond the setting, and those whose tombstones were dropped.
        assert machine.revision - machine.history.compacted <= SMALL_LIMITS["history_revisions_max"]

        for revision in range(machine.history.compacted, model.revision + 1):
            state = model.states[revision]
            for key in (b"a", b"a\x00", b"ab", b"b", b"c", b"\xff", b"never"):
                assert as_model_record(machine.get_at(key, revision)) == state.get(key), (key, revision)
            overrides = machine.overrides_at(revision)
            page, count, more = machine.range(b"", None, limit=100, bytes_max=1 << 20, overrides=overrides)
            assert {key: as_model_record(record) for key, record in page} == state
            assert (count, more) == (len(state), None)

        if machine.history.compacted:
            self.assert_compacted(lambda at: machine.get_at(b"a", at))
            self.assert_compacted(machine.overrides_at)
            self.assert_compacted(lambda at: machine.changes(at, 1))

    def assert_compacted(self, read: Callable[[int], Any]) -> None:
        with pytest.raises(Compacted) as refused:
            read(self.machine.history.compacted - 1)
        assert refused.value.revision == self.machine.history.compacted

    @invariant()
    def changes_link_successive_revisions(self) -> None:
        machine = self.machine
        model = self.model
        begin = machine.history.compacted
        changes = machine.changes(begin, 1_000)

        assert [(revision, key) for revision, key, *_ in changes] == sorted(
            (revision, key)
            for revision in range(begin + 1, model.revision + 1)
            for key in model.states[revision].keys() | model.states[revision - 1].keys()
            if model.states[revision].get(key) != model.states[revision - 1].get(key)
        )
        for revision, key, after, before, _ in changes:
            assert as_model_record(after and record_of(after)) == model.states[revision].get(key)
            assert as_model_record(before and record_of(before)) == model.states[revision - 1].get(key)

        for limit in (1, 2, 3):
            walked = []
            at = begin
            while page := machine.changes(at, limit):
                walked += page
                at = page[-1][0]
                # A revision is never cut in two, and nothing more is added than what belongs to it.
                assert len(page) <= limit or page[limit - 1][0] == at
            assert walked == changes

    @invariant()
    def leases_match_model(self) -> None:
        leases = self.machine.leases
        assert {lease: leases.ttl_ms(lease) for lease in leases} == self.model.leases
        for lease in self.model.leases:
            assert leases.keys(lease) == self.model.keys_of_lease(lease)


def as_model_record(record: Any) -> Any:
    return None if record is None else Row(*record[: len(Row._fields)])


MachineAgainstStates.TestCase.settings = settings(max_examples=examples(80), stateful_step_count=30, deadline=None)
TestMachineAgainstStates = MachineAgainstStates.TestCase


def test_machines_loaded_from_one_snapshot_share_no_state() -> None:
    machine = new_machine()
    apply(machine, grant(5), put(b"k", b"v", lease=1))
    frames = list(machine.snapshot())
    one = load(frames)
    two = load(frames)

    apply(one, revoke(1))
    assert (one.get(b"k"), two.leases.keys(1)) == (None, [b"k"])


def test_implicit_lease_ends_with_its_last_key_but_granted_one_stays() -> None:
    machine = new_machine()
    apply(machine, grant(5), put(b"k", b"v", lease=1), put(b"k", b"v", ttl_ms=7))
    assert (list(machine.leases), machine.leases.keys(2)) == ([1, 2], [b"k"])

    # One transaction moves the implicit lease from k to z.
    apply(machine, transaction((), (txn_steps.Put(b"k", b"v", lease=0), txn_steps.Put(b"z", b"v", lease=2)), ()))
    assert machine.leases.keys(2) == [b"z"]

    machine = load(machine.snapshot())
    apply(machine, put(b"z", b"v"))
    assert list(machine.leases) == [1]


def test_snapshot_without_implicit_leases_is_readable_by_older_versions() -> None:
    machine = new_machine()
    apply(machine, grant(5), put(b"k", b"v", ttl_ms=7), delete(b"k"))
    assert contents_of(machine.snapshot())["leases"] == [[1, 5]]
