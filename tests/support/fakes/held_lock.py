"""A stand-in for a lock that `kv lock` holds."""

import asyncio


class FakeHeldLock:
    """A fake lock that is held for another `remaining_s`.

    With `passing`, `wait_lost` returns at once and subtracts its timeout from that time. Otherwise it blocks forever.
    """

    def __init__(self, remaining_s: float = 60.0, *, passing: bool = False) -> None:
        self.remaining_s = remaining_s
        self._passing = passing

    async def wait_lost(self, timeout_s: float | None = None) -> bool:
        if not self._passing:
            await asyncio.Event().wait()
        self.remaining_s -= timeout_s or 0
        return self.remaining_s <= 0
