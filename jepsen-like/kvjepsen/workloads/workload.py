"""Base classes for workloads: clients that are each bound to one node, and record their operations in a history.

After an operation with unknown outcome, a client continues as a new process. A request is retried only if the store can
recognize the duplicate (sessions, idempotency keys), so the history shows what users would see.
"""

import asyncio
import itertools
import json
import random
import secrets
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Final, NamedTuple, Protocol

from kvjepsen import checker
from kvjepsen.checking.models import MODELS, to_calls
from kvjepsen.checking.verdict import Finding, Result, Verdict
from kvjepsen.programs.receiver import Receiver
from kvjepsen.records import ABSENT, ANY_NODE, FINAL, GONE, PENDING, SUPERSEDED, UNMET, History, Line, Recorder
from kvjepsen.run.access import NO_CREDENTIALS, Access
from kvstore.client import AsyncClient, LevelName, WriteResult
from kvstore.client.txn import TxnResult
from kvstore.errors import CannotConnect, KvError, LocalError, NotFound, PreconditionFailed
from kvstore.model.results import Record
from kvstore.node.hinted.receipts import parse_receipt_id
from kvstore.redis.client import RedisClient

if TYPE_CHECKING:
    from kvstore.etcd.client import EtcdClient

WRITE_S_MAX: Final = 2.0
READ_S_MAX: Final = 1.5
FINAL_S_MAX: Final = 20.0

_REFUSED_PAUSE_S: Final = 0.05
_FINAL_READERS: Final = 16
_EXPIRY_WAIT_S_MAX: Final = 60.0
_EXPIRY_POLL_S: Final = 0.2


@dataclass(frozen=True, slots=True)
class Check:
    """One check of a run: its name, the checked property in one sentence (`promise`), and the checker's result."""

    name: str
    promise: str
    result: Result
    keys: Mapping[int, str | None]
    """The key of each operation that a finding may name, by its `i`."""


HTTP: Final = "http"
REDIS: Final = "redis"
ETCD: Final = "etcd"
PROTOCOLS: Final = (HTTP, REDIS, ETCD)


class WorkloadContext:
    """State shared by all workloads of a run.

    `redis` and `etcd` give the HOST:PORT of each node's listener, if any. `protocols` lists the protocols to use,
    `access` has the clients' credentials, and `receiver` is the webhook receiver, if any. `run_id` makes idempotency
    keys differ from those of earlier runs on the same cluster.
    """

    def __init__(
        self,
        recorder: Recorder,
        nodes: Mapping[str, str],
        seed: int,
        stop: asyncio.Event,
        *,
        redis: Mapping[str, str] | None = None,
        etcd: Mapping[str, str] | None = None,
        protocols: Sequence[str] = (HTTP,),
        access: Access = NO_CREDENTIALS,
        run_id: str | None = None,
    ) -> None:
        self.recorder = recorder
        self.nodes = dict(nodes)
        self.redis = dict(redis or {})
        self.etcd = dict(etcd or {})
        self.protocols = tuple(protocols)
        self.access = access
        self.receiver: Receiver | None = None
        self.seed = seed
        self.run_id = run_id or secrets.token_hex(8)
        self.stop = stop
        self.load_allowed = asyncio.Event()  # a fault may clear it for a moment
        self.load_allowed.set()

        self.counts: Counter[str] = Counter()  # of operations, by outcome
        self.last_revision = 0  # the highest that a write has returned
        self._processes = 0

    @property
    def failed_operations(self) -> int:
        """The number of operations that were rejected or have an unknown outcome."""
        return self.counts["refused"] + self.counts["info"]

    def new_process(self) -> int:
        """Return an unused process number."""
        self._processes += 1
        return self._processes - 1


