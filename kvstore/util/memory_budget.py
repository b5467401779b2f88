"""One bound on the memory that a process holds for its clients: requests, queued commands, unsent replies and events.

B1. Each consumer has an account, and charges what it holds.
B2. Work that can wait or be refused is admitted only into the first half of the budget. The second half is for what
    cannot: messages for subscribers, and bytes that have arrived already.
B3. An account is stalled if it has made no progress for BUFFER_STALLED_S. Stalled accounts are evicted, largest first,
    when others are not admitted. A quiet subscriber has no progress to make, so such idle accounts count as stalled
    only if together they hold more than a quarter of the budget.
B4. Above the bound, accounts are evicted until an eighth of the budget is free: stalled ones first, then the largest.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Final, Literal, Self, get_args

import structlog

from kvstore import limits
from kvstore.errors import Overloaded

Kind = Literal["requests", "responses", "messages", "watches", "http2"]
Evict = Callable[[Overloaded], object]
"""Frees what an account holds and ends its consumer. Called synchronously, possibly from the consumer's own charge."""

_KINDS: Final[tuple[Kind, ...]] = get_args(Kind)
_FREED_SHARE: Final = 8  # an eighth (B4)
_IDLE_SHARE: Final = 4  # a quarter (B3)

_log = structlog.get_logger("kvstore.memory")


class Account:
    """The bytes of one consumer. It is never evicted while `evict` is None. Once closed, it ignores charges."""

    __slots__ = ("_budget", "closed", "evict", "is_idle", "kind", "progress_at", "size")

    def __init__(self, budget: MemoryBudget, kind: Kind, evict: Evict | None) -> None:
        self._budget = budget
        self.kind = kind
        self.evict = evict
        self.size = 0
        self.progress_at = 0.0
        self.is_idle = False
        """Whether it holds only subscriptions (B3)."""
        self.closed = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def add(self, size: int) -> None:
        """Charge `size` bytes more; a negative size releases them, which counts as progress."""
        if self.closed or not size:
            return

        budget = self._budget
        if size < 0 or not self.size:  # the first charge of an empty account counts as progress too
            self.progress_at = budget.clock()
            budget.accounts[self] = None

        self.size += size
        budget.used += size
        if not self.size:
            del budget.accounts[self]
        elif size > 0 and budget.used > budget.bytes_max:
            budget.enforce()

    def set(self, size: int) -> None:
        """Charge `size` bytes in all."""
        self.add(size - self.size)

    def admits(self, size: int) -> bool:
        """Whether `size` bytes more should be accepted (B2). Small consumers always are."""
        return self.size + size <= limits.BUFFER_SMALL_BYTES or self._budget.admits(size)

    def reserve(self, size: int) -> None:
        """Charge `size` bytes more if they are admitted. Raises Overloaded."""
        if not self.admits(size):
            raise self._budget.refusal()
        self.add(size)

    def touch(self) -> None:
        """Record progress that has released nothing."""
        self.progress_at = self._budget.clock()

    def close(self) -> None:
        """Release everything. Idempotent."""
        self.add(-self.size)
        self.closed = True
        self.evict = None


class MemoryBudget:
    """The memory budget of one process. `clock` returns monotonic seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.clock = clock
        self.bytes_max = limits.BUFFER_BYTES_MAX
        self.used = 0
        self.accounts: dict[Account, None] = {}
        """The accounts that hold any bytes."""
        self.evictions: Counter[str] = Counter(dict.fromkeys(_KINDS, 0))
        self._next_stall_check_at = float("-inf")

    @property
    def admitted_bytes_max(self) -> int:
        """The first half of the budget (B2): no consumer is admitted with more."""
        return self.bytes_max // 2

    def account(self, kind: Kind, evict: Evict | None = None) -> Account:
        """A new, empty account."""
        return Account(self, kind, evict)

    def usage(self) -> dict[str, int]:
        """The charged bytes by kind of consumer."""
        usage: dict[str, int] = dict.fromkeys(_KINDS, 0)
        for account in self.accounts:
            usage[account.kind] += account.size
        return usage

    def admits(self, size: int) -> bool:
        """Whether `size` bytes more fit into the first half (B2), if need be after evicting stalled accounts (B3)."""
        target = self.admitted_bytes_max - size
        if self.used > target and (now := self.clock()) >= self._next_stall_check_at:
            self._next_stall_check_at = now + limits.BUFFER_POLL_S
            self._evict(target, only_stalled=True)
        return self.used <= target

    def can_spare(self, size: int) -> bool:
        """Like `admits`, for work that is optional: it evicts no account, and yields to consumers that are waiting."""
        # `admits` moves that time forward only when it lacks room.
        was_short_recently = self.clock() < self._next_stall_check_at + limits.BUFFER_STALLED_S
        return not was_short_recently and self.used + size <= self.admitted_bytes_max

    async def wait_for_room(self, size: int) -> None:
        """Return once `size` bytes more are admitted."""
        while not self.admits(size):
            await asyncio.sleep(limits.BUFFER_POLL_S)

    def enforce(self) -> None:
        """Evict accounts, because the bound was passed (B4)."""
        self._evict(self.bytes_max - self.bytes_max // _FREED_SHARE, only_stalled=False)

    def refusal(self, *, read: bool = False) -> Overloaded:
        """The error for a consumer that is refused or evicted."""
        return Overloaded(
            f"the buffers of this node's clients are full (buffer_bytes_max is {self.bytes_max:,})", read=read
        )

    def _evict(self, target: int, *, only_stalled: bool) -> None:
        stalled_before = self.clock() - limits.BUFFER_STALLED_S
        idle_bytes = sum(account.size for account in self.accounts if account.is_idle)
        spares_idle = idle_bytes <= self.bytes_max // _IDLE_SHARE

        def stalled(account: Account) -> bool:
            if account.is_idle and spares_idle:
                return False
            return account.progress_at < stalled_before and account.size > limits.BUFFER_SMALL_BYTES

        candidates = [account for account in self.accounts if not only_stalled or stalled(account)]
        candidates.sort(key=lambda account: (stalled(account), account.size), reverse=True)

        evicted: Counter[str] = Counter()
        for account in candidates:
            if self.used <= target:
                break
            if only_stalled and not stalled(account):
                continue  # the eviction of its consumer's other account has let it continue
            if (evict := account.evict) is not None:
                account.close()
                evicted[account.kind] += 1
                evict(self.refusal())

        if evicted:
            self.evictions.update(evicted)
            _log.warning("clients_evicted", buffer_bytes_max=self.bytes_max, used_bytes=self.used, **evicted)
