"""How far each node's hints (writes acknowledged at level ONE) have been applied, and their results.

O1. A node numbers its hints 1, 2, 3, ... within an *epoch*, a number that rises with each of its starts.
O2. Each node has one current epoch, with a *mark*: the sequence of its last hint that was applied. Only hint mark + 1
    is applied. A lower number is a duplicate. A higher number is refused, and the sender resends from the mark.
O3. A new epoch becomes current only if its batch names the current epoch as its predecessor. A node sends such a batch
    only after all hints of the current epoch are applied. So a delayed batch of an older epoch is never applied again.
O4. Results are run-length encoded. A *run* is a series of consecutive hints with the same status and, if they were
    applied, consecutive revisions. The numbers of runs and of epochs stored per node are limited; the limit on epochs
    is far above what restarts produce. Beyond a limit the oldest results are dropped, and their receipts expire.
O5. The number of nodes is bounded. Beyond the bound, the least recently active node is forgotten. Its later hints are
    refused, unless they start at the first hint of its first epoch.
O6. A hint that repeats a refused request under its idempotency key changes nothing, and is recorded as a conflict.

For example, a node's mark is 5. Of a batch with hints 4 to 7, two are duplicates, and 6 and 7 are applied. A batch that
starts at hint 9 is then refused, because 8 is missing.
"""

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from kvstore.limits import NAME_CHARS_MAX
from kvstore.model.commands import Origin
from kvstore.model.results import (
    APPLIED,
    GAP,
    IDEMPOTENCY_CONFLICT,
    NOT_FOUND,
    SUPERSEDED,
    WRONG_EPOCH,
    WRONG_TYPE,
    OpResult,
)
from kvstore.model.settings import ORIGINS_MAX, RECEIPT_RUNS_MAX

_HINT_RESULT_STATUSES: Final = frozenset({APPLIED, SUPERSEDED, IDEMPOTENCY_CONFLICT, NOT_FOUND})
_RUN_BYTES: Final = 80
# A node starts a new epoch at each start and drains them in order. One that restarts repeatedly while isolated hands
# off many at once, before their clients can fetch the receipts.
_HINT_EPOCHS_KEPT: Final = 1_024


class _ResultRuns:
    """The results of one node's hints (writes at level ONE) since one start of its process, run-length encoded.

    The four lists are parallel, with one item for each run. `starts` and `revisions` describe a run's first hint.
    """

    __slots__ = ("counts", "revisions", "starts", "statuses")

    def __init__(self) -> None:
        self.starts: list[int] = []
        self.counts: list[int] = []
        self.statuses: list[int] = []
        self.revisions: list[int] = []

    def add(self, sequence: int, status: int, revision: int) -> None:
        """Record the result of one hint."""
        if self._continues_last_run(sequence, status, revision):
            self.counts[-1] += 1
        else:
            self.append_run(sequence, 1, status, revision)

    def _continues_last_run(self, sequence: int, status: int, revision: int) -> bool:
        if not self.starts or status != self.statuses[-1]:
            return False
        if sequence != self.starts[-1] + self.counts[-1]:
            return False
        return status != APPLIED or revision == self.revisions[-1] + self.counts[-1]

    def append_run(self, start: int, count: int, status: int, revision: int) -> None:
        self.starts.append(start)
        self.counts.append(count)
        self.statuses.append(status)
        self.revisions.append(revision)

    def find(self, sequence: int) -> OpResult | None:
        """The result of the hint `sequence`, or None if it is not stored."""
        run = bisect_right(self.starts, sequence) - 1  # the last run that starts at or before it
        if run < 0:
            return None  # its run has been dropped
        offset = sequence - self.starts[run]
        if offset >= self.counts[run]:
            return None

        status = self.statuses[run]
        revision = self.revisions[run] + offset if status == APPLIED else 0
        return OpResult(status, revision, 0)

    def count_superseded(self, first_sequence: int) -> int:
        """How many hints from `first_sequence` on were superseded. That may lie in the middle of a run."""
        count = 0
        first_run = max(bisect_right(self.starts, first_sequence) - 1, 0)
        for run in range(first_run, len(self.starts)):
            if self.statuses[run] == SUPERSEDED:
                start = self.starts[run]
                count += len(range(max(start, first_sequence), start + self.counts[run]))
        return count

    def forget(self, count: int) -> None:
        """Drop the `count` oldest runs of results."""
        for column in (self.starts, self.counts, self.statuses, self.revisions):
            del column[:count]

    def copy(self) -> _ResultRuns:
        copied = _ResultRuns()
        copied.starts = self.starts.copy()
        copied.counts = self.counts.copy()
        copied.statuses = self.statuses.copy()
        copied.revisions = self.revisions.copy()
        return copied


