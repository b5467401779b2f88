"""`python -m failed_jobs LIBRARY` prints the error of each job that the library has recorded as failed."""

import asyncio
import importlib
import sys

import ledger
from redis import Redis


def celery(module):
    backend = module.app.backend
    results = [backend.decode(backend.get(key)) for key in backend.client.keys("celery-task-meta-*")]
    return [result["result"] for result in results if result["status"] == "FAILURE"]


def rq(module):
    jobs = map(module.queue.fetch_job, module.queue.failed_job_registry.get_job_ids())
    return [job.latest_result().exc_string for job in jobs]


def dramatiq(module):
    dead_letters = module.broker.client.hvals("dramatiq:default.XQ.msgs")
    messages = map(module.dramatiq.Message.decode, dead_letters)
    # A message has a traceback only if it was retried.
    return ["BrokenJob" if message.args == (ledger.BROKEN_JOB,) else message for message in messages]


def huey(module):
    results = map(module.huey.serializer.deserialize, module.huey.all_results().values())
    return [result.metadata["error"] for result in results if not isinstance(result, int)]


async def arq(module):
    pool = getattr(module, "pool", None) or await module.create_pool(module.WorkerSettings.redis_settings)
    return [job.result for job in await pool.all_job_results() if not job.success]


async def taskiq(module):
    task_ids = Redis.from_url(ledger.URL, decode_responses=True).keys("?" * 32)
    results = [await module.broker.result_backend.get_result(task_id) for task_id in task_ids]
    return [result.error for result in results if result.is_err]


if __name__ == "__main__":
    library = sys.argv[1]
    errors = globals()[library](importlib.import_module(f"{library}_app"))
    for error in asyncio.run(errors) if asyncio.iscoroutine(errors) else errors:
        print(f"failed: {error!r}")
