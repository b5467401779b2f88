"""The clients of a simulated run: they send the planned operations and record the responses in the history.

Some have a session: they number their writes, and retry a write at another node while its outcome is unknown. Any write
may be sent twice under one idempotency key. However often it is sent, it is one operation of the history.
"""

import asyncio
from collections.abc import Callable
from operator import methodcaller
from typing import Any, Final

from kvjepsen.simulator.checks import Answered, Broken, History
from kvjepsen.simulator.events import Events, StreamCall
from kvjepsen.simulator.plan import DELETE, GET, KEYS, ON_EVENTS, ON_QUEUES, PUT, Operation, Schedule
from kvjepsen.simulator.queues import Outcome, Queues
from kvstore.errors import CannotConnect, ConnectionLost, KvError, MembersUnreachable
from kvstore.model.commands import MUST_BE_ABSENT, MUST_EXIST, IdempotencyToken
from kvstore.model.primitives import Level
from kvstore.testing import InvariantBroken, SimCluster
from kvstore.testing.cluster import SimNode

CALL_GRACE_S: Final = 0.5
ATTEMPTS_MAX: Final = 4


class _Session:
    """One client's session. Its writes are sequential, so the floor equals the sequence number."""

    def __init__(self, number: int) -> None:
        self._number = number
        self._sequence = 0

    def next(self) -> tuple[int, int, int]:
        self._sequence += 1
        return self._number, self._sequence, self._sequence


