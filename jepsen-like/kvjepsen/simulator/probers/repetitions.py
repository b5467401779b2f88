"""A named write takes effect once, and every repetition gets the first response.

1. A repetition that succeeds has the result of the first attempt, at any node and after any restart or snapshot.
2. A node that has applied the write never calls a repetition `not_applied`, even if it has no leader or no room. Only a
   fenced node may, because it refuses every request.
3. Once its client has raised the session's floor or the session has ended, a late copy may fail, but never runs again.
"""

from functools import partial
from itertools import count
from typing import Final, NamedTuple

from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.faults.own_entries import CLOCK_STEP, KEY_EXPIRY, NEW_TERM, OwnEntry
from kvjepsen.simulator.planning.plan import Schedule
from kvjepsen.simulator.probers.base import SHORT_TIMEOUT_S, Prober, unless_failed
from kvstore.errors import KvError
from kvstore.model import commands, transactions, txn_steps
from kvstore.model.commands import MUST_BE_ABSENT, IdempotencyToken, Op
from kvstore.model.primitives import Level
from kvstore.model.results import OpResult
from kvstore.node.base.directory import DataDirectory
from kvstore.testing.cluster import SimCluster, SimNode, SimProcess

# An idle session expires, or is closed to make room for others (S2, S7).
_KNOBS_THAT_END_SESSIONS: Final = {"session_window_ms", "sessions_max", "answers_max", "kept_answers_bytes_max"}


class _Write(NamedTuple):
    """An acknowledged write, which was committed by `log_index`. If `is_released`, its result may be dropped."""

    op: Op
    result: OpResult
    log_index: int
    is_released: bool


class RepetitionProber(Prober):
    """Makes a few named writes, and keeps repeating them, above all at nodes that cannot commit."""

    NAME = "repetitions"
    TOLERATES_RANDOM_REQUESTS = False

    def __init__(self, cluster: SimCluster, schedule: Schedule) -> None:
        super().__init__(cluster, schedule)
        self._writes: list[_Write] = []
        self._may_lose_sessions = bool(schedule.knobs.keys() & _KNOBS_THAT_END_SESSIONS)

    async def run(self) -> None:
        for number in count():
            await self.pause(0.6)
            if not self._writes or self.rng.random() < 0.2:
                await self._write(b"prober/named/%d" % number)
            leaderless = [host for host, node in self.nodes().items() if node.engine.leader is None]
            for host in leaderless or [self.any_host()]:
                self._start_repetition(host)

    def on_boot(self, process: SimProcess, _opened: DataDirectory) -> None:
        if self.rng.random() < 0.3:
            self._start_repetition(process.name)

    def on_own_entry(self, entry: OwnEntry) -> None:
        # A new leader may not have applied the write yet. The other two entries move the time by which names expire.
        if entry.kind in (NEW_TERM, CLOCK_STEP) or (entry.kind == KEY_EXPIRY and self.rng.random() < 0.2):
            self._start_repetition(entry.host)

    async def _write(self, key: bytes) -> None:
        name: IdempotencyToken = key
        if self.rng.random() < 0.5:
            opened = await self.try_write(commands.open_session())
            if opened:
                name = (opened.revision, 1, 1)  # the first write of the new session

        ops = (
            commands.put(key, b"once", idempotency_token=name),
            commands.put(key, b"once", MUST_BE_ABSENT, name),
            commands.delete_range(b"prober/named/", key, name),
            commands.grant(1_000, name),
            transactions.transaction((), [txn_steps.Put(key, b"once", 0), txn_steps.Put(key + b"+", b"", 0)], (), name),
        )
        op = self.rng.choice(ops)
        result = await self.try_write(op)
        if result is None:
            return

        log_index = self.cluster.invariants.commit_index
        is_released = isinstance(name, tuple) and self._may_lose_sessions
        if isinstance(name, tuple) and self.rng.random() < 0.5:
            is_released = True
            await self._release_result(name[0])
        self._writes.append(_Write(op, result, log_index, is_released))

    async def _release_result(self, session: int) -> None:
        floor = self.rng.choice((2, 5))
        raise_floor = commands.put(b"prober/floor", b"", idempotency_token=(session, floor, floor))
        await self.try_write(raise_floor if self.rng.random() < 0.7 else commands.close_session(session))

    def _start_repetition(self, host: str) -> None:
        if self._writes:
            self.tasks.start(
                unless_failed(self.cluster.call(host, partial(self._repeat, self.rng.choice(self._writes))))
            )

    async def _repeat(self, write: _Write, node: SimNode) -> None:
        has_applied = node.machine.applied_index >= write.log_index
        knows_result = has_applied and not write.is_released and node.fence.reason is None
        level = self.rng.choice((Level.QUORUM, Level.QUORUM, Level.QUORUM, Level.ALL))
        try:
            repeated = await node.write(write.op, level=level, timeout_s=self.rng.choice((0.1, SHORT_TIMEOUT_S)))
        except KvError as error:
            if error.outcome == "not_applied" and knows_result and node.fence.reason is None:
                raise Violation(f"an applied write is called not applied at {node.name}: {error!r}, {write}") from None
            return

        if repeated.result != write.result:
            raise Violation(f"a repetition has another result at {node.name}: {repeated.result} for {write}")
        self.checked += 1
