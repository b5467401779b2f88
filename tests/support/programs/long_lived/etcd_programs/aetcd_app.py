"""aetcd logs in only once, and has one stream for all watches."""

import asyncio

import aetcd
from rounds import ENDPOINTS, PASSWORD, serve


async def main():
    host, port = ENDPOINTS.split(":")
    async with aetcd.Client(host, int(port), username="aetcd", password=PASSWORD) as client:
        lease = await client.lease(120)
        old_events = aiter(await client.watch(b"/aetcd/round"))

        async def run_round(number):
            assert (await lease.refresh()).TTL > 0
            new_watch = await client.watch(b"/aetcd/round")
            await client.put(b"/aetcd/round", number.encode(), lease=lease)
            assert (await client.get(b"/aetcd/round")).value == number.encode()
            for events in (old_events, aiter(new_watch)):
                while (await anext(events)).kv.value != number.encode():
                    pass
            await new_watch.cancel()

        await serve(run_round)


asyncio.run(main())
