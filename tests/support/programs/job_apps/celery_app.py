import ledger
from celery import Celery, chord
from kombu.transport.redis import QoS

app = Celery("jobs", broker=ledger.URL, backend=ledger.URL)
app.conf.update(
    task_acks_late=True,
    task_reject_on_worker_lost=True,
    broker_transport_options={"visibility_timeout": 20, "unacked_mutex_expire": 10, "unacked_restore_throttle": 1},
    result_backend_always_retry=True,
)
work = app.task(name="work")(ledger.work)


@app.task(name="total")
def total(numbers):
    return sum(numbers)


def observed(record):
    """Celery pops a job, and then records it as unacknowledged. In between only the worker has it."""

    def append(qos, message, tag):
        number = message.decode()[0][0] if message.headers.get("task") == "work" else None
        if number is not None:
            ledger.hang_if_requested("on-receipt", number)
        try:
            record(qos, message, tag)
        except Exception:
            if number is not None:
                ledger.note("dropped", number)
            raise

    return append


QoS.append = observed(QoS.append)

if __name__ == "__main__":
    ledger.main(work.delay, lambda n: chord([work.s(n - 1), work.s(1)])(total.s()).get(timeout=120))
