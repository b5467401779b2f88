"""Mutants that differ from the store only in one moment or at one count, which load alone hardly ever reaches."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any
from unittest import mock

from kvjepsen.mutants import Patch
from kvstore.model.commands import Delete
from kvstore.model.results import NOT_FOUND, OpResult
from kvstore.node.hinted.hints import HintLog
from kvstore.node.leases.leases import LeaseKeeper
from kvstore.node.local.watches import Watch
from kvstore.node.membership.members import Membership
from kvstore.raft.context import Context
from kvstore.raft.reads import ReadRounds
from kvstore.state.contents import Contents
from kvstore.state.effects import operations
from kvstore.storage.journal import Journal


def read_before_first_commit() -> Patch:
    """A new leader confirms reads before it has committed an entry of its term."""
    original = ReadRounds.send_round

    def send_round(self: ReadRounds) -> None:
        with mock.patch.object(Context, "has_committed_in", return_value=True):
            original(self)

    return mock.patch.object(ReadRounds, "send_round", send_round)


def keepalive_overtakes_expiry() -> Patch:
    """A keepalive is acknowledged while the expiry of its lease is being committed."""
    original = LeaseKeeper._wait_for_expiries

    async def wait(self: LeaseKeeper, leases: Sequence[int], deadline: float, *, renew: bool) -> None:
        await original(self, () if renew else leases, deadline, renew=renew)

    return mock.patch.object(LeaseKeeper, "_wait_for_expiries", wait)


def short_truncation_unrecorded() -> Patch:
    """A journal that drops exactly one written entry does not record that."""
    original = Journal.truncate

    def truncate(self: Journal, index: int) -> None:
        if index == self._written_index:
            self._written_index -= 1
        original(self, index)

    return mock.patch.object(Journal, "truncate", truncate)


def current_term_as_last() -> Patch:
    """Elections compare a node's current term in place of the term of its last entry."""
    return mock.patch.object(Journal, "last_term_and_index", property(lambda self: (self.term, self.last_index)))


def hints_settled_across_epochs() -> Patch:
    """The handoff of writes at ONE from before a restart also drops the later ones with the same sequence numbers."""
    original = HintLog.settle

    def settle(self: HintLog, applied_index: int, durable_index: int) -> None:
        count = len(self._pending)
        original(self, applied_index, durable_index)
        _, applied_sequence = self._state.machine.origins.hint_progress(self._node)
        while 0 < len(self._pending) < count and self._pending[0].sequence <= applied_sequence:
            self._drop_hint(self._pending.popleft())

    return mock.patch.object(HintLog, "settle", settle)


def absent_delete_unmarked() -> Patch:
    """A delete that finds nothing does not supersede a pending write at level ONE."""
    original = operations.EFFECTS[Delete]

    def delete(contents: Contents, entry: operations.EntryContext, bound: str, op: Delete) -> Any:
        if op.condition is None and contents.records.get(op.key) is None:
            return OpResult(NOT_FOUND, contents.revision, 0)
        return original.apply(contents, entry, bound, op)

    return mock.patch.dict(operations.EFFECTS, {Delete: replace(original, apply=delete)})


def removal_leaves_half() -> Patch:
    """A voter is removed if half of the remaining ones are healthy."""
    original = Membership._require_majority_without

    def require(self: Membership, name: str, failed: Mapping[str, str]) -> None:
        remaining = self._voters_without(name)
        if 2 * len(failed.keys() & remaining) != len(remaining):
            original(self, name, failed)

    return mock.patch.object(Membership, "_require_majority_without", require)


def full_queue_skips() -> Patch:
    """A watch whose queue is full skips the first revision that does not fit."""
    original = Watch._pause
    return mock.patch.object(Watch, "_pause", lambda self, position: original(self, position + 1))
