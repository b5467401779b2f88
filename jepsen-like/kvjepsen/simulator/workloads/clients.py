"""The clients of a simulated run: they send the planned operations and record the responses in the history.

Some clients have a session: they number their writes, and retry a write at another node while its outcome is unknown.
Any write may be sent twice under one idempotency key. However often it is sent, it is one operation of the history.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.simulator.checks.history import History, RecordedOperation, Violation
from kvjepsen.simulator.planning.plan import DELETE, GET, KEY_COUNT, PUT, Operation, Schedule
from kvjepsen.simulator.workloads.base import SimWorkload
from kvstore.errors import CannotConnect, ConnectionLost, KvError, MembersUnreachable
from kvstore.model.commands import MUST_BE_ABSENT, MUST_EXIST, IdempotencyToken
from kvstore.model.primitives import Level
from kvstore.model.settings import RECEIPT_RUNS_MAX
from kvstore.testing import SimCluster
from kvstore.testing.cluster import SimNode

CALL_GRACE_S: Final = 0.5
ATTEMPTS_MAX: Final = 4
_CALM_SPEEDUP: Final = 20


class _Session:
    """One client's session, which numbers its writes so that the store can recognize retries.

    The client has only one write in flight, so the oldest write that it may retry is always the current one.
    """

    def __init__(self, number: int) -> None:
        self._number = number
        self._sequence = 0

    def next(self) -> tuple[int, int, int]:
        """The name of the next write: the session, the write's number, and the oldest number that may be retried."""
        self._sequence += 1
        return self._number, self._sequence, self._sequence


