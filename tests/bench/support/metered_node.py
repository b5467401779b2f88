"""A `kv` that measures how long its event loop is blocked, for `tests.bench.stalls`.

A timer fires in every iteration ("turn") of the loop, like those of heartbeats and elections. The length of a turn is
the CPU time of the loop's thread between two firings. At SIGUSR1, the longest turn since the last signal is written to
a file in the directory named by REPORT_VARIABLE.
"""

import asyncio
import gc
import json
import os
import runpy
import signal
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import kvstore
from kvcluster.supervisor import PROGRAM as KV
from kvstore.node.node import Node
from kvstore.state.machine import Machine
from kvstore.util.atomic_file import write_atomically
from tests.support.steady import wait_for

PROGRAM = "tests.bench.support.metered_node"
REPORT_VARIABLE = "STALLS_REPORT"

_TICK_S = 0.001
_SAMPLE_S = 0.005
_KVSTORE_DIRECTORY = str(Path(kvstore.__file__).parent) + os.sep


class Longest(NamedTuple):
    """The longest durations that a node has measured.

    `turn_ms` is an event loop iteration, not counting the slowest log entry that it applied; `entry_ms` is the
    application of one log entry. `where` names the functions in which the longest iteration spent most time.
    """

    turn_ms: float = 0.0
    entry_ms: float = 0.0
    where: str = ""


def longest(pid: int, directory: Path) -> Longest:
    """Returns the longest durations that the node with this pid has measured since the previous call."""
    report = directory / f"{pid}.json"
    report.unlink(missing_ok=True)
    os.kill(pid, signal.SIGUSR1)
    wait_for(report.exists)
    return Longest(*json.loads(report.read_text()))


class Meter:
    def __init__(self):
        self.longest = Longest()
        self._turn_began_s = None
        self._entry_s = 0.0
        self._collection_began_s = 0.0
        self._places_s = Counter()
        self._sampled_s = 0.0

    def tick(self):
        now_s = time.thread_time()
        if self._turn_began_s is not None:
            turn_ms = 1_000 * (now_s - self._turn_began_s - self._entry_s)
            if turn_ms > self.longest.turn_ms:
                where = ", ".join(f"{place} {1_000 * spent_s:.0f}" for place, spent_s in self._places_s.most_common(3))
                self.longest = self.longest._replace(turn_ms=turn_ms, where=where)
            self.longest = self.longest._replace(entry_ms=max(self.longest.entry_ms, 1_000 * self._entry_s))

        self._turn_began_s = now_s
        self._sampled_s = now_s
        self._entry_s = 0.0
        self._places_s.clear()
        asyncio.get_running_loop().call_later(_TICK_S, self.tick)

    def timed(self, apply):
        def timed_apply(*arguments):
            began_s = time.thread_time()
            try:
                return apply(*arguments)
            finally:
                self._entry_s = max(self._entry_s, time.thread_time() - began_s)

        return timed_apply

    def sample(self, _signal, frame):
        """Attributes the CPU time since the last sample to the innermost kvstore function on the stack."""
        while frame is not None and not frame.f_code.co_filename.startswith(_KVSTORE_DIRECTORY):
            frame = frame.f_back
        now_s = time.thread_time()
        if frame is not None:
            module = frame.f_code.co_filename.removeprefix(_KVSTORE_DIRECTORY).removesuffix(".py")
            self._places_s[f"{module}:{frame.f_code.co_qualname}"] += now_s - self._sampled_s
        self._sampled_s = now_s

    def on_collection(self, phase, _info):
        if phase == "start":
            self._collection_began_s = time.thread_time()
        else:
            self._sampled_s = time.thread_time()
            self._places_s["garbage collection"] += self._sampled_s - self._collection_began_s

    def report(self):
        report = Path(os.environ[REPORT_VARIABLE]) / f"{os.getpid()}.json"
        write_atomically(report, json.dumps(self.longest), durable=False)
        self.longest = Longest()


def main():
    meter = Meter()
    start = Node.start

    def metered_start(node, *arguments):
        meter.tick()
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, meter.report)
        signal.signal(signal.SIGPROF, meter.sample)
        signal.siginterrupt(signal.SIGPROF, False)
        signal.setitimer(signal.ITIMER_PROF, _SAMPLE_S, _SAMPLE_S)
        gc.callbacks.append(meter.on_collection)
        return start(node, *arguments)

    Node.start = metered_start
    Machine.apply = meter.timed(Machine.apply)
    try:
        runpy.run_module(KV, run_name="__main__")
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)


if __name__ == "__main__":
    main()
