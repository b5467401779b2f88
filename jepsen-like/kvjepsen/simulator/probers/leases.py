"""A lease lasts for its time to live after each acknowledged keepalive, and then ends with its key.

1. Until that time has passed since the keepalive was sent, no node lacks the lease or its key, and no keepalive reports
   it as gone.
2. Once any node has ended the lease, a keepalive fails, and no node reports time left.
3. No node has the key without the lease.

`kvjepsen.simulator.workloads.expiry` checks that leases do not end late.
"""

import asyncio
from dataclasses import dataclass
from itertools import count
from typing import Final

from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.faults.own_entries import KEY_EXPIRY, LEASE_EXPIRY, NEW_TERM, OwnEntry
from kvjepsen.simulator.probers.base import SHORT_TIMEOUT_S, Prober, unless_failed
from kvstore.model import commands

_TTLS_MS: Final = (1_000, 1_000, 1_600)  # the last one is a long lease in runs that check expiry
_CLOCK_RATE_MIN: Final = 0.9995  # simulated monotonic clocks are off by up to 0.02%


@dataclass(slots=True)
class _Lease:
    """`index` and `key_index` are log indexes by which the lease was granted and its key was put."""

    id: int
    key: bytes
    ttl_s: float
    index: int
    key_index: int | None = None
    due_s: float = 0.0
    guaranteed_until_s: float = 0.0
    is_revoked: bool = False
    has_ended: bool = False


class LeaseProber(Prober):
    """Holds one lease at a time, and renews it through any node, sometimes only as its expiry is appended."""

    NAME = "leases"
    TOLERATES_RANDOM_REQUESTS = False

    _held: _Lease | None = None

    async def run(self) -> None:
        for number in count():
            await self.pause(0.2)
            create = self._grant if self.rng.random() < 0.75 else self._put_with_own_lease
            self._held = await create(b"prober/lease/%d" % number)
            if self._held is not None:
                await self._hold(self._held)

    def on_own_entry(self, entry: OwnEntry) -> None:
        lease = self._held
        if lease is None or lease.has_ended:
            return

        # The expiry of keys names none. It also ends the lease of a put, if that was never renewed.
        may_end_with_keys = entry.kind == KEY_EXPIRY and self.cluster.time.now >= lease.due_s
        if may_end_with_keys or entry.kind == NEW_TERM or (entry.kind == LEASE_EXPIRY and lease.id in entry.leases):
            self.tasks.start(self._keep_alive(lease, entry.host))

    async def _put_with_own_lease(self, key: bytes) -> _Lease | None:
        """Until it is renewed, such a lease counts as a deadline, which wrong clocks may shorten."""
        ttl_ms = _TTLS_MS[0]
        due_s = self.cluster.time.now + ttl_ms / 1000
        if await self.try_write(commands.put(key, b"held", ttl_ms=ttl_ms)) is None:
            return None

        index = self.cluster.invariants.commit_index
        records = filter(None, (node.machine.get(key) for node in self.nodes().values()))
        return next((_Lease(record.lease, key, ttl_ms / 1000, index, index, due_s) for record in records), None)

    async def _grant(self, key: bytes) -> _Lease | None:
        ttl_ms = self.rng.choice(_TTLS_MS)
        sent_s = self.cluster.time.now
        granted = await self.try_write(commands.grant(ttl_ms))
        if granted is None:
            return None

        lease = _Lease(granted.revision, key, ttl_ms / 1000, self.cluster.invariants.commit_index)
        self._extend(lease, sent_s)
        self.tasks.start(self._attach_key(lease))
        return lease

    async def _attach_key(self, lease: _Lease) -> None:
        if await self.try_write(commands.put(lease.key, b"held", lease=lease.id)):
            lease.key_index = self.cluster.invariants.commit_index

    async def _hold(self, lease: _Lease) -> None:
        while not lease.has_ended:
            left_s = lease.due_s - self.cluster.time.now
            if left_s > 0 and self.rng.random() < 0.3:
                # The keepalive races with the expiry, or leaves that to `on_own_entry`.
                await asyncio.sleep(left_s + self.rng.choice((self.rng.uniform(-0.02, 0.05), 0.2)))
            else:
                await asyncio.sleep(self.rng.uniform(0.1, 0.5) * lease.ttl_s)

            if self.rng.random() < 0.05:
                lease.is_revoked = True
                await self.try_write(commands.revoke(lease.id))
            self._inspect_nodes(lease)

            # A deposed leader is the most likely node to promise time that it cannot give.
            deposed = [
                host for host, node in self.nodes().items() if node.engine.leads and host != self.cluster.leader()
            ]
            hosts = list(self.nodes()) if lease.has_ended else (deposed or [self.any_host()])
            for host in hosts:
                self.tasks.start(self._keep_alive(lease, host))
            if self.rng.random() < 0.1:
                self.tasks.start(self._query_remaining_time(lease, self.rng.choice(deposed or [self.any_host()])))

    async def _query_remaining_time(self, lease: _Lease, host: str) -> None:
        had_ended = lease.has_ended
        left_ms = await self.try_call(host, lambda node: node.remaining_ms([lease.id], timeout_s=SHORT_TIMEOUT_S))
        if had_ended and left_ms not in (None, [0]):
            raise Violation(f"an ended lease has time left at {host}: {lease}")

    async def _keep_alive(self, lease: _Lease, host: str) -> None:
        sent_s = self.cluster.time.now
        had_ended = lease.has_ended
        request = self.cluster.request(host, lambda node: node.keep_alive([lease.id], timeout_s=SHORT_TIMEOUT_S))
        ttls_ms = await unless_failed(request)
        if ttls_ms is None:
            return

        self.checked += 1
        if ttls_ms == [0]:
            self._record_end(lease, host)
        elif had_ended:
            raise Violation(f"an ended lease was renewed at {host}: {lease}")
        else:
            self._extend(lease, sent_s)

    def _extend(self, lease: _Lease, sent_s: float) -> None:
        lease.guaranteed_until_s = max(lease.guaranteed_until_s, sent_s + lease.ttl_s * _CLOCK_RATE_MIN)
        lease.due_s = lease.guaranteed_until_s
        self.tasks.start(self._inspect_before_expiry(lease))

    async def _inspect_before_expiry(self, lease: _Lease) -> None:
        await asyncio.sleep(lease.guaranteed_until_s - self.cluster.time.now - 1e-4)
        self._inspect_nodes(lease)

    def _inspect_nodes(self, lease: _Lease) -> None:
        for host, node in self.nodes().items():
            machine = node.machine
            has_lease = lease.id in machine.leases
            if machine.applied_index >= lease.index and not has_lease:
                self._record_end(lease, host)

            has_key = machine.get(lease.key) is not None
            if lease.key_index is not None and machine.applied_index >= lease.key_index and has_key != has_lease:
                raise Violation(f"a lease and its key have not ended together at {host}: {lease}")

    def _record_end(self, lease: _Lease, host: str) -> None:
        if self.cluster.time.now < lease.guaranteed_until_s and not lease.is_revoked:
            raise Violation(f"a renewed lease has ended early: {lease} is gone at {host} at {self.cluster.time.now} s")
        lease.has_ended = True
