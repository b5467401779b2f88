"""How a source differs from the store: what `kv import --dry-run` lists, and what the import writes."""

import math
from dataclasses import dataclass, field
from typing import Final

from kvcli.transfer.fingerprints import (
    Fingerprint,
    add_part,
    of_string,
    same_deadline,
    stored_fingerprints,
    stored_strings,
)
from kvcli.transfer.items import Item, Items, Problem, outlives_limit
from kvcli.transfer.records import now_ms
from kvstore.client import AsyncClient

# A deadline travels as a time to live, so its copy is never exact. But a short one must be renewed by each import.
_DEADLINE_ERROR_SHARE_MAX: Final = 0.01


@dataclass
class Contents:
    """What a source holds. `expired` counts the keys whose deadline had passed at `started_ms`."""

    fingerprints: dict[bytes, Fingerprint] = field(default_factory=dict)
    problems: list[Problem] = field(default_factory=list)
    expired: int = 0
    started_ms: int = field(default_factory=now_ms)

    def add(self, item: Item | Problem) -> bool:
        """Takes the next item of the source. Returns whether it is one to write."""
        if isinstance(item, Problem):
            self.problems.append(item)
            return False
        if item.expires_at_ms is not None and item.expires_at_ms <= self.started_ms:
            self.expired += item.ends_key
            return False

        if item.part is None:
            self.fingerprints[item.key] = of_string(item.value)
        else:
            add_part(self.fingerprints, item.part, item.expires_at_ms)
        return True


@dataclass
class Changes:
    """The keys that an import changes. `unchanged` counts those that have the same contents and deadline already."""

    added: list[bytes] = field(default_factory=list)
    changed: list[bytes] = field(default_factory=list)
    deleted: list[bytes] = field(default_factory=list)
    unchanged: int = 0


async def contents_of(items: Items) -> Contents:
    """Reads a source to its end, without keeping its values."""
    contents = Contents()
    async for item in items:
        contents.add(item)
    return contents


async def changes_of(client: AsyncClient, contents: Contents, *, busy_after: float = math.inf) -> Changes:
    """Compares the keys of a source with the store. Raises Forbidden if the user may not read one of them.

    A string that was written after the revision `busy_after` counts as changed, even if it is equal.
    """
    originals = contents.fingerprints
    strings = {key: original for key, original in originals.items() if original.is_string}
    stored = await stored_strings(client, strings)
    stored |= await stored_fingerprints(client, originals.keys() - strings.keys())

    changes = Changes()
    for key, original in originals.items():
        copy = stored.get(key)
        if copy is None:
            changes.added.append(key)
        elif copy.revision > busy_after:
            changes.changed.append(key)
        elif copy.digest == original.digest and _needs_no_new_deadline(original, copy, contents.started_ms):
            changes.unchanged += 1
        else:
            changes.changed.append(key)
    return changes


def _needs_no_new_deadline(original: Fingerprint, copy: Fingerprint, started_ms: int) -> bool:
    wanted_ms = original.expires_at_ms
    stored_ms = copy.expires_at_ms
    if wanted_ms is None or stored_ms is None or outlives_limit(wanted_ms):
        return same_deadline(wanted_ms, stored_ms, started_ms)

    is_close = abs(stored_ms - wanted_ms) <= (wanted_ms - started_ms) * _DEADLINE_ERROR_SHARE_MAX
    return is_close and same_deadline(wanted_ms, stored_ms, started_ms)
