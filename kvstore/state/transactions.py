"""Applies transactions, as `kvstore.model.transactions` defines them.

First the transaction is planned on the unchanged state: its branches, its reads, and whether it is within bounds. Then
the changes are made, in the order of their keys, at one revision (rule H4 of `changes`).
"""

from collections.abc import Iterator, Sequence
from typing import Any, Final

from kvstore.model.commands import OP_DELETE, OP_DELETE_RANGE, OP_PUT, OP_STREAM, OP_TXN
from kvstore.model.results import APPLIED, LEASE_NOT_FOUND, TOO_LARGE, WRONG_TYPE, OpResult
from kvstore.model.settings import CHANGES_MAX, LEASE_KEYS_MAX
from kvstore.model.transactions import (
    EQUAL,
    GREATER,
    LESS,
    NOT_EQUAL,
    STEP_GET,
    STEP_RANGE,
    TARGET_CHANGE,
    TARGET_CREATE_REVISION,
    TARGET_EXISTS,
    TARGET_LEASE,
    TARGET_MOD_REVISION,
    TARGET_VALUE,
    TARGET_VERSION,
    Comparison,
    Step,
    pack_results,
)
from kvstore.state import changes
from kvstore.state.contents import Contents
from kvstore.state.digest import RawStamp
from kvstore.state.records import PackedRecord, RecordPacker, metadata, record_of, value_bytes

_METADATA_POSITIONS: Final = {TARGET_CREATE_REVISION: 0, TARGET_MOD_REVISION: 1, TARGET_VERSION: 2, TARGET_LEASE: 3}

# The size charged for a result, excluding its keys and values.
_RESULT_OVERHEAD_BYTES: Final = 80


class _Refused(Exception):
    """The transaction is refused."""

    def __init__(self, status: int, version: int) -> None:
        super().__init__(status)
        self.result = OpResult(status, 0, version)


class _Plan:
    """The reads and changes of a transaction, collected before any of it is applied."""

    def __init__(self, contents: Contents, read_bytes_max: int) -> None:
        self._contents = contents
        self._bytes_left = read_bytes_max
        self._read_bytes_max = read_bytes_max
        self._changes_left = contents.settings[CHANGES_MAX]
        self._attached: dict[int, int] = {}
        self.puts: dict[bytes, Step] = {}
        self.deletes: set[bytes] = set()
        self.streams: list[tuple[int, bytes, tuple[Any, ...]]] = []

    def choose(self, comparisons: Sequence[Comparison], then: Sequence[Step], otherwise: Sequence[Step]) -> list[Any]:
        """Evaluate the comparisons, plan the chosen branch, and return `[succeeded, results of its steps]`.

        The result of a put is the key's new version, which is not known yet. The key stands in for it as a placeholder.
        """
        succeeded = all(_holds(self._contents, each) for each in comparisons)
        return [succeeded, [self._step(step) for step in (then if succeeded else otherwise)]]

    def _step(self, step: Step) -> Any:
        kind = step[0]
        self._reserve_bytes(_RESULT_OVERHEAD_BYTES)
        if kind == OP_PUT:
            self._put(step)
            return step[1]
        if kind == OP_DELETE:
            return self._delete([step[1]] if self._contents.records.get(step[1]) is not None else [])
        if kind == OP_DELETE_RANGE:
            self._count_changes(self._contents.records.count(step[1], step[2]))
            return self._delete(list(self._contents.records.keys(step[1], step[2])), counted=True)
        if kind == STEP_GET:
            return self._read(self._contents.records.get(step[1]), 0)
        if kind == STEP_RANGE:
            return self._range(*step[1:])
        if kind == OP_STREAM:
            self._check_type(step[2])
            self.streams.append((step[1], step[2], step[3]))
            return None
        assert kind == OP_TXN
        return self.choose(*step[1:])

    def _put(self, step: Step) -> None:
        _, key, _, lease = step
        self._check_type(key)
        self._count_changes(1)
        if lease > 0:
            if lease not in self._contents.leases:
                raise _Refused(LEASE_NOT_FOUND, 0)
            self._attached[lease] = self._attached.get(lease, self._contents.leases.count(lease)) + 1
            if self._attached[lease] > self._contents.settings[LEASE_KEYS_MAX]:
                raise _Refused(TOO_LARGE, self._attached[lease])
        self.puts[key] = step

    def _check_type(self, name: bytes) -> None:
        if self._contents.collections.get(name) is not None:
            raise _Refused(WRONG_TYPE, 0)

    def _delete(self, keys: list[bytes], *, counted: bool = False) -> int:
        if not counted:
            self._count_changes(len(keys))
        self.deletes.update(keys)
        return len(keys)

    def _range(self, start: bytes, end: bytes | None, limit: int, reverse: bool) -> list[Any]:
        records = self._contents.records
        rows: list[Any] = []
        for key in records.keys(start, end, reverse=bool(reverse)):
            if limit and len(rows) == limit:
                return [records.count(start, end), rows, True]
            rows.append([key, *self._read(records.get(key), len(key))])
        return [len(rows), rows, False]

    def _read(self, record: PackedRecord | None, key_bytes: int) -> Any:
        if record is None:
            return None
        self._reserve_bytes(_RESULT_OVERHEAD_BYTES + key_bytes + value_bytes(record))
        return record_of(record)

    def _reserve_bytes(self, size: int) -> None:
        self._bytes_left -= size
        if self._bytes_left < 0:
            raise _Refused(TOO_LARGE, self._read_bytes_max)

    def _count_changes(self, changes: int) -> None:
        self._changes_left -= changes
        if self._changes_left < 0:
            raise _Refused(TOO_LARGE, self._contents.settings[CHANGES_MAX])


