"""Job queues in a simulated run: producers push to a list and a sorted set, and workers block until they get a job.

1. After every entry of the log, each job is in exactly one place: a queue, or a hand-out (the store's record of a
   popped job whose delivery is not yet confirmed). A job leaves the store only when its hand-out is released, and never
   reappears.
2. A job whose push was acknowledged has entered a queue; one whose push was refused has not.
3. A job that has left the store was received by a worker.
4. If only one worker is blocked, it is woken when its node has a job for it.
5. At the end, no hand-out is left: every abandoned job is back in its queue.

If the cluster loses committed entries (see `checks`), only the first and the last rule are checked.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from typing import Any, Final, NamedTuple

from kvjepsen.simulator.checks import REGULAR_ENTRY_TAG, Entry, Violation
from kvjepsen.simulator.plan import ENQUEUE, Operation
from kvstore.errors import CannotConnect, ConnectionLost, KvError
from kvstore.model import commands, steps
from kvstore.model.commands import OP_ATOMIC_BATCH, Op
from kvstore.model.steps import LIST, SORTED_SET, Step
from kvstore.node.datatypes.atomic_batches import AtomicBatchWriter
from kvstore.node.datatypes.queues import Handouts, Waiters
from kvstore.state.machine import Machine
from kvstore.testing import SimCluster
from kvstore.testing.cluster import SimNode

_QUEUES: Final = {"list": (LIST, (b"jobs", b"moved")), "ranked": (SORTED_SET, (b"ranked",))}
_HOLD_MS: Final = 1_000
_POP_BLOCK_TIMEOUT_S: Final = 0.3
_GRACE_S: Final = 0.5


class QueueCall(NamedTuple):
    """One finished queue request, for the trace. For a pop, `revision` identifies the delivery of the job."""

    kind: str
    job: bytes
    node: str
    outcome: str
    revision: int = 0


class _Services:
    """The Redis server's components for one process of a node."""

    def __init__(self, node: SimNode) -> None:
        loop = asyncio.get_running_loop()
        self.writer = AtomicBatchWriter(node, loop)
        self.waiters = Waiters(node, loop)
        self.handouts = Handouts(self.writer, loop)


