"""Monitors the nodes while they are fuzzed: memory, open files, counters, logs and liveness."""

import asyncio
import re
import ssl
import time
import urllib.request
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from kvcli.metrics.metrics_text import read
from kvcluster.supervisor import Cluster
from tests.bench.support.processes import rss_mib

SAMPLE_S: Final = 1.0
RESPONSE_S_MAX: Final = 20.0
COUNTERS: Final = (
    "kv_peer_bad_frames_total",
    "kv_peer_truncated_frames_total",
    "kv_peer_refused_handshakes_total",
    "kv_peer_late_handshakes_total",
    "kv_tls_refused_total",
    "kv_http_requests_total",
    "kv_redis_commands_total",
    "kv_etcd_requests_total",
)
# Log lines that no input may cause.
UNEXPECTED_LOG_LINE: Final = re.compile(
    rb"Traceback \(most recent|call_failed|Fatal error|Task exception|never retrieved|\"level\": \"(?:error|critical)\""
)
# The fuzzer connects as peers that are no members, with names such as `stranger-1`.
UNKNOWN_PEER_PREFIX: Final = "stranger"
# The fuzzer's connections overlap, so one of its peers may appear to run twice. That alarm is correct.
EXPECTED_ALARM: Final = re.compile(f'"code": "runs_twice", "node": "{UNKNOWN_PEER_PREFIX}-'.encode())


class NodeDied(Exception):
    """A node has exited or stopped responding."""


class NodeMonitor:
    """Polls all nodes of a cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.samples: list[dict[str, float]] = []
        self.slowest_response_s = 0.0
        self._context = None if cluster.tls is None else cluster.tls.context()

    async def run(self, stop: asyncio.Event) -> None:
        """Sample the nodes until `stop` is set. Raises NodeDied."""
        started_at = time.monotonic()
        while not stop.is_set():
            await asyncio.to_thread(self._sample, time.monotonic() - started_at)
            try:
                await asyncio.wait_for(stop.wait(), SAMPLE_S)
            except TimeoutError:
                continue

    def _sample(self, at_s: float) -> None:
        sample = {"at_s": round(at_s, 1)}
        for name in self._cluster.topology.names:
            process = self._cluster.process(name)
            if process is None or self._cluster.state(name) != "running":
                raise NodeDied(f"{name} has exited; the end of its log: {self._cluster.log_tail(name)}")
            sample[name] = round(rss_mib(process.pid), 1)
            sample[f"{name} files"] = len(list(Path(f"/proc/{process.pid}/fd").iterdir()))

            started = time.monotonic()
            try:
                self.get(name, "/livez")
            except OSError as error:
                raise NodeDied(f"{name} does not answer /livez: {error}") from error
            self.slowest_response_s = max(self.slowest_response_s, time.monotonic() - started)
        self.samples.append(sample)

    def get(self, name: str, path: str) -> bytes:
        """Return the body of the node's response to GET `path`."""
        url = f"{self._cluster.topology.node(name).http}{path}"
        context: ssl.SSLContext | None = self._context
        with urllib.request.urlopen(url, timeout=RESPONSE_S_MAX, context=context) as response:
            return bytes(response.read())

    def counters(self) -> dict[str, float]:
        """Return each of COUNTERS, summed over all nodes."""
        totals = dict.fromkeys(COUNTERS, 0.0)
        for name in self._cluster.topology.names:
            samples = read(self.get(name, "/metrics").decode())
            for metric in COUNTERS:
                totals[metric] += samples.total(metric) or 0.0
        return totals

    def memory(self) -> dict[str, Any]:
        """Return each node's resident memory (first, middle, last and maximum sample) and its number of open files."""
        names = self._cluster.topology.names
        first = self.samples[0]
        middle = self.samples[len(self.samples) // 2]
        last = self.samples[-1]
        return {
            name: {
                "rss_mib_first": first[name],
                "rss_mib_middle": middle[name],
                "rss_mib_last": last[name],
                "rss_mib_max": max(sample[name] for sample in self.samples),
                "files_max": max(sample[f"{name} files"] for sample in self.samples),
                "files_last": last[f"{name} files"],
            }
            for name in names
        }

    def unexpected_log_lines(self) -> dict[str, list[str]]:
        """Return the first few log lines of each node that match UNEXPECTED_LOG_LINE."""
        lines_by_node: dict[str, list[str]] = {}
        for name in self._cluster.topology.names:
            with self._cluster.topology.log_path(name).open("rb") as log:
                lines = [
                    line.decode(errors="replace")[:600]
                    for line in log
                    if UNEXPECTED_LOG_LINE.search(line) and not EXPECTED_ALARM.search(line)
                ]
            if lines:
                lines_by_node[name] = [f"{len(lines)} lines", *lines[:3]]
        return lines_by_node

    def log_bytes(self) -> int:
        """The total log size of all nodes."""
        return sum(self._cluster.topology.log_path(name).stat().st_size for name in self._cluster.topology.names)


def counter_increases(before: Mapping[str, float], after: Mapping[str, float]) -> dict[str, int]:
    """Return the increase of each counter."""
    return {name: int(after[name] - before[name]) for name in after}
