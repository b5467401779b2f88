"""Runs the clients and the watches of the workload `model` on a real cluster."""

import asyncio
import math
import random
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

from kvjepsen.checking import replay, wall_clocks
from kvjepsen.records import ANY_NODE, History
from kvjepsen.workloads.model.clients import RETRY_PAUSE_S, Client, Clients, Environment
from kvjepsen.workloads.model.library_watches import watch_over_etcd, watch_with_client
from kvjepsen.workloads.model.requests import Generator, Sizes
from kvjepsen.workloads.model.watchers import Follower, Source, visit, watch_over_http
from kvjepsen.workloads.workload import ETCD, HTTP, Check, Worker, Workload, WorkloadContext, make_check
from kvstore.client._http.pool import HttpTransport
from kvstore.client.transport import NotSent, Reply, Request, Stream
from kvstore.errors import KvError, LocalError
from kvstore.util.tasks import Tasks

# A lease above 60 s is renewed through the log. The largest value exceeds a segment of a run's log.
_SIZES: Final = Sizes(ttls_s=(1.0, 1.0, 1.0, 1.5, 2.0, 90.0), value_bytes=(0,) * 20 + (100, 300, 3_000, 20_000))
_VISITORS: Final = 3
_CATCH_UP_S_MAX: Final = 60.0
_LEVEL_OF_0_22: Final = 16


class _AuthorizedTransport:
    """Adds the run's credentials to each request. It never retries."""

    def __init__(self, context: WorkloadContext) -> None:
        self._context = context
        self._pool = HttpTransport(context.access.tls)
        self._token = context.access.token
        self._renew_at_s = math.inf if context.access.user is None else 0.0
        self._login = asyncio.Lock()

    async def send(self, endpoint: str, request: Request, *, total_s: float, idle_s: float) -> Reply:
        return await self._pool.send(endpoint, await self._authorized(request), total_s=total_s, idle_s=idle_s)

    async def open(self, endpoint: str, request: Request, *, begin_s: float, idle_s: float) -> Stream:
        return await self._pool.open(endpoint, await self._authorized(request), begin_s=begin_s, idle_s=idle_s)

    async def close(self) -> None:
        await self._pool.close()

    async def _authorized(self, request: Request) -> Request:
        async with self._login:
            if time.monotonic() >= self._renew_at_s:
                await self._log_in()
        if self._token is None:
            return request
        return request.with_headers({**request.headers, "Authorization": f"Bearer {self._token}"})

    async def _log_in(self) -> None:
        access = self._context.access
        try:
            async with access.client(list(self._context.nodes.values())) as client:
                self._token, lifetime_s = await client.get_token(access.user or "", access.password or "")
        except (KvError, LocalError) as error:
            raise NotSent(f"cannot log in: {error}") from error
        self._renew_at_s = time.monotonic() + lifetime_s / 2


class Model(Workload):
    """Clients at every node send random requests over HTTP, while watches follow over every protocol that has them."""

    name = "model"
    title = "random requests with all options, and watches, get exactly what a model of the store gives"
    workers = 15
    weight = 6
    supported_protocols = (HTTP, ETCD)

    def __init__(self, context: WorkloadContext, rate_hz: float) -> None:
        super().__init__(context, rate_hz)
        self._rng = random.Random(f"{context.seed}/{self.name}")
        self._transport = _AuthorizedTransport(context)
        environment = Environment(
            self._transport, self._nodes, context.recorder, context.new_process, time.monotonic_ns, context.counts
        )
        generator = Generator(f"{self.name}/", _SIZES, self._rng)
        self._clients = Clients(environment, generator, self._rng, run_id=f"{self.name}-{context.run_id}")
        self._by_worker: dict[str, Client] = {}
        self._followers: list[Follower] = []

    def _nodes(self) -> Mapping[str, str]:
        return self.context.nodes

    async def run(self) -> None:
        revision = None
        while revision is None and not self.context.stop.is_set():
            listing = await self._clients.list_keys(Client("model-first", self._clients.any_node()))
            revision = listing.fields.get("revision")
        if revision is not None:
            self._followers = self._create_followers(revision)
            self._clients.generator.has_level_16 = await self._feature_level() >= _LEVEL_OF_0_22

        async with self._following() as watches:
            for number in range(_VISITORS):
                watches.start(visit(self._clients, f"visitor-{number}", self._rng))
            await super().run()

    async def _feature_level(self) -> int:
        """The cluster's feature level; 0 if it does not tell."""
        with suppress(KvError, LocalError):
            async with self.context.access.client(list(self._nodes().values())) as client:
                return int((await client.cluster_document())["feature_level"])
        return 0

    def _create_followers(self, after: int) -> list[Follower]:
        context = self.context
        sources: list[tuple[str, str, Source]] = [("http", node, watch_over_http) for node in context.nodes]
        sources.append(("python", ANY_NODE, partial(watch_with_client, context)))
        if ETCD in context.protocols:
            sources += [("etcd", node, partial(watch_over_etcd, context)) for node in (*context.nodes, ANY_NODE)]

        # Only some ask for previous values, because a node encodes an event once for all watches with equal options.
        return [
            Follower(self._clients, f"watch-by-{protocol}-at-{node}", node, source, after, previous=number % 3 != 1)
            for number, (protocol, node, source) in enumerate(sources)
        ]

    @asynccontextmanager
    async def _following(self) -> AsyncIterator[Tasks]:
        """Let the followers continue within the block."""
        try:
            async with Tasks("watches of the model") as watches:
                for follower in self._followers:
                    watches.start(follower.run())
                yield watches
        finally:
            await self._transport.close()

    async def run_operation(self, worker: Worker) -> None:
        await self._clients.take_turn(self._by_worker.setdefault(worker.name, Client(worker.name, worker.node)))

    async def prepare_final_reads(self) -> None:
        """Wait until the short leases have ended, so that the nodes can converge."""
        async with self._following():
            await self._clients.await_expiries(Client("model-last", self._clients.any_node()))

    async def run_final_reads(self) -> None:
        """Read the state of every node. Then every follower whose node responds must receive one last change."""
        async with self._following():
            responding = await self._clients.read_final_states([Client("model-last", node) for node in self._nodes()])
            last_revision = await self._clients.write_last_change(responding[0]) if responding else None
            if last_revision is None:
                return

            nodes = {ANY_NODE, *(client.node for client in responding)}
            behind = [follower for follower in self._followers if follower.node in nodes]
            with suppress(TimeoutError):
                async with asyncio.timeout(_CATCH_UP_S_MAX):
                    while behind := [follower for follower in behind if follower.revision < last_revision]:
                        await asyncio.sleep(RETRY_PAUSE_S)
            for follower in behind:
                follower.give_up(f"it has not caught up within {_CATCH_UP_S_MAX:g} s")

    @staticmethod
    def checks(history: History) -> list[Check]:
        early_from_ns = wall_clocks.majority_wrong_from_ns(history)
        return [make_check("model", replay.GUARANTEE, replay.check(history, early_from_ns), history)]