class Worker:
    """A client of one node that runs one operation at a time and records it.

    It uses HTTP unless `redis` or `etcd` is set. After each operation, `succeeded` says whether the request succeeded.

    In its methods, `send` makes the request. `f` is the operation's name in the history, such as "write" or "cas", and
    `fields` are further fields of its line there.
    """

    succeeded: bool
    last_invocation: Line
    """The invocation of the last `write`, which a receipt may complete later."""

    def __init__(
        self,
        context: WorkloadContext,
        name: str,
        node: str,
        client: AsyncClient,
        rng: random.Random,
        redis: RedisClient | None = None,
        etcd: EtcdClient | None = None,
    ) -> None:
        self.context = context
        self.name = name
        self.node = node
        self.client = client
        self.rng = rng
        self.redis = redis
        self.etcd = etcd
        self._process = context.new_process()

    async def get(self, key: str, level: LevelName = "quorum", timeout_s: float = READ_S_MAX) -> Record | None:
        """Like `read`, with a plain request over HTTP."""
        return await self.read(key, lambda: self.client.get(key, level=level, timeout_s=timeout_s), level=level)

    async def read(self, key: str, send: Callable[[], Awaitable[Record | None]], **fields: Any) -> Record | None:
        """Run and record a read of one key. Return None if the key is absent or the read failed (see `succeeded`)."""
        invocation = self._invoke("read", key, **fields)
        record: Record | None = await self._send(invocation, send)
        if not self.succeeded:
            return None
        if record is None:
            self._count_outcome(self.context.recorder.ok(invocation))
            return None

        value = json.loads(record.value)
        # A mod_revision of 0 means that there is none, as for a write at ONE that is still pending.
        revision = record.mod_revision or None
        version = None if revision is None else record.version
        self._count_outcome(self.context.recorder.ok(invocation, value=value, revision=revision, version=version))
        return record

    async def query(
        self, key: str, send: Callable[[], Awaitable[Any]], to_value: Callable[[Any], Any], **fields: Any
    ) -> Any:
        """Run and record a read whose result has no revision, such as a set or a counter."""
        invocation = self._invoke("read", key, **fields)
        response = await self._send(invocation, send)
        if self.succeeded:
            self._count_outcome(self.context.recorder.ok(invocation, value=to_value(response)))
        return response

    async def write(
        self, f: str, key: str, value: Any, send: Callable[[], Awaitable[WriteResult]], **fields: Any
    ) -> WriteResult | None:
        """Run and record a write.

        Return None if it failed or its outcome is unknown. A write at ONE is only accepted: it is recorded as unknown
        until its receipt is read.
        """
        invocation = self._invoke(f, key, value, **fields)
        self.last_invocation = invocation
        result: WriteResult | None = await self._send(invocation, send)
        if result is None:
            return None

        # etcd's responses do not count the voters, so their results have 0 for both.
        acks = {"required": result.required, "acked": result.acked} if result.required else {}
        if result.revision is None:  # a write at ONE
            self.context.recorder.info(invocation, PENDING, **acks)
            self.context.counts["accepted"] += 1
            self._process = self.context.new_process()
        else:
            self.context.last_revision = max(self.context.last_revision, result.revision)
            completion = self.context.recorder.ok(invocation, revision=result.revision, version=result.version, **acks)
            self._count_outcome(completion)
        return result

    async def mutate(
        self,
        f: str,
        key: str,
        value: Any,
        send: Callable[[], Awaitable[Any]],
        to_value: Callable[[Any], Any] | None = None,
        **fields: Any,
    ) -> None:
        """Run and record a write whose response has no revision.

        The history records `to_value(response)` as the result, or `value` if no such function is given.
        """
        invocation = self._invoke(f, key, value, **fields)
        response = await self._send(invocation, send)
        if self.succeeded:
            result_fields = {} if to_value is None else {"value": to_value(response)}
            self._count_outcome(self.context.recorder.ok(invocation, **result_fields))

    async def transact(
        self, f: str, key: str, value: Any, send: Callable[[], Awaitable[TxnResult]], **fields: Any
    ) -> TxnResult | None:
        """Run and record a writing transaction. If its comparisons do not hold, it is recorded as failed with UNMET."""
        invocation = self._invoke(f, key, value, **fields)
        result: TxnResult | None = await self._send(invocation, send)
        if result is None:
            return None
        if not result.succeeded:
            self._count_outcome(self.context.recorder.fail(invocation, UNMET))
            return result
        self.context.last_revision = max(self.context.last_revision, result.revision)
        self._count_outcome(self.context.recorder.ok(invocation, revision=result.revision))
        return result

    async def keep_alive(self, key: str, lease: int, until_ns: int, timeout_s: float) -> bool | None:
        """Renew the lease of `key` until at least `until_ns`. Return False if it has expired, None on an error."""
        invocation = self._invoke("keep", key, until_ns)
        renewed = await self._send(invocation, lambda: self.client.keep_alive([lease], timeout_s=timeout_s))
        if renewed is None:
            return None
        recorder = self.context.recorder
        alive = lease in renewed.leases
        self._count_outcome(recorder.ok(invocation) if alive else recorder.fail(invocation, GONE))
        return alive

    def _invoke(self, f: str, key: str, value: Any = None, **fields: Any) -> Line:
        self.succeeded = False
        return self.context.recorder.invoke(
            self._process, f, key=key, value=value, client=self.name, node=self.node, **fields
        )

    async def _send(self, invocation: Line, send: Callable[[], Awaitable[Any]]) -> Any:
        """Return the response of `send`. If it fails, record that, and return None."""
        recorder = self.context.recorder
        try:
            response = await send()
        except PreconditionFailed:
            self._count_outcome(recorder.fail(invocation, UNMET))
        except NotFound:
            self._count_outcome(recorder.fail(invocation, ABSENT))
        except (KvError, LocalError) as error:
            await self._record_error(invocation, error)
        else:
            self.succeeded = True
            return response
        return None

    async def _record_error(self, invocation: Line, error: KvError | LocalError) -> None:
        code = error.code if isinstance(error, KvError) else type(error).__name__
        outcome = error.outcome if isinstance(error, KvError) else None
        not_applied = outcome == "not_applied" or isinstance(error, CannotConnect)

        recorder = self.context.recorder
        if outcome == "committed":
            # A write at ALL that timed out after committing: it has only the guarantees of a write at QUORUM.
            self._count_outcome(recorder.ok(invocation, error=code))
        elif invocation.f == "read" or not_applied:
            recorder.fail(invocation, code)
            self.context.counts["refused"] += 1
        else:  # the outcome is unknown
            self._count_outcome(recorder.info(invocation, code))
            self._process = self.context.new_process()

        await asyncio.sleep(self.rng.uniform(0, 2 * _REFUSED_PAUSE_S))

    def _count_outcome(self, completion: Line) -> None:
        self.context.counts[completion.type] += 1


