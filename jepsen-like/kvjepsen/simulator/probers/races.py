"""A write that races with the end of its key's time to live, or with the handoff of the key's last value, counts.

The rival is sent as the leader appends that entry, or about one commit before.

1. If the rival is acknowledged, and leaves the key without a time to live or with a very long one, the key stays.
2. If it attaches the key to the lease that is ending, the key ends too.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Final, NamedTuple

from kvjepsen.checking.redis.commands import TTL_S
from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.faults.disks import FULL_DISKS
from kvjepsen.simulator.faults.own_entries import HANDOFF, KEY_EXPIRY, LEASE_EXPIRY, OwnEntry
from kvjepsen.simulator.faults.wall_clocks import WRONG_CLOCKS
from kvjepsen.simulator.planning.plan import Schedule
from kvjepsen.simulator.probers.base import SHORT_TIMEOUT_S, Prober
from kvjepsen.simulator.probers.timeline import Timeline
from kvstore import limits
from kvstore.model import commands, steps, txn_steps
from kvstore.model.commands import Op
from kvstore.model.primitives import Level
from kvstore.model.transactions import transaction
from kvstore.testing.cluster import SimCluster, SimNode

_PREFIX: Final = b"prober/race/"
_OLD: Final = b"old"
_NEW: Final = b"new"
_DEADLINE_MS: Final = 150
_LEASE_MS: Final = 1_000
_LONG_TTL_MS: Final = 1_000 * TTL_S  # the end of a run waits for any other time to live
_WAIT_S_MAX: Final = 2.5


class _Outcome(NamedTuple):
    """The `value` that `key` must have at the end of the run; None if it must be gone."""

    key: bytes
    value: bytes | None
    race: str


def _batch(step: steps.Step) -> Op:
    return commands.atomic_batch((), [step])


def _rivals(key: bytes) -> dict[str, tuple[Op, bytes]]:
    """The writes that make `key` stay, each with the value that it then has."""
    return {
        "a put": (commands.put(key, _NEW), _NEW),
        "a put in a transaction": (transaction((), [txn_steps.Put(key, _NEW, 0)], ()), _NEW),
        "a put with a long time to live": (_batch(steps.Put((key,), _NEW, _LONG_TTL_MS)), _NEW),
        "an extension": (_batch(steps.Expire((key,), _LONG_TTL_MS, steps.ALWAYS)), _OLD),
        "the removal of its time to live": (_batch(steps.Expire((key,), 0, steps.ALWAYS)), _OLD),
    }


class RaceProber(Prober):
    """Stages one race after another, each for a new key."""

    NAME = "races"
    TOLERATES_RANDOM_REQUESTS = False

    def __init__(self, cluster: SimCluster, schedule: Schedule) -> None:
        super().__init__(cluster, schedule)
        self._awaited: dict[asyncio.Future[None], Callable[[OwnEntry], bool]] = {}
        self._outcomes: list[_Outcome] = []

    async def run(self) -> None:
        races = [self._race_with_deadline, self._race_with_own_lease, self._race_with_lease]
        # Full disks let a write at quorum overtake a pending one, and wrong clocks let it lose to that.
        if not (self.schedule.has_fault(*FULL_DISKS) and self.schedule.has_fault(*WRONG_CLOCKS)):
            races.append(self._race_with_handoff)

        for number in count():
            await self.pause(0.8)
            self.tasks.start(self.rng.choice(races)(_PREFIX + b"%d" % number))

    def on_own_entry(self, entry: OwnEntry) -> None:
        for moment, is_awaited in self._awaited.items():
            if not moment.done() and is_awaited(entry):
                moment.set_result(None)

    async def _race_with_deadline(self, key: bytes) -> None:
        sent_s = self.cluster.time.now
        if await self.try_write(_batch(steps.Put((key,), _OLD, _DEADLINE_MS))):
            await self._wait_for_expiry(sent_s, _DEADLINE_MS)
            await self._send_rival(key, "its deadline")

    async def _race_with_own_lease(self, key: bytes) -> None:
        sent_s = self.cluster.time.now
        if await self.try_write(commands.put(key, _OLD, ttl_ms=_LEASE_MS)):
            await self._wait_for_expiry(sent_s, _LEASE_MS)
            await self._send_rival(key, "the end of its own lease")

    async def _race_with_lease(self, key: bytes) -> None:
        sent_s = self.cluster.time.now
        granted = await self.try_write(commands.grant(_LEASE_MS))
        if granted is None:
            return

        attach = commands.put(key, _OLD, lease=granted.revision)
        if self.rng.random() < 0.3:
            self._outcomes.append(_Outcome(key, None, "a put that attaches it has raced with the end of the lease"))
            await self._wait_for_expiry(sent_s, _LEASE_MS)
            await self.try_write(attach)
        elif await self.try_write(attach):
            await self._wait_for_expiry(sent_s, _LEASE_MS)
            await self._send_rival(key, "the end of its lease")

    async def _race_with_handoff(self, key: bytes) -> None:
        host = self.any_host()
        put = partial(SimNode.put, key=key, timeout_s=SHORT_TIMEOUT_S)
        pending = self.tasks.start(self.try_call(host, partial(put, value=_OLD, level=Level.ONE)))
        await self._wait_for_entry(lambda entry: entry.kind == HANDOFF and key in entry.keys)
        if await pending and await self.try_call(host, partial(put, value=_NEW, level=Level.QUORUM)):
            self._outcomes.append(_Outcome(key, _NEW, f"a put at {host} has raced with the handoff of an earlier one"))

    async def _wait_for_expiry(self, sent_s: float, ttl_ms: int) -> None:
        """Wait for the end of a time to live that began between `sent_s` and now."""
        commit_s = self.cluster.time.now - sent_s
        await asyncio.sleep(ttl_ms / 1000 - commit_s - commit_s * self.rng.uniform(-1.0, 1.0))
        if self.rng.random() < 0.5:
            await self._wait_for_entry(lambda entry: entry.kind in (KEY_EXPIRY, LEASE_EXPIRY))

    async def _wait_for_entry(self, is_awaited: Callable[[OwnEntry], bool]) -> None:
        moment: asyncio.Future[None] = self.cluster.loop.create_future()
        self._awaited[moment] = is_awaited
        with suppress(TimeoutError):
            async with asyncio.timeout(_WAIT_S_MAX):
                await moment
        del self._awaited[moment]

    async def _send_rival(self, key: bytes, moment: str) -> None:
        what, (op, value) = self.rng.choice(list(_rivals(key).items()))
        result = await self.try_write(op)
        if result is None:
            return

        # A step that finds the key gone reports 0.
        if not isinstance(op, commands.AtomicBatch) or steps.unpack_results(result.detail) == ((steps.NO_ERROR, 1),):
            self._outcomes.append(_Outcome(key, value, f"{what} has raced with {moment}"))

    def check(self, timeline: Timeline) -> None:
        records = timeline.records(_PREFIX, limits.REVISION_MAX)
        for key, expected, race in self._outcomes:
            value = records[key].value if key in records else None
            if value != expected:
                raise Violation(f"a race has the wrong outcome: {key!r} is {value!r}, not {expected!r}, after {race}")
            self.checked += 1
