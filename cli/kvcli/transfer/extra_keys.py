"""`kv import --delete-extra` for a file or a tree: the keys that it deletes, and the sources that it refuses."""

import shlex
from collections.abc import Sequence, Set
from typing import Final, NamedTuple

from kvcli.output import printable
from kvcli.transfer.changes import Contents
from kvcli.transfer.items import Renaming
from kvcli.transfer.tree import Tree
from kvstore import limits
from kvstore.client import AsyncClient, Get, KeyInfo
from kvstore.client._calls.lock_queue import is_done_key, is_done_record
from kvstore.errors import LocalError
from kvstore.model.records import Record

EMPTY_SOURCE: Final = "the source has no keys, so all would be deleted. If that is meant, use 'kv delete --prefix'"


class CannotDelete(LocalError):
    """--delete-extra is refused."""

    exit_code = 7

    def __init__(self, reason: str) -> None:
        super().__init__(f"--delete-extra is refused: {reason}")


class NeedsTransaction(CannotDelete):
    """The import cannot be one transaction, for `reason`."""

    def __init__(self, reason: str) -> None:
        super().__init__(
            f"{reason}. Nothing was imported. Without --delete-extra, it goes key by key; "
            "afterwards repeat this command, or remove the other keys with 'kv delete'"
        )


class DoubledPrefix(CannotDelete):
    """The source is most likely an export of the prefix, whose keys would all be deleted."""

    def __init__(self, prefix: bytes) -> None:
        name = printable(prefix)
        super().__init__(
            f"all keys of the source begin with '{name}' already, and would be written below '{name}{name}'. "
            f"To keep their names, give --strip-prefix {shlex.quote(name)} --prefix {shlex.quote(name)}"
        )


class Listing(NamedTuple):
    """What the store has in a scope: the `extra` keys, and those that the source has too."""

    extra: list[bytes]
    common: list[KeyInfo]


class Scope(NamedTuple):
    """The keys that are to equal the source. `database` is the prefix of their Redis database, and `renaming` has the
    options as the user gave them. A `tree` leaves some keys alone.
    """

    database: bytes
    renaming: Renaming
    tree: Tree | None = None

    @property
    def prefix(self) -> bytes:
        """What all keys of the scope begin with."""
        return self.database + self.renaming.prefix

    @property
    def patterns(self) -> list[bytes]:
        """Globs that match the rest of each key of the scope, and perhaps of others. Without any, all keys count."""
        patterns = [] if self.tree is None else self.tree.key_patterns(self.renaming.strip)
        return patterns if sum(map(len, patterns)) <= limits.UNCHANGED_PATTERNS_BYTES_MAX else []

    def check(self, keys: Set[bytes]) -> None:
        """Raises CannotDelete if a source with these keys is a mistake."""
        if not keys:
            raise CannotDelete(EMPTY_SOURCE)

        prefix = self.prefix
        if not all(key.startswith(prefix) for key in keys):
            raise CannotDelete("the source has keys of another database; name it with --database")
        if not self.renaming.strip and all(key.startswith(self.renaming.prefix, len(prefix)) for key in keys):
            raise DoubledPrefix(self.renaming.prefix)

    async def listing(self, client: AsyncClient, contents: Contents) -> Listing:
        """Lists the scope, but stops when more keys are extra than a transaction takes. Raises CannotDelete."""
        listing = Listing([], [])
        possible_records = []  # of `once`
        skipped = {problem.key for problem in contents.problems}
        async for info in client.list_keys(self.prefix, level="quorum"):
            original = contents.fingerprints.get(info.key)
            has_granted_lease = info.lease and not info.own_lease
            if original is None and (has_granted_lease or info.key in skipped or not self._covers(info.key)):
                continue

            if info.type != "string" and (original is None or original.is_string):
                name = printable(info.key)
                raise CannotDelete(
                    f"'{name}' is a {info.type}, and a transaction deletes only strings. "
                    f"If it is not needed: kv delete {shlex.quote(name)} --all-types"
                )
            if original is not None:
                listing.common.append(info)
            elif is_done_key(info.key, self.prefix):
                possible_records.append(info)
            else:
                listing.extra.append(info.key)
            if len(listing.extra) > limits.LARGE_TXN_OPS_MAX:
                break

        listing.extra.extend(info.key for info in await without_records_of_once(client, possible_records, self.prefix))
        return listing

    def _covers(self, key: bytes) -> bool:
        return self.tree is None or self.tree.covers(self.renaming.strip + key.removeprefix(self.prefix))


async def without_records_of_once(client: AsyncClient, infos: list[KeyInfo], prefix: bytes) -> list[KeyInfo]:
    """`infos` without the records of finished runs below `prefix`. If one were deleted, its job would run again."""
    candidates = [info.key for info in infos if info.type == "string" and is_done_key(info.key, prefix)]
    records = await stored_records(client, candidates)
    spared = {key for key, record in records.items() if is_done_record(key, record, prefix)}
    return [info for info in infos if info.key not in spared]


async def stored_records(client: AsyncClient, keys: Sequence[bytes]) -> dict[bytes, Record]:
    """The records of those of the strings `keys` that exist."""
    records = {}
    for key, record in zip(keys, await client.batch([Get(key, "quorum") for key in keys]), strict=True):
        if isinstance(record, Exception):
            raise record
        if isinstance(record, Record):
            records[key] = record
    return records
