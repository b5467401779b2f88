"""Server mutants: each breaks one guarantee of a `kv` node, and a run of the harness must detect it.

A mutant is a context manager that patches only this process. `kvjepsen.programs.mutant_server` starts a node inside
one. `MUTANTS` lists the workloads and faults that should expose each mutant. It does not pick a seed.
"""

import sys
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any, Final, NamedTuple
from unittest import mock

from kvjepsen.mutants import Mutant, Patch, boundaries
from kvjepsen.mutants.events import delivery_counts_as_acknowledged, webhook_never_retried
from kvjepsen.mutants.expiry import (
    early_deadlines,
    early_hint_deadlines,
    late_deadlines,
    late_leases,
    uptime_deadlines,
    wall_clock_deadlines,
    wall_clock_leases,
)
from kvjepsen.mutants.levels import (
    level_all_needs_only_a_majority,
    quorum_overtakes_one,
    quorum_read_served_locally,
    session_retries_reapplied,
)
from kvjepsen.mutants.rules import vote_forgotten
from kvjepsen.mutants.workers import worker_keeps_role, worker_reads_early
from kvjepsen.workloads import HTTP, REDIS
from kvstore import limits
from kvstore.http import kv
from kvstore.model.commands import Put
from kvstore.model.primitives import Level
from kvstore.model.results import APPLIED
from kvstore.model.transactions import TARGET_CREATE_REVISION
from kvstore.model.txn_steps import Comparison
from kvstore.node.datatypes.queues import Handouts
from kvstore.node.hinted.retirement import Retirement
from kvstore.node.leases.lease_timers import LeaseTimers
from kvstore.node.local.watches import Batch, Event, Watch
from kvstore.node.reads.read_index import ReadIndex
from kvstore.raft import rules
from kvstore.raft.interfaces import ReadCallback
from kvstore.raft.leader import Leadership
from kvstore.raft.node import RaftNode
from kvstore.redis.transactions.batching import Batcher
from kvstore.redis.transactions.executor import Executor
from kvstore.redis.transactions.view import Call, View
from kvstore.redis.wire.replies import Reply
from kvstore.runtime.busy_reporter import BusyReporter
from kvstore.state.base.records import metadata, record_packer
from kvstore.state.contents import Contents
from kvstore.state.datatypes.collection_types import List
from kvstore.state.effects import changes, operations, transactions
from kvstore.storage.disk import OsFile
from kvstore.storage.journal import Journal
from kvstore.util.slices import Budget

# Bugs that affect only some writes select them by hash or revision, so that all replicas select the same ones.
_LOST_ONE_IN: Final = 40
_SWAPPED_ONE_IN: Final = 40
_DROPPED_ONE_IN: Final = 40

_LOST_TAIL_ENTRIES: Final = 3
_STARTUP_SYNCS: Final = 40
_STOCK_FAULTS: Final = ("power", "kill-leader", "isolate-leader")

# Redis mutants: each breaks one guarantee in docs/guides/redis.md, and a run over that protocol must detect it.


def watch_ignored() -> Patch:
    """A Redis transaction (EXEC) runs even if a key under WATCH has changed."""

    async def commit(self: Executor, calls: Sequence[Call], level: Level, watched: Mapping[bytes, int]) -> list[Reply]:
        return await original(self, calls, level, {})

    original = Executor.commit
    return mock.patch.object(Executor, "commit", commit)


def concurrent_writes_ignored() -> Patch:
    """Read-modify-write commands ignore concurrent writes, so INCRs are lost."""
    return mock.patch.object(View, "guards", return_value=())


def lost_job() -> Patch:
    """One push in forty is acknowledged but not applied."""

    def push(self: List, elements: Sequence[bytes], *, left: bool) -> None:
        survivors = [element for element in elements if zlib.crc32(element) % _LOST_ONE_IN != 0]
        original(self, survivors, left=left)

    original = List.push
    return mock.patch.object(List, "push", push)


@contextmanager
def job_never_released() -> Iterator[None]:
    """A popped job returns to its queue although its worker has received it."""
    with mock.patch.object(Handouts, "settle"), mock.patch.object(limits, "HANDOUT_HOLD_MS", 1_000):
        yield


