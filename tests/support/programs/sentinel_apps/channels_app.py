"""An application for Django Channels, in which each job is a message to a channel.

With the argument `worker`, it runs as the consumer.
"""

import asyncio
import sys

import ledger
from channels_redis.core import RedisChannelLayer
from django_settings import CHANNEL_LAYERS
from redis import RedisError

layer = RedisChannelLayer(**CHANNEL_LAYERS["default"]["CONFIG"], expiry=600, capacity=10_000)


async def consume():
    while True:
        try:
            message = await layer.receive("jobs")
            await layer.group_send("results", {"result": ledger.work(message["job"])})
        except RedisError as error:  # a server would close the WebSocket, and the browser open another
            print(repr(error), flush=True)
            await asyncio.sleep(0.1)


async def result(number):
    channel = await layer.new_channel()
    await layer.group_add("results", channel)
    await layer.send("jobs", {"job": number})
    message = await layer.receive(channel)
    await layer.group_discard("results", channel)
    return message["result"]


if __name__ == "__main__":
    run = asyncio.Runner().run
    if sys.argv[1] == "worker":
        run(consume())
    ledger.main(lambda n: run(layer.send("jobs", {"job": n})), lambda n: run(result(n)))