class _NodeHintResults:
    """The results of the hints (writes at level ONE) of one node.

    `runs` holds them run-length encoded by epoch, oldest first. `count` is the total number of runs.
    """

    __slots__ = ("count", "epoch", "mark", "runs")

    def __init__(self, epoch: int, mark: int) -> None:
        self.epoch = epoch
        self.mark = mark
        self.runs: OrderedDict[int, _ResultRuns] = OrderedDict()
        self.count = 0

    def record(self, results: Iterable[OpResult], runs_max: int) -> None:
        """Record the results of the node's next hints. Old runs beyond `runs_max` are dropped."""
        runs = self.runs[self.epoch]
        next_revision = None  # the revision with which an applied hint would continue the last run
        for status, revision, _, _ in results:
            self.mark += 1
            if revision == next_revision and status == APPLIED:
                runs.counts[-1] += 1  # a shortcut for the usual case
                next_revision = revision + 1
                continue

            if status not in _HINT_RESULT_STATUSES:
                status = IDEMPOTENCY_CONFLICT  # O6
            old_run_count = len(runs.starts)
            runs.add(self.mark, status, revision)
            self.count += len(runs.starts) - old_run_count
            self._trim(runs_max)
            # `_trim` may have dropped every run, and then there is none to continue.
            next_revision = revision + 1 if status == APPLIED and runs.starts else None

    def drop(self, epoch: int) -> None:
        """Drop the stored results of `epoch`, if there are any."""
        runs = self.runs.pop(epoch, None)
        if runs is not None:
            self.count -= len(runs.starts)

    def _trim(self, runs_max: int) -> None:
        """Drop the oldest runs of results beyond `runs_max` (O4).

        To amortize the cost, an excess of a fifth is tolerated.
        """
        excess = self.count - runs_max
        if excess <= runs_max // 5:
            return

        for epoch, runs in list(self.runs.items()):
            if epoch != self.epoch and len(runs.starts) <= excess:
                excess -= len(runs.starts)
                self.drop(epoch)
            else:
                runs.forget(excess)
                self.count -= excess
                return