Operation = Callable[[Worker], Awaitable[None]]


class Workload(ABC):
    """Base class of workloads.

    A workload uses only keys under `name/`. `supported_protocols` lists the protocols that it supports, and `protocols`
    those that its workers use in this run, round-robin.
    """

    name: ClassVar[str]
    title: ClassVar[str]
    workers: ClassVar[int] = 8
    weight: ClassVar[int] = 1  # its share of a run's rate, relative to the other workloads
    single_key_operations: ClassVar[bool] = False  # its operations are reads and writes of single keys
    writes_at_one: ClassVar[bool] = False
    needs_auth: ClassVar[bool] = False
    supported_protocols: ClassVar[tuple[str, ...]] = (HTTP,)

    def __init__(self, context: WorkloadContext, rate_hz: float) -> None:
        self.context = context
        self.protocols = [protocol for protocol in context.protocols if protocol in self.supported_protocols]
        self._mean_pause_s = self.workers / rate_hz  # between two operations of one worker
        self._keys: list[str] = []  # for the final reads
        self._values = itertools.count(1)  # for writes that must be unique
        self._receipts: list[tuple[Line, str]] = []  # the invocation and the receipt id of each write at ONE

    async def run(self) -> None:
        """Run all workers until `stop` is set. Each finishes its current operation."""
        async with asyncio.TaskGroup() as group:
            for number, operation in enumerate(self.worker_operations()):
                group.create_task(self._run_worker(number, operation))

    def worker_operations(self) -> list[Operation]:
        """Return the operation that each worker repeats. Workers are assigned to the nodes round-robin."""
        return [self.run_operation] * self.workers

    async def _run_worker(self, number: int, operation: Operation) -> None:
        names = list(self.context.nodes)
        round_number, node_index = divmod(number, len(names))
        node = names[node_index]
        rng = random.Random(f"{self.context.seed}/{self.name}/{number}")
        # The offset shifts after each round of nodes, so that every node receives requests over every protocol.
        protocol = self.protocols[(number + round_number) % len(self.protocols)]

        async with AsyncExitStack() as stack:
            access = self.context.access
            client = await stack.enter_async_context(access.client([self.context.nodes[node]]))
            redis = None
            etcd = None
            if protocol == REDIS:
                redis = await stack.enter_async_context(access.redis(self.context.redis[node]))
            elif protocol == ETCD:
                etcd = await stack.enter_async_context(access.etcd(self.context.etcd[node]))
            worker = Worker(self.context, f"{self.name}-{number}", node, client, rng, redis, etcd)

            while not self.context.stop.is_set():
                await self.context.load_allowed.wait()
                await operation(worker)
                await asyncio.sleep(rng.expovariate(1 / self._mean_pause_s))

    def remember_receipt(self, worker: Worker, result: WriteResult | None) -> None:
        """Remember the receipt of a write at ONE, so that `prepare_final_reads` can record its outcome."""
        if result is not None and result.receipt is not None:
            self._receipts.append((worker.last_invocation, result.receipt))

    async def prepare_final_reads(self) -> None:
        """Finish pending work after all faults are healed. By default, record the outcomes of the writes at ONE."""
        async with self.context.access.client(list(self.context.nodes.values()), timeout_s=FINAL_S_MAX) as client:
            for invocation, receipt in self._receipts:
                outcome = await client.wait_receipt(receipt, FINAL_S_MAX)
                # If the client was free to choose a node, only the receipt says which one took the write.
                holder = parse_receipt_id(receipt).node if invocation.node == ANY_NODE else invocation.node
                if outcome.state == "committed":
                    self.context.last_revision = max(self.context.last_revision, outcome.revision or 0)
                    self.context.recorder.ok(invocation, revision=outcome.revision, node=holder)
                    self.context.counts["receipts committed"] += 1
                elif outcome.state == "superseded":
                    self.context.recorder.fail(invocation, SUPERSEDED, node=holder)
                    self.context.counts["receipts superseded"] += 1
                else:
                    self.context.counts[f"receipts {outcome.state} {outcome.reason or ''}".strip()] += 1

    async def wait_until_keys_expire(self) -> None:
        """Wait until all keys of the workload have expired, or have had more than enough time to."""
        until = time.monotonic() + _EXPIRY_WAIT_S_MAX
        async with self.context.access.client([*self.context.nodes.values()], timeout_s=_EXPIRY_WAIT_S_MAX) as client:
            while (await client.range(prefix=f"{self.name}/")).count and time.monotonic() < until:
                await asyncio.sleep(_EXPIRY_POLL_S)

    async def run_final_reads(self) -> None:
        """Read all keys as client `final`: once at QUORUM, and at ONE on every node.

        The QUORUM reads go to the first node over HTTP and, if the workload uses Redis, also to the last node over
        Redis.
        """
        nodes = list(self.context.nodes)
        keys = list(self.keys())
        await self._final_reads_over_http(nodes[0], "quorum", keys)
        if REDIS in self.protocols:
            await self._final_reads_over_redis(nodes[-1], "quorum")
        for node in nodes:
            if self.protocols == [REDIS]:
                await self._final_reads_over_redis(node, "one")
            else:
                await self._final_reads_over_http(node, "one", keys)

    async def _final_reads_over_http(self, node: str, level: LevelName, keys: Sequence[str]) -> None:
        unread_keys = iter(keys)  # shared by the readers, so each key is read once
        min_revision = self.context.last_revision if level == "one" else None
        async with self.context.access.client([self.context.nodes[node]], timeout_s=FINAL_S_MAX) as client:

            async def read_keys() -> None:
                worker = Worker(self.context, FINAL, node, client, random.Random(0))
                for key in unread_keys:
                    await self.final_read(worker, key, level, min_revision)

            await asyncio.gather(*(read_keys() for _ in range(_FINAL_READERS)))

    async def _final_reads_over_redis(self, node: str, level: LevelName) -> None:
        async with (
            self.context.access.client([self.context.nodes[node]]) as client,
            self.context.access.redis(self.context.redis[node]) as redis,
        ):
            worker = Worker(self.context, FINAL, node, client, random.Random(0), redis)
            for key in self.redis_keys():
                await self.final_read_over_redis(worker, key, level)

    async def final_read(self, worker: Worker, key: str, level: LevelName, min_revision: int | None) -> None:
        """Read one key after all faults are healed."""
        get = partial(worker.client.get, key, level=level, min_revision=min_revision)
        await worker.read(key, get, level=level, revision=min_revision)

    async def final_read_over_redis(self, worker: Worker, key: str, level: LevelName) -> None:
        """Like `final_read`, over the Redis protocol. Workloads that support Redis override it."""
        raise NotImplementedError

    def redis_keys(self) -> Iterable[str]:
        """Return the keys for the final reads over the Redis protocol; by default, all of them."""
        return self.keys()

    def keys(self) -> Iterable[str]:
        """Return the keys for the final reads."""
        return self._keys

    def _new_pool(self, prefix: str, slots: int, ops_per_key: int) -> KeyPool:
        """Return a pool whose keys get final reads."""
        return KeyPool(prefix, slots, ops_per_key, self._keys.append)

    @abstractmethod
    async def run_operation(self, worker: Worker) -> None:
        """Run and record one operation."""

    @staticmethod
    @abstractmethod
    def checks(history: History) -> list[Check]:
        """Run the workload's checkers on its own part of the history."""


