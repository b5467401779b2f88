"""The ledger of writes at level ONE: what was acknowledged with a receipt, and what must have become of it.

Each key has one write in flight at a time, and none whose outcome stays unknown: a writer repeats it under its
idempotency key until it is acknowledged. Writes at QUORUM on the same keys are noted too. Once all is handed over:

1. Every receipt says committed; or superseded, if a later write of that key was acknowledged.
2. The revisions of a key's committed writes rise in the order in which they were made, and no two are the same.
3. The key holds the value of the last one committed, at its revision, or is absent after a delete; its version is the
   number of those committed since the key was last deleted. So nothing is lost, and nothing was applied twice.
"""

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from kvcluster.supervisor import Cluster
from kvstore.client import AsyncClient, WriteResult
from kvstore.errors import CannotConnect, KvError, LocalError
from kvstore.model.results import Receipt, Record

_IN_FLIGHT: Final = 16
_NOBODY_PAUSE_S: Final = 0.02


@dataclass(slots=True)
class Made:
    """An acknowledged write; `value` is None for a delete. At level ONE `revision` is known once it is settled."""

    value: bytes | None
    receipt: str | None
    revision: int | None
    superseded: bool = False


class HintLedger:
    """All writes of a run, by key, in the order in which they were made."""

    def __init__(self) -> None:
        self._made: dict[bytes, list[Made]] = {}

    def note(self, value: bytes | None, result: WriteResult) -> None:
        """A write was acknowledged."""
        made = Made(value, result.receipt, result.revision)
        self._made.setdefault(result.key, []).append(made)

    async def write(self, client: AsyncClient, key: bytes, value: bytes | None, level: str = "one") -> None:
        """Put, or delete (None), and record the write. Retries while no node listens, since nothing was sent."""
        while True:
            try:
                if value is None:
                    result = await client.delete(key, level=level)
                else:
                    result = await client.put(key, value, level=level)
            except CannotConnect:
                await asyncio.sleep(_NOBODY_PAUSE_S)
            else:
                self.note(value, result)
                return

    def ones(self) -> Iterator[Made]:
        """Every write at level ONE."""
        return (made for several in self._made.values() for made in several if made.receipt is not None)

    def of(self, key: bytes) -> list[Made]:
        """The writes of one key."""
        return self._made[key]

    async def findings(self, cluster: Cluster) -> list[str]:
        """Everything that is wrong, by every receipt, and by every key read at ONE through every node."""
        async with AsyncClient(cluster.topology.endpoints) as client:
            wrong = await self.settle(client)
        for node in cluster.topology.nodes:
            async with AsyncClient([node.http]) as client:
                wrong += await self._read_all(client, node.name)
        return wrong

    async def _read_all(self, client: AsyncClient, where: str) -> list[str]:
        keys = iter(list(self._made))

        async def some() -> list[str | None]:
            return [self.judge(key, await client.get(key, level="one"), where) for key in keys]

        results = await asyncio.gather(*(some() for _ in range(_IN_FLIGHT)))
        return [wrong for each in results for wrong in each if wrong is not None]

    async def settle(self, client: AsyncClient, timeout_s: float = 30.0) -> list[str]:
        """Ask for every receipt not asked for yet, and wait for those pending. Rules 1 and 2: what is wrong."""
        waiting = (made for made in self.ones() if made.revision is None and not made.superseded)

        async def ask() -> list[str]:
            return [wrong for made in waiting if (wrong := await _settle(client, made, timeout_s)) is not None]

        results = await asyncio.gather(*(ask() for _ in range(_IN_FLIGHT)))
        return [wrong for some in results for wrong in some] + [
            wrong for key, several in self._made.items() for wrong in _out_of_order(key, several)
        ]

    def judge(self, key: bytes, record: Record | None, where: str) -> str | None:
        """Rule 3, once settled: what is wrong with `record` as the state of `key`."""
        committed = [made for made in self._made[key] if made.revision is not None]
        deletes = [place for place, made in enumerate(committed) if made.value is None]
        since = committed[deletes[-1] + 1 if deletes else 0 :]
        if not since:
            return None if record is None else f"{key!r} at {where}: {_shown(record)}, but it was deleted"
        last = since[-1]
        wanted = (last.value, last.revision, len(since))
        held = None if record is None else (record.value, record.mod_revision, record.version)
        return None if held == wanted else f"{key!r} at {where}: {_shown(record)}, not {wanted}"


async def _settle(client: AsyncClient, made: Made, timeout_s: float) -> str | None:
    assert made.receipt is not None
    try:
        receipt: Receipt = await client.wait_receipt(made.receipt, timeout_s)
    except (KvError, LocalError) as error:
        return f"the receipt {made.receipt} cannot be had: {error}"
    if receipt.state == "committed":
        made.revision = receipt.revision
    elif receipt.state == "superseded" and receipt.reason is None:
        made.superseded = True
    else:
        return f"the receipt {made.receipt} says {receipt.state} ({receipt.reason})"
    return None


def _out_of_order(key: bytes, several: list[Made]) -> Iterator[str]:
    if several[-1].superseded:
        yield f"{key!r}: the last write was superseded: {several[-1]}"
    revisions = [made.revision for made in several if made.revision is not None]
    if any(earlier >= later for earlier, later in pairwise(revisions)):
        yield f"{key!r}: revisions do not rise: {revisions}"


def _shown(record: Record | None) -> str:
    return "absent" if record is None else f"({record.value!r}, {record.mod_revision}, {record.version})"
