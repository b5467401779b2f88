import ledger
from redis import Redis
from rq import Queue, Retry

queue = Queue(connection=Redis.from_url(ledger.URL))


def enqueue(number):
    return queue.enqueue(ledger.work, number, retry=Retry(max=10), job_timeout=ledger.RQ_TIMEOUT_S)


if __name__ == "__main__":
    ledger.main(enqueue, lambda n: enqueue(n).latest_result(timeout=120).return_value)
