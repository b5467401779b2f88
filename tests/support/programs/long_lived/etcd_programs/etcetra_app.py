"""etcetra logs in once for each connection, and uses the Lock service."""

import asyncio

from etcetra import EtcdClient, EtcdCredential, HostPortPair
from rounds import ENDPOINTS, PASSWORD, serve


async def main():
    etcd = EtcdClient(HostPortPair.parse(ENDPOINTS), EtcdCredential("etcetra", PASSWORD))
    async with etcd.connect() as client:
        lease = await client.grant_lease(20)
        keepalive = client.create_lease_keepalive_task(lease, 2)
        events = client.watch("/etcetra/round")
        first_event = asyncio.ensure_future(anext(events))
        while not first_event.done():  # the library does not report when the server has created a watch
            await client.put("/etcetra/round", "0")

        async def run_round(number):
            assert not keepalive.done(), keepalive
            async with etcd.with_lock("/etcetra/lock", ttl=10):
                await client.put("/etcetra/round", number, lease=lease)
            assert await client.get("/etcetra/round") == number
            while (await anext(events)).value != number:
                pass

        await serve(run_round)


asyncio.run(main())