class KeyPool:
    """A fixed number of active keys. Each is replaced by a new key after `ops_per_key` operations."""

    def __init__(self, prefix: str, slots: int, ops_per_key: int, on_new_key: Callable[[str], None]) -> None:
        self.keys: list[str] = []  # all so far
        self._prefix = prefix
        self._ops_per_key = ops_per_key
        self._on_new_key = on_new_key
        self._used = [0] * slots  # the number of operations on each slot's key
        self._open = [self._new_key() for _ in range(slots)]  # each slot's key

    def _new_key(self) -> str:
        key = f"{self._prefix}/{len(self.keys)}"
        self.keys.append(key)
        self._on_new_key(key)
        return key

    def pick(self, rng: random.Random) -> str:
        """Pick the key for the next operation."""
        slot = rng.randrange(len(self._open))
        if self._used[slot] >= self._ops_per_key:
            self._used[slot] = 0
            self._open[slot] = self._new_key()
        self._used[slot] += 1
        return self._open[slot]


def make_check(name: str, promise: str, result: Result, history: History) -> Check:
    """Build a Check, looking up the keys of the operations in its findings."""
    lines_in_findings = {i for finding in result.findings for i in finding.ops}
    return Check(name, promise, result, {op.i: op.key for op in history.operations if op.i in lines_in_findings})