class Clients:
    """The clients of a run. `voters` returns the known voters; `saw` is called for each completed operation."""

    def __init__(
        self,
        cluster: SimCluster,
        history: History,
        schedule: Schedule,
        voters: Callable[[], tuple[str, ...]],
        saw: Callable[[Answered | StreamCall | Outcome], None],
    ) -> None:
        self._cluster = cluster
        self._history = history
        self._schedule = schedule
        self._voters = voters
        self._saw = saw
        self.events = Events(cluster, schedule.nodes)
        self.queues = Queues(cluster)
        self._known: dict[bytes, int] = {}

    async def run(self) -> None:
        """Run all clients' planned operations."""
        await asyncio.gather(*(self._client(number, plan) for number, plan in enumerate(self._schedule.clients)))

    async def _client(self, number: int, plan: tuple[Operation, ...]) -> None:
        session: _Session | None = None
        for place, operation in enumerate(plan):
            await asyncio.sleep(operation.pause_s)
            if operation.kind in ON_EVENTS:
                value = f"{number}.{place}.".encode().ljust(operation.size, b"x")
                self._saw(await self.events.operate(operation, value, b"%d" % number))
                continue
            if operation.kind in ON_QUEUES:
                self._saw(await self.queues.operate(operation, f"{number}.{place}".encode()))
                continue
            if session is None and number < self._schedule.sessions:
                session = await self._open_session(operation.node)
            value = f"{number}.{place}.".encode().ljust(operation.size, b"x")
            await self.operate(operation, value, session)

    async def _open_session(self, name: str) -> _Session | None:
        try:
            call = self._cluster.request(name, lambda node: node.open_session(timeout_s=1.0))
            return _Session(await asyncio.wait_for(call, 1.0 + CALL_GRACE_S))
        except (KvError, CannotConnect, ConnectionLost, TimeoutError):
            return None

    async def operate(self, operation: Operation, value: bytes, session: _Session | None = None) -> None:
        """Run one operation and record its outcome."""
        cluster, key = self._cluster, operation.key.encode()
        answered = self._history.begin(operation.kind, key, value, operation.node, operation.level, cluster.time.now)
        if operation.node not in self._voters():
            answered.floor_all, answered.all_began_s = 0, float("-inf")  # level ALL covers only the voters
        idempotency_token: IdempotencyToken | None = None
        if operation.kind in (PUT, DELETE):
            if operation.again is not None:
                idempotency_token = value[:16].rstrip(b"x")
            elif session is not None and operation.level != "one":
                idempotency_token = session.next()
        await self._attempts(operation, answered, self._condition(operation, key), idempotency_token)
        self._saw(answered)

    async def _attempts(
        self,
        operation: Operation,
        answered: Answered,
        condition: int | None,
        idempotency_token: IdempotencyToken | None,
    ) -> None:
        """Send the operation. A session retries unknown outcomes; an idempotency key is always sent once more."""
        unknown = False
        names = self._schedule.nodes
        name = operation.node
        for attempt in range(ATTEMPTS_MAX):
            outcome, answer, start = await self._attempt(operation, name, answered, condition, idempotency_token)
            if outcome == "ok":
                self._accept(operation, answered, answer, start)
                break
            unknown = unknown or outcome == "unknown"
            if not isinstance(idempotency_token, tuple) or outcome != "unknown":
                break
            name = names[(names.index(name) + attempt + 1) % len(names)] if name in names else names[0]
        else:
            outcome = "unknown"
        if outcome != "ok":
            # An earlier attempt may have been applied even though the last one was rejected.
            self._history.refused(answered, "unknown" if unknown else outcome, self._cluster.time.now)
        if isinstance(idempotency_token, bytes) and operation.again is not None:
            await self._again(operation, answered, condition, idempotency_token)

    async def _again(
        self, operation: Operation, answered: Answered, condition: int | None, idempotency_token: bytes
    ) -> None:
        """Repeat the request at another node with the same idempotency key; expect the same result, applied once."""
        assert operation.again is not None
        outcome, answer, start = await self._attempt(operation, operation.again, answered, condition, idempotency_token)
        if outcome == "ok":
            if answered.outcome == "ok":
                if answer.revision is not None and answer.revision != answered.revision:
                    raise Broken(f"revision {answer.revision} for a repetition of {answered}")
                return
            if operation.level == "one":
                if answered.outcome == "unknown":
                    return  # the first attempt may be pending elsewhere, under a receipt that no client received
                answered.node = operation.again
            self._accept(operation, answered, answer, start)
        elif answered.outcome == "not_applied" and outcome in ("unknown", "committed"):
            self._history.refused(answered, outcome, self._cluster.time.now)

    async def _attempt(
        self,
        operation: Operation,
        name: str,
        answered: Answered,
        condition: int | None,
        idempotency_token: IdempotencyToken | None,
    ) -> tuple[str, Any, int]:
        cluster = self._cluster
        answered.sent.append((name, cluster.time.now))
        start = cluster.starts[name]
        send = self._request(operation, answered, condition, idempotency_token)

        def request(node: SimNode) -> Any:
            answered.seen = min(answered.seen, node.machine.revision)
            if answered.outcome != "ok":  # keep the incarnation that first acknowledged it
                answered.start = start
            return send(node)

        try:
            answer = await asyncio.wait_for(cluster.request(name, request), operation.timeout_s + CALL_GRACE_S)
        except KvError as error:
            return error.outcome or "none", None, start
        except CannotConnect:
            return "not_applied", None, start
        except (ConnectionLost, TimeoutError):
            return "unknown", None, start
        return "ok", answer, start

    def _condition(self, operation: Operation, key: bytes) -> int | None:
        if operation.condition == "as read":
            return self._known.get(key, MUST_BE_ABSENT)
        if operation.condition is not None:
            return MUST_BE_ABSENT if operation.condition == "absent" else MUST_EXIST
        return None

    def _request(
        self,
        operation: Operation,
        answered: Answered,
        condition: int | None,
        idempotency_token: IdempotencyToken | None,
    ) -> Callable[[SimNode], Any]:
        level, timeout_s, key = Level(operation.level), operation.timeout_s, answered.key
        if operation.kind == PUT:
            value, ttl_ms = answered.value, round((operation.ttl_s or 0) * 1000)
            return lambda node: node.put(
                key,
                value,
                level=level,
                condition=condition,
                idempotency_token=idempotency_token,
                ttl_ms=ttl_ms,
                timeout_s=timeout_s,
            )
        if operation.kind == DELETE:
            return lambda node: node.delete(
                key, level=level, condition=condition, idempotency_token=idempotency_token, timeout_s=timeout_s
            )
        if operation.kind == GET:
            staleness_s = operation.staleness_s
            return lambda node: node.get(key, level=level, max_staleness_s=staleness_s, timeout_s=timeout_s)
        return lambda node: node.range(
            b"k", None, level=level, limit=KEYS, after=None, reverse=False, timeout_s=timeout_s
        )

    def _accept(self, operation: Operation, answered: Answered, answer: Any, start: int) -> None:
        now_s, key = self._cluster.time.now, answered.key
        if operation.kind in (PUT, DELETE):
            if answer.receipt is not None:
                self._history.pending(answered, answer.receipt, now_s)
                return
            self._history.written(answered, answer.revision, now_s)
            self._known[key] = answer.revision if operation.kind == PUT else MUST_BE_ABSENT
            if operation.level == "all":
                self._check_all(answered)
            return
        if operation.kind == GET:
            shown = {key: answer.record}
            self._known[key] = answer.record.mod_revision if answer.record else MUST_BE_ABSENT
        else:
            shown = dict.fromkeys(f"k{number}".encode() for number in range(KEYS))
            shown.update(answer.records)
        self._history.read(answered, shown, answer.revision, answer.applied_index, start, now_s, operation.staleness_s)

    def _check_all(self, answered: Answered) -> None:
        """Check that every running voter has applied a write acknowledged at level ALL."""
        voters = self._voters()
        for name, process in self._cluster.processes.items():
            if process.node is None or name not in voters or name not in process.node.engine.configuration.voters:
                continue  # a node that was just promoted or removed may not know it yet
            if process.node.machine.revision < answered.revision:
                if process.node.engine.applied_index < process.node.engine.status().commit_index:
                    continue  # it restarted since, and is still applying what is durable
                raise InvariantBroken("level all", f"{name} has not applied {answered}")

    async def ask_for_receipts(self, voters: tuple[str, ...]) -> None:
        """Query the outcome of every write at level ONE, from each voter in turn."""
        for number, one in enumerate(self._history.ones):
            query = methodcaller("receipt", one.receipt or "", timeout_s=5.0)
            while True:
                try:
                    self._history.record_receipt(one, await self._cluster.request(voters[number % len(voters)], query))
                    break
                except MembersUnreachable:  # two followers may have no connection yet, which nothing else needs
                    await asyncio.sleep(0.05)
