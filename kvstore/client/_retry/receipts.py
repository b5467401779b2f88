"""Waits for the receipts of writes at level ONE.

A write that was sent twice can leave an abandoned copy, with a stamp above that of the client's next write. That copy
is harmless once the acknowledged one is in the log. So the next write at ONE of the same key first waits for the
receipt; through a third node, it could otherwise get there sooner. At other levels, the node does the waiting.
"""

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Final
from urllib.parse import quote

from kvstore import limits
from kvstore.client.results import WriteResult, parse_receipt, parse_write
from kvstore.client.retry import Pacing
from kvstore.client.transport import Reply, Request
from kvstore.errors import CannotConnect, DeadlineExceeded, KvError, LocalError, Unavailable
from kvstore.model.results import Receipt

# The oldest are dropped; they are the most likely to have been handed off.
_REPEATED_WRITES_MAX: Final = 10_000

Sender = Callable[[Request, float], Awaitable[Reply]]
"""Makes a request with retries, within the given seconds."""


def receipt_request(receipt_id: str) -> Request:
    """The request for the state of a write at level ONE."""
    path = "/v1/receipts/" + quote(receipt_id, safe="")
    return Request("GET", path, "", {"Accept": "application/json"}, None, write=False)


async def poll_receipt(fetch: Callable[[float], Awaitable[Receipt]], pacing: Pacing, deadline: float) -> Receipt:
    """Calls `fetch` with the time that is left, until the write is no longer pending, or until `deadline`."""
    pause_s = limits.RECEIPT_POLL_S_MIN
    latest: Receipt | Unavailable | None = None
    while True:
        try:
            latest = await fetch(deadline - pacing.now())
            if latest.state != "pending":
                return latest
        except Unavailable as error:
            latest = error  # the node that knows it may come back
        except (DeadlineExceeded, CannotConnect):
            # A later poll may have had too little time to get past a failed node.
            if latest is None:
                raise

        # The last pauses are shorter, or a handoff in the last second before the deadline would be missed.
        pause_s = min(pause_s, (deadline - pacing.now()) / 2)
        if pause_s < limits.RECEIPT_POLL_S_MIN:
            break
        await pacing.sleep(pacing.uniform(pause_s / 2, pause_s))
        pause_s = min(2 * pause_s, limits.RECEIPT_POLL_S_MAX)

    if isinstance(latest, Unavailable):
        raise latest
    return latest


class RepeatedWrites:
    """A client's writes at level ONE that may have an abandoned copy."""

    def __init__(self, pacing: Pacing) -> None:
        self._pacing = pacing
        self.acknowledgements: dict[bytes, Reply | WriteResult] = {}  # by key, oldest first

    def add(self, key: bytes, acknowledgement: Reply | WriteResult) -> None:
        """Records that a write of `key` was acknowledged after an attempt with an unknown outcome."""
        self.acknowledgements[key] = acknowledgement
        if len(self.acknowledgements) > _REPEATED_WRITES_MAX:
            del self.acknowledgements[next(iter(self.acknowledgements))]

    async def wait(self, keys: Iterable[bytes], send: Sender, deadline: float) -> None:
        """Waits until the repeated writes of `keys` are no longer pending, at most until `deadline`."""
        awaited = {key: self.acknowledgements[key] for key in keys if key in self.acknowledgements}
        if not await self._are_handed_off(awaited, send, deadline):
            # Level ONE must work without a majority, so the other keys do not each wait in vain.
            self.acknowledgements.clear()

        for key, acknowledgement in awaited.items():
            if self.acknowledgements.get(key) is acknowledgement:
                del self.acknowledgements[key]

    async def _are_handed_off(self, writes: dict[bytes, Reply | WriteResult], send: Sender, deadline: float) -> bool:
        async def fetch(receipt_id: str, timeout_s: float) -> Receipt:
            return parse_receipt((await send(receipt_request(receipt_id), timeout_s)).body)

        try:
            for receipt_id in _last_receipts(writes):
                receipt = await poll_receipt(partial(fetch, receipt_id), self._pacing, deadline)
                if receipt.state == "pending":
                    return False
        except (KvError, LocalError):
            return False
        return True


def _last_receipts(writes: dict[bytes, Reply | WriteResult]) -> list[str]:
    """A node hands off its writes in order, so of each node and epoch only the last one must be awaited."""
    results = (parse_write(key, each.body) if isinstance(each, Reply) else each for key, each in writes.items())
    receipts = [result.receipt for result in results if result.receipt]

    # An id is NODE.EPOCH.SEQUENCE, and a longer sequence is a higher one.
    receipts.sort(key=lambda receipt: (len(receipt), receipt))
    return list({receipt.rpartition(".")[0]: receipt for receipt in receipts}.values())