# Linearizability as a check of a run: adapts the result of `kvjepsen.checker` to the common Result type.

LINEARIZABILITY_GUARANTEE = (
    "each read and write at QUORUM or ALL takes effect at one point between its request and its response"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class LinearizabilityResult(Result):
    """The result of a run's linearizability check. `undecided` counts the keys whose search exceeded its bounds.

    If the verdict is UNKNOWN although `undecided` is 0, there was nothing to check.
    """

    keys: int
    ops: int
    undecided: int


def check_linearizability(history: History) -> Check:
    """Check every key for linearizability. Final reads at ONE are left to the convergence checker."""
    checked = history.select(lambda op: not (op.client == FINAL and op.level == "one"))
    search = checker.check(checked)
    findings: tuple[Finding, ...] = ()
    if search.witness is not None:
        problem = f"the operations on key {search.witness.key} have no linearization"
        findings = (Finding("not linearizable", problem, search.witness.ops),)

    verdict = search.verdict
    if verdict is Verdict.VALID and not _has_required_call(checked):
        verdict = Verdict.UNKNOWN
    result = LinearizabilityResult(
        verdict=verdict,
        broken=len(search.failed),
        findings=findings,
        keys=search.keys,
        ops=search.ops,
        undecided=len(search.undecided),
    )
    return make_check("linearizable", LINEARIZABILITY_GUARANTEE, result, checked)


def _has_required_call(history: History) -> bool:
    """Whether any call constrains the order. A history of only rejected or unanswered calls is trivially valid."""
    return any(call.required for operations in history.by_key().values() for call in to_calls(operations, MODELS["kv"]))


# The client's interface to a register, for every protocol.


class ReadResult(NamedTuple):
    """The value and revision that a read returned. An absent key has the value None and the revision 0.

    `revision` is None if the protocol reports no revisions.
    """

    value: Any
    revision: int | None = None

    @classmethod
    def of(cls, record: Record | None) -> ReadResult:
        if record is None:
            return cls(value=None, revision=0)
        return cls(json.loads(record.value), record.mod_revision)


class RegisterClient(Protocol):
    """A client's interface to registers. Every operation is recorded, including failures."""

    async def read(self, key: str, level: LevelName, timeout_s: float) -> ReadResult | None:
        """Read the key. Return None if the read failed."""

    async def write(self, key: str, value: int, level: LevelName) -> None: ...

    async def delete(self, key: str, level: LevelName) -> None: ...

    async def cas(self, key: str, seen: ReadResult, new: int, level: LevelName) -> None:
        """Write `new` if the key has not changed since the read that returned `seen`."""
