import ledger
from celery import Celery, chord
from dropped_jobs import note_dropped_jobs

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


note_dropped_jobs()

if __name__ == "__main__":
    ledger.main(work.delay, lambda n: chord([work.s(n - 1), work.s(1)])(total.s()).get(timeout=120))
