"""Clients that send random requests amid the faults. They may delete any key, so a run has no other clients.

1. Every error is documented for its route, and none is internal.
2. The value of a refused write appears nowhere.
3. Reads, watches, puts and retries agree with the log (`kvjepsen.checking.responses`).
"""

import asyncio
import json
import re
from base64 import b64encode
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import Any, Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.checking.responses import Change, Exchange, ResponseChecker, Write, is_applied_twice
from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.environment.protocols import ProtocolHosts
from kvjepsen.simulator.odd_requests import SOURCES, USUAL_DATA, Draw, HttpRequest, Pipeline
from kvjepsen.simulator.odd_requests.level_one import writes_at_one
from kvjepsen.simulator.redis.client import outcome_of
from kvjepsen.simulator.redis.workload import Workload
from kvstore.client.transport import Reply
from kvstore.etcd.records import LEASES_FROM
from kvstore.model.settings import ALL_SETTING_BOUNDS, IDEMPOTENCY_WINDOW_MS, default_settings
from kvstore.testing.loop import EPOCH_MS

_CLIENTS: Final = 6
_WAIT_S: Final = 0.6
_BACKUP: Final = "GET /v1/snapshot"
# The fields of responses whose values later requests reuse.
_NUMBERS: Final = re.compile(rb'"(revision|id|session)":(\d+)')
_TEXTS: Final = re.compile(rb'"(receipt|cursor)":("[^"]+")')
# Auth with an odd password would lock all clients out.
_NAMES: Final = [name for name in SOURCES if not name.endswith(("/enable", "/disable"))]
# A run sends mostly requests of a few topics, so that they build on each other.
_TOPICS: Final = (
    "/v1/(kv|watch|revision|compact|receipts)",
    "/v3/(kv|watch)|txn",
    "lease|lock|election|txn",
    "batch|sessions|settings|txn",
    "/v1/(keys|dump|restore|usage|jobs|snapshot)",
    "/v1/auth",
    "/auth",
    "streams|txn",
    "^X",
    "^B?[LRZ]",
    "^[HS]|SCAN",
    "^[A-Z]+$",
)


def unique_value(number: int) -> bytes:
    """A value that identifies the request `number`.

    Commands that edit other values must not produce it by chance. SETRANGE writes digits, so the number is spelled in
    letters. Each letter has exactly three bits set, so BITOP AND or OR of two different letters never gives a third.
    """
    return (b"v%04d." % number).translate(bytes.maketrans(b"0123456789", b"CEFIJLQRTX"))


