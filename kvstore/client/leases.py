"""Leases that keep themselves alive.

1. A keepalive is sent after each third of the time to live.
2. The client counts that time from the moment it sent the last successful keepalive, which is before the leader starts
   counting, and on a clock that runs while the machine is suspended. When the time is over, or the cluster reports that
   the lease does not exist, the lease is lost, even if the cluster still has it. A lost lease stays lost.
3. A stopped or slow process notices the loss late. A write that must not happen after a loss therefore depends on a
   comparison in a transaction (see locks.py), not on `lost`.
4. A lease is revoked at its end even if the task that ends it is cancelled. A failure to revoke it is logged. If the
   revocation finds that the lease is gone already, or the key of its lock, it was lost before its end. The exception
   is a lease without a lock that its own client has revoked.
5. The lease of a held lock is also lost when the lock's key is gone, which is checked after each keepalive.
6. Closing the client stops the keepalives, and its leases are lost. They are not revoked: the work that a lock protects
   may still be running.
"""

import asyncio
import logging
import math
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from types import TracebackType
from typing import Final, Protocol, Self

from kvstore import limits
from kvstore.client._calls.cleanups import Cleanups
from kvstore.client._retry.spans import UNTRACED
from kvstore.client.arguments import Duration, optional_seconds
from kvstore.client.results import KeptAlive
from kvstore.client.retry import Pacing
from kvstore.errors import Forbidden, KvError, LeaseLost, LeaseNotFound, LocalError
from kvstore.util.tasks import Tasks, shielded

# Keepalives that become due within this time share one request.
CLIENT_KEEPALIVE_GATHER_S: Final = 0.02

_log: Final = logging.getLogger("kvstore.client")
# The event loop's clock stands still while the machine is suspended; after resuming, a sleep is at most this late.
_STEP_S: Final = 1.0


async def sleep_until(moment: float, pacing: Pacing) -> None:
    """Sleeps until `moment` on the clock of `pacing`."""
    while (left_s := moment - pacing.now()) > 0:
        await pacing.sleep(min(left_s, _STEP_S))


class _Leases(Protocol):
    async def grant(self, ttl: float, *, timeout_s: float | None = None) -> int: ...

    async def revoke(self, lease_id: int, *, timeout_s: float | None = None) -> int: ...

    async def keep_alive(self, lease_ids: list[int], *, timeout_s: float | None = None) -> KeptAlive: ...


class KeepAliveBatch:
    """The keepalives that become due within CLIENT_KEEPALIVE_GATHER_S, as one request."""

    def __init__(self, client: _Leases) -> None:
        self.open = True  # whether more leases may join
        self._ids: list[int] = []
        self._timeout_s = math.inf
        self._callers = 0
        self._task = Tasks("client keepalives").start(self._send(client), awaited=True)

    async def is_gone(self, lease_id: int, timeout_s: float) -> bool:
        """Renews the lease, and returns whether it no longer exists. The shortest timeout of all callers applies."""
        self._ids.append(lease_id)
        self._timeout_s = min(self._timeout_s, timeout_s)
        self.open = len(self._ids) < limits.LEASES_KEPT_ALIVE_MAX

        self._callers += 1
        try:
            gone_ids = await shielded(self._task)  # one cancelled caller must not cancel the others' request
            return lease_id in gone_ids
        finally:
            self._callers -= 1
            if not self._callers:  # nobody waits for the request any more
                self.open = False
                self._task.cancel()

    async def _send(self, client: _Leases) -> set[int]:
        await asyncio.sleep(CLIENT_KEEPALIVE_GATHER_S)
        self.open = False
        return set((await client.keep_alive(self._ids, timeout_s=self._timeout_s)).gone)


class LeaseGroup:
    """What the leases of one client share: requests for keepalives, and the revocations that `close` waits for."""

    def __init__(self) -> None:
        self.tasks = Tasks("client leases")
        self.revocations = Cleanups()
        self.kept_alive: dict[int, AsyncLease] = {}
        self.closings = 0  # how often the client has been closed; it can be used again afterwards
        self._batch: KeepAliveBatch | None = None

    async def close(self, timeout_s: float) -> None:
        """Abandons all leases (rule 6), and waits for the revocations in progress, for at most `timeout_s`."""
        self.closings += 1
        for lease in list(self.kept_alive.values()):
            lease._abandon()
        await self.revocations.wait(timeout_s)

    def on_revoked(self, lease_id: int) -> None:
        """Notes that this client has revoked the lease (rule 4)."""
        if (lease := self.kept_alive.get(lease_id)) is not None:
            lease._revoked_by_client = True

    async def is_gone(self, client: _Leases, lease_id: int, timeout_s: float) -> bool:
        """Renews the lease, and returns whether it no longer exists."""
        if len(self.kept_alive) == 1:  # a single lease need not wait for others to share its request
            return lease_id in (await client.keep_alive([lease_id], timeout_s=timeout_s)).gone
        if self._batch is None or not self._batch.open:
            self._batch = KeepAliveBatch(client)
        return await self._batch.is_gone(lease_id, timeout_s)


