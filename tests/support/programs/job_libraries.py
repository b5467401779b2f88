"""Producers and workers of job queue libraries (`job_apps`), and the record of what happened to each job."""

import os
import signal
import subprocess
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from kvfleet.process.shim import children
from tests.support.commands import ROOT
from tests.support.programs.extras import MissingProgram, install_extra

APPS = Path(__file__).with_name("job_apps")
WORKERS = {
    "celery": "celery -A celery_app worker --pool solo --without-mingle --loglevel info",
    "arq": "arq arq_app.WorkerSettings",
    "taskiq": "taskiq worker taskiq_app:broker --workers 1",
    "rq": "rq worker --with-scheduler --maintenance-interval 10 --job-monitoring-interval 5 --url {url}",
    "huey": "huey_consumer huey_app.huey",
    "dramatiq": "dramatiq dramatiq_app --processes 1 --threads 2",
}
# A job's acknowledgement follows its end within this time.
ACKNOWLEDGED_WITHIN_S = 2.0
# RQ's workers hold these while they look for abandoned jobs. One that is interrupted leaves them for up to 15 minutes.
RQ_LOCKS = ("rq:clean_registries:default", "rq:clean_started_registry:default")


def install(folder):
    """Install the libraries into `folder`, and return its `bin`; None if the installation fails."""
    try:
        install_extra("--jobs", folder, "bin/arq")
    except MissingProgram:
        return None
    return folder / "bin"


class Event(NamedTuple):
    time: float
    kind: str
    job: int
    pid: int


class Fault(NamedTuple):
    name: str
    start: float
    end: float


def unexplained_repetitions(events, faults):
    """Return the jobs that ran more often than faults explain. A fault explains one repetition of each job that was in
    flight, that is, between its enqueuing and the acknowledgement of its second-to-last run.
    """
    sent = {}
    runs = defaultdict(list)
    for event in events:
        if event.kind == "sent":
            sent[event.job] = event.time
        elif event.kind == "ran" and event.job in sent:
            runs[event.job].append(event.time)

    return [
        job
        for job, times in runs.items()
        for count, ended in enumerate(times[:-1], 1)
        if count > sum(fault.end >= sent[job] and fault.start <= ended + ACKNOWLEDGED_WITHIN_S for fault in faults)
    ]


class Application:
    """The producer and the worker of one library."""

    def __init__(self, library, programs, url, folder):
        folder.mkdir()
        self.library = library
        self.programs = programs
        self.url = url
        self.folder = folder

        self.environment = {"JOBS_URL": url, "JOBS_DIR": str(folder), "HOME": str(folder)}
        self.environment["PYTHONPATH"] = f"{APPS}{os.pathsep}{ROOT}"  # ROOT for kvstore.huey
        self.environment |= {"PYTHONDONTWRITEBYTECODE": "1", "PATH": os.environ["PATH"]}

        self.worker = None
        self.producer = None
        self.stdin = subprocess.DEVNULL
        """With PIPE, the producer waits for a line before each job."""
        self.starts = 0
        self._events = []
        self._read_bytes = 0

    def spawn(self, words, log):
        options = {"env": self.environment, "cwd": self.folder, "stdin": self.stdin, "start_new_session": True}
        with (self.folder / log).open("a") as output:
            return subprocess.Popen([self.programs / words[0], *words[1:]], stdout=output, stderr=output, **options)

    def log(self, name):
        return (self.folder / f"{name}.log").read_text()

    def produce(self, *arguments):
        self.producer = self.spawn(["python", APPS / f"{self.library}_app.py", *map(str, arguments)], "producer.log")

    def supervise(self, command=None):
        """Start the worker if it does not run."""
        if self.worker is None or self.worker.poll() is not None:
            self.kill_worker()
            self.worker = self.spawn((command or WORKERS[self.library]).format(url=self.url).split(), "worker.log")
            self.starts += 1

    def hang(self, place):
        """Make the worker block the next time that it reaches the point in its code named `place`."""
        (self.folder / place).touch()

    def kill_worker(self):
        _kill(self.worker)
        self.worker = None

    def close(self):
        self.kill_worker()
        _kill(self.producer)

    def events(self, kind=None):
        with suppress(FileNotFoundError), (self.folder / "events").open("rb") as ledger:
            ledger.seek(self._read_bytes)
            for line in ledger.read().split(b"\n")[:-1]:
                self._read_bytes += len(line) + 1
                time, name, job, pid = line.decode().split()
                self._events.append(Event(float(time), name, int(job), int(pid)))
        return [event for event in self._events if kind in (None, event.kind)]

    def jobs(self, kind):
        return {event.job for event in self.events(kind)}


def _kill(process):
    """Kill a process with its group and its descendants: RQ runs each job in a group of its own."""
    if process is None:
        return

    pids = [] if process.poll() is not None else [process.pid]
    # The list grows as it is walked. A stopped process cannot start another child.
    for pid in pids:
        with suppress(OSError):
            os.kill(pid, signal.SIGSTOP)
            pids += children(pid)

    for pid in [*pids, -process.pid]:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    process.communicate()
