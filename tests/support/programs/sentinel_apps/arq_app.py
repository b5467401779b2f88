import asyncio

import ledger
from arq_pool import pool


async def work(_context, number):
    return ledger.work(number)


class WorkerSettings:
    functions = (work,)
    redis_pool = pool
    job_timeout = 10


async def enqueue(number, *, wait=False):
    job = await pool.enqueue_job("work", number)
    if job is None:  # arq takes a lost connection for a duplicate job
        raise ConnectionError("the job may not have been enqueued")
    return await job.result(timeout=120) if wait else None


if __name__ == "__main__":
    run = asyncio.Runner().run
    ledger.main(lambda n: run(enqueue(n)), lambda n: run(enqueue(n, wait=True)))
