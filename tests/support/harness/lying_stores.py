"""Stores that each break one promise of docs/concepts/levels.md, for the tests of the rules of an availability trial.

Each function returns a context in which simulated nodes have that bug.
"""

import asyncio
from unittest import mock

from kvjepsen.odds.kinds import SETTING_NAME
from kvstore import write_failures
from kvstore.errors import KvError, NoLeader, NoQuorum
from kvstore.model import commands
from kvstore.model.primitives import Level
from kvstore.node.admission import proposals
from kvstore.node.hinted import hints
from kvstore.node.hinted.barrier import HintBarrier
from kvstore.node.hinted.drains import Drains
from kvstore.node.hinted.local_writes import LocalWrites
from kvstore.node.hinted.receipts import Receipts
from kvstore.node.reads.all_reads import ReplicaComparison
from kvstore.node.reads.read_index import ReadIndex
from kvstore.node.reads.reads import Reads
from kvstore.node.store import NO_ACKS
from kvstore.node.writes import leader_writes, repetitions
from kvstore.node.writes.leader_writes import LeaderWrites
from kvstore.node.writes.writes import Writes
from kvstore.raft.leader import Leadership
from kvstore.state.effects import hint_order
from kvstore.testing.cluster import SimNode


def wrap(owner, name, wrapper):
    """Replace a function by `wrapper`, which gets the original as its first argument."""
    original = getattr(owner, name)
    return mock.patch.object(owner, name, lambda *arguments, **options: wrapper(original, *arguments, **options))


def read_locally_if(condition):
    """A read at QUORUM is served from the node's own state, if `condition` holds for its Raft engine."""

    def wait(original, self, pending, level, deadline):
        is_local = level is Level.QUORUM and condition(self._context.engine)
        original(self, pending, Level.ONE if is_local else level, deadline)

    return wrap(Reads, "wait", wait)


def refuse_writes_if(condition):
    """Writes are refused if `condition` holds for the engine, the first operation and the level."""

    def submit(original, self, pending, ops, level, deadline):
        if not condition(self._engine, ops[0], level):
            original(self, pending, ops, level, deadline)
            return
        pending.level = level
        pending.count = len(ops)
        pending.on_result([NoLeader("a lie")] * len(ops), 0, NO_ACKS)

    return wrap(Writes, "submit", submit)


def connected_peers(engine):
    return sum(engine.peer(name) is not None for name in engine.configuration.voters if name != engine.name)


# -- too few nodes


def leader_reads_unconfirmed():
    return read_locally_if(lambda engine: engine.leads and connected_peers(engine))


def reads_locally_just_after_a_close():
    closed_at = {}

    def peer_lost(original, self, name):
        closed_at[self.engine] = asyncio.get_running_loop().time()
        original(self, name)

    def is_just_after(engine):
        return engine in closed_at and asyncio.get_running_loop().time() < closed_at[engine] + 0.09

    return wrap(SimNode, "peer_lost", peer_lost), read_locally_if(is_just_after)


def reads_locally_without_a_leader():
    return read_locally_if(lambda engine: engine.leader is None)


def reads_locally_without_connections():
    return read_locally_if(lambda engine: not connected_peers(engine))


def timeout_is_called_committed():
    return wrap(LeaderWrites, "expire", lambda original, *arguments: _with_outcome(original(*arguments), "committed"))


def timeout_is_called_not_applied():
    def expire(original, self, pending):
        error = original(self, pending)
        return _with_outcome(error, "not_applied") if self._engine.leads else error

    return wrap(LeaderWrites, "expire", expire)


def timeout_at_one_is_called_not_applied():
    def error(original, failure, *rest, **options):
        return original(write_failures.NOT_TAKEN if failure is write_failures.NOT_SYNCED else failure, *rest, **options)

    return wrap(write_failures, "error", error)


def else_branch_needs_only_a_majority():
    def took_effect(original, op, result):
        return original(op, result) and (result.conditions_held or not hasattr(commands.plain(op), "otherwise"))

    return wrap(leader_writes, "took_effect", took_effect)


def _with_outcome(error, outcome):
    error.outcome = outcome
    return error


def repetition_needs_only_its_first_level():
    def committed_outcome(original, context, op, _level, *rest):
        return original(context, op, Level.QUORUM, *rest)

    return wrap(repetitions, "committed_outcome", committed_outcome)


# -- enough nodes


def followers_refuse_deletes():
    return refuse_writes_if(lambda engine, op, _level: type(op) is commands.Delete and not engine.leads)


def one_waits_a_second_for_a_leader():
    def write_all(original, self, pending, ops, deadline):
        context = self._status._context
        context.loop.call_later(context.engine.leader is None, original, self, pending, ops, deadline + 1)

    return wrap(LocalWrites, "write_all", write_all)


def one_is_committed_if_possible():
    def submit(original, self, pending, ops, level, deadline):
        original(self, pending, ops, Level.QUORUM if level is Level.ONE and self._engine.leads else level, deadline)

    return wrap(Writes, "submit", submit)


def repetition_is_applied_again():
    def put(original, key, value, condition=None, _idempotency_token=None, *rest, **options):
        return original(key, value, condition, None, *rest, **options)

    return wrap(commands, "put", put)