class AppliedHints:
    """Tracks which hints (writes acknowledged at level ONE) of each node have been applied, and their results.

    The nodes are ordered by their last activity, oldest first.
    """

    __slots__ = ("_nodes",)

    def __init__(self) -> None:
        self._nodes: OrderedDict[str, _NodeHintResults] = OrderedDict()

    def __len__(self) -> int:
        return len(self._nodes)

    @property
    def runs_total(self) -> int:
        """The number of run-length encoded result ranges that are stored for all nodes."""
        return sum(node.count for node in self._nodes.values())

    @property
    def memory_bytes(self) -> int:
        """The estimated memory of the stored results."""
        return _RUN_BYTES * self.runs_total

    def hint_progress(self, node: str) -> tuple[int, int]:
        """(current epoch, sequence number of the last applied hint) of `node`; (0, 0) if it has none."""
        progress = self._nodes.get(node)
        return (0, 0) if progress is None else (progress.epoch, progress.mark)

    def admit(self, origin: Origin, settings: Mapping[str, int]) -> OpResult | int:
        """Check the position of a batch of hints (writes at level ONE) against the hints already applied (O2, O3).

        Returns the number of duplicates at the start of the batch. If the batch leaves a gap or is from the wrong
        epoch, returns the `OpResult` that rejects the whole batch.
        """
        progress = self._nodes.get(origin.node)
        if progress is None or progress.epoch != origin.epoch:
            current_epoch = 0 if progress is None else progress.epoch
            if origin.previous_epoch != current_epoch:
                return OpResult(WRONG_EPOCH, 0, 0)  # it may be a delayed batch that was applied before (O3)
            if origin.first_sequence > 1:
                return OpResult(GAP, 0, 0)
            progress = self._begin_epoch(origin, settings)
        self._nodes.move_to_end(origin.node)

        duplicates = progress.mark + 1 - origin.first_sequence
        if duplicates < 0:
            return OpResult(GAP, progress.mark, 0)  # the sender resends from the mark (O2)
        return duplicates

    def _begin_epoch(self, origin: Origin, settings: Mapping[str, int]) -> _NodeHintResults:
        progress = self._nodes.get(origin.node)
        if progress is None:
            while len(self._nodes) >= settings[ORIGINS_MAX]:
                self._nodes.popitem(last=False)  # O5
            progress = _NodeHintResults(origin.epoch, mark=0)
            self._nodes[origin.node] = progress
        elif not progress.runs[progress.epoch].starts:
            # Drop the ending epoch, which has no results. A replica that was loaded from a snapshot would not have it,
            # so it must not count against _HINT_EPOCHS_KEPT here either.
            progress.drop(progress.epoch)

        # An epoch that reappears becomes the newest.
        progress.drop(origin.epoch)
        progress.epoch = origin.epoch
        progress.mark = 0
        progress.runs[origin.epoch] = _ResultRuns()

        while len(progress.runs) > _HINT_EPOCHS_KEPT:
            oldest_epoch = next(iter(progress.runs))
            progress.drop(oldest_epoch)
        return progress

    def record(self, node: str, results: Iterable[OpResult], settings: Mapping[str, int]) -> None:
        """Record the results of the next hints of `node`."""
        self._nodes[node].record(results, settings[RECEIPT_RUNS_MAX])

    def node_of_epoch(self, epoch: int) -> str | None:
        """The node that has drawn `epoch` (O1); None if that epoch is not stored."""
        return next((node for node, progress in self._nodes.items() if epoch in progress.runs), None)

    def last_sequence(self, node: str, epoch: int) -> int | None:
        """The sequence number of the last hint of `node` applied in `epoch`; None if that epoch is not stored."""
        progress = self._nodes.get(node)
        if progress is None:
            return None
        if progress.epoch == epoch:
            return progress.mark

        runs = progress.runs.get(epoch)
        if runs is None or not runs.starts:
            return None
        return runs.starts[-1] + runs.counts[-1] - 1

    def oldest_epoch(self, node: str) -> int:
        """The oldest epoch of `node` whose results are stored; 0 if there is none.

        The hints of earlier epochs were applied, but their results have expired. If a later epoch is not stored, its
        hints were never applied.
        """
        progress = self._nodes.get(node)
        return 0 if progress is None else next(iter(progress.runs))

    def result(self, node: str, epoch: int, sequence: int) -> OpResult | None:
        """The result of a hint; None if it is not applied yet, or has expired (O4)."""
        progress = self._nodes.get(node)
        runs = None if progress is None else progress.runs.get(epoch)
        return None if runs is None else runs.find(sequence)

    def count_superseded(self, node: str, first_epoch: int, first_sequence: int) -> int:
        """How many hints of `node` were superseded, from the given hint on. Expired results do not count (O4)."""
        count = 0
        for epoch, runs in reversed(self._nodes[node].runs.items()):
            if epoch < first_epoch:
                break
            count += runs.count_superseded(first_sequence if epoch == first_epoch else 1)
        return count

    # -- snapshots

    def copy(self) -> AppliedHints:
        """An independent copy."""
        copied = AppliedHints()
        for name, node in self._nodes.items():
            node_copy = _NodeHintResults(node.epoch, node.mark)
            node_copy.count = node.count
            for epoch, runs in node.runs.items():
                node_copy.runs[epoch] = runs.copy()
            copied._nodes[name] = node_copy
        return copied

    def rows(self) -> list[tuple[str, int, int]]:
        """Snapshot rows: (node, epoch, sequence number of the last applied hint) for each node, in order."""
        return [(name, node.epoch, node.mark) for name, node in self._nodes.items()]

    def runs(self) -> Iterator[tuple[Any, ...]]:
        """Snapshot rows: (node, epoch, start, count, status, revision) for each run of results, in order.

        The iterator is invalid after any change.
        """
        return (
            (name, epoch, *run)
            for name, node in self._nodes.items()
            for epoch, runs in node.runs.items()
            for run in zip(runs.starts, runs.counts, runs.statuses, runs.revisions, strict=True)
        )

    def add_row(self, row: Any) -> None:
        """Load a snapshot row that `rows` produced. Raises ValueError or TypeError if it is malformed."""
        name, epoch, mark = row
        _check_row(type(name) is str and 0 < len(name) <= NAME_CHARS_MAX and name not in self._nodes)
        _check_row(type(epoch) is type(mark) is int and epoch > 0 and mark >= 0)

        node = _NodeHintResults(epoch, mark)
        node.runs[epoch] = _ResultRuns()
        self._nodes[name] = node

    def add_run(self, row: Any) -> None:
        """Load a snapshot row with one run of results. Call it only after all `add_row` calls.

        Raises ValueError or TypeError if the row is malformed.
        """
        name, epoch, start, count, status, revision = row
        if status == WRONG_TYPE:  # releases up to 0.14.0 stored the refusal itself (O6)
            status = IDEMPOTENCY_CONFLICT
        numbers = (epoch, start, count, status, revision)
        _check_row(type(name) is str and name in self._nodes and all(type(number) is int for number in numbers))
        _check_row(start > 0 and count > 0 and revision >= 0 and status in _HINT_RESULT_STATUSES)

        node = self._nodes[name]
        runs = node.runs.setdefault(epoch, _ResultRuns())
        node.runs.move_to_end(epoch)
        # `add_row` has added the current epoch first, but it is the newest.
        node.runs.move_to_end(node.epoch)

        follows_last_run = not runs.starts or runs.starts[-1] + runs.counts[-1] <= start
        _check_row(follows_last_run)
        runs.append_run(start, count, status, revision)
        node.count += 1


def _check_row(holds: bool) -> None:
    if not holds:
        raise ValueError("a row of level ONE results is malformed")