class QueueWorkload:
    """The simulated clients that push and pop jobs, and the checks of their results."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._services: dict[SimNode, _Services] = {}
        self._pushes: list[QueueCall] = []
        self._received: set[bytes] = set()
        self._log_was_lost = False

    @property
    def acknowledged(self) -> int:
        """The number of acknowledged pushes."""
        return sum(push.outcome == "ok" for push in self._pushes)

    def on_log_loss(self) -> None:
        """Note that the cluster has lost committed entries, which disables the checks of individual requests."""
        self._log_was_lost = True

    async def operate(self, operation: Operation, job: bytes) -> QueueCall:
        """Send one request."""
        if operation.kind == ENQUEUE:
            outcome, _ = await self._request(operation, lambda node: self._push(node, operation, job))
            self._pushes.append(QueueCall(operation.kind, job, operation.node, outcome))
            return self._pushes[-1]
        outcome, popped = await self._request(operation, lambda node: self._pop_job(node, operation))
        job, handout = popped or (b"", 0)
        return QueueCall(operation.kind, job, operation.node, outcome, handout)

    async def _request(
        self, operation: Operation, request: Callable[[SimNode], Coroutine[Any, Any, Any]]
    ) -> tuple[str, Any]:
        try:
            call = self._cluster.request(operation.node, request)
            return "ok", await asyncio.wait_for(call, operation.timeout_s + _POP_BLOCK_TIMEOUT_S + _GRACE_S)
        except KvError as error:
            return error.outcome or "not_applied", None
        except CannotConnect:
            return "not_applied", None
        except (ConnectionLost, TimeoutError):
            return "unknown", None

    def _services_of(self, node: SimNode) -> _Services:
        if node not in self._services:
            self._services[node] = _Services(node)
        return self._services[node]

    def _write(self, node: SimNode, operation: Operation, run: Sequence[Step]) -> Awaitable[Any]:
        return self._services_of(node).writer.write((), run, auth_revision=0, timeout_s=operation.timeout_s)

    async def _push(self, node: SimNode, operation: Operation, job: bytes) -> None:
        """Push a job, and also update a hash and an expiring set as job libraries do, so that all data types are
        exercised.
        """
        run: list[Step] = [
            (steps.HASH_SET, (b"details",), (job, bytes(operation.size)), 0),
            (steps.SET_ADD, (b"recent",), (job,)),
            (steps.EXPIRE, (b"recent",), _HOLD_MS, steps.IF_PERSISTENT),
        ]
        if operation.key == "ranked":
            run.append((steps.SCORE, (b"ranked",), (job, operation.pause_s), 0))
        else:
            run.append((steps.PUSH, (b"jobs",), 1, (job,), 0))
            run += [(steps.MOVE, (b"jobs", b"moved"), 0, 1)] * (operation.condition == "moves")
        await self._write(node, operation, run)

    async def _pop_job(self, node: SimNode, operation: Operation) -> tuple[bytes, int] | None:
        services, (kind, names) = self._services_of(node), _QUEUES[operation.key]
        attempts = 0

        async def pop() -> tuple[bytes, int] | None:
            nonlocal attempts
            attempts += 1
            ((_, popped),) = await self._write(node, operation, [(steps.POP, names, kind, 0, 1, _HOLD_MS)])
            return None if popped is None else (popped[1][0], popped[2])

        alone, queued = not services.waiters.blocked, any(map(node.machine.collections.get, names))
        result = await services.waiters.block(
            names, kind, pop, wait_s=_POP_BLOCK_TIMEOUT_S, timeout_s=operation.timeout_s
        )
        if alone and queued and not attempts:
            raise Violation(f"a worker at {operation.node} was not woken although a job was waiting")
        if result is not None and operation.condition != "dies":
            received = operation.condition != "resets"
            services.handouts.settle([result[1]], received=received)
            if received:
                self._received.add(result[0])
        return result

    def check(self, committed: Iterable[Entry]) -> None:
        """Check against the committed log that no job was lost or duplicated. Raises Violation."""
        if not self._pushes:
            return
        machine, present, left = Machine(), set[bytes](), set[bytes]()
        for data, index, term in committed:
            if data[:1] != REGULAR_ENTRY_TAG:
                machine.skip(index, term)
                continue
            command, handouts = commands.decode(data[1:]), machine.collections.handouts
            released = {handouts[each].elements[0] for each in _released_handouts(command.ops) if each in handouts}
            machine.apply(index, term, command)
            before, present = present, _stored_jobs(machine, index)
            if lost := before - present - released:
                raise Violation(f"a job was lost at entry {index}: {min(lost)!r}")
            if again := present & left:
                raise Violation(f"a job that had left is back at entry {index}: {min(again)!r}")
            left |= before - present
        if machine.collections.handouts:
            raise Violation(f"jobs stay handed out: {machine.collections.handouts}")
        if not self._log_was_lost:
            self._check_requests(present | left, left)

    def _check_requests(self, entered: set[bytes], left: set[bytes]) -> None:
        for push in self._pushes:
            if push.outcome == "ok" and push.job not in entered:
                raise Violation(f"an acknowledged job was lost: {push}")
            if push.outcome == "not_applied" and push.job in entered:
                raise Violation(f"a job that was refused was queued: {push}")
        if unseen := left - self._received:
            raise Violation(f"a job left that no worker received: {min(unseen)!r}")


def _released_handouts(ops: Sequence[Op]) -> list[int]:
    runs = (op[2] for op in ops if op[0] == OP_ATOMIC_BATCH)
    return [handout for run in runs for step in run if step[0] == steps.RELEASE for handout in step[2]]


def _stored_jobs(machine: Machine, index: int) -> set[bytes]:
    """Return the jobs that are queued, or delivered but not yet confirmed. Raises Violation if a
    job is stored twice.
    """
    collections = machine.collections
    queues = (collections.get(name) for _, names in _QUEUES.values() for name in names)
    parts = [part for queue in queues if queue is not None for part in queue.flat()]
    parts += [part for handout in collections.handouts.values() for part in handout.elements]
    places = Counter(part for part in parts if isinstance(part, bytes))
    if twice := [job for job, count in places.items() if count > 1]:
        raise Violation(f"a job is in two places at entry {index}: {twice[0]!r}")
    return set(places)
