"""Sends the generator's requests over a real or a simulated network, and records each attempt.

Half of the writes have no name, like those of curl, so nothing hides a store that applies them twice. The others are
repeated: at once if they got no response, and at times much later, at any node.
"""

import asyncio
import json
import math
import random
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvjepsen.checking.replay import model
from kvjepsen.checking.replay.model import LEASE, LEASE_GONE, VALUE, Request
from kvjepsen.records import Line, Recorder
from kvjepsen.workloads.model import wire
from kvjepsen.workloads.model.requests import Generator
from kvjepsen.workloads.model.wire import Answer
from kvstore.client import transport
from kvstore.client.transport import AttemptFailed, NotSent, Reply, Transport

TIMEOUT_S: Final = 1.5
RETRY_PAUSE_S: Final = 0.1

_RESPONSE_GRACE_S: Final = 0.5  # after the request's own timeout, for the node's error to arrive
_ATTEMPTS_MAX: Final = 3
_REPEATED_WITHIN_S: Final = 30.0  # a name is remembered for ten minutes
_NAMED_WRITES_KEPT: Final = 500
_SESSION_ANSWERS_KEPT: Final = 8
_AIM_S_MAX: Final = 0.4
_AIM_OFFSETS_S: Final = (-0.3, -0.02, -0.005, 0.0, 0.005, 0.02)
_SHORT_TTL_S_MAX: Final = 5.0
_LAST_DEADLINE_S: Final = 2.0  # no short time to live is longer
_EXPIRY_POLLS: Final = 300  # RETRY_PAUSE_S apart
_FINAL_ATTEMPTS_MAX: Final = 40


class Environment(NamedTuple):
    """Where the clients run.

    `nodes` returns the endpoint of each node that may be contacted, by name. `counts` has the operations by outcome.
    """

    transport: Transport
    nodes: Callable[[], Mapping[str, str]]
    recorder: Recorder
    new_process: Callable[[], int]
    clock_ns: Callable[[], int]
    counts: Counter[str]


@dataclass(slots=True)
class _Session:
    """A client's session. `sequence` is that of its last write."""

    id: int = 0
    sequence: int = 0


@dataclass(slots=True)
class Client:
    """A client that prefers one node."""

    name: str
    node: str
    session: _Session = field(default_factory=_Session)


class _NamedWrite(NamedTuple):
    request: Request
    level: str
    sent_s: float


