"""Times to live in a simulated run: keys with deadlines, short leases and long ones, checked against virtual time.

1. Never early. No node removes a key or lease before its time to live has passed. That time counts from when the client
   sent the write, or the last keepalive that was acknowledged. A key that is put at level ONE is monitored from when
   its receipt says that it is committed. The one exception is a downtime, if a majority's wall clocks were wrong.
2. Not late. A key is gone once the cluster has served writes for `_LATENESS_ALLOWED_S` after the key's deadline. Time
   without a leader counts towards that deadline. A new leader may have learnt the time from a message that a blocked
   link had held. So it may set the clock back, but by no more than a link has held data for it.
   If a leader reports that no node knew the time (a downtime), the deadline moves by `_DOWNTIME_ERROR_S_MAX`.
   The lease of a put counts as a key until its first keepalive is sent, unless the feature level is held.
3. After a downtime with wrong clocks, only the time in which the cluster served writes is sure to count. The same
   holds for a long lease, except that each new leader may extend it by `LONG_LEASE_MS`. A short lease starts again
   with each leader. Any lease may outlast the long turn of a follower, which could hold its renewal.

The cluster counts as serving writes between two consecutive probe writes that the same leader acknowledged promptly.
The sum of those intervals is the *serving time*, a clock that stops during outages: after 10 s with an outage of 3 s,
it reads about 7 s. Names with `served` are readings of that clock.
"""

import asyncio
import random
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Final, NamedTuple
from unittest import mock

from kvjepsen.checking.excuses import Excuse
from kvjepsen.simulator.checks.early_expiry import early_expiry_from_s
from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.faults.processes import Blackout
from kvjepsen.simulator.faults.upgrades import Hold
from kvjepsen.simulator.faults.wall_clocks import WRONG_CLOCKS
from kvjepsen.simulator.planning.plan import Schedule
from kvjepsen.simulator.workloads.base import SimWorkload
from kvjepsen.simulator.workloads.requests import TIMEOUT_S, try_request
from kvstore import limits
from kvstore.model import commands, steps
from kvstore.model.primitives import Level
from kvstore.node.datatypes.atomic_batches import AtomicBatchWriter
from kvstore.state.machine import Machine
from kvstore.testing import SimCluster
from kvstore.testing.cluster import SimNode
from kvstore.util.tasks import Tasks

LONG_LEASE_MS: Final = 1_500
CREDIT_DELAY_MS: Final = 1_500
"""These replace the limits, so that a short run has long leases and credits downtime."""

_EXPIRING_ITEM_COUNT: Final = 10
_KINDS: Final = ("string", "string", "list", "lease", "lease")
_TTLS_MS: Final = {
    "string": (50, 700, 3_000, 6_000),
    "list": (300, 4_000),
    "lease": (1_000, 4_000, 6_000),
    "own lease": (1_000, 1_400, 4_000),
    "hint": (300, 700, 3_000),
}
_FURTHER_KINDS: Final = ("hint",) * 4 + ("own lease",) * 2  # a hint is put at level ONE
_BEFORE_BLACKOUT_S: Final = 0.3
_RECEIPT_POLLS_MAX: Final = 100
_PROBE_INTERVAL_S: Final = 0.1
_PROBE_GAP_S_MAX: Final = 0.19  # a longer gap between two probes does not count as serving time
_JUST_BEFORE_S: Final = 1e-4
# A refused expiry is tried again after a second.
_LATENESS_ALLOWED_S: Final = 1.2
# Simulated monotonic clocks are off by up to 0.02 %.
_CLOCK_RATE_MIN: Final = 0.9995
# The manual's 2.1 s, and the 0.4 s by which simulated wall clocks differ at each end of the downtime.
_DOWNTIME_ERROR_S_MAX: Final = 2.9


class _Created(NamedTuple):
    """A new key or lease. The fields are those of `_ExpiringItem`, and the receipt of a write at level ONE."""

    name: bytes | int
    has_deadline: bool
    resumed_term: int
    receipt: str | None = None
    is_own_lease: bool = False


@dataclass(slots=True)
class _ExpiringItem:
    """A key or a lease that is expected to expire."""

    name: bytes | int
    """The key, or the lease's id."""
    ttl_s: float
    index: int
    """A log index at which it existed."""
    guaranteed_until_s: float
    """The virtual time until which it must exist (rule 1)."""
    served_s: float | None
    """The serving time when its time to live began; None if a keepalive with unknown outcome may have renewed it."""
    has_deadline: bool
    """Whether its remaining time is certain to survive a change of leader."""
    deadline_s: float | None = None
    """The virtual time by which a key is due; None if rule 2 does not apply."""
    resumed_term: int = 0
    """The term of the last downtime that `deadline_s` allows for."""
    served_early_s: float = 0.0
    """The serving time at the last probe before `deadline_s`."""

    def exists(self, machine: Machine) -> bool:
        if isinstance(self.name, int):
            return self.name in machine.leases
        return machine.kind_of(self.name) is not None


