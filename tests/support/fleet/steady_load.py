"""Sends 30 GETs a second (open loop), plus one event stream that reconnects like a browser's.

    python -m tests.support.fleet.steady_load URL... [--stream URL]

It runs until SIGTERM, and then prints the number of each outcome as JSON.
"""

import argparse
import asyncio
import itertools
import json
import signal
import sys
import time
from collections import Counter

import aiohttp

REQUESTS_PER_S = 30


async def get(session: aiohttp.ClientSession, url: str, outcomes: Counter[str]) -> None:
    try:
        async with session.get(url) as response:
            await response.read()
            outcome = str(response.status)
    except (aiohttp.ClientError, TimeoutError) as error:
        outcome = repr(error)
    outcomes[outcome] += 1
    if outcome != "200":
        print(time.strftime("%T"), url, outcome, file=sys.stderr, flush=True)


async def stream(session: aiohttp.ClientSession, url: str, outcomes: Counter[str]) -> None:
    while True:
        try:
            async with session.get(url, timeout=aiohttp.ClientTimeout()) as response:
                outcomes[f"stream {response.status}"] += 1
                async for line in response.content:
                    outcomes["events"] += line.startswith(b"data:")
        except aiohttp.ClientPayloadError:
            pass  # its instance has ended
        except aiohttp.ClientError as error:
            outcomes[f"stream {error!r}"] += 1
        await asyncio.sleep(0.1)


async def main(urls: list[str], stream_url: str | None) -> None:
    stop = asyncio.Event()
    outcomes = Counter[str]()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with aiohttp.ClientSession() as session, asyncio.TaskGroup() as requests:
        streaming = requests.create_task(stream(session, stream_url, outcomes) if stream_url else asyncio.sleep(0))
        began = time.monotonic()
        for number, url in enumerate(itertools.cycle(urls)):
            await asyncio.sleep(began + number / REQUESTS_PER_S - time.monotonic())
            if stop.is_set():
                break
            requests.create_task(get(session, url, outcomes))
        streaming.cancel()
    print(json.dumps(outcomes))


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("urls", nargs="+")
    parser.add_argument("--stream")
    arguments = parser.parse_args()
    asyncio.run(main(arguments.urls, arguments.stream))
