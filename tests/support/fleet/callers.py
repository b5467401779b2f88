"""Sends requests to a service continuously until SIGTERM, and records each outcome.

Usage: `python -m tests.support.fleet.callers URL`
"""

import asyncio
import collections
import json
import signal
import sys
import time
from typing import Final

import aiohttp

Told = collections.Counter[tuple[str, str]]

_BIG: Final = 10_000_000
_LONG_S: Final = 3.0


async def call(url: str, done: asyncio.Event) -> Told:
    """By method and outcome: a status, "short" or "cut" for half an answer, or how the connection failed."""
    outcomes: Told = collections.Counter()

    async def ask(session: aiohttp.ClientSession, method: str, path: str, size: int, pause_s: float) -> None:
        while not done.is_set():
            began, outcome = time.monotonic(), ""
            try:
                data = b"x" * size if method == "POST" else None
                async with session.request(method, f"{url}{path}", data=data) as answer:
                    whole = len(await answer.read()) >= size
                    outcome = f"{answer.status}" if whole or answer.status != 200 else "short"
            except aiohttp.ClientPayloadError:
                outcome = "cut"
            except aiohttp.ClientError as error:
                outcome = repr(error)
            outcomes[method, outcome] += 1
            if outcome != "200" or time.monotonic() - began > _LONG_S:
                took = f"after {time.monotonic() - began:.1f} s"
                print(time.strftime("%T"), method, path, outcome, took, file=sys.stderr, flush=True)
            await asyncio.sleep(pause_s)

    async with aiohttp.ClientSession() as session:
        await asyncio.gather(
            *(ask(session, "GET", "/kb", 1_000, 0.1) for _ in range(8)),
            *(ask(session, "GET", "/slow", 1_000, 0.1) for _ in range(4)),
            *(ask(session, "GET", "/big", _BIG, 1.0) for _ in range(2)),
            *(ask(session, "POST", "/", 1_000, 0.1) for _ in range(4)),
        )
    return outcomes


async def _main(url: str) -> None:
    done = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, done.set)
    outcomes = await call(url, done)
    print(json.dumps([[method, outcome, count] for (method, outcome), count in outcomes.items()]))


if __name__ == "__main__":
    asyncio.run(_main(sys.argv[1]))
