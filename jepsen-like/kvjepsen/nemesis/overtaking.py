"""Writes that overtake their client's pending writes at ONE. The check `survival` demands that they stay."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from itertools import product
from typing import Final

from kvjepsen.checking.probes import SURVIVAL
from kvjepsen.nemesis.fault import READY_S_MAX, FaultContext
from kvstore.client import AsyncClient, txn
from kvstore.client._http.pool import HttpTransport
from kvstore.client.transport import StampedTransport
from kvstore.errors import KvError, LocalError, NotFound

_REQUEST_S_MAX: Final = 5.0
_LATER: Final = b"later"

# Each kind of write, and the value that it leaves.
_WRITES: Final[Mapping[str, tuple[Callable[[AsyncClient, str], Awaitable[object]], bytes | None]]] = {
    "a put": (lambda client, key: client.put(key, _LATER), _LATER),
    "a put at ONE": (lambda client, key: client.put(key, _LATER, level="one"), _LATER),
    "a put in a transaction": (lambda client, key: client.txn((), [txn.Put(key, _LATER)]), _LATER),
    "a delete": (lambda client, key: client.delete(key), None),
    "a delete at ONE": (lambda client, key: client.delete(key, level="one"), None),
    "a delete in a transaction": (lambda client, key: client.txn((), [txn.Delete(key)]), None),
    "a range delete": (lambda client, key: client.delete_range(prefix=key), None),
}


class Overtaking:
    """One client writes keys at ONE at the node `holder`, which is cut off, and then again at the node `other`."""

    def __init__(self, context: FaultContext, holder: str, other: str) -> None:
        self._context = context
        self._holder = holder
        self._other = other
        self._prefix = context.new_prefix()
        self._expected: dict[str, tuple[str, bytes | None]] = {}  # by key: the description, and the value

    async def write(self) -> None:
        """Make each kind of write, of a key that `other` has and of one that it lacks."""
        context = self._context
        if context.had_wrong_clocks:  # they may reverse the order (docs/concepts/level-one.md)
            context.record_probe(self._other, SURVIVAL, "overtaking writes, after a fault of wall clocks", "undecided")
            return

        # To the nodes, clients that share their stamps are one.
        stamped = StampedTransport(HttpTransport(context.cluster.tls))
        at_holder, at_other = (
            context.client_of([name], _REQUEST_S_MAX, stamps=False, transport=stamped)
            for name in (self._holder, self._other)
        )

        async def overtake(key: str, kind: str, exists: bool) -> None:
            write, value = _WRITES[kind]
            what = f"{kind} of {key}, which {'existed' if exists else 'did not exist'}"
            try:
                await at_holder.put(key, b"pending", level="one")
                with suppress(NotFound):  # a delete counts even if it finds nothing
                    await write(at_other, key)
            except (KvError, LocalError) as error:
                context.record_probe(self._other, SURVIVAL, f"{what}: {type(error).__name__}", "undecided")
            else:
                self._expected[key] = (what, value)

        cases = {f"{self._prefix}{number}/key": case for number, case in enumerate(product(_WRITES, (True, False)))}
        first_puts = [txn.Put(key, b"first") for key, (_, exists) in cases.items() if exists]
        async with at_holder, at_other:
            await context.insist(lambda: at_other.txn((), first_puts, idempotency_key=self._prefix))
            await asyncio.gather(*(overtake(key, *case) for key, case in cases.items()))

    async def check_healed(self) -> None:
        """Read the keys at ALL, which waits for the pending writes. Raises NotReady."""
        context = self._context

        async def check(client: AsyncClient, key: str) -> None:
            write, expected = self._expected[key]
            value = await context.insist(lambda: client.get_value(key, level="all"))
            what = f"{write}: an earlier write at ONE at {self._holder} has replaced it"
            context.record_probe(self._other, SURVIVAL, what, "held" if value == expected else "broken")

        async with context.client_of([self._other], READY_S_MAX, batching=True) as client:
            await asyncio.gather(*(check(client, key) for key in self._expected))
