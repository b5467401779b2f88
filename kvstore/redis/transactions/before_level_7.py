"""The write path of a cluster below feature level 7, which has neither atomic batches nor deadlines.

The changes of a view are written as a transaction that compares the revisions of the keys that were read.

A key with a time to live gets a lease, which is granted before the transaction that puts the key. A lease whose key has
left it ends in its own time. So that a key which is written again and again does not pile them up, its previous lease
is revoked.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress

from kvstore import limits
from kvstore.errors import KvError, NotFound
from kvstore.model import commands, stream_actions, transactions, txn_steps
from kvstore.model.commands import NO_LEASE, Op
from kvstore.model.primitives import Level
from kvstore.model.results import APPLIED, OpResult
from kvstore.model.steps import NO_ERROR, ChangeStream, StepResult
from kvstore.model.transactions import EQUAL, LESS, TARGET_CHANGE, TARGET_MOD_REVISION
from kvstore.node.store import NodeStore
from kvstore.redis.transactions.batching import Batcher, check_size
from kvstore.redis.transactions.view import NewTtl, Put, View
from kvstore.redis.wire.error_replies import CommandError
from kvstore.util.request_context import detach_from_client
from kvstore.util.tasks import Tasks


def needs_atomic_batch(view: View) -> bool:
    """Below the feature level of atomic batches, a transaction is used wherever one will do."""
    if view.upgraded:
        return True
    if len(view.writes) + len(view.reads) + len(view.steps) + len(view.acknowledged) > limits.TXN_OPS_MAX:
        return True
    if max(view.new_ttls_ms.values(), default=0) > limits.LEASE_TTL_MS_MAX:
        return True
    return not all(
        isinstance(step, ChangeStream)
        and isinstance(step.action, stream_actions.Add)
        and stream_actions.is_allowed_in_transaction(step.action)
        for step in view.steps
    )


class TransactionWriter:
    """Writes the changes of views as transactions."""

    def __init__(self, store: NodeStore, loop: asyncio.AbstractEventLoop, batcher: Batcher) -> None:
        self._batcher = batcher
        self._leases = KeyLeases(loop, batcher, lambda lease: bool(store.machine.leases.count(lease)))

    async def write(
        self, view: View, level: Level, auth_revision: int, since: Mapping[bytes, int]
    ) -> Sequence[StepResult] | None:
        """Like `Executor.write_atomic_batch`. The only steps are new events. `since`: the revision of each WATCH."""
        leases = await self._leases.grant(view.new_ttls_ms)
        try:
            op = _operation(view.writes, view.reads, leases, since, _stream_operations(view))
            result = await self._batcher.write_through_log(
                level, op if level is Level.ONE else commands.checked(op, auth_revision)
            )
        except (CommandError, KvError) as error:
            if isinstance(error, CommandError) or error.outcome == "not_applied":
                self._leases.discard(leases.values())
            raise

        succeeded, answers = (True, ()) if isinstance(op, commands.Put) else transactions.unpack_results(result.detail)
        if not succeeded:
            self._leases.discard(leases.values())
            return None

        self._leases.attached(leases)
        # The answers are in the order of the steps: writes, new events, acknowledgements.
        event_ids = answers[len(view.writes) :][: len(view.steps)]
        return [(NO_ERROR, OpResult(APPLIED, result.revision, 0, event_id)) for event_id in event_ids]


def _operation(
    writes: Mapping[bytes, Put | None],
    compared: Mapping[bytes, int],
    leases: Mapping[bytes, int],
    watched: Mapping[bytes, int],
    others: Sequence[txn_steps.Step] = (),
) -> Op:
    """The transaction that applies `writes` and `others` if nothing that was read has changed.

    `compared`: the mod_revision of each key that was read. An absent key that is `watched` must not have existed
    since that revision either.
    """
    steps: list[txn_steps.Step] = []
    for key, put in writes.items():
        if put is None:
            steps.append(txn_steps.Delete(key))
        else:
            lease = leases[key] if isinstance(put.ttl, NewTtl) else put.ttl
            steps.append(txn_steps.Put(key, put.value, lease))
    steps += others

    if not compared and len(steps) == 1 and isinstance(steps[0], txn_steps.Put) and steps[0].lease == NO_LEASE:
        return commands.put(steps[0].key, steps[0].value)

    comparisons = [
        txn_steps.Comparison(TARGET_CHANGE, key, LESS, watched[key] + 1)
        if not revision and key in watched
        else txn_steps.Comparison(TARGET_MOD_REVISION, key, EQUAL, revision)
        for key, revision in compared.items()
        if key  # the empty key can be read, but it never exists, and a transaction must not name it
    ]
    return check_size(transactions.transaction(comparisons, steps, ()))


def _stream_operations(view: View) -> list[txn_steps.Step]:
    """New events, then acknowledgements."""
    stream_steps = (step for step in view.all_steps() if isinstance(step, ChangeStream))
    return [txn_steps.change_stream(step.name, step.action) for step in stream_steps]


async def delete_strings(batcher: Batcher, level: Level, keys: list[bytes]) -> tuple[int, list[bytes]]:
    """Delete strings without reading them. Returns how many existed, and the keys that held none. Raises KvError."""
    if len(keys) == 1:
        try:
            await batcher.write_through_log(level, batcher.with_auth_revision(level, commands.delete(keys[0])))
        except NotFound:
            return 0, keys
        return 1, []

    op = transactions.transaction((), [txn_steps.Delete(key) for key in keys], ())
    result = await batcher.write_through_log(level, batcher.with_auth_revision(level, op))
    _, deleted = transactions.unpack_results(result.detail)
    return sum(deleted), [key for key, existed in zip(keys, deleted, strict=True) if not existed]


class KeyLeases:
    """The leases that this node has granted to keys; it remembers a bounded number of them."""

    def __init__(self, loop: asyncio.AbstractEventLoop, batcher: Batcher, has_keys: Callable[[int], bool]) -> None:
        self._batcher = batcher
        self._has_keys = has_keys
        self._of_key: dict[bytes, int] = {}
        self._unneeded: list[int] = []
        self._tasks = Tasks("unneeded leases", loop)

    async def grant(self, ttls_ms: Mapping[bytes, int]) -> dict[bytes, int]:
        """A new lease for each key. Raises KvError."""
        if not ttls_ms:
            return {}
        grants = (commands.grant(max(ttl_ms, limits.LEASE_TTL_MS_MIN)) for ttl_ms in ttls_ms.values())
        results = await self._batcher.write(
            Level.QUORUM, [self._batcher.with_auth_revision(Level.QUORUM, op) for op in grants]
        )

        leases = {
            key: grant.revision for key, grant in zip(ttls_ms, results, strict=True) if isinstance(grant, OpResult)
        }
        for result in results:
            if isinstance(result, KvError):
                self.discard(leases.values())
                result.outcome = "not_applied"  # of the put, whatever became of the grant
                raise result
        return leases

    def attached(self, leases: Mapping[bytes, int]) -> None:
        """The keys were put with these leases."""
        self.discard([self._of_key.pop(key) for key in leases if key in self._of_key])
        self._of_key.update(leases)
        while len(self._of_key) > limits.REDIS_LEASES_KEPT_MAX:
            del self._of_key[next(iter(self._of_key))]

    def discard(self, leases: Iterable[int]) -> None:
        """Revoke these leases in the background, unless they have keys. No put with them may be in flight."""
        if len(self._unneeded) < limits.REDIS_LEASES_KEPT_MAX:
            self._unneeded += leases
        if self._unneeded:
            self._tasks.start_unless_running(self._revoke)

    async def _revoke(self) -> None:
        detach_from_client()
        while self._unneeded:
            leases = self._unneeded[: limits.REDIS_RUN_COMMANDS_MAX]
            del self._unneeded[: len(leases)]
            with suppress(KvError):
                await self._batcher.wait_until_fresh(Level.QUORUM)
                revokes = (commands.revoke(lease) for lease in leases if not self._has_keys(lease))
                if ops := [self._batcher.with_auth_revision(Level.QUORUM, op) for op in revokes]:
                    await self._batcher.write(Level.QUORUM, ops)
