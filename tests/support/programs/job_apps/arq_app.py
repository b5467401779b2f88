import asyncio

import ledger
from arq import create_pool
from arq.connections import RedisSettings


async def work(_context, number):
    return ledger.work(number)


class WorkerSettings:
    functions = (work,)
    redis_settings = RedisSettings.from_dsn(ledger.URL)
    job_timeout = 10


async def enqueue(number, *, wait=False):
    pool = await create_pool(WorkerSettings.redis_settings)
    try:
        job = await pool.enqueue_job("work", number)
        if job is None:  # arq takes a lost connection for a duplicate job
            raise ConnectionError("the job may not have been enqueued")
        return await job.result(timeout=120) if wait else None
    finally:
        await pool.aclose()


if __name__ == "__main__":
    ledger.main(lambda n: asyncio.run(enqueue(n)), lambda n: asyncio.run(enqueue(n, wait=True)))
