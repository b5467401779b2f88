"""When a string's value was written, for the keys whose record is newer than their value.

Every change of a record gives it a new revision and stamp, even one that only sets a time to live. But only a write of
the value supersedes a hint (SM8 of `machine`). So the stamp of the value is kept here until the value is replaced.
So is the stamp of a backdated hint (`hint_order`).

An entry is packed and hashed as a record without a value. It counts as part of its key's size.
"""

from typing import Final

from kvstore.model.commands import NO_LEASE
from kvstore.state.base.digest import DIGEST_MASK, RawStamp
from kvstore.state.base.records import metadata, record_packer
from kvstore.state.contents import Contents

VALUE_STAMP_BYTES: Final = 128  # part of the format, because sizes decide about eviction


def add(contents: Contents, key: bytes, stamp: RawStamp, revision: int) -> None:
    """Record that the value of the string `key`, which has no entry, was written at `stamp` and `revision`."""
    entry, digest = record_packer(stamp)(key, b"", revision, revision, 1, NO_LEASE)
    contents.value_stamps.put(contents.records.interned(key), entry)
    contents.records_bytes += contents.databases.add(key, VALUE_STAMP_BYTES)
    contents.digest = (contents.digest + digest) & DIGEST_MASK


def remove(contents: Contents, key: bytes) -> None:
    """Remove the entry of `key`, which has one."""
    *_, digest = metadata(contents.value_stamps.remove(key))
    contents.records_bytes += contents.databases.add(key, -VALUE_STAMP_BYTES)
    contents.digest = (contents.digest - digest) & DIGEST_MASK


def size_bytes(contents: Contents, key: bytes) -> int:
    """The memory of the entry of `key`; 0 if it has none."""
    return 0 if contents.value_stamps.get(key) is None else VALUE_STAMP_BYTES
