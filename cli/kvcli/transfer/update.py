"""The transaction that makes the store agree with a source, so that readers see all of its changes or none.

It writes only what differs, and so depends on what was read before it. Its comparison fails if any key that it writes,
keeps or would delete has changed since. The import then starts again, and two imports act as if one came after the
other.

A key that keeps changing must not stop the import. So a repetition does not compare the keys that it writes or
deletes: their former values do not matter. That is not done at first, because it could repeat the changes of an equal
import. From the second repetition on, an equal key that was written since the previous attempt is written too.
"""

import math
from collections.abc import Iterable, Sequence, Set
from typing import Final, NamedTuple

from kvcli.transfer.changes import Changes, Contents, changes_of
from kvcli.transfer.extra_keys import Listing, Scope, stored_records
from kvcli.transfer.items import Item, Problem
from kvcli.transfer.spans import end_after
from kvstore import limits
from kvstore.client import AsyncClient, txn
from kvstore.errors import Forbidden, LocalError

TOO_LARGE: Final = (
    f"one transaction takes at most {limits.LARGE_TXN_OPS_MAX - 1:,} changes and {limits.TXN_BODY_BYTES_MAX >> 20} MiB"
)


class NotAtomic(Exception):
    """The import cannot be one transaction, for this reason. Nothing has been written."""


class Overtaken(LocalError):
    """The comparison of the transaction has failed."""

    exit_code = 7

    def __init__(self) -> None:
        super().__init__("another client changes the keys of this import")


class Transaction(NamedTuple):
    """Puts `items` and deletes the keys `extra`, if `compare` holds. It leaves out `unchanged` keys of the source."""

    items: list[Item]
    extra: Sequence[bytes]
    compare: Sequence[txn.Condition]
    unchanged: int

    @property
    def steps(self) -> list[txn.Step]:
        """Its steps, with the times to live as they are now."""
        return [*map(_put, self.items), *map(txn.Delete, self.extra)]


class Update:
    """The import of a source that is held in memory. With a `scope`, it deletes the other keys of that.

    `items` are those of the source that have not expired. `differing` are the keys that they need to be written for, as
    of the last comparison. Raises CannotDelete.
    """

    def __init__(self, client: AsyncClient, source: Iterable[Item | Problem], scope: Scope | None) -> None:
        self._client = client
        self._scope = scope
        self.contents = Contents()
        self.items = [item for item in source if self.contents.add(item) and isinstance(item, Item)]
        self._keys = self.contents.fingerprints.keys()
        self.differing: Set[bytes] = self._keys

        # What the last comparison has found, and a revision before its first read.
        self._listing = Listing([], [])
        self._since = 0
        self._comparisons = 0

        if scope is not None:
            scope.check(self._keys)

    @property
    def deletes(self) -> bool:
        """Whether extra keys are deleted, which only a transaction may do."""
        return self._scope is not None

    async def preview(self) -> Changes:
        """What the import would change. Raises NotAtomic if it would be refused."""
        changes = await self._compare()
        if self.deletes:
            self._transaction([self._unchanged()])
        return changes

    async def transaction(self) -> Transaction:
        """Compares the source with the store, and returns the transaction of the changes. Raises NotAtomic."""
        try:
            await self._compare()
        except Forbidden:
            if self.deletes:
                raise
            return await self.transaction_of_all_keys()

        try:
            return self._transaction([self._unchanged()])
        except NotAtomic:
            if self.deletes or len(self.differing) < len(self._keys):
                raise
            return self._transaction([])  # it keeps no key, so it can do without the room for a comparison

    async def transaction_of_all_keys(self) -> Transaction:
        """A transaction that writes equal keys too, and so needs no comparison of them. Raises NotAtomic."""
        self.differing = self._keys
        transaction = self._transaction([])
        return self._transaction([await self._witness()]) if self.deletes else transaction

    async def _compare(self) -> Changes:
        if not self._keys:
            return Changes()

        busy_after = self._since if self._comparisons >= 2 else math.inf
        first = next(iter(self._keys))
        page = await self._client.range(start=first, end=end_after(first), count_only=True, level="quorum")
        self._since = page.revision
        if self._scope is not None:
            self._listing = await self._scope.listing(self._client, self.contents)

        changes = await changes_of(self._client, self.contents, busy_after=busy_after)
        changes.deleted = self._listing.extra
        self.differing = {*changes.added, *changes.changed}
        self._comparisons += 1
        return changes

    def _unchanged(self) -> txn.Condition:
        ignored = {*self.differing, *self._listing.extra} if self._comparisons > 1 else set()
        if self._scope is None:
            return txn.unchanged(self._since, keys=[key for key in self._keys if key not in ignored])

        # Below a prefix, keys with a lease count only if they are named: most are locks.
        leased = [info.key for info in self._listing.common if info.lease and info.key not in ignored]
        return txn.unchanged(self._since, leased, self._scope.prefix, self._scope.patterns, except_keys=ignored)

    async def _witness(self) -> txn.Condition:
        """A comparison that fails if another import has written all of its keys and deleted the others.

        That changes each key of the scope, so one is enough. The oldest is the least likely to have other writers.
        """
        keys = [*self._listing.extra, *(info.key for info in self._listing.common)]
        if not keys:
            return ~txn.exists(next(iter(self._keys)))

        revisions = {key: record.mod_revision for key, record in (await stored_records(self._client, keys)).items()}
        witness = min(revisions, key=revisions.__getitem__, default=None)
        if witness is None or revisions[witness] > self._since:  # all have changed since they were listed
            raise Overtaken
        return txn.mod_revision(witness) == revisions[witness]

    def _transaction(self, compare: Sequence[txn.Condition]) -> Transaction:
        """The transaction of the `differing` and the extra keys. Raises NotAtomic."""
        extra = self._listing.extra
        if len(compare) + len(self.differing) + len(extra) > limits.LARGE_TXN_OPS_MAX:
            raise NotAtomic(TOO_LARGE)
        if not self.deletes and len(self._keys) > limits.UNCHANGED_KEYS_MAX:
            raise NotAtomic(f"one transaction compares at most {limits.UNCHANGED_KEYS_MAX:,} keys")
        if not all(self.contents.fingerprints[key].is_string for key in self.differing):
            raise NotAtomic("a transaction holds only strings")

        # A transaction may change a key only once.
        last_by_key = {item.key: item for item in self.items if item.key in self.differing}
        transaction = Transaction(list(last_by_key.values()), extra, compare, len(self._keys) - len(last_by_key))

        # The values alone are often too large, and then the body need not be encoded.
        values_fit = sum(item.size for item in transaction.items) <= limits.TXN_BODY_BYTES_MAX
        if not values_fit or len(txn.body(compare, transaction.steps, ())) > limits.TXN_BODY_BYTES_MAX:
            raise NotAtomic(TOO_LARGE)
        return transaction


def _put(item: Item) -> txn.Put:
    (value,) = item.contents.elements
    ttl_ms = item.ttl_ms
    return txn.Put(item.key, value, ttl=None if ttl_ms is None else ttl_ms / 1000)
