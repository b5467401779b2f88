"""`kv bench failover`: measures how long writes are unavailable when the leader is killed or paused.

Several writers per node write continuously, with a short deadline for each attempt. The gap is the time from just
before the signal to the first acknowledgement of a write that began after the leader had stopped.

A request that is waiting in a node for a leader is answered as soon as one is elected. A request that was forwarded to
a paused leader is lost, and its writer only finds out when the attempt times out. Timeouts are therefore random,
between half of `attempt_s` and all of it, so that writers do not all retry at once. These timeouts lengthen a measured
gap by about `attempt_s` / n, where n is the number of writers at the other nodes.

One more writer is an ordinary client: it knows all nodes, retries by itself, and has the default deadline. Its longest
time between two acknowledgements is reported separately, and is longer if it waits for a paused node.
"""

import asyncio
import math
import random
import secrets
import statistics
import time
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from typing import Any, Final, Literal

from kvcluster.supervisor import Cluster, NotReady
from kvjepsen.run.observer import in_thread
from kvstore.client import AsyncClient
from kvstore.errors import KvError, LocalError, NotFound
from kvstore.util.tasks import Tasks

LeaderFailure = Literal["kill", "pause"]

RETRY_S: Final = 0.005

_GAP_S_MAX: Final = 30.0
_CAUGHT_UP_S_MAX: Final = 30.0
_SETTLING_TIME_RANGE_S: Final = (0.5, 1.0)
_POLL_INTERVAL_S: Final = 0.02
_VALUE: Final = b"failover"


class Failover:
    """Measures the failover time of a running cluster.

    A gap is the time for which no write is acknowledged after the leader fails. `gaps_s` lists the gap of every round,
    by kind of fault. `client_gaps_s` lists the gaps that a client with default settings saw.
    """

    def __init__(
        self, cluster: Cluster, writers: int, attempt_s: float, progress: Callable[[str], None] = lambda line: None
    ) -> None:
        """`writers` is the number of writers per node."""
        self.gaps_s: dict[LeaderFailure, list[float]] = {"kill": [], "pause": []}
        self.client_gaps_s: dict[LeaderFailure, list[float]] = {"kill": [], "pause": []}
        self.acknowledged = 0

        self._cluster = cluster
        self._writers = writers
        self._attempt_s = attempt_s
        self._progress = progress
        self._key_prefix = f"bench/{secrets.token_hex(4)}/"

        # Resolved in each round with the time at which a write that began after `_leader_stopped_s` first succeeds.
        self._first_acknowledgement: asyncio.Future[float] | None = None
        self._leader_stopped_s = 0.0
        self._client = _OrdinaryClient()

    async def run(self, kills: int, pauses: int) -> None:
        """Run the kill rounds, then the pause rounds, and wait for every node to catch up. Raises NotReady."""
        endpoints = self._cluster.topology.endpoints
        keys = [f"{self._key_prefix}{number}".encode() for number in range(self._writers * len(endpoints))]
        async with AsyncExitStack() as stack:
            # Each client uses one node and does not retry: failing over would hide whether that node has noticed the
            # fault, and an attempt must not outlast its deadline.
            clients = [
                await stack.enter_async_context(
                    AsyncClient([url], timeout_s=self._attempt_s, sessions=False, discover=False)
                )
                for url in endpoints
            ]
            admin_client = await stack.enter_async_context(AsyncClient(endpoints))

            writers = Tasks("writers")
            for number, key in enumerate(keys):
                writers.start(self._write(clients[number % len(clients)], key))
            ordinary = await stack.enter_async_context(AsyncClient(endpoints))
            ordinary_key = f"{self._key_prefix}client".encode()
            writers.start(self._client.write(ordinary, ordinary_key))

            try:
                await self._run_rounds("kill", kills, admin_client)
                await self._run_rounds("pause", pauses, admin_client)
                await self._wait_caught_up(admin_client)
            finally:
                await writers.stop()

            for key in (*keys, ordinary_key):
                with suppress(NotFound):
                    await admin_client.delete(key)

    def to_json(self) -> dict[str, Any]:
        """Return the document for `-o json`. Times are in seconds, and null if there was no round."""
        return {
            "dir": str(self._cluster.topology.directory),
            "nodes": len(self._cluster.topology.nodes),
            "writers": self._writers * len(self._cluster.topology.nodes),
            "attempt_s": self._attempt_s,
            "kills": _summarize_gaps(self.gaps_s["kill"]),
            "pauses": _summarize_gaps(self.gaps_s["pause"]),
            "client": {
                "kills": _summarize_gaps(self.client_gaps_s["kill"]),
                "pauses": _summarize_gaps(self.client_gaps_s["pause"]),
            },
        }

    async def _run_rounds(self, fault: LeaderFailure, rounds: int, client: AsyncClient) -> None:
        for number in range(1, rounds + 1):
            await self._run_round(fault, client)
            self._progress(f"{fault} {number} of {rounds}: {self.gaps_s[fault][-1] * 1000:.0f} ms")

    async def _run_round(self, fault: LeaderFailure, client: AsyncClient) -> None:
        await self._wait_caught_up(client)
        # Inject the fault at a random point between heartbeats, after connections are established.
        await asyncio.sleep(random.uniform(*_SETTLING_TIME_RANGE_S))
        leader = await in_thread(self._cluster.wait_leader)

        self._client.start_measurement()
        fault_s = time.monotonic()
        stop_node = self._cluster.kill if fault == "kill" else self._cluster.pause
        await in_thread(stop_node, leader)
        # A write that began before this point may still have been served by the old leader.
        self._leader_stopped_s = time.monotonic()
        self._first_acknowledgement = asyncio.get_running_loop().create_future()

        try:
            async with asyncio.timeout(_GAP_S_MAX):
                acknowledged_s = await self._first_acknowledgement
                client_gap_s = await self._client.gap_s(self._leader_stopped_s)
        except TimeoutError:
            raise NotReady(f"no write was acknowledged {_GAP_S_MAX:g} s after {leader} had failed") from None
        finally:
            if fault == "pause":
                await in_thread(self._cluster.resume, leader)

        self.gaps_s[fault].append(acknowledged_s - fault_s)
        self.client_gaps_s[fault].append(client_gap_s)
        if fault == "kill":
            await in_thread(self._cluster.restart, leader)

    async def _write(self, client: AsyncClient, key: bytes) -> None:
        while True:
            begun = time.monotonic()
            try:
                await client.put(key, _VALUE, timeout_s=self._attempt_s * random.uniform(0.5, 1))
            except KvError, LocalError:
                await asyncio.sleep(RETRY_S)
                continue

            self.acknowledged += 1
            if (
                self._first_acknowledgement is not None
                and not self._first_acknowledgement.done()
                and begun > self._leader_stopped_s
            ):
                self._first_acknowledgement.set_result(time.monotonic())

    async def _wait_caught_up(self, client: AsyncClient) -> None:
        """Wait until every node is ready and has applied everything that was committed when the wait began."""
        names = self._cluster.topology.names
        deadline = time.monotonic() + _CAUGHT_UP_S_MAX
        await in_thread(self._cluster.wait_ready, names, _CAUGHT_UP_S_MAX)

        index_min: int | None = None
        while True:
            with suppress(KvError, LocalError):
                view = await client.cluster()
                if index_min is None:
                    index_min = view.commit_index
                applied = {member.name: member.applied_index or 0 for member in view.members}
                if all(applied.get(name, 0) >= index_min for name in names):
                    return
            if time.monotonic() >= deadline:
                raise NotReady(f"not every node has caught up after {_CAUGHT_UP_S_MAX:g} s")
            await asyncio.sleep(_POLL_INTERVAL_S)


