import celery_config
import ledger
from celery import Celery
from dropped_jobs import note_dropped_jobs

app = Celery("jobs")
app.config_from_object(celery_config)
app.conf.broker_transport_options |= {
    "visibility_timeout": 20,
    "unacked_mutex_expire": 10,
    "unacked_restore_throttle": 1,
}
app.conf.beat_schedule = {
    "tick": {"task": "note", "args": ("scheduled", 0), "schedule": 1.0, "options": {"ignore_result": True}}
}
work = app.task(name="work")(ledger.work)
app.task(name="note")(ledger.note)
note_dropped_jobs()

if __name__ == "__main__":
    ledger.main(work.delay, lambda n: work.delay(n).get(timeout=120))