def redis_get_served_locally() -> Patch:
    """A GET at QUORUM is served from the node's local state, without a read index."""

    def fresh(self: Batcher, level: Level, done: Any, _keys: Any = ()) -> None:
        done(None)

    return mock.patch.object(Batcher, "when_fresh", fresh)


# Mutants of the node itself.


class MutantSpec(NamedTuple):
    """The parameters of a run that should detect a mutant."""

    workloads: tuple[str, ...]
    faults: tuple[str, ...]
    nodes: int = 3
    program: str = "kvjepsen.programs.mutant_server"
    protocols: tuple[str, ...] = (HTTP,)
    workers: int = 0
    sealed: bool = False


def stale_read() -> Patch:
    """A leader serves reads without confirming that it is still the leader."""

    def read_index(self: RaftNode, done: Any, count: int = 1) -> None:
        if self.leadership is None:
            original(self, done, count)
        else:
            done(self._core.applied_index, None)

    original = RaftNode.read_index
    return mock.patch.object(RaftNode, "read_index", read_index)


def lost_write() -> Patch:
    """One write in forty is acknowledged but not applied."""

    def faulty_write(
        contents: Contents, revision: int, key: bytes, value: bytes, old: Any, *others: Any, **options: Any
    ) -> Any:
        version = original(contents, revision, key, value, old, *others, **options)
        if old is not None and _is_affected(key, value, _LOST_ONE_IN):
            contents.records.put(key, old)  # undo the write
        return version

    original = changes.write
    return mock.patch.object(changes, "write", faulty_write)


def lost_tail() -> Patch:
    """A node drops the last entries of its log when it starts."""

    def open_and_truncate(*arguments: Any, **keywords: Any) -> Journal:
        journal = original(*arguments, **keywords)
        first = journal.entries[0].index
        last_kept = journal.last_index - _LOST_TAIL_ENTRIES
        if keywords.get("segment_bytes") and last_kept > first:
            journal._commit_index = min(journal._commit_index, last_kept)
            journal.truncate(last_kept + 1)
        return journal

    original = Journal.open
    return mock.patch.object(Journal, "open", open_and_truncate)


def lost_hints() -> Patch:
    """A node drops its last writes at level ONE when it starts."""

    def open_and_truncate(*arguments: Any, **keywords: Any) -> Journal:
        journal = original(*arguments, **keywords)
        is_hint_log = not keywords.get("has_snapshots", True)
        last_kept = max(journal.last_index - _LOST_TAIL_ENTRIES, journal.commit_index)
        if is_hint_log and last_kept < journal.last_index:
            journal.truncate(last_kept + 1)
        return journal

    original = Journal.open
    return mock.patch.object(Journal, "open", open_and_truncate)


def unreachable_member_holds_nothing() -> Patch:
    """An unreachable voter is removed without force, although it may hold writes at level ONE."""

    async def retire(self: Retirement, name: str, deadline: float) -> int:
        return await original(self, name, deadline) or 0

    original = Retirement.retire
    return mock.patch.object(Retirement, "retire", retire)


def commit_without_followers() -> Patch:
    """A leader commits without waiting for its followers, so two leaders can acknowledge writes at once."""

    def committed(log: Any, commit: int, term: int, held: list[int]) -> int:
        own_index = held[0]
        return original(log, commit, term, [own_index] * len(held))

    original = rules.new_commit_index
    return mock.patch.object(rules, "new_commit_index", committed)


def dirty_read() -> Patch:
    """A write whose condition fails is rejected, but still applied."""

    def put(contents: Contents, entry: operations.EntryContext, bound: str, op: Put) -> Any:
        result = original.apply(contents, entry, bound, op)
        if result.status != APPLIED:
            old = contents.records.get(op.key)
            changes.write(contents, contents.revision + 1, op.key, op.value, old, record_packer(entry.stamp))
        return result

    original = operations.EFFECTS[Put]
    return mock.patch.dict(operations.EFFECTS, {Put: replace(original, apply=put)})


def condition_ignored() -> Patch:
    """A compare-and-set ignores its condition."""
    return mock.patch.object(operations, "_condition_holds", return_value=True)