class Clients:
    """The clients of the workload, which share one generator."""

    def __init__(self, environment: Environment, generator: Generator, rng: random.Random, run_id: str) -> None:
        """`run_id` makes the idempotency keys differ from those of earlier runs on the same cluster."""
        self.environment = environment
        self.generator = generator
        self._rng = rng
        self._run_id = run_id
        self._answered: deque[_NamedWrite] = deque(maxlen=_NAMED_WRITES_KEPT)

    def any_node(self) -> str:
        """A random node."""
        return self._rng.choice(list(self.environment.nodes()))

    async def take_turn(self, client: Client) -> None:
        """Send a request, or a few that belong together."""
        turns = (self._send_one, self._contend, self._aim_at_expiry, self._send_batch, self._repeat_late)
        (turn,) = self._rng.choices(turns, (76, 6, 8, 5, 5))
        await turn(client)

    async def list_keys(self, client: Client) -> Answer:
        """Read all keys. The checker's timeline begins, and resumes after a gap, at such a listing."""
        listing = self.generator.new("range", prefix=self.generator.prefix, everything=True)
        return await self._attempt(client.name, client.node, listing, "quorum")

    # -- turns

    async def _send_one(self, client: Client) -> None:
        await self._perform(client, self.generator.draw())

    async def _contend(self, client: Client) -> None:
        """Send several requests for one key at once, to any nodes."""
        key = self.generator.busy_key()
        async with asyncio.TaskGroup() as group:
            for number in range(self._rng.randint(2, 4)):
                rival = Client(client.name, self.any_node()) if number else client
                group.create_task(self._perform(rival, self.generator.draw_contender(key)))

    async def _aim_at_expiry(self, client: Client) -> None:
        """Send a request for a key or a lease in the moment in which it expires, or shortly before."""
        now_s = asyncio.get_running_loop().time()
        upcoming = [expiry for expiry in self.generator.expiries if now_s < expiry.due_s < now_s + _AIM_S_MAX]
        if not upcoming:
            await self._send_one(client)
            return

        expiry = self._rng.choice(upcoming)
        await asyncio.sleep(expiry.due_s - now_s + self._rng.choice(_AIM_OFFSETS_S))
        await self._perform(client, self.generator.draw_contender(expiry.key, expiry.lease))

    async def _send_batch(self, client: Client) -> None:
        """Send requests in one batch, so that writes of the same key share an entry of the log."""
        keys = [self.generator.busy_key(), self.generator.busy_key()]
        requests = [self.generator.draw_for_key(self._rng.choice(keys)) for _ in range(self._rng.randint(2, 5))]
        for position, request in enumerate(requests):
            if request["call"] == "get":
                requests[position] = self.generator.new("get", key=request["key"])
            elif self._rng.random() < 0.5:
                request["name"] = self._idempotency_key(request)

        level = self._write_level()
        invocations = [self._invoke(client.name, client.node, request, level) for request in requests]
        try:
            reply = await self._exchange(client.node, wire.encode_batch(requests, level, TIMEOUT_S))
            answers = wire.decode_batch(requests, reply)
        except AttemptFailed as error:
            answers = [_failed(request, error) for request in requests]
        for invocation, answer in zip(invocations, answers, strict=True):
            self._complete(invocation, answer)

    async def _repeat_late(self, client: Client) -> None:
        """Repeat a write that got its response, or give its idempotency key to another write."""
        now_s = asyncio.get_running_loop().time()
        while self._answered and self._answered[0].sent_s < now_s - _REPEATED_WITHIN_S:
            self._answered.popleft()
        if not self._answered:
            return

        request, level, _ = self._rng.choice(self._answered)
        if "Idempotency-Key" in request["name"] and self._rng.random() < 0.2:
            other = {"key": self.generator.busy_key(), "value": f"instead of {request['n']}"}
            request = self.generator.new("put", **other, name=request["name"], refusal="idempotency_conflict")
        await self._attempt(client.name, client.node, request, level)

    # -- one request

    async def _perform(self, client: Client, request: Request) -> None:
        if model.is_read(request):
            await self._read(client, request)
        elif request["call"] == "keepalive" or "refusal" in request or self._rng.random() < 0.5:
            await self._attempt(client.name, client.node, request, self._write_level(request))
        else:
            await self._write_with_name(client, request)

    def _write_level(self, request: Request | None = None) -> str:
        has_level = request is None or request["call"] not in ("grant", "keepalive", "revoke", "lease")
        return "all" if has_level and self._rng.random() < 0.2 else "quorum"

    async def _read(self, client: Client, request: Request) -> None:
        """Read at any level that the request may have, and follow its pages from node to node."""
        levels = ["quorum", "quorum", "quorum"]
        if request["call"] in ("get", "range"):
            levels.append("one")
        if request["call"] in ("get", "delete_range") and "revision" not in request:
            levels.append("all")
        level = self._rng.choice(levels)

        answer = await self._attempt(client.name, client.node, request, level)
        is_pinned = level != "one" or "revision" in request
        revision = request.get("revision", answer.fields.get("revision"))
        while is_pinned and answer.cursor and answer.response and answer.response["records"]:
            last_key, _ = answer.response["records"][-1]
            if last_key == request.get("after") or self._rng.random() < 0.3:
                return
            position = {"cursor": answer.cursor, "after": last_key, "revision": revision}
            request = request | self.generator.new("range", **position)
            answer = await self._attempt(client.name, self.any_node(), request, level)

    async def _write_with_name(self, client: Client, request: Request) -> None:
        session = client.session
        if not session.id and self._rng.random() < 0.1:
            session.id = await self._open_session(client.node)
            session.sequence = 0
        if session.id and self._rng.random() < 0.5:
            session.sequence += 1
            floor = max(session.sequence - _SESSION_ANSWERS_KEPT, 1)
            request["name"] = {"KV-Session": f"{session.id}/{session.sequence}/{floor}"}
        else:
            request["name"] = self._idempotency_key(request)

        level = self._write_level(request)
        sent_s = asyncio.get_running_loop().time()
        for attempt in range(_ATTEMPTS_MAX):
            answer = await self._attempt(client.name, self.any_node() if attempt else client.node, request, level)
            if answer.fields.get("error") == "idempotency_expired":
                session.id = 0
            if answer.response is not None:
                self._answered.append(_NamedWrite(request, level, sent_s))
                return

    def _idempotency_key(self, request: Request) -> dict[str, str]:
        return {"Idempotency-Key": f"{self._run_id}-{request['n']}"}

    async def _open_session(self, node: str) -> int:
        """The id of a new session, or 0."""
        with suppress(AttemptFailed):
            reply = await self._exchange(node, wire.encode_new_session(TIMEOUT_S))
            if reply.status < 300:
                return int(json.loads(reply.body)["session"])
        return 0

    # -- one attempt

    async def _attempt(self, client: str, node: str, request: Request, level: str) -> Answer:
        sent_s = asyncio.get_running_loop().time()
        invocation = self._invoke(client, node, request, level)
        try:
            answer = wire.decode(request, await self._exchange(node, wire.encode(request, level, TIMEOUT_S)))
        except AttemptFailed as error:
            answer = _failed(request, error)
        self._complete(invocation, answer)

        if answer.oldest_revision:
            self.generator.oldest_revision = answer.oldest_revision
        elif answer.response is None:
            await asyncio.sleep(self._rng.uniform(0, RETRY_PAUSE_S))
        elif answer.outcome == "ok":
            self.generator.on_response(request, answer.response, sent_s)
        return answer

    async def _exchange(self, node: str, request: transport.Request) -> Reply:
        if (endpoint := self.environment.nodes().get(node)) is None:
            raise NotSent(f"{node} is down")
        total_s = TIMEOUT_S + _RESPONSE_GRACE_S
        return await self.environment.transport.send(endpoint, request, total_s=total_s, idle_s=total_s)

    def _invoke(self, client: str, node: str, request: Request, level: str) -> Line:
        environment = self.environment
        f = "read" if model.is_read(request) else "request"
        key = f"{self.generator.prefix}requests"
        process = environment.new_process()
        return environment.recorder.invoke(process, f, key=key, value=request, client=client, node=node, level=level)

    def _complete(self, invocation: Line, answer: Answer) -> None:
        recorder = self.environment.recorder
        record: dict[str, Callable[..., Line]] = {"ok": recorder.ok, "fail": recorder.fail, "info": recorder.info}
        record[answer.outcome](invocation, **answer.fields)

        # A fault may cause a refusal, but not an unmet condition, a read before the history, or a spared response.
        is_expected = answer.response is not None or answer.fields["error"] == "compacted"
        self.environment.counts["refused" if answer.outcome == "fail" and not is_expected else answer.outcome] += 1

    # -- the end of a run

    async def await_expiries(self, client: Client) -> None:
        """Wait until the short leases have ended. Demand that of one which is still there after many responses.

        The same goes for the keys with short deadlines.
        """
        has_passed = bool(self.generator.ttls_s) and await self._await_deadlines(client)
        listing = await self._insist(client, "range", "quorum", prefix=self.generator.prefix, everything=True)
        records = (listing.response or {}).get("records", ())
        for key, row in records:
            if has_passed and self.generator.ttls_s.get(row[VALUE], math.inf) < _LAST_DEADLINE_S:
                await self._insist(client, "get", "quorum", key=key, refusal="key_not_found")

        attached = [row[LEASE] for _, row in records]
        for lease in sorted({*attached, *self.generator.leases} - {0}):
            for _ in range(_EXPIRY_POLLS):
                response = (await self._insist(client, "lease", "quorum", lease=lease)).response
                if response is None or "error" in response or response["ttl_s"] > _SHORT_TTL_S_MAX:
                    break
                await asyncio.sleep(RETRY_PAUSE_S)
            else:
                await self._insist(client, "lease", "quorum", lease=lease, refusal=LEASE_GONE["error"])
                return

    async def _await_deadlines(self, client: Client) -> bool:
        """Put a key that is due after all short deadlines, and wait until it has expired. False if it was not put."""
        key = f"{self.generator.prefix}last-deadline"
        put = self.generator.plain_transaction(self.generator.deadline_step(key, _LAST_DEADLINE_S))
        if (await self._attempt(client.name, client.node, put, "quorum")).response is None:
            return False

        await asyncio.sleep(_LAST_DEADLINE_S)
        for _ in range(_EXPIRY_POLLS):
            if (await self._insist(client, "get", "quorum", key=key)).outcome != "ok":
                break
            await asyncio.sleep(RETRY_PAUSE_S)
        return (await self._insist(client, "get", "quorum", key=key, refusal="key_not_found")).response is not None

    async def read_final_states(self, clients: Sequence[Client]) -> list[Client]:
        """Read all keys at ONE, once each client's node has applied everything. Returns the clients that could."""
        prefix = self.generator.prefix
        responding = []
        for client in clients:
            latest = await self._insist(client, "get", "quorum", key=prefix)
            min_revision = latest.fields.get("revision") or None
            await self._insist(client, "get", "one", key=prefix, min_revision=min_revision)
            if (await self._insist(client, "range", "one", prefix=prefix)).response is not None:
                responding.append(client)
        return responding

    async def write_last_change(self, client: Client) -> int | None:
        """Put a key, so that watches have something to catch up to. Returns its revision."""
        answer = await self._insist(client, "put", "quorum", key=f"{self.generator.prefix}last", value="last")
        return answer.fields.get("revision")

    async def _insist(self, client: Client, call: str, level: str, **members: object) -> Answer:
        """Send new requests with these members until one gets a response, but not for ever."""
        for _ in range(_FINAL_ATTEMPTS_MAX):
            answer = await self._attempt(client.name, client.node, self.generator.new(call, **members), level)
            if answer.response is not None:
                break
        return answer


def _failed(request: Request, error: AttemptFailed) -> Answer:
    return wire.no_response(request, type(error).__name__, is_sent=not isinstance(error, NotSent))
