"""Records the jobs that Celery drops.

A Celery worker first pops a job from the queue, and then stores it as unacknowledged. Between these two steps the job
exists only in the worker's memory, so it is lost if the second step fails.
"""

import ledger
from kombu.transport.redis import QoS


def note_dropped_jobs():
    original_append = QoS.append

    def append(qos, message, tag):
        number = message.decode()[0][0] if message.headers.get("task") == "work" else None
        if number is not None:
            ledger.hang_if_requested("on-receipt", number)
        try:
            original_append(qos, message, tag)
        except Exception:
            if number is not None:
                ledger.note("dropped", number)
            raise

    QoS.append = append