def partial_transaction() -> Patch:
    """A transaction updates only the first of its existing keys, but reports success for all."""

    def faulty_write(
        contents: Contents, revision: int, key: bytes, value: bytes, old: Any, *others: Any, **options: Any
    ) -> Any:
        if old is not None and contents.revision == revision:  # this transaction has already written a key
            old_version = metadata(old)[2]
            return old_version + 1
        return changes.write(contents, revision, key, value, old, *others, **options)

    return mock.patch.object(
        transactions, "changes", SimpleNamespace(write=faulty_write, write_tombstone=changes.write_tombstone)
    )


def pages_at_different_revisions() -> Patch:
    """Each page of a range is read at the latest revision, instead of at that of the first page."""

    def cursor(options: Any, page: Any) -> Any:
        next_page = original(options, page)
        return None if next_page is None else next_page._replace(revision=0)  # 0 means the latest

    original = kv._cursor
    return mock.patch.object(kv, "_cursor", cursor)


def watch_events_dropped() -> Patch:
    """One revision in forty is not delivered to watches that are up to date."""

    def offer(self: Watch, batch: Batch) -> None:
        events = list(batch.events)
        if self.state == "synced":
            events = [event for event in events if event.revision % _DROPPED_ONE_IN != 0]
        original(self, Batch(events))

    original = Watch.offer
    return mock.patch.object(Watch, "offer", offer)


@contextmanager
def long_work_not_sliced() -> Iterator[None]:
    """Long tasks delay heartbeats: they neither yield nor are reported, and events are encoded once per watcher."""
    with (
        mock.patch.object(Budget, "admits", return_value=True),
        mock.patch.object(BusyReporter, "tick", return_value=None),
        mock.patch.object(Event, "encoded", lambda event, encode: encode(event)),
    ):
        yield


def guard_ignored() -> Patch:
    """A transaction ignores comparisons of create_revision, so a former lock holder can still write."""

    def holds(contents: Contents, comparison: Comparison) -> bool:
        return comparison.target == TARGET_CREATE_REVISION or original(contents, comparison)

    original = transactions._holds
    return mock.patch.object(transactions, "_holds", holds)


def short_leases() -> Patch:
    """Leases expire after half of their time to live."""

    def renew(self: Any, lease: int, seconds: float) -> None:
        original(self, lease, seconds / 2)

    original = LeaseTimers.renew
    return mock.patch.object(LeaseTimers, "renew", renew)


@dataclass
class _DeletedRecord:
    key: bytes
    record: Any
    writes_left: int = 5


@contextmanager
def delete_undone() -> Iterator[None]:
    """A deleted key reappears after five more writes."""
    deleted: list[_DeletedRecord] = []
    original_write_tombstone = changes.write_tombstone
    original_write = changes.write

    def remember_and_bury(contents: Contents, revision: int, key: bytes, old: Any, *others: Any) -> None:
        if old is not None:
            deleted.append(_DeletedRecord(key, old))
        original_write_tombstone(contents, revision, key, old, *others)

    def faulty_write(contents: Contents, *arguments: Any, **options: Any) -> Any:
        for entry in list(deleted):
            entry.writes_left -= 1
            if entry.writes_left <= 0:
                deleted.remove(entry)
                if contents.records.get(entry.key) is None:
                    contents.records.put(entry.key, entry.record)
        return original_write(contents, *arguments, **options)

    with (
        mock.patch.object(changes, "write_tombstone", remember_and_bury),
        mock.patch.object(changes, "write", faulty_write),
    ):
        yield


def keys_swapped() -> Patch:
    """One write in forty stores the value of the previous write, which was to another key."""
    previous_value: bytes | None = None

    def faulty_write(contents: Contents, revision: int, key: bytes, value: bytes, *others: Any, **options: Any) -> Any:
        nonlocal previous_value
        stored_value = value
        if previous_value is not None and _is_affected(key, value, _SWAPPED_ONE_IN):
            stored_value = previous_value
        previous_value = value
        return original(contents, revision, key, stored_value, *others, **options)

    original = changes.write
    return mock.patch.object(changes, "write", faulty_write)


def level_all_misses_one_voter() -> Patch:
    """A write at level ALL is acknowledged while one voter still lacks it."""

    def behind(self: Leadership, index: int) -> list[str]:
        lagging_voters = original(self, index)
        return lagging_voters[1:]

    original = Leadership.behind
    return mock.patch.object(Leadership, "behind", behind)