ComparisonsAndBranches = tuple[Sequence[Comparison], Sequence[Step], Sequence[Step]]


def transact(
    contents: Contents, lists: ComparisonsAndBranches, stamp: RawStamp, pack: RecordPacker, read_bytes_max: int
) -> OpResult:
    """Apply a transaction. Its results may take at most `read_bytes_max` bytes."""
    plan = _Plan(contents, read_bytes_max)
    try:
        chosen = plan.choose(*lists)
    except _Refused as error:
        return error.result
    if plan.streams:
        refusal = contents.streams.refusal(contents.stream_context(stamp[0]), plan.streams)
        if refusal is not None:
            return refusal
    revision = contents.revision + 1
    for key, (*_, lease) in plan.puts.items():
        if lease > 0:
            # Attach first, so that a key's own lease does not end while it moves to another key.
            contents.leases.attach(lease, key)
    versions: dict[bytes, int] = {}
    for key in sorted({*plan.puts, *plan.deletes}):
        old = contents.records.get(key)
        if key in plan.puts:
            _, _, value, lease = plan.puts[key]
            versions[key] = changes.write(contents, revision, key, value, old, pack, lease)
        else:
            changes.write_tombstone(contents, revision, key, old, stamp)
    moment = contents.stream_context(stamp[0])
    results = [contents.streams.change(moment, *step) for step in plan.streams]
    answers = iter([result.detail or result.version for result in results])
    return OpResult(
        APPLIED, contents.revision, int(chosen[0]), pack_results(_complete_results(chosen, lists, versions, answers))
    )


def _complete_results(
    chosen: list[Any], lists: ComparisonsAndBranches, versions: dict[bytes, int], streams: Iterator[Any]
) -> list[Any]:
    """Complete the planned results in `chosen`.

    Their placeholders are replaced by the new versions of the keys that were put and by the results of the stream
    steps.
    """
    succeeded, answers = chosen
    steps = lists[1] if succeeded else lists[2]
    return [succeeded, list(_fill_in_results(answers, steps, versions, streams))]


def _fill_in_results(
    answers: list[Any], steps: Sequence[Step], versions: dict[bytes, int], streams: Iterator[Any]
) -> Iterator[Any]:
    for answer, step in zip(answers, steps, strict=True):
        if step[0] == OP_PUT:
            yield versions[answer]
        elif step[0] == OP_TXN:
            yield _complete_results(answer, step[1:], versions, streams)
        elif step[0] == OP_STREAM:
            yield next(streams)
        else:
            yield answer


def _holds(contents: Contents, comparison: Comparison) -> bool:
    """Evaluate a comparison on the state before the transaction (T1)."""
    target, key, relation, to = comparison
    record = contents.records.get(key)
    if target == TARGET_EXISTS:
        return ((record is not None) == bool(to)) == (relation == EQUAL)
    if target == TARGET_VALUE:
        if record is None:
            return False
        present: Any = record_of(record).value
    elif target == TARGET_CHANGE:
        present = changes.changed_at(contents, key, record)
    else:
        present = 0 if record is None else metadata(record)[_METADATA_POSITIONS[target]]
    if relation == EQUAL:
        return bool(present == to)
    if relation == NOT_EQUAL:
        return bool(present != to)
    return bool(present < to) if relation == LESS else relation == GREATER and bool(present > to)
