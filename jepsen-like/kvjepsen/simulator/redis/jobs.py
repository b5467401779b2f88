"""Job queues: a producer pushes to lists and a sorted set. Workers block in pops, and close, reset or vanish.

1. After every entry of the log, each job is in exactly one place: a queue, or a hand-out (the store's record of a
   popped job whose delivery is not yet confirmed). A job leaves the store only when its hand-out is released, and never
   reappears.
2. A job whose push was acknowledged has entered a queue; one whose push was refused has not.
3. A job that has left the store was received by a worker's machine.
4. A job that is put back into a queue with a time to live does not remove that time to live.
5. After the faults, no hand-out is left. A blocked worker is woken for a job, and if it dies without reading the reply,
   the job returns.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from kvjepsen.simulator.checks import Violation
from kvjepsen.simulator.redis.client import Command, Connection, Failure, Reply, outcome_of
from kvjepsen.simulator.redis.replay import replay
from kvjepsen.simulator.redis.workload import Workload
from kvstore.model import steps
from kvstore.state.machine import Machine
from kvstore.storage.entry import LogEntry

_LIST: Final = b"b:jobs"
_MOVED: Final = b"b:moved"
_RANKED: Final = b"b:ranked"
_LAST: Final = b"b:last"
_EXPIRING: Final = b"b:expiring:"
_JOB: Final = b"job."
_EXPIRING_MS: Final = 2_000
_DEADLINES_STAY_FROM_LEVEL: Final = 9
_WAKE_S_MAX: Final = 1.0


def _jobs_in(reply: Reply) -> Iterator[bytes]:
    if isinstance(reply, list):
        for element in reply:
            yield from _jobs_in(element)
    elif isinstance(reply, bytes) and reply.startswith(_JOB):
        yield reply


class JobsWorkload(Workload):
    """One producer, two workers, and a client that abandons the jobs of expiring queues."""

    EXPECTED_ERRORS = ()

    def prepare(self) -> None:
        self._outcomes: dict[bytes, str] = {}
        self._received: set[bytes] = set()

    async def run(self) -> None:
        await asyncio.gather(self._produce(), self._work(), self._work(), self._abandon_expiring_jobs())

    async def _produce(self) -> None:
        while self.active:
            await self.pause(0.35)
            connection, job = await self.connect(), b"%b%d" % (_JOB, len(self._outcomes))
            push = self.rng.choice(
                [("RPUSH", _LIST, job), ("LPUSH", _LIST, job), ("ZADD", _RANKED, self.rng.randrange(9), job)]
            )
            reply = await connection.call(*push)
            connection.close()
            self._outcomes[job] = outcome_of(reply)
            self.counts["jobs"] += not isinstance(reply, Failure)

    async def _work(self) -> None:
        while self.active:
            connection = await self.connect()
            while connection.open and self.active and await self._take_job(connection):
                await self.pause(0.1)
            self.leave(connection)
            await self.pause(0.15)

    async def _take_job(self, connection: Connection) -> bool:
        """Pop once. Returns whether the worker goes on."""
        wait_s = self.rng.choice((0, 0, 0.3))
        pops: list[Command] = [
            ("BLPOP", _LIST, _MOVED, wait_s),
            ("BRPOP", _MOVED, _LIST, wait_s),
            ("BLMPOP", wait_s, 2, _LIST, _MOVED, "LEFT", "COUNT", 2),
            ("BZPOPMIN", _RANKED, wait_s),
            ("BZMPOP", wait_s, 1, _RANKED, "MAX", "COUNT", 2),
            ("BLMOVE", _LIST, _MOVED, "LEFT", "RIGHT", wait_s),
            ("LPOP", _LIST),
        ]
        pop = self.rng.choice(pops)
        connection.send(pop)
        # A command that follows the pop must not pass for a sign that its reply has arrived.
        impatient = self.rng.random() < 0.2
        if impatient:
            await self.pause(0.003)
            connection.send(("PING",))
        reply = await connection.read(self.rng.choice((0.001, 0.004, 0.4, 1.0, 1.0)))
        if pop[0] != "BLMOVE":
            self._received.update(_jobs_in(reply))
        return not impatient and not isinstance(reply, Failure) and self.rng.random() < 0.7

    async def _abandon_expiring_jobs(self) -> None:
        """Pop the only job of a queue, which deletes the queue, and reset the connection, which creates it again."""
        while self.active:
            await self.pause(1.5)
            connection = await self.connect()
            name = _EXPIRING + connection.name.encode()
            push, pop = self.rng.choice([(("RPUSH", name, "x"), "BLPOP"), (("ZADD", name, 1, "x"), "BZPOPMIN")])
            await connection.request(("MULTI",), push, ("PEXPIRE", name, _EXPIRING_MS), ("EXEC",), (pop, name, 0.1))
            connection.reset()

    async def finish(self, voters: Sequence[str]) -> None:
        await self._check_wakeup_and_return(voters)
        cluster = self.redis.cluster
        await self.eventually(
            lambda: not any(node.machine.collections.handouts for name in voters if (node := cluster.node(name))),
            "jobs stay handed out",
        )

    async def _check_wakeup_and_return(self, voters: Sequence[str]) -> None:
        worker, producer = await self.connect(self.rng.choice(voters)), await self.connect(self.rng.choice(voters))
        if not worker.open:
            return
        worker.socket.pause_reading()
        worker.send(("BLPOP", _LAST, 0))
        await self.pause(0.02)
        if isinstance(await producer.call("RPUSH", _LAST, "x"), Failure):
            return
        socket = worker.socket
        await self.eventually(
            lambda: socket.has_unread_data() or socket.peer_has_closed(), "a worker was not woken", _WAKE_S_MAX
        )
        worker.close()
        if await producer.call("BLPOP", _LAST, 5, timeout_s=6.0) is None:
            raise Violation(f"a job was lost: its worker at {worker.node} died without reading it")
        await producer.call("PING")

    def check(self, committed: Sequence[LogEntry]) -> None:
        machine, present, left = Machine(), set[bytes](), set[bytes]()
        held: dict[int, set[bytes]] = {}
        popped_at_level: dict[bytes, int] = {}
        for index, batch_steps in replay(machine, committed):
            handouts = machine.collections.handouts
            leases = (lease for step in batch_steps if isinstance(step, steps.Release) for lease in step.handouts)
            released = {job for lease in leases for job in held.get(lease, ())}
            held = {lease: set(_jobs_in(list(handout.elements))) for lease, handout in handouts.items()}
            before, present = present, _stored_jobs(machine, index)
            if lost := before - present - released:
                raise Violation(f"a job was lost at entry {index}: {min(lost)!r}")
            if again := present & left:
                raise Violation(f"a job that had left is back at entry {index}: {min(again)!r}")
            left |= before - present
            for handout in handouts.values():
                if handout.name.startswith(_EXPIRING):
                    popped_at_level.setdefault(handout.name, machine.feature_level)
            _check_deadlines(machine, index, popped_at_level)
        self._check_replies(present | left, left)

    def _check_replies(self, entered: set[bytes], left: set[bytes]) -> None:
        for job, outcome in self._outcomes.items():
            if outcome == "committed" and job not in entered:
                raise Violation(f"an acknowledged job was lost: {job!r}")
            if outcome == "not_applied" and job in entered:
                raise Violation(f"a job that was refused was queued: {job!r}")
        if unseen := left - self._received:
            raise Violation(f"a job left that no worker received: {min(unseen)!r}")


def _check_deadlines(machine: Machine, index: int, popped_at_level: dict[bytes, int]) -> None:
    collections = machine.collections
    for name, level in popped_at_level.items():
        if level >= _DEADLINES_STAY_FROM_LEVEL and collections.get(name) is not None and not collections.has_ttl(name):
            raise Violation(f"a queue lost its time to live when a job was put back at entry {index}: {name!r}")


def _stored_jobs(machine: Machine, index: int) -> set[bytes]:
    """The jobs that are queued or handed out. Raises Violation if a job is stored twice."""
    collections = machine.collections
    queues = map(collections.get, (_LIST, _MOVED, _RANKED))
    parts = [part for queue in queues if queue is not None for part in queue.flat()]
    parts += [part for handout in collections.handouts.values() for part in handout.elements]
    places = Counter(_jobs_in(parts))
    if twice := [job for job, count in places.items() if count > 1]:
        raise Violation(f"a job is in two places at entry {index}: {twice[0]!r}")
    return set(places)