def no_fsync() -> Patch:
    """Nothing is synced, so writes are acknowledged before they are durable."""
    return mock.patch.object(OsFile, "sync", return_value=None)


def most_fsyncs_skipped() -> Patch:
    """After start-up, a node skips nine syncs in ten, so its latest acknowledged writes are not durable."""
    syncs = 0

    def sync(file: OsFile) -> None:
        nonlocal syncs
        syncs += 1
        if syncs < _STARTUP_SYNCS or syncs % 10 == 0:
            original(file)

    original = OsFile.sync
    return mock.patch.object(OsFile, "sync", sync)


def non_monotonic_reads() -> Patch:
    """Every second QUORUM read is served from local state, which violates monotonic reads."""
    reads = 0

    def request(self: ReadIndex, done: ReadCallback, count: int = 1) -> bool:
        nonlocal reads
        reads += 1
        if reads % 2 == 0:
            return original(self, done, count)
        done(self._engine.applied_index, None)
        return True

    original = ReadIndex.request
    return mock.patch.object(ReadIndex, "request", request)


def diverging_replica() -> Patch:
    """Node n2 loses some writes, so its state diverges."""
    return lost_write() if "n2" in sys.argv else nullcontext()


def older_term_commit() -> Patch:
    """A leader commits an entry of an older term by counting replicas (figure 8 of the Raft paper)."""

    def committed(_log: Any, commit: int, _term: int, held: list[int]) -> int:
        held_by_majority = sorted(held)[(len(held) - 1) // 2]
        return max(commit, held_by_majority)

    return mock.patch.object(rules, "new_commit_index", committed)


@contextmanager
def published_library() -> Iterator[None]:
    """The published PySyncObj with its default settings, behind this store's HTTP API."""
    yield  # nothing is patched: its `MutantSpec` names another program


def _is_affected(key: bytes, value: bytes, one_in: int) -> bool:
    return zlib.crc32(key + b"=" + value) % one_in == 0


MUTANTS: Final[dict[str, tuple[Mutant, MutantSpec]]] = {
    "stale-read": (stale_read, MutantSpec(("register", "levels"), ("isolate-leader", "pause-leader"))),
    "lost-write": (lost_write, MutantSpec(("register", "append"), ("kill",))),
    "lost-tail": (lost_tail, MutantSpec(("register", "set", "counter"), ("kill-all",))),
    "lost-hints": (lost_hints, MutantSpec(("register",), ("kill-isolated",))),
    "unforced-removal": (unreachable_member_holds_nothing, MutantSpec(("register",), ("guards",))),
    "half-healthy": (boundaries.removal_leaves_half, MutantSpec(("register",), ("guards",))),
    "early-read": (boundaries.read_before_first_commit, MutantSpec(("register",), ("races",))),
    "late-keepalive": (boundaries.keepalive_overtakes_expiry, MutantSpec(("register",), ("races",))),
    "short-truncation": (boundaries.short_truncation_unrecorded, MutantSpec(("register",), ("idle-failover",))),
    "current-term-as-last": (boundaries.current_term_as_last, MutantSpec(("register",), ("stale-candidate",))),
    "epoch-ignored": (boundaries.hints_settled_across_epochs, MutantSpec(("register",), ("kill-isolated",))),
    "unmarked-delete": (boundaries.absent_delete_unmarked, MutantSpec(("register",), ("lag",))),
    "full-queue-skips": (boundaries.full_queue_skips, MutantSpec(("model",), ("kill",))),
    "two-leaders": (commit_without_followers, MutantSpec(("register", "set"), ("isolate-leader",))),
    "dirty-read": (dirty_read, MutantSpec(("register", "append"), ("kill",))),
    "double-apply": (session_retries_reapplied, MutantSpec(("counter", "register"), ("cut-clients", "kill-leader"))),
    "condition-ignored": (condition_ignored, MutantSpec(("register", "append"), ("kill",))),
    "delete-undone": (delete_undone, MutantSpec(("register", "mixed"), ("kill",))),
    "keys-swapped": (keys_swapped, MutantSpec(("register", "mixed"), ("kill",))),
    "all-at-a-majority": (level_all_needs_only_a_majority, MutantSpec(("levels",), ("delay", "slow-fsync"))),
    "all-but-one": (level_all_misses_one_voter, MutantSpec(("levels",), ("delay", "slow-fsync"))),
    "quorum-overtakes": (quorum_overtakes_one, MutantSpec(("order",), ("delay",))),
    "no-fsync": (no_fsync, MutantSpec(("register", "set"), ("power",))),
    "seldom-fsync": (most_fsyncs_skipped, MutantSpec(("register", "set"), ("power",))),
    "vote-forgotten": (vote_forgotten, MutantSpec(("register", "set"), ("kill-all", "kill-leader"), nodes=5)),
    "follower-read": (quorum_read_served_locally, MutantSpec(("register", "levels"), ("isolate", "delay"))),
    "forgetful-session": (non_monotonic_reads, MutantSpec(("register", "levels"), ("isolate", "delay"))),
    "diverging-replica": (diverging_replica, MutantSpec(("register", "mixed"), ("kill",))),
    "older-term-commit": (
        older_term_commit,
        MutantSpec(("register", "levels"), ("kill-leader", "kill-all", "stall"), nodes=5),
    ),
    "half-a-transaction": (partial_transaction, MutantSpec(("bank",), ("kill",))),
    "drifting-pages": (pages_at_different_revisions, MutantSpec(("bank",), ("kill",))),
    "forgetful-watches": (watch_events_dropped, MutantSpec(("model",), ("kill",))),
    "unsliced": (long_work_not_sliced, MutantSpec(("register",), ("overload",))),
    "guard-ignored": (guard_ignored, MutantSpec(("lock",), ("kill",))),
    "short-leases": (short_leases, MutantSpec(("lease",), ("kill",))),
    "late-leases": (late_leases, MutantSpec(("lease",), ())),
    "early-deadlines": (early_deadlines, MutantSpec(("deadline",), ("kill-leader",), protocols=(REDIS,))),
    "early-hint-deadlines": (early_hint_deadlines, MutantSpec(("deadline",), ("kill-leader",), protocols=(REDIS,))),
    "late-deadlines": (late_deadlines, MutantSpec(("deadline",), ("kill-leader",), protocols=(REDIS,))),
    "wall-clock-deadlines": (wall_clock_deadlines, MutantSpec(("deadline",), ("clock-set",), protocols=(REDIS,))),
    "wall-clock-leases": (wall_clock_leases, MutantSpec(("lease",), ("clock-jump",))),
    "uptime-deadlines": (uptime_deadlines, MutantSpec(("deadline",), ("reboot", "transfer"), protocols=(REDIS,))),
    "given-and-forgotten": (delivery_counts_as_acknowledged, MutantSpec(("events",), ("kill", "kill-leader"))),
    "sent-once": (webhook_never_retried, MutantSpec(("events",), ("webhook",))),
    "watch-ignored": (watch_ignored, MutantSpec(("register",), ("kill",), protocols=(REDIS,))),
    "nothing-compared": (concurrent_writes_ignored, MutantSpec(("counter",), ("kill",), protocols=(REDIS,))),
    "gets-unasked": (
        redis_get_served_locally,
        MutantSpec(("register", "counter"), ("isolate", "delay"), protocols=(REDIS,)),
    ),
    "lost-job": (lost_job, MutantSpec(("jobs",), ("kill",), protocols=(REDIS,))),
    "never-released": (job_never_released, MutantSpec(("jobs",), (), protocols=(REDIS,))),
    "worker-reads-early": (worker_reads_early, MutantSpec(("register",), ("cut-workers", "pause-workers"), workers=1)),
    "worker-keeps-role": (worker_keeps_role, MutantSpec(("roles",), ("pause-workers",), workers=1, sealed=True)),
    "stock": (
        published_library,
        MutantSpec(("register", "set", "counter"), _STOCK_FAULTS, program="kvjepsen.programs.stock_server"),
    ),
}

# Mutants that random runs have not exposed so far. kvjepsen.directed forces a sequence of events that does.
DIRECTED_MUTANTS: Final = ("older-term-commit",)