class Clients(SimWorkload):
    """The clients of a run. `voters` returns the known voters.

    `on_complete` is called for each completed operation, and `on_write_at_all` as soon as such a write is acknowledged.
    """

    def __init__(
        self,
        cluster: SimCluster,
        history: History,
        schedule: Schedule,
        voters: Callable[[], tuple[str, ...]],
        on_complete: Callable[[RecordedOperation], None],
        on_write_at_all: Callable[[RecordedOperation], None],
    ) -> None:
        self._cluster = cluster
        self.history = history
        self._plan = schedule
        self._voters = voters
        self._on_complete = on_complete
        self._on_write_at_all = on_write_at_all
        self._known_revisions: dict[bytes, int] = {}  # each key's last seen revision, for conditional writes

    async def run(self) -> None:
        """Run all clients' planned operations."""
        await asyncio.gather(
            *(self._run_client(number, operations) for number, operations in enumerate(self._plan.clients))
        )

    async def finish(self, voters: tuple[str, ...]) -> None:
        await self.query_receipts(voters)
        await self.read_final_values(voters[0])

    def counts(self) -> Mapping[str, int]:
        return self.history.counts()

    async def _run_client(self, number: int, operations: tuple[Operation, ...]) -> None:
        session: _Session | None = None
        for position, operation in enumerate(operations):
            # Idle time without a fault costs heartbeats, and tests nothing.
            is_calm = self._cluster.time.now > self._plan.calm_from_s and self._cluster.leader() is not None
            pause_s = operation.pause_s / _CALM_SPEEDUP if is_calm else operation.pause_s
            await asyncio.sleep(pause_s)

            value = f"{number}.{position}.".encode().ljust(operation.size, b"x")  # unique in the run
            uses_session = number < self._plan.sessions
            if uses_session and session is None:
                session = await self._open_session(operation.node)
            await self.operate(operation, value, session)

    async def _open_session(self, name: str) -> _Session | None:
        try:
            call = self._cluster.request(name, lambda node: node.open_session(timeout_s=1.0))
            return _Session(await asyncio.wait_for(call, 1.0 + CALL_GRACE_S))
        except KvError, CannotConnect, ConnectionLost, TimeoutError:
            return None

    async def operate(self, operation: Operation, value: bytes, session: _Session | None = None) -> RecordedOperation:
        """Run one operation, and return its record in the history."""
        cluster = self._cluster
        key = operation.key.encode()
        recorded = self.history.invoke(operation.kind, key, value, operation.node, operation.level, cluster.time.now)
        if operation.node not in self._voters():
            # Level ALL covers only the voters, so this node need not have any earlier write at that level.
            recorded.floor_all = 0
            recorded.all_began_s = float("-inf")

        write_name: IdempotencyToken | None = None
        # A write is named by an idempotency key (bytes), or by its number in a session (a tuple).
        if operation.kind in (PUT, DELETE):
            if operation.repeat_at is not None:
                write_name = value[:16].rstrip(b"x")  # the value's unique start, without its padding
            elif session is not None and operation.level != "one":
                write_name = session.next()

        recorded.condition = self._condition(operation, key)
        recorded.ttl_s = operation.ttl_s
        await self._send_with_retries(operation, recorded, write_name)
        self._on_complete(recorded)
        return recorded

    async def _send_with_retries(
        self, operation: Operation, recorded: RecordedOperation, write_name: IdempotencyToken | None
    ) -> None:
        """Send the operation. In a session, retry it while its outcome is unknown.

        An operation with an idempotency key is always sent a second time, to test deduplication.
        """
        may_be_applied = False
        hosts = self._plan.nodes
        host = operation.node
        for attempt in range(ATTEMPTS_MAX):
            outcome, response, incarnation = await self._attempt(operation, host, recorded, write_name)
            if outcome == "ok":
                self._record_response(operation, recorded, response, incarnation)
                break

            may_be_applied = may_be_applied or outcome == "unknown"
            is_in_session = isinstance(write_name, tuple)
            if not is_in_session or outcome != "unknown":
                break

            if host in hosts:  # move on by one node, then by two, and so on
                host = hosts[(hosts.index(host) + attempt + 1) % len(hosts)]
            else:
                host = hosts[0]

        if outcome != "ok":
            # An earlier attempt may have been applied even though the last one was rejected.
            self.history.record_failure(recorded, "unknown" if may_be_applied else outcome, self._cluster.time.now)
        if isinstance(write_name, bytes) and operation.repeat_at is not None:
            await self._repeat(operation, recorded, write_name)

    async def _repeat(self, operation: Operation, recorded: RecordedOperation, write_name: bytes) -> None:
        """Repeat the request at another node with the same idempotency key; expect the same result, applied once."""
        assert operation.repeat_at is not None
        outcome, response, incarnation = await self._attempt(operation, operation.repeat_at, recorded, write_name)
        if outcome != "ok":
            if recorded.outcome == "not_applied" and outcome in ("unknown", "committed"):
                self.history.record_failure(recorded, outcome, self._cluster.time.now)
            return

        if recorded.outcome == "ok":
            # If entries were lost meanwhile, the idempotency key may be lost with the first attempt.
            differs = response.revision not in (None, recorded.revision)
            if differs and not Excuse.ROLLBACK.covers(recorded.before_log_loss, recorded):
                raise Violation(f"revision {response.revision} for a repetition of {recorded}")
            return

        # Only the repetition has succeeded, so its response becomes that of the operation.
        if operation.level == "one":
            if recorded.outcome == "unknown":
                return  # the first attempt may be pending elsewhere, under a receipt that no client received
            recorded.node = operation.repeat_at
        self._record_response(operation, recorded, response, incarnation)

    async def _attempt(
        self, operation: Operation, host: str, recorded: RecordedOperation, write_name: IdempotencyToken | None
    ) -> tuple[str, Any, int]:
        """Send the operation once. Return the outcome, the response if any, and the incarnation of `host`."""
        cluster = self._cluster
        incarnation = cluster.starts[host]
        self.history.record_attempt(recorded, host, incarnation)
        send = self._request(operation, recorded, write_name)

        def request(node: SimNode) -> Any:
            # The revisions of a node that holds lost entries say nothing about the present log.
            applied = 0 if host in self.history.astray else node.machine.revision
            recorded.node_revision = min(recorded.node_revision, applied)
            return send(node)

        outcome = "ok"
        response = None
        recorded.unanswered += 1
        try:
            response = await asyncio.wait_for(cluster.request(host, request), operation.timeout_s + CALL_GRACE_S)
        except KvError as error:
            outcome = error.outcome or "none"  # the error of a read has no outcome
            recorded.error = error.code
        except CannotConnect:
            outcome = "not_applied"
        except ConnectionLost, TimeoutError:
            outcome = "unknown"

        if outcome != "unknown":
            recorded.unanswered -= 1
        recorded.last_attempt_ended_s = cluster.time.now
        return outcome, response, incarnation

    def _condition(self, operation: Operation, key: bytes) -> int | None:
        if operation.condition == "as read":
            return self._known_revisions.get(key, MUST_BE_ABSENT)
        if operation.condition is not None:
            return MUST_BE_ABSENT if operation.condition == "absent" else MUST_EXIST
        return None

    def _request(
        self, operation: Operation, recorded: RecordedOperation, write_name: IdempotencyToken | None
    ) -> Callable[[SimNode], Any]:
        level = Level(operation.level)
        timeout_s = operation.timeout_s
        key = recorded.key
        condition = recorded.condition

        if operation.kind == PUT:
            value = recorded.value
            ttl_ms = round((operation.ttl_s or 0) * 1000)
            return lambda node: node.put(
                key,
                value,
                level=level,
                condition=condition,
                idempotency_token=write_name,
                ttl_ms=ttl_ms,
                timeout_s=timeout_s,
            )
        if operation.kind == DELETE:
            return lambda node: node.delete(
                key, level=level, condition=condition, idempotency_token=write_name, timeout_s=timeout_s
            )
        if operation.kind == GET:
            staleness_s = operation.staleness_s
            return lambda node: node.get(key, level=level, max_staleness_s=staleness_s, timeout_s=timeout_s)
        # A range over all the keys k0, k1 and so on. ":" follows the digits.
        return lambda node: node.range(
            b"k0", b"k:", level=level, limit=KEY_COUNT, after=None, reverse=False, timeout_s=timeout_s
        )

    def _record_response(
        self, operation: Operation, recorded: RecordedOperation, response: Any, incarnation: int
    ) -> None:
        now_s = self._cluster.time.now
        key = recorded.key
        if operation.kind in (PUT, DELETE):
            if response.receipt is not None:
                self.history.record_level_one_write(recorded, response.receipt, now_s)
                return
            self.history.record_write(recorded, response.revision, now_s)
            self._known_revisions[key] = response.revision if operation.kind == PUT else MUST_BE_ABSENT
            if operation.level == "all":
                self._on_write_at_all(recorded)
            return

        if operation.kind == GET:
            records = {key: response.record}
            self._known_revisions[key] = response.record.mod_revision if response.record else MUST_BE_ABSENT
        else:
            # A key that the range does not list is recorded as absent.
            records = dict.fromkeys(f"k{number}".encode() for number in range(KEY_COUNT))
            records.update(response.records)
        self.history.record_read(recorded, records, response.revision, incarnation, now_s, operation.staleness_s)

    async def query_receipts(self, voters: tuple[str, ...]) -> None:
        """Query the outcome of every write at level ONE, from each voter in turn."""
        for number, write in enumerate(self.history.acknowledged_at_level_one()):
            receipt = await self._query_receipt(voters[number % len(voters)], write.receipt or "")
            has_expired = receipt.reason == "expired" and self._is_result_displaced(write, voters)
            if not Excuse.EXPIRED_RECEIPT.covers(has_expired):
                self.history.receipts[write] = receipt

    async def _query_receipt(self, name: str, receipt_id: str) -> Any:
        while True:
            try:
                return await self._cluster.request(name, lambda node: node.receipt(receipt_id, timeout_s=5.0))
            except MembersUnreachable:  # two followers may have no connection yet, which nothing else needs
                await asyncio.sleep(0.05)

    def _is_result_displaced(self, write: RecordedOperation, voters: tuple[str, ...]) -> bool:
        """Whether the state lacks the result of `write`, and later writes or starts of its node can explain that."""
        machines = (node.machine for node in map(self._cluster.node, voters) if node is not None)
        machine = max(machines, key=lambda replica: replica.applied_index)

        holder, epoch_hex, number = (write.receipt or "").split(".")
        epoch = int(epoch_hex, 16)
        sequence = int(number)
        if machine.origins.result(holder, epoch, sequence) is not None:
            return False

        # Only a run that has lowered these limits can displace a result.
        knobs = self._plan.knobs
        last_epoch, last_sequence = machine.origins.hint_progress(holder)
        if epoch != last_epoch:
            return RECEIPT_RUNS_MAX in knobs or "_HINT_EPOCHS_KEPT" in knobs
        return RECEIPT_RUNS_MAX in knobs and last_sequence - sequence >= knobs[RECEIPT_RUNS_MAX]

    async def read_final_values(self, name: str) -> None:
        """Read every written key at node `name`, so that the loss of its last write shows."""
        for key in sorted({write.key.decode() for write in self.history.all_writes()}):
            read = Operation(
                pause_s=0.0, kind=GET, key=key, node=name, level="quorum", condition=None, size=0, timeout_s=5.0
            )
            while (await self.operate(read, value=b"")).outcome != "ok":
                await asyncio.sleep(0.05)