class AsyncLease:
    """A lease that is kept alive while its `async with` block runs. Created by `AsyncClient.lease`. Each block gets
    a new lease. If it was lost meanwhile, the end of the block raises LeaseLost, unless the block itself raised.
    """

    def __init__(
        self, client: _Leases, ttl: float, timeout_s: float, pacing: Pacing, group: LeaseGroup | None = None
    ) -> None:
        self._ttl_s = ttl
        self._client = client
        self._timeout_s = timeout_s
        self._pacing = pacing
        self._group = group or LeaseGroup()

        # The state of the current or the last lease; `begin` starts it anew.
        self._id = 0
        self._expires_at = math.inf
        self._lost = asyncio.Event()
        self._reason = ""  # why it was lost
        self._found_gone = False  # by a keepalive
        self._revoked_by_client = False  # with the client's `revoke`, rather than by `end` (rule 4)
        self._keeping: asyncio.Task[None] | None = None  # keeps it alive, between `begin` and `end`
        self._has_key: Callable[[float], Awaitable[bool]] | None = None  # set by a lock; takes a timeout (rule 5)
        self._pid = os.getpid()

    @property
    def id(self) -> int:
        """The id that keys are attached with; 0 before it is granted."""
        return self._id

    @property
    def ttl(self) -> float:
        """The time to live, in seconds."""
        return self._ttl_s

    @property
    def held(self) -> bool:
        """Whether it has been granted, and is neither ended nor lost."""
        return self._keeping is not None and not self.lost

    @property
    def lost(self) -> bool:
        """Whether the lease must be treated as expired."""
        return self._lost.is_set() or self._pacing.now() >= self._expires_at

    @property
    def remaining_s(self) -> float:
        """Seconds until it is lost if no keepalive succeeds; 0 if it is lost or not held."""
        if self._keeping is None or self._lost.is_set():
            return 0.0
        return max(0.0, self._expires_at - self._pacing.now())

    @property
    def _inherited(self) -> bool:
        """Whether it was granted to the parent of this forked process, which is then the one to end it."""
        return self._pid != os.getpid()

    async def wait_lost(self, timeout_s: Duration | None = None) -> bool:
        """Waits until it is lost, or for `timeout_s`. Returns whether it is lost."""
        try:
            async with asyncio.timeout(optional_seconds("timeout_s", timeout_s)):
                await self._lost.wait()
        except TimeoutError:
            pass
        return self.lost

    def check(self) -> None:
        """Raises LeaseLost unless it is held."""
        if self.lost:
            raise LeaseLost(self._reason or self._expiry_reason())
        if self._keeping is None:
            raise LeaseLost("the lease is not held")

    async def __aenter__(self) -> Self:
        await self.begin()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.end()
        if error is None and self.lost:
            self.check()  # raises LeaseLost

    async def begin(self) -> None:
        """Requests the lease and starts to keep it alive."""
        if self._keeping is not None:
            raise RuntimeError("this lease is held already; end it before it begins again, or create another one")

        closings = self._group.closings
        lease_id, self._expires_at = await self._grant(closings)
        self._id = lease_id
        self._lost.clear()
        self._reason = ""
        self._pid = os.getpid()
        self._found_gone = False
        self._revoked_by_client = False

        self._keeping = self._group.tasks.start(self._run())
        self._group.kept_alive[lease_id] = self
        self._keeping.add_done_callback(lambda _: self._group.kept_alive.pop(lease_id, None))
        if self._group.closings != closings:  # the client was closed during the grant
            self._abandon()

    async def _grant(self, closings: int) -> tuple[int, float]:
        """The id of a new lease, and when it expires (rule 2). `closings`: `LeaseGroup.closings` before the grant."""
        started = self._pacing.now()
        lease_id = await self._client.grant(self._ttl_s, timeout_s=self._timeout_s)
        granted_at = self._pacing.now()
        expires_at = started + self._ttl_s

        # The client counts from `started`, so a slow grant (a login, a new session, a failover) may have used up most
        # of the time. Nothing relies on the lease yet, so it is renewed at once instead of counting as lost.
        third_s = self._ttl_s / 3
        timeout_s = min(third_s, started + self._timeout_s - granted_at)
        expires_soon = expires_at - granted_at < third_s
        client_was_closed = self._group.closings != closings
        if expires_soon and timeout_s > 0 and not client_was_closed:
            with suppress(KvError, LocalError):
                renewal = await self._client.keep_alive([lease_id], timeout_s=timeout_s)
                if lease_id not in renewal.gone:
                    expires_at = granted_at + self._ttl_s
        return lease_id, expires_at

    async def end(self) -> None:
        """Revokes it; if that fails, it expires by itself, and a warning is logged. Can be called repeatedly."""
        await self._end(f"Lease {self._id} was not revoked")

    async def _end(self, failure_prefix: str, *, strict: bool = False, has_key: bool = False) -> None:
        """Stops the keepalives, and revokes the lease (rule 4).

        If that fails, the message begins with `failure_prefix`. If `strict`, a missing permission raises Forbidden.
        With `has_key`, the lease is a lock's, and counts as lost unless a key is still attached to it.
        """
        keeping = self._keeping
        self._keeping = None
        if keeping is None or self._inherited:
            return

        # Settle now whether it was lost: after its end, a lease does not expire any more.
        if self.lost:
            self._lose(self._expiry_reason())
        self._expires_at = math.inf
        keeping.cancel()
        await self._group.revocations.run(
            self._revoke(self._id, keeping, failure_prefix, strict=strict, has_key=has_key)
        )

    async def _revoke(
        self, lease_id: int, keeping: asyncio.Task[None], failure_prefix: str, *, strict: bool, has_key: bool
    ) -> None:
        """The part of `_end` that goes on if its caller is cancelled. `keeping`: the cancelled task of keepalives."""
        was_lost = self.lost
        # For a lock, even a revocation by its own client is a loss, which the request below finds (rule 4).
        is_revoked = self._found_gone or (self._revoked_by_client and not has_key)
        await asyncio.wait([keeping])
        if is_revoked:
            return

        loss_reason = ""
        try:
            deleted_keys = await self._client.revoke(lease_id, timeout_s=min(self._timeout_s, self._ttl_s))
            if has_key and not deleted_keys:
                loss_reason = _key_deleted_reason(lease_id)
        except LeaseNotFound:
            loss_reason = _gone_reason(lease_id)
        except (KvError, LocalError) as error:
            message = f"{failure_prefix}, and expires within {self._ttl_s:g} s: {error}"
            if isinstance(error, Forbidden):
                message += ". The user needs the permissions 'lease', and 'delete' on those keys."
                if strict:
                    raise Forbidden(message, request_id=error.request_id) from None
            if not was_lost:
                _log.warning("%s", message)

        if loss_reason and lease_id == self._id:  # after a cancellation, this object may have begun again meanwhile
            self._lose(loss_reason)

    def _abandon(self) -> None:
        """Stops the keepalives without revoking the lease, because its client is closing (rule 6)."""
        if self._keeping is not None:
            self._keeping.cancel()
            self._lose(f"lease {self._id} is no longer kept alive: its client was closed")

    async def _run(self) -> None:
        UNTRACED.set(True)  # keeps this task's requests out of the trace that took the lease
        await asyncio.gather(self._keep_alive(), self._expire())

    async def _keep_alive(self) -> None:
        """Sends a keepalive after each third of the time to live, until the lease is lost (rule 1)."""
        third_s = self._ttl_s / 3
        first_due_at = self._expires_at - 2 * third_s
        await sleep_until(first_due_at, self._pacing)

        while not self.lost:
            sent_at = self._pacing.now()
            next_due_at = sent_at + third_s
            try:
                timeout_s = max(min(third_s, self._expires_at - sent_at), 0.001)
                is_gone = await self._group.is_gone(self._client, self._id, timeout_s)  # this sends the keepalive
                if is_gone:
                    self._found_gone = True
                    self._lose(_gone_reason(self._id))
                elif not self.lost:
                    self._expires_at = sent_at + self._ttl_s
                    await self._check_key(next_due_at)
            except KvError, LocalError:
                next_due_at = self._pacing.now() + min(limits.RETRY_BACKOFF_S_MAX, third_s)
            await sleep_until(next_due_at, self._pacing)

    async def _check_key(self, keepalive_due: float) -> None:
        """Loses the lease if its lock's key is gone (rule 5). Skipped if it could delay the next keepalive."""
        timeout_s = self._ttl_s / 6  # half of the time between two keepalives
        if self._has_key is None or self._pacing.now() + timeout_s > keepalive_due:
            return
        with suppress(KvError, LocalError):
            if not await self._has_key(timeout_s):
                self._lose(_key_deleted_reason(self._id))

    async def _expire(self) -> None:
        """Loses the lease when its time is over (rule 2), even while a keepalive waits for its response."""
        while not self.lost:
            await sleep_until(self._expires_at, self._pacing)
        self._lose(self._expiry_reason())

    def _expiry_reason(self) -> str:
        return f"lease {self._id} could not be kept alive for {self._ttl_s:g} s"

    def _lose(self, reason: str) -> None:
        """Marks the lease as lost. The first reason stays."""
        self._reason = self._reason or reason
        self._lost.set()


def _gone_reason(lease_id: int) -> str:
    return f"the cluster has no lease {lease_id} any more: it expired or was revoked"


def _key_deleted_reason(lease_id: int) -> str:
    return f"the key of lease {lease_id} was deleted while it was held"
