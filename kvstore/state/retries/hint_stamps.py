"""The stamps of recent named hints, which limit how far a key is backdated (`kvstore.state.effects.hint_order`).

While a hint's name (its idempotency key) is stored, an earlier copy may lower its stamp. All other stamps are final,
so a key needs only the highest of them: its *floor*. A key is tracked for as long as it has a named hint.

Keys are stored as 64-bit hashes, so that the bound on names also bounds the memory.
"""

from bisect import insort
from collections.abc import Mapping
from typing import Any, Final

from sortedcontainers import SortedList

from kvstore.state.base.digest import LOWEST_STAMP, RawStamp, hash_bytes, parse_stamp
from kvstore.util.shrinkage import shrink

_NAMED_HINT_BYTES: Final = 260
_TRACKED_KEY_BYTES: Final = 240
# A plain list takes less memory than a SortedList, but removing its oldest stamp moves all the others.
_PLAIN_LIST_STAMPS_MAX: Final = 32

HintStampRow = tuple[int, RawStamp, RawStamp]
"""(hash of the key, stamp of the hint, floor of the key)"""


class HintStamps:
    """The lowest known stamp of each named hint, and the floors of their keys."""

    __slots__ = ("_by_key", "_by_name", "_floors")

    def __init__(self) -> None:
        self._by_name: dict[bytes, tuple[int, RawStamp]] = {}  # (hash of the key, stamp of the hint)
        self._by_key: dict[int, list[RawStamp] | SortedList[RawStamp]] = {}  # ascending
        self._floors: dict[int, RawStamp] = {}

    def __contains__(self, name: bytes) -> bool:
        return name in self._by_name

    @property
    def memory_bytes(self) -> int:
        """The estimated memory of the stamps and floors."""
        return _NAMED_HINT_BYTES * len(self._by_name) + _TRACKED_KEY_BYTES * len(self._floors)

    def add(self, name: bytes, key: bytes, stamp: RawStamp, replaced: RawStamp) -> None:
        """Record a named hint. `replaced` is the stamp of the write that it has replaced, or LOWEST_STAMP."""
        key_hash = hash_bytes(key)
        stamps = self._by_key.get(key_hash)
        if stamps and stamps[-1] == replaced:
            replaced = LOWEST_STAMP  # it belongs to a named hint, so it is not final
        self.add_row(name, (key_hash, stamp, replaced))

    def raise_floor(self, key: bytes, stamp: RawStamp) -> None:
        """Record a final stamp of `key`, if that key is tracked."""
        key_hash = hash_bytes(key)
        if stamp > self._floors.get(key_hash, stamp):
            self._floors[key_hash] = stamp

    def lower(self, name: bytes, stamp: RawStamp) -> None:
        """Record that the hint `name` has a copy with `stamp`."""
        key_hash, old_stamp = self._by_name[name]
        if stamp < old_stamp:
            self._by_key[key_hash].remove(old_stamp)
            self._insert(key_hash, stamp)
            self._by_name[name] = key_hash, stamp

    def highest(self, key: bytes, copies: Mapping[bytes, RawStamp]) -> RawStamp:
        """The highest stamp that `key` would have after `lower` was called for each of `copies`."""
        key_hash = hash_bytes(key)
        lowered = {}  # a hint's present stamp -> that of its copy
        for name, copy_stamp in copies.items():
            _, present_stamp = self._by_name[name]
            lowered[present_stamp] = copy_stamp

        highest = self._floors.get(key_hash, LOWEST_STAMP)
        for stamp in reversed(self._by_key.get(key_hash, ())):
            if stamp <= highest:
                break
            highest = max(highest, min(stamp, lowered.get(stamp, stamp)))
        return highest

    def expire(self, name: bytes) -> None:
        """Forget the hint `name`. Its stamp is now final."""
        key_hash, stamp = self._by_name.pop(name)
        stamps = self._by_key[key_hash]
        stamps.remove(stamp)
        if stamps:
            self._floors[key_hash] = max(self._floors[key_hash], stamp)
        else:
            del self._by_key[key_hash]
            del self._floors[key_hash]

    def shrink(self) -> None:
        """Release the memory of expired hints."""
        shrink(self._by_name)
        shrink(self._by_key)
        shrink(self._floors)

    def cap_stamps(self, highest: RawStamp) -> None:
        """Lower all stamps to at most `highest`, after log time was set back (CS4 of `clock_steps`)."""
        for key_hash, stamps in self._by_key.items():
            if max(self._floors[key_hash], stamps[-1]) > highest:
                # A capped stamp is final, because a later write at QUORUM may now have the same one.
                self._floors[key_hash] = highest
                self._by_key[key_hash] = type(stamps)(min(stamp, highest) for stamp in stamps)

        self._by_name = {name: (key_hash, min(stamp, highest)) for name, (key_hash, stamp) in self._by_name.items()}

    def _insert(self, key_hash: int, stamp: RawStamp) -> None:
        stamps = self._by_key[key_hash]
        if not isinstance(stamps, list):
            stamps.add(stamp)
        elif len(stamps) < _PLAIN_LIST_STAMPS_MAX:
            insort(stamps, stamp)
        else:
            self._by_key[key_hash] = SortedList([*stamps, stamp])

    # -- snapshots

    def copy(self) -> HintStamps:
        """A copy for a snapshot. It has only what `row` needs."""
        copied = HintStamps()
        copied._by_name = self._by_name.copy()
        copied._floors = self._floors.copy()
        return copied

    def row(self, name: bytes) -> HintStampRow:
        """All that is stored for the hint `name`."""
        key_hash, stamp = self._by_name[name]
        return key_hash, stamp, self._floors[key_hash]

    def add_row(self, name: bytes, row: HintStampRow) -> None:
        """The inverse of `row`."""
        key_hash, stamp, floor = row
        self._by_name[name] = key_hash, stamp
        if key_hash in self._by_key:
            self._insert(key_hash, stamp)
            self._floors[key_hash] = max(self._floors[key_hash], floor)
        else:
            self._by_key[key_hash] = [stamp]
            self._floors[key_hash] = floor


def parse_row(row: Any) -> HintStampRow:
    """Validate a row of a snapshot. Raises ValueError or TypeError if it is malformed."""
    key_hash, stamp, floor = row
    if type(key_hash) is not int:
        raise ValueError("the key of a named hint is malformed")
    return key_hash, parse_stamp(stamp), parse_stamp(floor)
