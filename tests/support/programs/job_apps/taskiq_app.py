import asyncio

import ledger
from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

broker = RedisStreamBroker(ledger.URL, idle_timeout=20_000, consumer_id="0")
broker = broker.with_result_backend(RedisAsyncResultBackend(ledger.URL))
work = broker.task(task_name="work")(ledger.work)


async def result(number):
    return (await (await work.kiq(number)).wait_result(timeout=120)).return_value


if __name__ == "__main__":
    with asyncio.Runner() as runner:
        runner.run(broker.startup())
        ledger.main(lambda n: runner.run(work.kiq(n)), lambda n: runner.run(result(n)))