class ExpiryWorkload(SimWorkload):
    """Creates keys and leases with times to live in a simulated run, and checks when they expire."""

    def __init__(self, cluster: SimCluster, schedule: Schedule) -> None:
        self._cluster = cluster
        self._seed = schedule.seed
        self._schedule = schedule
        self._can_measure_downtime = not schedule.has_fault(*WRONG_CLOCKS)
        self._tasks = Tasks("expiry", cluster.loop)
        self._unexpired: list[_ExpiringItem] = []

        # The serving time: now, when a follower was last in a long turn, and when the current term was first seen.
        self._served_s = 0.0
        self._follower_busy_served_s = 0.0
        self._term_served_from_s = 0.0

        self._clock_offset_s: float | None = None  # the expiry clock minus virtual time, at the last probe
        self.expired = 0

    def environment(self) -> AbstractContextManager[object]:
        return mock.patch.multiple(limits, LONG_LEASE_MS=LONG_LEASE_MS, DOWNTIME_CREDIT_DELAY_MS=CREDIT_DELAY_MS)

    def start(self) -> None:
        self._tasks.start(self._monitor())

    async def on_healed(self) -> None:
        await self._tasks.wait()

    def counts(self) -> Mapping[str, int]:
        return {"expired": self.expired}

    async def _monitor(self) -> None:
        """Create keys and leases, and monitor them until all have expired. Raises Violation."""
        creators = asyncio.gather(*(self._create_and_check(*item) for item in self._plan_items()))
        last_term = 0
        last_probe_s = 0.0

        while not creators.done() or self._unexpired:
            await asyncio.sleep(_PROBE_INTERVAL_S)
            leader = self._cluster.leader()
            if leader is None:
                continue
            node = await try_request(self._cluster, leader, _probe)
            if node is None or not node.engine.leads:
                continue

            now_s = self._cluster.time.now
            offset_s = node.clock_ms() / 1000 - now_s
            if node.engine.term != last_term:
                self._term_served_from_s = self._served_s
                self._allow_for_stalled_message(node.name, offset_s)
            elif now_s - last_probe_s <= _PROBE_GAP_S_MAX:
                self._served_s += now_s - last_probe_s
            last_term = node.engine.term
            last_probe_s = now_s
            self._clock_offset_s = offset_s
            if node.engine.busy_peers():
                self._follower_busy_served_s = self._served_s

            self._check_not_late(node.machine)
            if creators.done():
                creators.result()  # raises a violation of rule 1 without waiting for the other items
        await creators

    def _allow_for_stalled_message(self, leader: str, offset_s: float) -> None:
        """Postpone the deadlines if a new leader has set the expiry clock back, as far as a stall explains it (rule 2).

        For example, if the clock went back 3 s and a link held data for that leader for 2 s, they move by 2 s.
        """
        setback_s = 0.0 if self._clock_offset_s is None else max(self._clock_offset_s - offset_s, 0.0)
        allowed_s = min(setback_s, self._cluster.network.longest_stall_s.get(leader, 0.0))
        for item in self._unexpired:
            if item.deadline_s is not None:
                item.deadline_s += allowed_s
                if allowed_s > _PROBE_INTERVAL_S:
                    Excuse.STALLED_MESSAGE.use(case=item.name)

    def _plan_items(self) -> Iterator[tuple[random.Random, str, bytes, int, float]]:
        """Choose the keys and leases of this run. Yields (rng, kind, key, TTL, delay before creation) for each."""
        for number, fixed_kind in enumerate((None,) * _EXPIRING_ITEM_COUNT + _FURTHER_KINDS):
            rng = random.Random(f"{self._seed} expiry {number}")
            kind = fixed_kind or rng.choice(_KINDS)
            yield rng, kind, b"__db1__:expiring/%d" % number, rng.choice(_TTLS_MS[kind]), rng.uniform(0.5, 6.0)

        # An uncounted downtime shows only in a key that had most of its time left, and few of the above do.
        for fault in self._schedule.faults:
            if fault.kind == Blackout.name and fault.lasts_s > _DOWNTIME_ERROR_S_MAX + _LATENESS_ALLOWED_S:
                rng = random.Random(f"{self._seed} expiry in blackout {fault.at_s}")
                key = b"__db1__:expiring/blackout/%.4f" % fault.at_s
                yield rng, "string", key, max(_TTLS_MS["string"]), fault.at_s - _BEFORE_BLACKOUT_S

    async def _create_and_check(self, rng: random.Random, kind: str, key: bytes, ttl_ms: int, delay_s: float) -> None:
        """Create one key or lease, possibly renew it, and check that it does not expire early."""
        time = self._cluster.time
        await asyncio.sleep(delay_s)
        sent_s = time.now
        endpoint = rng.choice(self._cluster.endpoints)
        created = await try_request(self._cluster, endpoint, lambda node: _create(node, kind, key, ttl_ms))
        if created is None or (created.receipt and not await self._is_handed_off(endpoint, created.receipt)):
            return
        item = self._track(created, ttl_ms / 1000, sent_s)

        # Renew some of the leases, in the second half of their time to live.
        if isinstance(item.name, int) and rng.random() < 0.6:
            renew_at_s = sent_s + rng.uniform(0.5, 0.9) * item.ttl_s
            await asyncio.sleep(max(renew_at_s - time.now, 0.0))
            self._check_not_early(item)
            await self._renew(item, ttl_ms, rng.choice(self._cluster.endpoints))

        # Check at the last moment at which the item must still exist.
        await asyncio.sleep(max(item.guaranteed_until_s - time.now - _JUST_BEFORE_S, 0.0))
        self._check_not_early(item)

    async def _is_handed_off(self, endpoint: str, receipt_id: str) -> bool:
        """Wait for a write at level ONE to be committed. False if it was superseded or lost, or stays pending."""
        for _ in range(_RECEIPT_POLLS_MAX):
            await asyncio.sleep(_PROBE_INTERVAL_S)
            receipt = await try_request(
                self._cluster, endpoint, lambda node: node.receipt(receipt_id, timeout_s=TIMEOUT_S)
            )
            if receipt is not None and receipt.state != "pending":
                return receipt.state == "committed"
        return False

    def _track(self, created: _Created, ttl_s: float, sent_s: float) -> _ExpiringItem:
        """Start to monitor a key or lease. Its time to live began between `sent_s` and now."""
        item = _ExpiringItem(
            name=created.name,
            ttl_s=ttl_s,
            index=self._cluster.invariants.commit_index,
            guaranteed_until_s=sent_s + ttl_s * _CLOCK_RATE_MIN,
            served_s=self._served_s,
            has_deadline=created.has_deadline,
            resumed_term=created.resumed_term,
        )
        is_key = isinstance(item.name, bytes)
        if is_key or (created.is_own_lease and not self._schedule.has_fault(Hold.name)):
            item.deadline_s = self._cluster.time.now + ttl_s / _CLOCK_RATE_MIN
            item.served_early_s = self._served_s

        self._unexpired.append(item)
        return item

    async def _renew(self, item: _ExpiringItem, ttl_ms: int, endpoint: str) -> None:
        """Send one keepalive for the lease `item`."""
        assert isinstance(item.name, int)
        leases = [item.name]
        sent_s = self._cluster.time.now
        item.deadline_s = None
        item.served_s = None  # unknown, unless the keepalive is acknowledged

        ttls_ms = await try_request(self._cluster, endpoint, lambda node: node.keep_alive(leases, timeout_s=TIMEOUT_S))
        was_renewed = ttls_ms == [ttl_ms]
        if was_renewed:
            item.guaranteed_until_s = sent_s + item.ttl_s * _CLOCK_RATE_MIN
            item.served_s = self._served_s

    def _check_not_early(self, item: _ExpiringItem) -> None:
        """Check rule 1 on every running node that has applied the creation of `item`. Raises Violation."""
        if self._cluster.time.now >= item.guaranteed_until_s:
            return

        for name in self._cluster.processes:
            node = self._cluster.node(name)
            if node is None or node.machine.applied_index < item.index or item.exists(node.machine):
                continue

            if not (node.machine.deadlines.resumed_term != item.resumed_term and self._may_clocks_expire_early(item)):
                raise Violation(f"expired early on {name}: {item}")

    def _may_clocks_expire_early(self, item: _ExpiringItem) -> bool:
        """Whether the wall clocks so far excuse an early expiry after a downtime."""
        from_s = early_expiry_from_s(self._schedule, self._cluster.invariants.committed)
        return from_s is not None and Excuse.EARLY_EXPIRY.covers(from_s <= self._cluster.time.now, case=item.name)

    def _check_not_late(self, machine: Machine) -> None:
        """Check rules 2 and 3 against the leader's state, and stop tracking expired items. Raises Violation."""
        for item in list(self._unexpired):
            if machine.applied_index < item.index:
                continue

            self._allow_for_downtime(item, machine.deadlines.resumed_term)
            had_downtime = machine.deadlines.resumed_term != item.resumed_term
            if not item.exists(machine):
                self._unexpired.remove(item)
                self.expired += 1
            elif item.deadline_s is not None and not had_downtime:
                self._check_by_deadline(item, item.deadline_s)
            elif item.served_s is not None:
                self._check_by_serving_time(item, item.served_s)

    def _allow_for_downtime(self, item: _ExpiringItem, resumed_term: int) -> None:
        """Keep a key under rule 2 after a new downtime, if the cluster could measure that."""
        if item.deadline_s is None or resumed_term == item.resumed_term or not self._can_measure_downtime:
            return

        Excuse.DOWNTIME.use(case=item.name)
        item.resumed_term = resumed_term
        item.deadline_s += _DOWNTIME_ERROR_S_MAX

    def _check_by_deadline(self, item: _ExpiringItem, deadline_s: float) -> None:
        """Rule 2, for a key that still exists."""
        if self._cluster.time.now < deadline_s:
            item.served_early_s = self._served_s
        elif self._served_s > item.served_early_s + _LATENESS_ALLOWED_S:
            raise Violation(f"expired late: {item} still exists at {self._cluster.time.now:.2f} s")

    def _check_by_serving_time(self, item: _ExpiringItem, began_served_s: float) -> None:
        """Rule 3, for a key or lease that still exists."""
        if self._served_s > self._due_served_s(item, began_served_s) + _LATENESS_ALLOWED_S:
            raise Violation(f"expired late: {item}, and writes were served for {self._served_s:.2f} s")

        # The item may be late by virtual time. That is allowed, but counted.
        if self._cluster.time.now > item.guaranteed_until_s + _LATENESS_ALLOWED_S:
            if item.deadline_s is None:
                Excuse.EXTENDED_LEASE.use(case=item.name)
            else:
                Excuse.SHORT_DOWNTIME.use(case=item.name)

    def _due_served_s(self, item: _ExpiringItem, began_served_s: float) -> float:
        """Return the total serving time of the cluster at which `item` is due to expire, without any tolerance."""
        if not item.has_deadline:
            # The time to live starts again with each leader.
            due_s = max(began_served_s, self._term_served_from_s) + max(item.ttl_s, 1.0)
            return max(due_s, self._follower_busy_served_s)
        if isinstance(item.name, int):
            # A long lease, which each new leader may extend.
            return max(
                self._follower_busy_served_s,
                began_served_s + item.ttl_s,
                self._term_served_from_s + LONG_LEASE_MS / 1000,
            )
        return began_served_s + item.ttl_s


