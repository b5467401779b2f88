"""The watches of the workload. Each connection is one operation of the history (`kvjepsen.checking.replay.timeline`).

A *follower* watches all keys for the whole run, and so gives the checker its timeline. If the history no longer reaches
it, it lists the keys and continues from there. A *visitor* opens short watches with random options.
"""

import asyncio
import json
import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, Final

from kvjepsen.checking.replay.model import Request
from kvjepsen.records import ANY_NODE
from kvjepsen.workloads.model import wire
from kvjepsen.workloads.model.clients import RETRY_PAUSE_S, TIMEOUT_S, Client, Clients
from kvstore.client.transport import AttemptFailed, Reply, Stream

_REVISIONS_PER_WATCH_MAX: Final = 500  # keeps a line of the history short
_SILENCE_S_MAX: Final = 12.0  # a node reports progress every 5 s
_VISITS_S: Final = (0.1, 0.1, 0.3, 0.3, 1.0, 1.0, 7.0)  # the longest outlasts a fault, and sees a report of progress


@dataclass(slots=True)
class Delivery:
    """What one watch has received. It has all changes from after `after` up to `until`, if the store is right.

    `after` is None until the watch has begun. `error` says why it could not continue, if the store is to blame.
    """

    clients: Clients
    after: int | None = None
    until: int = 0
    revisions: list[Any] = field(default_factory=list)
    is_compacted: bool = False
    error: str | None = None

    @property
    def is_full(self) -> bool:
        """Whether the watch should end, and another continue."""
        return len(self.revisions) >= _REVISIONS_PER_WATCH_MAX

    def begin(self, after: int) -> None:
        """The watch delivers the changes after this revision."""
        self.after = after
        self.until = after

    def add(self, revision: int, events: list[Any]) -> None:
        """A whole revision has arrived."""
        self.revisions.append([revision, self.clients.environment.clock_ns(), events])
        self.until = max(self.until, revision)
        for key, changed_at, row, *_ in events:
            self.clients.generator.on_change(key, changed_at, row)


Source = Callable[[Client, Request, Delivery], Awaitable[None]]
"""Runs one watch at a client's node, until it ends or the delivery is full."""


@contextmanager
def _recording(clients: Clients, client: Client, watch: Request) -> Iterator[Delivery]:
    """Record a watch with what it receives in the block, even if that is cancelled."""
    environment = clients.environment
    recorder = environment.recorder
    key = f"{clients.generator.prefix}watches"
    process = environment.new_process()
    invocation = recorder.invoke(process, "watch", key=key, value=watch, client=client.name, node=client.node)

    delivery = Delivery(clients)
    try:
        yield delivery
    finally:
        shown = {"after": delivery.after or 0, "until": delivery.until, "revisions": delivery.revisions}
        if delivery.error is not None:
            recorder.ok(invocation, value=shown | {"error": delivery.error})
        elif delivery.after is not None:
            recorder.ok(invocation, value=shown)
        else:
            recorder.fail(invocation, "compacted" if delivery.is_compacted else "not_begun", value=None)


class Follower:
    """Watches all keys from after the revision `after`: at `node`, or with ANY_NODE at a new one each time."""

    def __init__(self, clients: Clients, name: str, node: str, source: Source, after: int, *, previous: bool) -> None:
        self.node = node
        self._clients = clients
        self._name = name
        self._source = source
        self._watch: Request = {"prefix": clients.generator.prefix, "previous": previous, "everything": True}
        self._delivery = Delivery(clients, until=after)

    @property
    def revision(self) -> int:
        """The last revision that it has received or listed."""
        return self._delivery.until

    async def run(self) -> None:
        """Continue after `revision`, until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            next_attempt_s = loop.time() + RETRY_PAUSE_S
            client = Client(self._name, self._clients.any_node() if self.node == ANY_NODE else self.node)
            watch = self._watch | {"from": self.revision + 1}
            with _recording(self._clients, client, watch) as delivery:
                delivery.until = self.revision
                self._delivery = delivery
                await self._source(client, watch, delivery)

            if delivery.is_compacted:
                listing = await self._clients.list_keys(client)
                self._delivery = Delivery(self._clients, until=listing.fields.get("revision") or self.revision)
            elif not delivery.is_full:
                # A node that is cut off ends its watches every second. Its snapshot must not arrive during a pause.
                await asyncio.sleep(next_attempt_s - loop.time())

    def give_up(self, problem: str) -> None:
        """Record that the follower has failed."""
        with _recording(self._clients, Client(self._name, self.node), self._watch) as delivery:
            delivery.error = problem


async def visit(clients: Clients, name: str, rng: random.Random) -> None:
    """Open one short watch after another, until cancelled."""
    while True:
        client = Client(name, clients.any_node())
        watch = clients.generator.draw_watch()
        with _recording(clients, client, watch) as delivery, suppress(TimeoutError):
            async with asyncio.timeout(rng.choice(_VISITS_S)):
                await watch_over_http(client, watch, delivery)
        await asyncio.sleep(RETRY_PAUSE_S)


async def watch_over_http(client: Client, watch: Request, delivery: Delivery) -> None:
    """A `Source` that reads the server-sent events itself."""
    environment = delivery.clients.environment
    if (endpoint := environment.nodes().get(client.node)) is None:
        return

    request = wire.encode_watch(watch, TIMEOUT_S)
    with suppress(AttemptFailed):
        stream = await environment.transport.open(endpoint, request, begin_s=2 * TIMEOUT_S, idle_s=_SILENCE_S_MAX)
        with closing(stream):
            if stream.status == 200:
                delivery.begin(watch["from"] - 1 if "from" in watch else int(stream.headers["KV-Revision"]))
                await _read_events(stream, delivery)
            else:
                await _read_refusal(stream, delivery)


async def _read_refusal(stream: Stream, delivery: Delivery) -> None:
    body = b""
    while chunk := await stream.read():
        body += chunk

    problem = wire.problem_of(Reply(stream.status, stream.headers, body))
    if problem["code"] == "compacted":
        delivery.is_compacted = True
        delivery.clients.generator.oldest_revision = problem.get("revision", 0)
    elif problem["code"] == "bad_request":
        delivery.error = problem["detail"]


async def _read_events(stream: Stream, delivery: Delivery) -> None:
    unparsed = b""
    events: list[Any] = []  # of a revision whose id has not arrived
    while not delivery.is_full and (chunk := await stream.read()):
        *blocks, unparsed = (unparsed + chunk).split(b"\n\n")
        for block in blocks:
            lines = dict(line.split(": ", 1) for line in block.decode().split("\n"))
            kind = lines.get("event")
            if kind in ("put", "delete"):
                events.append(_event(kind, json.loads(lines["data"])))
                if "id" in lines:
                    delivery.add(int(lines["id"]), events)
                    events = []
            elif kind == "compacted":
                delivery.is_compacted = True
                return
            elif "id" in lines:  # a client that resumes after it misses nothing
                delivery.until = max(delivery.until, int(lines["id"]))


def _event(kind: str, data: dict[str, Any]) -> list[Any]:
    event = [wire.key_of(data), data["mod_revision"], wire.row_of(data) if kind == "put" else None]
    return [*event, wire.row_of(data["previous"])] if "previous" in data else event
