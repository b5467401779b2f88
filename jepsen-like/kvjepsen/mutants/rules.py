"""Mutants that each disable one rule. The simulator must detect every one.

Each mutant is a context manager that restores, in this process, what unmodified PySyncObj (or a naive store) would do.
Some bugs need a trigger that our own code never produces, such as a peer that sends a message twice. Those mutants
include the trigger. `TRIGGERS` has each trigger alone, with all rules enabled, and must not cause a violation.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final
from unittest import mock

import msgspec

from kvjepsen.mutants import Mutant, Patch
from kvjepsen.mutants.events import EVENT_MUTANTS
from kvjepsen.mutants.expiry import EXPIRY_MUTANTS
from kvjepsen.mutants.health import HEALTH_MUTANTS
from kvjepsen.mutants.levels import LEVEL_MUTANTS
from kvjepsen.mutants.reads import READ_MUTANTS, outdated_read_requests
from kvjepsen.mutants.redis import REDIS_MUTANTS
from kvjepsen.mutants.requests import REQUEST_MUTANTS
from kvjepsen.mutants.storage import STORAGE_MUTANTS
from kvstore.node.admission.feature_level import Announcements
from kvstore.node.base import directory
from kvstore.node.membership import joining
from kvstore.raft import assertions, rules
from kvstore.raft.context import Context
from kvstore.raft.dispatch import Dispatcher
from kvstore.raft.elections import Elections
from kvstore.raft.follower import Follower
from kvstore.raft.leader import Leadership
from kvstore.raft.node import RaftNode
from kvstore.runtime import member
from kvstore.storage import journal, segments
from kvstore.storage.entry import LogEntry
from kvstore.storage.journal import Journal
from kvstore.testing.disk import SimFile
from kvstore.transport.messages import AppendReply, SnapshotChunk, SnapshotReply, VoteReply


def _without_assertions() -> Patch:
    """Keep a node from stopping itself, so that the simulator's own checks must find the bug."""
    return mock.patch.object(assertions, "fail", return_value=None)


@contextmanager
def truncate_without_conflict() -> Iterator[None]:
    """A follower truncates its log after prevLogIndex, even without a conflict.

    Each acknowledgement also moves the leader's next index back. The published PySyncObj has this bug.
    """
    normalise = rules.normalise_append
    on_append_reply = Leadership.on_append_reply

    def normalise_append(log: Any, commit: int, prev: int, prev_term: int, entries: Any, leader_commit: int) -> Any:
        result = normalise(log, commit, prev, prev_term, entries, leader_commit)
        if isinstance(result, rules.RejectedAppend) or prev < log[0].index:
            return result
        # All entries count as new, even those that the log has already, so they replace everything after `prev`.
        all_entries = [LogEntry(command, index, term) for index, (term, command) in enumerate(entries, prev + 1)]
        return rules.AcceptedAppend(prev, prev_term, all_entries, result.matched, result.commit)

    def handle_reply(self: Leadership, peer: str, message: AppendReply) -> None:
        on_append_reply(self, peer, message)
        if message.success and peer in self.progress:
            self.progress[peer].next = message.index + 1

    with (
        mock.patch.object(rules, "normalise_append", normalise_append),
        mock.patch.object(Leadership, "on_append_reply", handle_reply),
    ):
        yield


def commit_beyond_match() -> Patch:
    """A follower commits entries that are not known to match the leader's log."""
    normalise = rules.normalise_append

    def normalise_append(log: Any, commit: int, prev: int, prev_term: int, entries: Any, leader_commit: int) -> Any:
        result = normalise(log, commit, prev, prev_term, entries, leader_commit)
        if isinstance(result, rules.RejectedAppend):
            return result
        last_index = max(log[-1].index, result.matched)
        return msgspec.structs.replace(result, commit=min(leader_commit, last_index))

    return mock.patch.object(rules, "normalise_append", normalise_append)


