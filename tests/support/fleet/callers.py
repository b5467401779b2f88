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

Outcomes = collections.Counter[tuple[str, str]]

_LARGE_BODY_BYTES: Final = 10_000_000
_LONG_S: Final = 3.0


async def send_requests(url: str, stop: asyncio.Event) -> Outcomes:
    """Count the outcomes by method: a status, "short" or "cut" for a truncated response, or the connection error."""
    outcomes: Outcomes = collections.Counter()

    async def send_repeatedly(
        session: aiohttp.ClientSession, method: str, path: str, size: int, pause_s: float
    ) -> None:
        while not stop.is_set():
            began = time.monotonic()
            outcome = ""
            try:
                data = b"x" * size if method == "POST" else None
                async with session.request(method, f"{url}{path}", data=data) as answer:
                    complete = len(await answer.read()) >= size
                    outcome = f"{answer.status}" if complete or answer.status != 200 else "short"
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
            *(send_repeatedly(session, "GET", "/kb", size=1_000, pause_s=0.1) for _ in range(8)),
            *(send_repeatedly(session, "GET", "/slow", size=1_000, pause_s=0.1) for _ in range(4)),
            *(send_repeatedly(session, "GET", "/big", _LARGE_BODY_BYTES, pause_s=1.0) for _ in range(2)),
            *(send_repeatedly(session, "POST", "/", size=1_000, pause_s=0.1) for _ in range(4)),
        )
    return outcomes


async def _main(url: str) -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    outcomes = await send_requests(url, stop)
    print(json.dumps([[method, outcome, count] for (method, outcome), count in outcomes.items()]))


if __name__ == "__main__":
    asyncio.run(_main(sys.argv[1]))
