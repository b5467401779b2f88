"""A sample program that uses etcetra over gRPC, with server-side locks. Arguments: HOST PORT."""

import asyncio
import sys

from etcetra import CompareKey, EtcdClient, HostPortPair


async def main(host: str, port: str) -> None:
    etcd = EtcdClient(HostPortPair(host, int(port)))
    async with etcd.connect() as client:
        await client.put("etcetra/a", "1")
        assert await client.get("etcetra/a") == "1"
        assert await client.get("etcetra/none") is None
        assert dict(await client.get_prefix("etcetra/")) == {"etcetra/a": "1"}

        def change(success, failure) -> None:
            success.get("etcetra/a")
            success.put("etcetra/b", "2")
            failure.get("etcetra/b")

        assert (await client.txn_compare([CompareKey("etcetra/a").value == "1"], change))[1]

        lease = await client.grant_lease(30)
        await client.put("etcetra/lease", "", lease=lease)
        await client.revoke_lease(lease)
        assert await client.get("etcetra/lease") is None

        ready = asyncio.Event()

        async def next_event() -> str:
            async for event in client.watch_prefix("etcetra/", ready_event=ready):
                return f"{event.event.name} {event.key}"
            return ""

        watching = asyncio.create_task(next_event())
        await ready.wait()
        await client.delete("etcetra/a")
        assert await watching == "DELETE etcetra/a"

    async with etcd.with_lock("etcetra lock", ttl=30):
        try:
            async with etcd.with_lock("etcetra lock", timeout=0.5, ttl=30):
                raise AssertionError("the lock was held twice")
        except TimeoutError:
            pass
    async with etcd.with_lock("etcetra lock", timeout=5) as client:
        await client.delete_prefix("etcetra/")


asyncio.run(main(*sys.argv[1:]))