async def _probe(node: SimNode) -> SimNode:
    """Test that the node serves writes, with a write that changes nothing and so succeeds even on a full disk."""
    await node.write(commands.close_session(0), timeout_s=TIMEOUT_S)
    return node


async def _create(node: SimNode, kind: str, key: bytes, ttl_ms: int) -> _Created | None:
    """Create a key or lease with a time to live. Returns None if there is no lease to monitor."""
    resumed_term = node.machine.deadlines.resumed_term
    if kind == "lease":
        has_deadline = ttl_ms > LONG_LEASE_MS
        granted = await node.write(commands.grant(ttl_ms), timeout_s=TIMEOUT_S)
        lease_id = granted.result.revision
        return _Created(lease_id, has_deadline, resumed_term)

    if kind == "own lease":
        has_deadline = ttl_ms > LONG_LEASE_MS
        await node.write(commands.put(key, b"v", ttl_ms=ttl_ms), timeout_s=TIMEOUT_S)
        record = (await node.get(key, level=Level.QUORUM, timeout_s=TIMEOUT_S)).record
        return None if record is None else _Created(record.lease, has_deadline, resumed_term, is_own_lease=True)

    if kind == "hint":
        written = await node.put(key, b"v", level=Level.ONE, ttl_ms=ttl_ms, timeout_s=TIMEOUT_S)
        return _Created(key, has_deadline=True, resumed_term=resumed_term, receipt=written.receipt)

    writer = AtomicBatchWriter(node, asyncio.get_running_loop())
    batch: list[steps.Step]
    if kind == "list":
        push = steps.Push((key,), left=1, elements=(b"x",), only_if_present=0)
        batch = [push, steps.Expire((key,), ttl_ms, steps.ALWAYS)]
    else:
        batch = [steps.Put((key,), b"v", ttl_ms)]
    await writer.write((), batch, auth_revision=0, timeout_s=TIMEOUT_S)
    return _Created(key, has_deadline=True, resumed_term=resumed_term)