def termless_replies() -> Patch:
    """A leader counts append replies from earlier terms, as the published PySyncObj does."""
    receive = Dispatcher._receive_reply

    def handle_message(self: Dispatcher, peer: str, message: Any, lead: Leadership | None) -> None:
        if lead is not None and isinstance(message, AppendReply) and message.term < lead.term:
            # Make the reply look as if it answered the leader's latest message.
            fields = [getattr(message, name) for name in message.__struct_fields__[2:]]  # all after term and seq
            message = AppendReply(lead.term, lead._tracker.seq, *fields)
        receive(self, peer, message, lead)

    return mock.patch.object(Dispatcher, "_receive_reply", handle_message)


def no_fsync() -> Patch:
    """No file is ever synced, as in the published PySyncObj."""
    return mock.patch.object(SimFile, "sync", return_value=None)


def counted_before_fsync() -> Patch:
    """A leader counts its own copy of an entry before it is synced, as the published PySyncObj does."""
    original = rules.new_commit_index

    def count_own_log(log: Any, commit: int, term: int, held: list[int]) -> int:
        # The leader's own index is the first in `held`.
        return original(log, commit, term, [log[-1].index, *held[1:]])

    return mock.patch.object(rules, "new_commit_index", count_own_log)


def in_place_rewrite() -> Patch:
    """Compaction rewrites the journal file in place, as the published PySyncObj does."""
    compact = Journal.compact

    def compact_in_place(self: Journal, index: int, keep_bytes: int) -> None:
        compact(self, index, keep_bytes)
        content = self._file.pread(self._file.size(), 0)
        self._file.truncate(0)
        self._file.pwrite(content, 0)

    return mock.patch.object(Journal, "compact", compact_in_place)


@contextmanager
def vote_forgotten() -> Iterator[None]:
    """Term and vote are not persisted, as in PySyncObj up to 0.3.15."""
    original = segments.state_header

    def set_term(self: Journal, term: int, voted_for: str | None) -> None:
        self._term = term
        self._voted_for = voted_for
        self._group.any = True  # after the next sync they count as durable, although no record has them

    def state_header(*arguments: Any) -> Any:
        return original(*arguments)._replace(term=0, voted_for=None)

    with (
        mock.patch.object(Journal, "set_term", set_term),
        mock.patch.object(journal, "state_header", state_header),
        _without_assertions(),
    ):
        yield


def repeated_votes() -> Patch:
    """Deliver every vote twice. A correct node tolerates this; it triggers the bug `counted-votes`."""
    original = Elections.on_vote_reply

    def on_vote_reply(self: Elections, peer: str, message: VoteReply) -> None:
        original(self, peer, message)
        original(self, peer, message)

    return mock.patch.object(Elections, "on_vote_reply", on_vote_reply)


@contextmanager
def duplicate_votes_counted() -> Iterator[None]:
    """A candidate counts vote replies instead of distinct voters, as the published PySyncObj does."""
    original = Elections.on_vote_reply

    def on_vote_reply(self: Elections, peer: str, message: VoteReply) -> None:
        self._votes.discard(peer)  # so that a repeated vote looks new
        original(self, peer, message)

    with mock.patch.object(Elections, "on_vote_reply", on_vote_reply), repeated_votes(), _without_assertions():
        yield


def cleared_log() -> Patch:
    """A node that starts with a snapshot discards the later log entries, as the published PySyncObj does."""
    original = directory._continue_log_from

    def continue_from_snapshot(log: Journal, info: Any) -> None:
        if info.index > log.log.first_index:
            log._commit_index = min(log.commit_index, info.index)
            log.reset(info.index, info.term, info.configuration)
        original(log, info)

    return mock.patch.object(directory, "_continue_log_from", continue_from_snapshot)


def repeated_snapshots() -> Patch:
    """Send every installed snapshot again. A correct node tolerates this; it triggers the bug `late-snapshot`."""
    original = Dispatcher._receive_reply

    def handle_reply(self: Dispatcher, peer: str, message: Any, lead: Leadership | None) -> None:
        is_installed = isinstance(message, SnapshotReply) and message.done
        if not is_installed or lead is None or not message.term == lead.term == self._context.core.term:
            original(self, peer, message, lead)
            return

        progress = lead.progress.get(peer)
        sending = None if progress is None else progress.snapshot
        if sending is None or sending.info.index != message.index:
            original(self, peer, message, lead)
            return

        info = sending.info
        data = sending.file.pread(info.size, 0)
        original(self, peer, message, lead)

        # Replicate first, so that the follower may have moved on when the snapshot arrives again, in one chunk.
        lead.is_heartbeat_due = True
        lead.replicate()
        lead._tracker.seq += 1
        chunk = SnapshotChunk(lead.term, lead._tracker.seq, info.index, info.term, offset=0, size=info.size, data=data)
        self._context.send(peer, chunk)

    return mock.patch.object(Dispatcher, "_receive_reply", handle_reply)


