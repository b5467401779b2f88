"""A sample program that uses aetcd over gRPC. Arguments: HOST PORT."""

import asyncio
import io
import sys

import aetcd


async def main(host: str, port: str) -> None:
    async with aetcd.Client(host=host, port=int(port)) as client:
        watch = await client.watch_prefix(b"aetcd/", prev_kv=True)
        for number in range(3):
            await client.put(b"aetcd/%d" % number, b"%d" % -number)
        assert (await client.get(b"aetcd/1")).value == b"-1"
        assert await client.get(b"aetcd/none") is None
        found = await client.get_prefix(b"aetcd/", sort_order="descend", sort_target="key")
        assert [each.key for each in found] == [b"aetcd/2", b"aetcd/1", b"aetcd/0"]

        assert await client.replace(b"aetcd/1", b"-1", b"new")
        assert not await client.replace(b"aetcd/1", b"-1", b"newer")
        succeeded, responses = await client.transaction(
            compare=[client.transactions.value(b"aetcd/1") == b"new", client.transactions.version(b"aetcd/1") > 1],
            success=[client.transactions.get(b"aetcd/0"), client.transactions.delete(b"aetcd/0")],
            failure=[],
        )
        assert succeeded
        assert responses[0][0][0] == b"0"

        seen = []
        async for event in watch:
            seen.append((event.kind, event.kv.key))
            if event.kind == "DELETE":
                break
        assert seen == [("PUT", b"aetcd/%d" % number) for number in (0, 1, 2, 1)] + [("DELETE", b"aetcd/0")]
        await watch.cancel()

        lease = await client.lease(30)
        await client.put(b"aetcd/lease", b"", lease=lease)
        await lease.refresh()
        assert 0 < await lease.remaining_ttl() <= 30
        assert await lease.keys() == [b"aetcd/lease"]
        await lease.revoke()
        assert await client.get(b"aetcd/lease") is None

        first = client.lock(b"aetcd lock", ttl=30)
        second = client.lock(b"aetcd lock", ttl=30)
        assert await first.acquire()
        assert not await second.acquire(timeout=0)

        acquiring = asyncio.create_task(second.acquire())
        await asyncio.sleep(0.1)
        await first.release()
        assert await acquiring
        await second.release()

        assert (await client.status()).version.startswith("3.5.")
        assert len([member async for member in client.members()]) == 3
        backup = io.BytesIO()
        await client.snapshot(backup)
        assert backup.getvalue()
        await client.delete_prefix(b"aetcd/")


asyncio.run(main(*sys.argv[1:]))
