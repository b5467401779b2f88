"""What the applications of the job libraries share. Each runs in the libraries' own environment: as a worker, or as

python APP.py result            to print the result of one job
python APP.py broken            to enqueue a job that raises
python APP.py COUNT PAUSE       to enqueue COUNT numbered jobs, with PAUSE seconds after each

Before each job, the producer waits for a line or the end of its standard input.

All processes append what they do to the file `events`, as lines of time, event, job and process id.
"""

import os
import sys
import time

URL = os.environ["JOBS_URL"]
FOLDER = os.environ["JOBS_DIR"]
RQ_TIMEOUT_S = int(os.environ.get("JOBS_RQ_TIMEOUT", "30"))
FIRST_JOB = 100
BROKEN_JOB = -1


def note(event, number):
    with open(os.path.join(FOLDER, "events"), "a") as ledger:
        ledger.write(f"{time.monotonic()} {event} {number} {os.getpid()}\n")


def hang_if_requested(place, number):
    """If the test has created a file named `place`, the first process to get here blocks until it is killed."""
    try:
        os.remove(os.path.join(FOLDER, place))
    except FileNotFoundError:
        return
    note("hanging", number)
    time.sleep(600)


def wait_at_gate(number):
    """Hold the job for as long as the file `gate` exists."""
    gate = os.path.join(FOLDER, "gate")
    if os.path.exists(gate):
        note("held", number)
    while os.path.exists(gate):
        time.sleep(0.02)


class BrokenJob(Exception):
    """The error of the job that is meant to fail."""


def work(number):
    """The job that every library runs: it sleeps briefly, records the run, and returns twice `number`."""
    if number == BROKEN_JOB:
        raise BrokenJob

    wait_at_gate(number)
    hang_if_requested("in-job", number)
    time.sleep(float(os.environ.get("JOBS_SECONDS", "0.05")))
    note("ran", number)
    return 2 * number


def poll(result):
    while (value := result()) is None:
        time.sleep(0.1)
    return value


def main(enqueue, result):
    if sys.argv[1] == "result":
        print(result(21))
        return
    if sys.argv[1] == "broken":
        enqueue(BROKEN_JOB)
        return

    for number in range(FIRST_JOB, FIRST_JOB + int(sys.argv[1])):
        sys.stdin.readline()
        note("sent", number)
        try:
            enqueue(number)
        except Exception as error:
            print(f"job {number} was not acknowledged: {error!r}", flush=True)
            note("failed", number)
        else:
            note("acknowledged", number)
        time.sleep(float(sys.argv[2]))