class RequestsWorkload(Workload):
    """Random requests without auth."""

    redis: ProtocolHosts

    def prepare(self) -> None:
        topics = ("", "PUT /v1/kv", "GET /v1/(kv|watch)", *self.rng.sample(_TOPICS, 4))  # "" matches every request
        self._topics = [[name for name in _NAMES if re.search(topic, name)] for topic in topics]
        self._seen: defaultdict[str, list[Any]] = defaultdict(list)
        """The values that responses have had, by the name of their field."""
        self._exchanges: list[Exchange] = []
        self._sent_at_one: defaultdict[str, list[Write]] = defaultdict(list)
        """The writes at level ONE, by the node that they were sent to."""
        self._names: list[str] = []
        """The idempotency keys that were sent."""
        self._refused_values: list[bytes] = []
        self._shown = bytearray()
        """All successful responses."""

    async def run(self) -> None:
        await asyncio.gather(*(self._run_client() for _ in range(_CLIENTS)))

    async def _run_client(self) -> None:
        while self.active:
            await self.pause(0.05)
            await self._take_turn(self._any_node())

    def _any_node(self) -> str:
        return self.rng.choice(sorted(self.redis.cluster.processes) or self.nodes)

    async def _take_turn(self, node: str) -> None:
        await self._send_random(node, token=None)

    async def _send_random(self, node: str, token: str | None, **keys: Sequence[str]) -> tuple[Any, Any]:
        """Returns the request and its first response. `keys` replaces the usual keys of each kind."""
        rng = self.rng
        if rng.random() < 0.03:
            await self._send_pipeline(node, token, USUAL_DATA)

        self.counts["requests"] += 1
        topic = rng.choice(self._topics)
        source = rng.choice(topic)
        value = unique_value(self.counts["requests"])
        draw = Draw(
            rng.getrandbits(32),
            odd_share=rng.choice((0.0, 0.0, 0.1, 0.5)),
            option_share=rng.choice((0.05, 0.15, 0.3)),
            usual=self._related_values(value.decode()) | keys,
        )
        request = SOURCES[source](draw)

        response: Any
        if isinstance(request, HttpRequest):
            attempts = await self._send_and_repeat(node, token, request, name=value.hex())
            response = attempts[0]
            is_refused = all(map(_is_refusal, attempts))
            if request.route == "GET /v1/kv" and rng.random() < 0.3:
                await self._read_pages(token, request.with_parameter("limit", 1))
        else:
            response = await self._send_pipeline(node, token, request)
            is_refused = _refuses_value(value, request, response)

        if is_refused:
            self._refused_values.append(value)
        return request, response

    async def _read_pages(self, token: str | None, request: HttpRequest) -> None:
        """Follow the cursor of a range from node to node."""
        while self.active and (reply := await self._send(self._any_node(), token, request)):
            cursor = json.loads(reply.body).get("cursor")
            if cursor is None:
                return
            request = request.with_parameter("cursor", cursor)
            await self.pause(0.05)

    def _related_values(self, value: str) -> dict[str, Sequence[Any]]:
        """Usual values for each field, mostly the last few that responses had. `value` is unique to the request.

        `Draw` describes the keys. "If-Match.1" is the number at offset 1 of that header's example.
        """
        seen = self._seen
        leases = seen["id"][-3:]
        return {
            **dict.fromkeys(("revision", "min_revision", "from", "If-Match.1"), seen["revision"][-20:]),
            **dict.fromkeys(("session", "KV-Session.0"), seen["session"][-2:]),
            **dict.fromkeys(("leases.id", "KeepAliveBody.ids", "number lease"), leases),
            **dict.fromkeys(("body", "text value"), (value,)),
            "etcd_lease": [LEASES_FROM + lease for lease in leases],
            "receipts.id": seen["receipt"][-3:],
            "cursor": seen["cursor"][-1:],
            "KV-Stamp": seen["KV-Stamp"][-2:],
            "KV-Pending": seen["KV-Stamp"][-2:],
            "at_ms": (EPOCH_MS + int(1000 * self.rng.uniform(0, self.now)),),
            # Of the settings that each database has, only those of database 1 are used.
            "settings.name": [name for name in ALL_SETTING_BOUNDS if not re.match(r"db(?!1_)", name)],
            "NewValue.value": (1, 2, 100, 1_000, 60_000, 1 << 20),
            "prefix": ("", "k", "k1", "x"),
            "key": ("k1", "k1", "k2", self.rng.choice(("l1", "h1", "s1", "z1", "x1"))),
            "text": ("1", "2", value),
        }

    async def _send_pipeline(self, node: str, token: str | None, pipeline: Pipeline) -> list[Any]:
        self._sent_at_one[node] += writes_at_one(pipeline)
        with closing(await self.connect(node)) as connection:
            login = [("AUTH", token)] if token else []
            all_replies = await connection.request(*login, *pipeline, timeout_s=_WAIT_S)

        replies = all_replies[len(login) :]
        self._shown += repr([reply for reply in replies if isinstance(reply, bytes | list)]).encode()
        return replies

    async def _send_and_repeat(
        self, node: str, token: str | None, request: HttpRequest, name: str
    ) -> list[Reply | None]:
        """Send a request. Some writes get a `name`, and are sent again to any node, at any level."""
        is_repeated = request.takes("Idempotency-Key") and self.rng.random() < 0.4
        if not is_repeated:
            return [await self._send(node, token, request)]

        request.headers["Idempotency-Key"] = name
        self._names.append(name)

        replies = [await self._send(node, token, request)]
        if request.takes("level"):
            request = request.with_parameter("level", self.rng.choice(("one", "one", "quorum", "all")))
        await self.pause(0.05)
        replies.append(await self._send(self._any_node(), token, request))
        return replies

    async def _send(self, node: str, token: str | None, request: HttpRequest) -> Reply | None:
        if request.takes("timeout_ms"):
            request = request.with_parameter("timeout_ms", self.rng.choice((20, 500, 500, 500, 1_000)))
        self._sent_at_one[node] += writes_at_one(request)
        headers = request.headers | ({"Authorization": f"Bearer {token}"} if token else {})
        reply = await self.redis.http(node, request.method, request.target, headers, request.body, _WAIT_S)

        summary = None if reply is None else (reply.status, reply.body[:500])
        described = f"{request!r:.500} at {node} gave {summary}"
        self.redis.cluster.note(described)
        if reply is None:
            return None

        is_disk_error = request.route == _BACKUP and b"[Errno 5]" in reply.body
        if not request.documents(reply.status, reply.body) and not Excuse.FAILED_BACKUP.covers(is_disk_error):
            raise Violation(f"an internal or undocumented error: {described}")

        self._record_reply(node, request, reply)
        return reply

    def _record_reply(self, node: str, request: HttpRequest, reply: Reply) -> None:
        """Keep a reply for the final checks, and its values for later requests."""
        sent_at_one = tuple(self._sent_at_one[node])
        self._exchanges.append(
            Exchange(request.route, request.target, request.headers, request.body, *reply, sent_at_one)
        )

        # A backup is left out, because it also holds the names of writes and their refusals.
        if reply.status < 300 and request.route != _BACKUP:
            self._shown += reply.body
            is_write = request.takes("Idempotency-Key")
            self.counts["acknowledged"] += int(is_write)
            for field, json_value in _NUMBERS.findall(reply.body) + _TEXTS.findall(reply.body):
                self._seen[field.decode()].append(json.loads(json_value))
        if _is_pending_write(request.route, reply.status):
            self._seen["KV-Stamp"].append(reply.headers["KV-Stamp"])

    async def _get(self, voters: Sequence[str], target: str) -> bytes:
        """Repeat a read on the healed cluster until it succeeds."""
        while True:
            reply = await self.redis.http(self.rng.choice(voters), "GET", target)
            if reply and reply.status == 200:
                return reply.body
            await self.pause(0.1)

    async def finish(self, voters: Sequence[str]) -> None:
        """Read the final contents, and replace the response to each write at ONE with its final receipt."""
        self._shown += await self._get(voters, "/v1/dump?prefix=")
        for position, exchange in enumerate(self._exchanges):
            if _is_pending_write(exchange.route, exchange.status):
                receipt = await self._get(voters, exchange.headers["Location"])
                self._exchanges[position] = exchange._replace(body=receipt)

    def check_changes(self, changes: Sequence[Change], repeated_after_ms: Mapping[bytes, int]) -> None:
        """Check all responses against the changes that the log has made. Raises Violation.

        `repeated_after_ms` has the log time between the first and the last entry of each name.
        """
        window_ms = default_settings()[IDEMPOTENCY_WINDOW_MS]
        for name in self._names:
            if not is_applied_twice(name, self._exchanges):
                continue
            has_expired = repeated_after_ms.get(name.encode(), 0) >= window_ms
            if not Excuse.EXPIRED_NAME.covers(has_expired):
                raise Violation(f"a named write was applied twice: {name}")

        checker = ResponseChecker(changes)
        for exchange in self._exchanges:
            if problem := checker.contradiction(exchange):
                raise Violation(f"{problem}: {exchange.route} {exchange.target:.300} {exchange.sent!r:.300}")

        visible_bytes = self._shown + b" ".join(value for _, _, value in changes if value)
        for value in self._refused_values:
            if value in visible_bytes or b64encode(value) in visible_bytes:
                raise Violation(f"a write that was refused took effect: its value is {value!r}")


def _is_pending_write(route: str, status: int) -> bool:
    """Whether a response acknowledges a write at ONE. A backup that is in progress has the same status."""
    return status == 202 and route != _BACKUP


def _refuses_value(value: bytes, pipeline: Pipeline, replies: list[Any]) -> bool:
    """Whether every command that has `value` was refused. In a transaction, the reply to EXEC decides."""
    replies_to_value = [reply for words, reply in zip(pipeline, replies, strict=True) if value in words]
    deciding = replies[-1:] if b"QUEUED" in replies_to_value else replies_to_value
    return all(outcome_of(reply) == "not_applied" for reply in deciding)


def _is_refusal(reply: Reply | None) -> bool:
    return reply is not None and reply.status >= 400 and json.loads(reply.body).get("outcome") == "not_applied"