class _OrdinaryClient:
    """A client with default settings. It writes sequentially, and tracks the longest time between acknowledgements."""

    def __init__(self) -> None:
        self._last_acknowledged_s = time.monotonic()
        self._longest_s = 0.0
        self._gap_future: asyncio.Future[float] | None = None
        self._leader_stopped_s = math.inf

    def start_measurement(self) -> None:
        """Start a new measurement."""
        self._longest_s = 0.0
        self._gap_future = None
        self._leader_stopped_s = math.inf

    async def gap_s(self, stopped: float) -> float:
        """Wait until a write that began after the time `stopped` is acknowledged.

        Return the longest time between two acknowledgements since `start_measurement`.
        """
        self._leader_stopped_s = stopped
        self._gap_future = asyncio.get_running_loop().create_future()
        return await self._gap_future

    async def write(self, client: AsyncClient, key: bytes) -> None:
        """Write until cancelled."""
        while True:
            begun = time.monotonic()
            try:
                await client.put(key, _VALUE)
            except KvError, LocalError:
                await asyncio.sleep(RETRY_S)
                continue

            now = time.monotonic()
            self._longest_s = max(self._longest_s, now - self._last_acknowledged_s)
            self._last_acknowledged_s = now
            if self._gap_future is not None and not self._gap_future.done() and begun > self._leader_stopped_s:
                self._gap_future.set_result(self._longest_s)


def _summarize_gaps(gaps_s: list[float]) -> dict[str, Any]:
    ordered = sorted(round(gap, 3) for gap in gaps_s)
    return {
        "rounds": len(ordered),
        "median_s": round(statistics.median(ordered), 3) if ordered else None,
        # Nearest-rank percentile, so that the result is a measured value.
        "p90_s": ordered[math.ceil(0.9 * len(ordered)) - 1] if ordered else None,
        "worst_s": ordered[-1] if ordered else None,
        "gaps_s": [round(gap, 3) for gap in gaps_s],
    }
