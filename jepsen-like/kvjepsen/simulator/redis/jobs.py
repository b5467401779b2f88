"""Job queues: a producer pushes to lists and a sorted set. Workers block in pops, and close, reset or vanish.

1. A job whose push was acknowledged reaches a worker's machine, or is in a queue after the faults. The exception is a
   reply that crosses its worker's reset. A refused job is never seen.
2. A blocked worker is woken for a job. If it has closed before the reply, the job returns; if it resets the connection
   after the reply, the job does not.
3. After the faults, no job stays handed out.
"""

import asyncio
import re
from collections.abc import Iterator, Sequence
from typing import Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.redis.client import LOST, Command, Connection, Failure, Reply, outcome_of
from kvjepsen.simulator.redis.workload import Workload
from kvstore.testing.sockets import SimSocket

_LIST: Final = b"b:jobs"
_MOVED: Final = b"b:moved"
_RANKED: Final = b"b:ranked"
QUEUES: Final = (_LIST, _MOVED, _RANKED)
_RETURNED: Final = b"b:returned"
_LAST: Final = b"b:last"
EXPIRING_PREFIX: Final = b"b:expiring:"
_JOB: Final = b"job."
_EXPIRING_MS: Final = 2_000
_RETURN_S_MAX: Final = 15.0
_WAKE_S_MAX: Final = 1.0


def jobs_in(reply: Reply) -> Iterator[bytes]:
    """The jobs anywhere in `reply`."""
    if isinstance(reply, list):
        for element in reply:
            yield from jobs_in(element)
    elif isinstance(reply, bytes) and reply.startswith(_JOB):
        yield reply


class JobsWorkload(Workload):
    """One producer, two workers, and a client that abandons the jobs of expiring queues."""

    EXPECTED_ERRORS = ()

    def prepare(self) -> None:
        self._outcomes: dict[bytes, str] = {}
        self._received: set[bytes] = set()
        # For each pop that its worker gave up on: the node's socket, and how much that had sent before.
        self._abandoned: list[tuple[SimSocket, int]] = []

    async def run(self) -> None:
        await asyncio.gather(self._produce(), self._work(), self._work(), self._abandon_expiring_jobs())

    async def _produce(self) -> None:
        while self.active:
            await self.pause(0.35)
            connection = await self.connect()
            job = b"%b%d" % (_JOB, len(self._outcomes))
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
        node_socket = connection.socket.other
        sent_bytes = len(node_socket.transmitted)
        connection.send(pop)

        # A command that follows the pop must not pass for a sign that its reply has arrived.
        impatient = self.rng.random() < 0.2
        if impatient:
            await self.pause(0.003)
            connection.send(("PING",))

        reply = await connection.read(self.rng.choice((0.0, 0.001, 0.004, 0.4, 1.0, 1.0)))
        if pop[0] != "BLMOVE":  # a moved job stays in the store
            self._received.update(jobs_in(reply))
            if reply is LOST:
                self._abandoned.append((node_socket, sent_bytes))
        return not impatient and not isinstance(reply, Failure) and self.rng.random() < 0.7

    async def _abandon_expiring_jobs(self) -> None:
        """Pop the only job of a queue, which deletes the queue, and close before the reply, which creates it again."""
        while self.active:
            await self.pause(1.5)
            connection = await self.connect()
            name = EXPIRING_PREFIX + connection.name.encode()
            push, pop = self.rng.choice([(("RPUSH", name, "x"), "BLPOP"), (("ZADD", name, 1, "x"), "BZPOPMIN")])
            await connection.request(("MULTI",), push, ("PEXPIRE", name, _EXPIRING_MS), ("EXEC",))
            connection.send((pop, name, 0.1))
            connection.close()

    async def finish(self, voters: Sequence[str]) -> None:
        await self.eventually(lambda: not self.redis.has_handouts(), "jobs stay handed out")

        acknowledged = {job for job, outcome in self._outcomes.items() if outcome == "committed"}
        reads = ("LRANGE", _LIST, 0, -1), ("LRANGE", _MOVED, 0, -1), ("ZRANGE", _RANKED, 0, -1)
        until_s = self.now + _RETURN_S_MAX
        while True:
            queued = set(jobs_in(await self.insist(voters, *reads)))
            if acknowledged <= queued | self._received | self._crossed_by_resets() or self.now > until_s:
                break
            await self.pause(0.3)  # a job that a vanished worker has popped takes some time to return
        self.check_replies(entered=acknowledged | queued | self._received, left=acknowledged - queued)

        await self._check_return(voters)
        await self._check_wakeup(voters)

    async def _check_return(self, voters: Sequence[str]) -> None:
        """Rule 2, for a worker that closes."""
        worker = await self.connect(self.rng.choice(voters))
        producer = await self.connect(self.rng.choice(voters))
        if isinstance(await producer.call("RPUSH", _RETURNED, "x"), Failure):
            return

        worker.send(("BLPOP", _RETURNED, 0))
        worker.close()
        await self.pause(0.05)
        if await producer.call("BLPOP", _RETURNED, 5, timeout_s=6.0) is None:
            raise Violation(f"a job was lost: its worker at {worker.node} had closed before the reply")

    async def _check_wakeup(self, voters: Sequence[str]) -> None:
        """Rule 2, for a worker that resets."""
        worker = await self.connect(self.rng.choice(voters))
        producer = await self.connect(self.rng.choice(voters))
        worker.send(("BZPOPMIN", _LAST, 0))
        await self.pause(0.02)
        if isinstance(await producer.call("ZADD", _LAST, 1, "x"), Failure):
            return

        reply = await worker.read(_WAKE_S_MAX)
        if reply is LOST and worker.open:
            raise Violation(f"a worker was not woken, after {_WAKE_S_MAX:g} s")
        worker.reset()

        await self.eventually(lambda: not self.redis.has_handouts(), "jobs stay handed out")
        if not isinstance(reply, Failure) and await self.insist(voters, ("ZCARD", _LAST)) != [0]:
            raise Violation("a job returned although its worker had read it before the reset")

    def check_replies(self, entered: set[bytes], left: set[bytes]) -> None:
        """Check rule 1, given the jobs that have entered the store and those that have left it."""
        for job, outcome in self._outcomes.items():
            if outcome == "committed" and job not in entered:
                raise Violation(f"an acknowledged job was lost: {job!r}")
            if outcome == "not_applied" and job in entered:
                raise Violation(f"a job that was refused was queued: {job!r}")

        crossed = self._crossed_by_resets()
        for job in sorted(left - self._received):
            if not Excuse.RESET_WORKER.covers(job in crossed, job):
                raise Violation(f"a job left that no worker received: {job!r}")

    def _crossed_by_resets(self) -> set[bytes]:
        """The jobs whose reply had left its node when the worker's reset arrived."""
        replies = (bytes(socket.transmitted[start:]) for socket, start in self._abandoned if socket.was_reset)
        return {job for reply in replies for job in re.findall(re.escape(_JOB) + rb"\d+", reply)}