def dead_nodes_are_counted():
    return mock.patch.object(Leadership, "count_voters_holding", lambda self, _index: 1 + len(self.peers))


def only_the_leader_is_counted():
    return mock.patch.object(Leadership, "count_voters_holding", return_value=1)


def one_copy_is_called_a_majority():
    return mock.patch.object(proposals, "majority", return_value=1)


# -- sure reads


def all_is_not_awaited():
    return mock.patch.object(LeaderWrites, "_wait_until_all_applied", mock.AsyncMock())


def one_hides_pending_writes():
    return wrap(Reads, "record_now", lambda original, self, key, _level: original(self, key, Level.QUORUM))


def quorum_overtakes_pending_writes():
    return mock.patch.object(HintBarrier, "wait_for_position", mock.AsyncMock())


def all_overtakes_pending_writes():
    async def drain(original, self, deadline, *, read):
        return await original(self, deadline, read=read) if read else ()

    return wrap(Drains, "drain_all_voters", drain)


def stamps_are_ignored():
    return mock.patch.object(HintBarrier, "wait_for_stamps", mock.AsyncMock())


def all_reads_without_handoff():
    async def survey(self, _keys, deadline):
        await self._reads.catch_up(deadline)
        return set()

    return mock.patch.object(ReplicaComparison, "survey", survey)


def min_revision_is_ignored():
    def wait_until_fresh(original, self, level, deadline, _min_revision=None, *rest):
        return original(self, level, deadline, None, *rest)

    return wrap(Reads, "wait_until_fresh", wait_until_fresh)


def followers_read_without_catching_up():
    def request(original, self, done, count=1):
        return original(self, done if self._engine.leads else lambda _index, error: done(0, error), count)

    return wrap(ReadIndex, "request", request)


# -- crashes


def one_is_not_synced():
    def on_write(original, self, pending, ops, deadline):
        with mock.patch.object(self._hints.sync_waiters, "add", lambda _position, done: done(None)):
            original(self, pending, ops, deadline)

    return wrap(LocalWrites, "write_all", on_write)


def hints_are_released_early():
    return wrap(hints.HintLog, "settle", lambda original, self, index, _durable_commit: original(self, index, index))


def all_succeeds_if_a_voter_dies():
    async def wait(original, *arguments):
        try:
            await original(*arguments)
        except KvError:
            return

    return wrap(LeaderWrites, "_wait_until_all_applied", wait)


def one_needs_a_leader_after_a_restart():
    has_had_leader = set()

    def peer_message(original, self, *arguments):
        has_had_leader.add(self.engine)
        return original(self, *arguments)

    refusing = refuse_writes_if(lambda engine, _op, level: level is Level.ONE and engine not in has_had_leader)
    return wrap(SimNode, "peer_message", peer_message), refusing


def pending_write_always_wins():
    return wrap(hint_order, "last_written", lambda original, contents, *_: original(contents, b"never written", None))


# -- outcomes


def receipts_say(state, instead_of):
    async def get(original, *arguments):
        receipt = await original(*arguments)
        return receipt._replace(state=state) if receipt.state == instead_of else receipt

    return wrap(Receipts, "get", get)


def all_is_refused_but_applied():
    async def propose(original, self, ops, level, deadline, ticket=None):
        if level is not Level.ALL or not self._engine.unreachable():
            return await original(self, ops, level, deadline, ticket)
        await original(self, ops, Level.QUORUM, deadline)
        raise NoQuorum("a lie")

    return wrap(LeaderWrites, "propose", propose)


def all_is_called_committed_but_dropped():
    async def propose(original, self, ops, level, *rest):
        if level is Level.ALL and self._engine.unreachable():
            raise write_failures.error(write_failures.LEVEL_NOT_MET)
        return await original(self, ops, level, *rest)

    return wrap(LeaderWrites, "propose", propose)


def setting_keeps_its_value():
    def submit(original, self, pending, ops, *rest):
        unchanged = commands.set_setting(SETTING_NAME, 100_000)
        original(self, pending, [unchanged if type(op) is commands.SetSetting else op for op in ops], *rest)

    return wrap(Writes, "submit", submit)


def leader_does_not_store_its_commit():
    def behind(original, self, index):
        is_applied = self._context.core.applied_index >= index
        return [name for name in original(self, index) if name != self._context.name or not is_applied]

    return wrap(Leadership, "behind", behind), mock.patch.object(Leadership, "must_sync_commit_index", False)


def one_keeps_only_the_writes_of_its_last_start():
    def read_records(original, journal):
        records = list(original(journal))
        last_epoch = max((getattr(record, "epoch", 0) for _, record in records), default=0)
        return [
            (position, record) for position, record in records if getattr(record, "epoch", last_epoch) == last_epoch
        ]

    return wrap(hints, "read_records", read_records)


def dead_node_blocks_its_client():
    return mock.patch.object(HintBarrier, "_abandon", return_value=None)


def handoff_alters_the_value():
    def append_write(original, self, key, value, *rest):
        return original(self, key, value and value + b"!", *rest)

    return wrap(hints.HintLog, "append_write", append_write)
