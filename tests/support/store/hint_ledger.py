"""A ledger of acknowledged level ONE writes, and a checker of their final outcomes.

Each key has one write in flight at a time, and no outcome stays unknown: a writer retries with its idempotency key
until it is acknowledged. QUORUM writes to the same keys are recorded too. After all hints are handed off:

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
_RECONNECT_PAUSE_S: Final = 0.02


@dataclass(slots=True)
class AcknowledgedWrite:
    """An acknowledged write; `value` is None for a delete. At level ONE `revision` is known once it is settled."""

    value: bytes | None
    receipt: str | None
    revision: int | None
    superseded: bool = False


class HintLedger:
    """All writes of a run, by key, in the order in which they were made."""

    def __init__(self) -> None:
        self._writes: dict[bytes, list[AcknowledgedWrite]] = {}

    def record(self, value: bytes | None, result: WriteResult) -> None:
        """Record an acknowledged write."""
        write = AcknowledgedWrite(value, result.receipt, result.revision)
        self._writes.setdefault(result.key, []).append(write)

    async def write(self, client: AsyncClient, key: bytes, value: bytes | None, level: str = "one") -> None:
        """Put, or delete (None), and record the write. Retries while no node listens, since nothing was sent."""
        while True:
            try:
                if value is None:
                    result = await client.delete(key, level=level)
                else:
                    result = await client.put(key, value, level=level)
            except CannotConnect:
                await asyncio.sleep(_RECONNECT_PAUSE_S)
            else:
                self.record(value, result)
                return

    def level_one_writes(self) -> Iterator[AcknowledgedWrite]:
        """Every write at level ONE."""
        return (write for writes in self._writes.values() for write in writes if write.receipt is not None)

    def writes_of(self, key: bytes) -> list[AcknowledgedWrite]:
        """The writes of one key."""
        return self._writes[key]

    async def findings(self, cluster: Cluster) -> list[str]:
        """Check every receipt, and every key as read at level ONE from every node. Return the violations."""
        async with AsyncClient(cluster.topology.endpoints) as client:
            problems = await self.settle(client)
        for node in cluster.topology.nodes:
            async with AsyncClient([node.http]) as client:
                problems += await self._read_all(client, node.name)
        return problems

    async def _read_all(self, client: AsyncClient, where: str) -> list[str]:
        keys = iter(list(self._writes))

        async def check_keys() -> list[str | None]:
            return [self.check_record(key, await client.get(key, level="one"), where) for key in keys]

        results = await asyncio.gather(*(check_keys() for _ in range(_IN_FLIGHT)))
        return [problem for each in results for problem in each if problem is not None]

    async def settle(self, client: AsyncClient, timeout_s: float = 30.0) -> list[str]:
        """Wait for the outcome of every unsettled receipt. Return the writes that were lost, wrongly superseded or
        committed out of order.
        """
        waiting = (write for write in self.level_one_writes() if write.revision is None and not write.superseded)

        async def settle_some() -> list[str]:
            return [problem for write in waiting if (problem := await _settle(client, write, timeout_s)) is not None]

        results = await asyncio.gather(*(settle_some() for _ in range(_IN_FLIGHT)))
        problems = [problem for result in results for problem in result]
        for key, writes in self._writes.items():
            problems += _out_of_order(key, writes)
        return problems

    def check_record(self, key: bytes, record: Record | None, where: str) -> str | None:
        """After `settle`: the violation if `record` is not the last committed write of `key`, otherwise None."""
        committed = [write for write in self._writes[key] if write.revision is not None]
        deletes = [position for position, write in enumerate(committed) if write.value is None]
        since_delete = committed[deletes[-1] + 1 if deletes else 0 :]
        if not since_delete:
            return None if record is None else f"{key!r} at {where}: {_describe(record)}, but it was deleted"

        last = since_delete[-1]
        expected = (last.value, last.revision, len(since_delete))
        actual = None if record is None else (record.value, record.mod_revision, record.version)
        return None if actual == expected else f"{key!r} at {where}: {_describe(record)}, not {expected}"


async def _settle(client: AsyncClient, write: AcknowledgedWrite, timeout_s: float) -> str | None:
    assert write.receipt is not None
    try:
        receipt: Receipt = await client.wait_receipt(write.receipt, timeout_s)
    except (KvError, LocalError) as error:
        return f"the receipt {write.receipt} cannot be had: {error}"

    if receipt.state == "committed":
        write.revision = receipt.revision
    elif receipt.state == "superseded" and receipt.reason is None:
        write.superseded = True
    else:
        return f"the receipt {write.receipt} says {receipt.state} ({receipt.reason})"
    return None


def _out_of_order(key: bytes, writes: list[AcknowledgedWrite]) -> Iterator[str]:
    if writes[-1].superseded:
        yield f"{key!r}: the last write was superseded: {writes[-1]}"
    revisions = [write.revision for write in writes if write.revision is not None]
    if any(earlier >= later for earlier, later in pairwise(revisions)):
        yield f"{key!r}: revisions do not rise: {revisions}"


def _describe(record: Record | None) -> str:
    return "absent" if record is None else f"({record.value!r}, {record.mod_revision}, {record.version})"
