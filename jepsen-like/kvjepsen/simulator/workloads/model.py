"""Runs the clients of `kvjepsen.workloads.model` on a simulated cluster, and judges them by the same model."""

import asyncio
import io
import itertools
import math
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from kvjepsen.checking import replay
from kvjepsen.checking.replay.unchanged import Retention
from kvjepsen.records import ANY_NODE, NEVER, Pairing, Recorder
from kvjepsen.simulator.checks.early_expiry import early_expiry_from_s
from kvjepsen.simulator.environment.protocols import ProtocolHosts
from kvjepsen.simulator.environment.transport import SimTransport, urls_of
from kvjepsen.simulator.planning.plan import FAULT_PHASE_S, Schedule
from kvjepsen.simulator.workloads.base import SimWorkload, raise_first_finding
from kvjepsen.workloads.model.clients import Client, Clients, Environment
from kvjepsen.workloads.model.requests import Generator, Sizes
from kvjepsen.workloads.model.watchers import Follower, visit, watch_over_http
from kvstore.model.primitives import ZERO_STAMP
from kvstore.util.tasks import Tasks

_PREFIX: Final = "model/"
_TTLS_S: Final = (1.0, 1.0, 1.0, 1.6, 300 * 86_400)  # 1.6 s is a long lease in runs that check expiry
_SMALL_VALUE_BYTES: Final = (0, 0, 0, 100)
_ANY_VALUE_BYTES: Final = (*_SMALL_VALUE_BYTES * 20, 2_000, 2_000, 20_000)
_SUCCESSES_MIN: Final = 100
_EXTENSION_S_MAX: Final = 4.0
_CLIENTS: Final = 3
_MEAN_PAUSE_S: Final = 0.1
_LATE_MEAN_PAUSE_S: Final = 0.02
_CATCH_UP_S: Final = 3.0
_POLL_S: Final = 0.05


class ModelWorkload(SimWorkload):
    """Random requests over HTTP, as long as faults begin, and then until enough of them have succeeded."""

    def __init__(self, hosts: ProtocolHosts, plan: Schedule) -> None:
        self._cluster = hosts.cluster
        self._plan = plan
        self._rng = plan.random("requests of the model")
        self._tasks = Tasks("model", self._cluster.loop)
        self._watches = Tasks("watches of the model", self._cluster.loop)
        self._pairing = Pairing()
        self._counts: dict[str, int] = {}
        self._until_s = math.inf

        recorder = Recorder(io.BytesIO(), self._clock_ns, self._pairing.add)
        new_process = itertools.count().__next__
        environment = Environment(SimTransport(hosts), self._nodes, recorder, new_process, self._clock_ns, Counter())
        sizes = Sizes(_TTLS_S, _SMALL_VALUE_BYTES if plan.knobs or plan.tight else _ANY_VALUE_BYTES)
        self._clients = Clients(environment, Generator(_PREFIX, sizes, self._rng), self._rng, run_id="model")
        self._clients.generator.has_level_16 = True  # at a held level, these nodes refuse with `upgrade_incomplete`
        self._followers: list[Follower] = []

    def _clock_ns(self) -> int:
        return round(self._cluster.time.now * 1e9)

    def _nodes(self) -> Mapping[str, str]:
        return urls_of(sorted(self._cluster.processes) or self._cluster.endpoints)

    @property
    def _is_active(self) -> bool:
        now_s = self._cluster.time.now
        has_too_few = self._clients.environment.counts["ok"] < _SUCCESSES_MIN
        return now_s < FAULT_PHASE_S or (has_too_few and now_s < self._until_s)

    def start(self) -> None:
        self._tasks.start(self._run_clients())

    async def _run_clients(self) -> None:
        revision = None
        while revision is None and self._is_active:
            listing = await self._clients.list_keys(Client("first", self._clients.any_node()))
            revision = listing.fields.get("revision")
        if revision is None:
            return

        for node in (ANY_NODE, self._rng.choice(self._plan.nodes)):
            name = f"watch-at-{node}"
            follower = Follower(self._clients, name, node, watch_over_http, revision, previous=node == ANY_NODE)
            self._followers.append(follower)
            self._watches.start(follower.run())
        visits = self._watches.start(visit(self._clients, "visitor", self._rng))

        await asyncio.gather(*(self._run_client(f"model-{number}") for number in range(_CLIENTS)))
        visits.cancel()

    async def _run_client(self, name: str) -> None:
        client = Client(name, node="")
        while self._is_active:
            client.node = self._clients.any_node()
            await self._clients.take_turn(client)
            is_late = self._cluster.time.now > FAULT_PHASE_S
            await asyncio.sleep(self._rng.expovariate(1 / (_LATE_MEAN_PAUSE_S if is_late else _MEAN_PAUSE_S)))

    async def on_members_settled(self) -> None:
        self._until_s = self._cluster.time.now + _EXTENSION_S_MAX
        await self._tasks.wait()

    async def finish(self, voters: tuple[str, ...]) -> None:
        clients = [Client("last", name) for name in voters]
        await self._clients.await_expiries(clients[0])
        await self._clients.read_final_states(clients)

        last_revision = await self._clients.write_last_change(clients[0]) or 0
        with suppress(TimeoutError):  # with a low bound on watches, no node may have room for one
            async with asyncio.timeout(_CATCH_UP_S):
                while max((follower.revision for follower in self._followers), default=last_revision) < last_revision:
                    await asyncio.sleep(_POLL_S)
        await self._watches.stop()

    def check_responses(self) -> None:
        early_from_s = early_expiry_from_s(self._plan, self._cluster.invariants.committed)
        early_from_ns = NEVER if early_from_s is None else round(early_from_s * 1e9)
        history = self._pairing.history
        machines = [node.machine for node in filter(None, map(self._cluster.node, self._cluster.processes))]
        retention = Retention(
            compacted=max((machine.history.compacted for machine in machines), default=math.inf),
            has_all_tombstones=all(machine.contents.stamp_floor == ZERO_STAMP for machine in machines),
        )
        result = replay.check(history, early_from_ns, retention)
        self._counts = {"model_responses": result.responses, "model_unjudged": result.unjudged}
        raise_first_finding("the model", result, history)

    def counts(self) -> Mapping[str, int]:
        return self._counts
