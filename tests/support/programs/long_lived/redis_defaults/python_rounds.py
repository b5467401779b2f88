"""`python python_rounds.py LIBRARY URL` reads the number of each round, runs it, and prints "ok" or the error."""

import asyncio
import sys


async def start_limits(url):
    from limits import parse, storage, strategies

    backend = storage.storage_from_string(url)
    limit = parse("1 per day")

    async def run_round(number):
        for name, strategy in strategies.STRATEGIES.items():
            assert strategy(backend).hit(limit, name, str(number))
            assert not strategy(backend).hit(limit, name, str(number))

    return run_round


async def start_faststream(url):
    from faststream.redis import RedisBroker, StreamSub

    broker = RedisBroker(url, logger=None)
    received = asyncio.Queue()

    @broker.subscriber(stream=StreamSub("rounds", group="workers", consumer="worker"))
    async def receive(number: int):
        received.put_nowait(number)

    async def run_round(number):
        await broker.publish(number, stream="rounds")
        while await asyncio.wait_for(received.get(), 30) != number:
            pass  # of a round that has failed

    await broker.start()
    return run_round


async def main(library, url):
    run_round = await {"limits": start_limits, "faststream": start_faststream}[library](url)
    while line := await asyncio.to_thread(sys.stdin.readline):
        try:
            await run_round(int(line))
        except Exception as error:
            print(repr(error), flush=True)
        else:
            print("ok", flush=True)


asyncio.run(main(*sys.argv[1:]))
