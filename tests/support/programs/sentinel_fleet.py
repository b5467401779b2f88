"""Applications that find their server through Sentinel, with the settings in the code blocks of the failover guide."""

import os
import re
from pathlib import Path

from tests.support.programs.job_libraries import ROOT, Application

APPS = Path(__file__).with_name("sentinel_apps")
GUIDE = ROOT / "docs" / "guides" / "redis-failover.md"
# None: the producer does the work itself.
WORKERS = {
    "celery": "celery -A celery_app worker --beat --pool solo --without-mingle --loglevel info",
    "rq": "rq worker --config rq_config --worker-class rq_config.Worker --with-scheduler --maintenance-interval 10 "
    "--job-monitoring-interval 5",
    "dramatiq": "dramatiq dramatiq_app --processes 1 --threads 2",
    "arq": "arq arq_app.WorkerSettings",
    "channels": f"python {APPS / 'channels_app.py'} worker",
    "django": None,
    "ioredis": None,
}


def write_guide_files(folder):
    """Write each code block of the guide into `folder`, under the file name in the block's first line."""
    for name, code in re.findall(r"```(?:python|js)\n(?:#|//) (\w+\.\w+)[^\n]*\n(.*?)```", GUIDE.read_text(), re.S):
        (folder / name).write_text(code)


class SentinelApplication(Application):
    """An application that is configured as in the failover guide.

    `settings` holds the guide's environment variables.
    """

    def __init__(self, library, programs, settings, folder):
        super().__init__(library, programs, "", folder)
        write_guide_files(folder)
        self.environment |= settings | {"JOBS_SECONDS": "0"}
        self.environment["PYTHONPATH"] = os.pathsep.join([str(APPS), str(folder), self.environment["PYTHONPATH"]])
        self.environment["NODE_PATH"] = os.pathsep.join([str(folder), str(programs.parent / "node_modules")])

    def produce(self, *arguments):
        if self.library == "ioredis":
            program = ["/usr/bin/env", "node", APPS / "ioredis_app.cjs"]
        else:
            program = ["python", APPS / f"{self.library}_app.py"]
        self.producer = self._spawn([*program, *map(str, arguments)], "producer.log")

    def supervise(self, command=None):
        if WORKERS[self.library] is not None:
            super().supervise(WORKERS[self.library])

    def resumed_after_s(self, time):
        """The seconds from `time` until a job that was sent after it has run; None if no such job has run yet."""
        sent = {event.job for event in self.events("sent") if event.time > time}
        return next((event.time - time for event in self.events("ran") if event.job in sent), None)
