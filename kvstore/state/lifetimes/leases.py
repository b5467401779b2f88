"""Leases: their ids, times to live and attached keys.

L1. A lease's id comes from a counter and is never reused.
L2. A key is attached to at most one lease: the lease that its last put named, if any. A delete detaches the key.
L3. A lease ends when a client revokes it or the current leader expires it. All its keys are then deleted at one
    revision. Only the leader knows when a short lease was last renewed. A long lease also has a checkpoint: a
    replicated deadline (`expiry_deadlines`), which is set when the lease is granted and moved by each renewal.
L4. A put with a time to live creates a lease, called the key's *own* lease. Such a lease ends as soon as no key is
    attached to it, and has a checkpoint until its first renewal (D8). A granted lease can exist without keys.
L5. The number of leases is limited. So is the number of keys per lease, so that one entry can delete them all.
L6. From feature level 9 on, a lease that is granted to an authenticated user records that user as its *owner*.
"""

import sys
from collections.abc import Iterator
from itertools import takewhile
from typing import Any, Final

from kvstore import limits
from kvstore.model.auth import is_name
from kvstore.state.lifetimes.expiry_deadlines import Deadlines
from kvstore.util.shrinkage import shrink

LEASE_BYTES: Final = 600
"""The memory that a lease with one key takes, including its checkpoint and the leader's timer."""


class Leases:
    """The time to live and the attached keys of each lease, by id.

    `size_bytes` estimates the memory of the leases. It omits leases granted before feature level 8, so that an upgrade
    cannot push the store over its size limit.
    """

    __slots__ = ("_deadlines", "_keys", "_own", "_owners", "_ttls", "next_id", "size_bytes")

    def __init__(self, deadlines: Deadlines) -> None:
        self._deadlines = deadlines
        self._ttls: dict[int, int] = {}
        self._keys: dict[int, set[bytes]] = {}
        self._own: set[int] = set()  # the leases that end with their last key (L4)
        self._owners: dict[int, str] = {}  # the users to whom leases were granted (L6)
        self.next_id = 1
        self.size_bytes = 0

    def __len__(self) -> int:
        return len(self._ttls)

    def __contains__(self, lease: int) -> bool:
        return lease in self._ttls

    def __iter__(self) -> Iterator[int]:
        """The ids, ascending."""
        return iter(self._ttls)

    def granted_since(self, first: int) -> list[int]:
        """The leases whose id is at least `first`, ascending. Ids are not consecutive: a restore skips many."""
        newest_first = takewhile(first.__le__, reversed(self._ttls))  # `first <= lease`, without a Python call
        return list(newest_first)[::-1]

    def ttl_ms(self, lease: int) -> int | None:
        """The time to live of `lease`; None if there is no such lease."""
        return self._ttls.get(lease)

    def remaining_ms(self, lease: int, now_ms: int | None = None) -> int | None:
        """The remaining time of `lease` according to the replicated state; None if there is no such lease.

        For a lease without a stored deadline, this is its whole time to live. `now_ms` is a reading of the expiry
        clock, by default that of the last log entry.
        """
        ttl_ms = self.ttl_ms(lease)
        if ttl_ms is not None and ttl_ms <= limits.LONG_LEASE_MS:
            return min(ttl_ms, self._deadlines.lease_remaining_ms_max(lease, now_ms))  # a new leader restarts its time

        remaining_ms = self._deadlines.lease_remaining_ms(lease, now_ms)
        return ttl_ms if remaining_ms is None else remaining_ms

    def owner(self, lease: int) -> str | None:
        """The user to whom `lease` was granted, if that is recorded (L6)."""
        return self._owners.get(lease)

    def keys(self, lease: int) -> list[bytes]:
        """The keys attached to `lease`, ascending."""
        return sorted(self._keys.get(lease, ()))

    def count(self, lease: int) -> int:
        """The number of keys attached to `lease`."""
        return len(self._keys.get(lease, ()))

    def ends_with_last_key(self, lease: int) -> bool:
        """Whether `lease` was created by a put with a time to live, and so ends with its last key (L4)."""
        return lease in self._own

    def ends_with_next_detach(self, lease: int) -> bool:
        """Whether `lease` ends when one more key is detached from it.

        That is so if it was created by a put with a time to live and has exactly one key.
        """
        return lease in self._own and len(self._keys[lease]) == 1

    def grant(self, ttl_ms: int, *, own: bool = False, owner: str | None = None) -> int:
        """Create a lease and return its id. With `own`, it ends when its last key is detached."""
        lease = self.next_id
        self.next_id += 1
        self.size_bytes += self.memory_bytes_of(lease)
        self._ttls[lease] = ttl_ms

        if own:
            self._own.add(lease)
        if owner is not None:
            self._owners[lease] = sys.intern(owner)
        if ttl_ms > limits.LONG_LEASE_MS and self._deadlines.running:
            self._deadlines.leases.put(lease, self._deadlines.after(ttl_ms))
        return lease

    def end(self, lease: int) -> None:
        """Remove a lease that has no keys left. Does nothing if it has already ended with its last key."""
        assert lease not in self._keys
        if self._ttls.pop(lease, None) is None:
            return

        self.size_bytes -= self.memory_bytes_of(lease)
        self._own.discard(lease)
        self._owners.pop(lease, None)
        self._deadlines.leases.pop(lease)
        for table in (self._ttls, self._keys, self._own, self._owners):
            shrink(table)

    def attach(self, lease: int, key: bytes) -> None:
        """Attach `key` to `lease`."""
        self._keys.setdefault(lease, set()).add(key)

    def detach(self, lease: int, key: bytes) -> None:
        """Detach `key` from `lease`. A lease created by a put with a time to live ends with its last key (L4)."""
        keys = self._keys[lease]
        keys.remove(key)
        shrink(keys)
        if not keys:
            del self._keys[lease]
            if lease in self._own:
                self.end(lease)

    def memory_bytes_of(self, lease: int) -> int:
        """The bytes that an existing lease contributes to `size_bytes`."""
        return LEASE_BYTES if self._deadlines.running and lease >= self._deadlines.first_lease else 0

    # -- snapshots

    def rows(self) -> list[tuple[int | str, ...]]:
        """Snapshot rows: (id, time to live) for each lease, ascending.

        A lease created by a put with a time to live has a third field, 1. One with an owner has that name there
        (snapshot format 5). Attached keys are not listed, because each record names its lease.
        """
        extra: dict[int, int | str] = {**dict.fromkeys(self._own, 1), **self._owners}
        return [
            (lease, ttl_ms, extra[lease]) if lease in extra else (lease, ttl_ms) for lease, ttl_ms in self._ttls.items()
        ]

    def add_row(self, row: Any) -> None:
        """Load a snapshot row that `rows` produced. Raises ValueError or TypeError if it is malformed."""
        lease, ttl_ms, *extra = row
        own = extra == [1]
        has_owner = len(extra) == 1 and is_name(extra[0])
        if type(lease) is not int or type(ttl_ms) is not int or ttl_ms <= 0 or (extra and not own and not has_owner):
            raise ValueError("a lease is malformed")
        previous_lease = next(reversed(self._ttls), 0)
        if not previous_lease < lease < self.next_id:
            raise ValueError("a lease is out of order, or its id was never issued")

        self.size_bytes += self.memory_bytes_of(lease)
        self._ttls[lease] = ttl_ms
        if own:
            self._own.add(lease)
        elif has_owner:
            self._owners[lease] = sys.intern(extra[0])