@contextmanager
def late_snapshot() -> Iterator[None]:
    """A follower installs a snapshot older than its commit index, as the published PySyncObj does."""
    receive = Follower.on_snapshot_chunk

    def handle_message(self: Follower, peer: str, message: SnapshotChunk) -> None:
        core = self._context.core
        log = self._context.journal
        if message.term >= core.term and message.index <= core.commit_index:
            # Move the commit index back, so that the snapshot looks new.
            core.commit_index = message.index - 1
            log._commit_index = message.index - 1
        receive(self, peer, message)

    with mock.patch.object(Follower, "on_snapshot_chunk", handle_message), repeated_snapshots(), _without_assertions():
        yield


@contextmanager
def no_pre_vote() -> Iterator[None]:
    """Nodes campaign without a pre-vote, and vote despite a live leader. This is safe, but disrupts leaders."""
    with (
        mock.patch.object(Elections, "run_pre_vote_if_due", return_value=None),
        mock.patch.object(rules, "considers_vote_request", return_value=True),
        _without_assertions(),
    ):
        yield


def lost_commits_unnoticed() -> Patch:
    """A follower does not check that a new leader's log contains the follower's committed entries."""
    return mock.patch.object(Follower, "_check_divergence", return_value=None)


def hold_ignored() -> Patch:
    """The leader raises the feature level to its own, although another member holds a lower one."""
    return mock.patch.object(Announcements, "lowest", lambda self: self.own.announced_level)


@contextmanager
def member_by_name() -> Iterator[None]:
    """A node that replays old configurations takes a former member with its name for itself, and may elect itself."""
    by_name = property(lambda self: self.name in self.journal.configuration.names)
    with mock.patch.object(Context, "is_listed", by_name), _without_assertions():
        yield


@contextmanager
def joiner_founds() -> Iterator[None]:
    """A waiting node that was restarted without `join` adopts the members in its settings, as their founder."""

    async def poll(engine: RaftNode, join: str, fetch: Callable[[], Awaitable[directory.Bootstrap]]) -> None:
        await joining.poll_members(engine, join, fetch)
        if engine.configuration.index == 0:
            engine._context.has_joined = False
            engine.learn_members(directory.first_configuration(await fetch()))

    with mock.patch.object(member, "poll_members", poll), _without_assertions():
        yield


MUTANTS: Final[dict[str, Mutant]] = {
    "truncate-without-conflict": truncate_without_conflict,
    "commit-beyond-match": commit_beyond_match,
    "termless-replies": termless_replies,
    "no-fsync": no_fsync,
    "counted-before-fsync": counted_before_fsync,
    "in-place-rewrite": in_place_rewrite,
    "vote-forgotten": vote_forgotten,
    "counted-votes": duplicate_votes_counted,
    "cleared-log": cleared_log,
    "late-snapshot": late_snapshot,
    "no-pre-vote": no_pre_vote,
    "losses-unnoticed": lost_commits_unnoticed,
    "hold-ignored": hold_ignored,
    "member-by-name": member_by_name,
    "joiner-founds": joiner_founds,
    **READ_MUTANTS,
    **LEVEL_MUTANTS,
    **EVENT_MUTANTS,
    **EXPIRY_MUTANTS,
    **REDIS_MUTANTS,
    **REQUEST_MUTANTS,
    **HEALTH_MUTANTS,
    **STORAGE_MUTANTS,
}
TRIGGERS: Final[dict[str, Mutant]] = {
    "repeated-votes": repeated_votes,
    "repeated-snapshots": repeated_snapshots,
    "outdated-read-requests": outdated_read_requests,
}
