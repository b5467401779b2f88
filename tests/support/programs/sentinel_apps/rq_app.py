from datetime import timedelta

import ledger
from redis_client import connect
from rq import Queue, Retry

queue = Queue(connection=connect(db=2))


def enqueue(number):
    if not number % 10:
        queue.enqueue_in(timedelta(seconds=1), ledger.note, "scheduled", 0)
    return queue.enqueue(ledger.work, number, retry=Retry(max=10), job_timeout=ledger.RQ_TIMEOUT_S)


def result(number):
    job = enqueue(number)
    return ledger.poll(job.return_value)


if __name__ == "__main__":
    ledger.main(enqueue, result)
