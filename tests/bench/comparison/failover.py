"""Measures how long one client cannot write after the leader is killed.

A writer process prints a line for each acknowledged write. The gap is the longest interval between two lines that
ends after the SIGKILL.
"""

import os
import subprocess
import threading
import time
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from tests.bench.clusters import RunningCluster
from tests.bench.support.processes import NotAvailable

_WARMUP_WRITES: Final = 100
_WARMUP_S: Final = 1.0
_WARMUP_S_MAX: Final = 30.0
_GAP_S_MAX: Final = 40.0
_GAP_S_MIN: Final = 0.02
_RECOVERY_S: Final = 1.0
_NO_GAP_S: Final = 5.0


class _Writer:
    """The writer process, and a thread that records when each acknowledgment arrives."""

    def __init__(self, command: list[str]) -> None:
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        self._times: list[float] = []
        self._changed = threading.Condition()
        self._exited = False
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        while output := os.read(self._process.stdout.fileno(), 1 << 16):
            now = time.monotonic()
            with self._changed:
                self._times.extend([now] * output.count(b"\n"))
                self._changed.notify()
        with self._changed:
            self._exited = True
            self._changed.notify()

    def wait(self, timeout_s: float) -> list[float]:
        """Waits for the next acknowledgment or the timeout, and returns the times of all acknowledgments."""
        with self._changed:
            count = len(self._times)
            self._changed.wait_for(lambda: len(self._times) > count or self._exited, timeout_s)
            if self._exited:
                raise NotAvailable(f"the writer exited with {self._process.wait()}")
            return list(self._times)

    def close(self) -> None:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.close()
        try:
            self._process.wait(timeout=5)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._thread.join()
        self._process.stdout.close()


def measure_gap(writer_command: list[str], cluster: RunningCluster) -> tuple[float, int]:
    """Kills the leader during writes and restarts it. Returns the gap in seconds and the number of writes."""
    writer = _Writer(writer_command)
    killed: int | None = None
    try:
        started = time.monotonic()
        while len(times := writer.wait(_WARMUP_S)) < _WARMUP_WRITES or times[-1] - times[0] < _WARMUP_S:
            if time.monotonic() - started > _WARMUP_S_MAX:
                raise NotAvailable(f"only {len(times)} writes in the {_WARMUP_S_MAX:g} s before the kill")

        killed = cluster.leader().number
        killed_at = time.monotonic()
        cluster.kill(killed)

        while True:
            times = writer.wait(_RECOVERY_S / 4)
            now = time.monotonic()
            gap_s, gap_end = _longest_gap(times, killed_at)
            writing = now - times[-1] <= _RECOVERY_S
            recovered = gap_s > _GAP_S_MIN and now - gap_end > _RECOVERY_S
            if writing and (recovered or now - killed_at > _NO_GAP_S):
                return gap_s, len(times)
            if now - times[-1] > _GAP_S_MAX:
                raise NotAvailable(f"no write was acknowledged within {_GAP_S_MAX:g} s of the kill")
    finally:
        writer.close()
        if killed is not None:
            cluster.restart(killed)


def _longest_gap(times: Sequence[float], since: float) -> tuple[float, float]:
    """The length and end time of the longest interval between two consecutive times.

    Only intervals that end after `since` count. Returns zeros if there is none.
    """
    return max(((end - start, end) for start, end in pairwise(times) if end > since), default=(0.0, 0.0))
