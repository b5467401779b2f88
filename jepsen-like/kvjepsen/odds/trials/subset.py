"""The trial in which some nodes fail. The leader is already among them or outside them, as the trial says.

1. Create the keys that the requests need.
2. Fail the nodes while writes are in flight at the others.
3. At once, send the requests that have too few nodes. The old leader still believes that it leads.
   Then send puts at all levels together, while the leader still replicates to failed nodes that are silent.
4. When the nodes have noticed the fault, send those again, and also the requests that have enough nodes.
5. Let the disks of simulated nodes hang for longer than the timeout of some writes.
6. Restore the nodes, and check the writes that were in flight.

The settling time before step 4 depends only on the election timeout. The leader notices that it has lost its majority
within one timeout, an election ends within another, and _SETTLE_ELECTIONS adds half of a third.

Simulated clusters run on virtual time, in which waiting is free. So only they take step 5, and only their faults may
last until the nodes have disconnected their silent peers.
"""

import asyncio
import random
from collections.abc import Sequence
from functools import partial
from typing import Final

from kvjepsen.odds.in_flight import InFlightWrites, describe
from kvjepsen.odds.kinds import PLAIN, PUT, SHORT_TIMEOUT_S, Content, Write
from kvjepsen.odds.probes import Probe, Probes
from kvjepsen.odds.trials.injection import FREEZE_THEN_KILL, REFUSAL_S, Findings, Injection, split_levels
from kvjepsen.odds.trials.interface import ServingCluster
from kvjepsen.odds.trials.verification import verify_in_flight
from kvjepsen.odds.trials.waits import POLL_S, wait_healthy
from kvstore import limits
from kvstore.util.tasks import Tasks

# Times in units of the longest election timeout.
_SETTLE_ELECTIONS: Final = 2.5
# An election usually takes one timeout to notice the failure, and half of one to vote. A split vote can take longer.
_USUAL_ELECTIONS: Final = 1.5
_IN_TIME_ELECTIONS: Final = 0.6  # the first requests must arrive within the shortest timeout

# Times in seconds, in the order of the steps.
_HEAD_START_S_MAX: Final = 0.03  # of the writes in flight, before the fault
_BUSY_S: Final = 0.01  # until requests that were sent together have all arrived
_CLOSE_S: Final = 0.1  # until the other nodes have seen the connections of a killed one close
# By then, Redis and etcd have ended the requests that they hold, and the nodes have disconnected their silent peers.
_LONG_FAULT_S: Final = max(limits.REDIS_COMMAND_S_MAX, limits.PEER_SILENCE_S_MAX) + 1
_HANG_S: Final = 3 * SHORT_TIMEOUT_S  # of the disks; a node may notice a timeout that late


async def fail_subset(cluster: ServingCluster, injection: Injection, probes: Probes, leader: str) -> Findings:
    """Take the six steps."""
    return await _SubsetTrial(cluster, injection, probes, leader).run()


class _SubsetTrial:
    """The steps of one injection, and the requests that are planned for each."""

    def __init__(self, cluster: ServingCluster, injection: Injection, probes: Probes, leader: str) -> None:
        self._cluster = cluster
        self._injection = injection
        self._probes = probes
        self._leader = leader
        self._trial = injection.trial
        self._settle_s = _SETTLE_ELECTIONS * injection.election_s_max
        self._loop = asyncio.get_running_loop()
        self._tasks = Tasks("trial")

        # The leader gets its requests first, because it has the least time.
        self._alive = sorted((name for name in cluster.names if name not in self._trial.failed), key=leader.__ne__)
        self._served_levels, refused_levels = split_levels(self._trial.n, len(self._alive))
        plan_refusals = partial(probes.plan, injection.to_refuse, refused_levels, self._alive)
        self._at_once = plan_refusals()
        self._held = plan_refusals() if self._affords_long_fault() else []
        self._later = plan_refusals()
        self._service = probes.plan(injection.to_serve, self._served_levels, self._alive)

        # A majority must also be enough the first time that a cluster sees a kind of request. So it creates the keys
        # itself, after the fault. Otherwise all nodes get them before it.
        self._keys_level = "quorum" if injection.is_first and self._trial.fails_minority else "all"

    async def run(self) -> Findings:
        # 1. Create the keys.
        findings = Findings(self._leader)
        if self._keys_level == "all":
            await self._probes.create_keys(self._leader, "all")

        async with self._tasks:
            # 2. Fail the nodes.
            in_flight = await self._fail_amid_writes()
            settled_at_s = self._loop.time() + (self._settle_s if self._trial.failed and self._alive else 0.0)
            election = self._tasks.start(self._have_leader_in_time(), awaited=True)
            if self._keys_level == "quorum":  # step 1 was left to the majority
                await self._probes.create_keys(self._alive[0], "quorum")

            # 3. Send requests at once.
            refusals = await self._send_first_requests()
            findings.is_late = self._is_late(in_flight.fault_began_s)
            mixed = await self._send_mixed_levels()

            # 4. Send requests when the nodes have noticed the fault.
            await self._let_fault_last(settled_at_s)
            findings.judged = await self._send_later_requests([*refusals, mixed])
            # Only now, because the many requests above would be most of what a put waits for.
            findings.waits_s = await self._probes.time_puts(self._served_levels)
            if self._trial.has_quorum:
                await in_flight.wait()  # the majority must finish the writes in flight without the failed nodes

            # 5. Let the disks hang.
            await self._write_to_hanging_disks()

            # 6. Restore the nodes, and check the writes that were in flight.
            await self._restore()
            await in_flight.wait()
            had_leader_in_time = await election

        await wait_healthy(self._cluster)
        findings.wrong = await verify_in_flight(self._cluster, in_flight)
        findings.in_flight = in_flight.count()
        if findings.in_flight.failed and had_leader_in_time:
            findings.wrong.append(f"a majority had a leader in the usual time, but of {describe(findings.in_flight)}")
        return findings

    # -- the fault (step 2)

    async def _fail_amid_writes(self) -> InFlightWrites:
        """Begin writes at the nodes that stay alive, and fail the others."""
        writers = self._alive if self._trial.failed else []
        in_flight = InFlightWrites(self._cluster.put_once, writers, self._injection.prefix, self._tasks)
        fail = partial(self._cluster.fail, self._trial.failed, self._injection.failure.at_first)
        await in_flight.inject(fail, after_s=self._head_start_s())
        self._probes.alive = self._alive
        return in_flight

    def _head_start_s(self) -> float:
        """How long the writes run before the fault. It varies, so that the fault meets them at every stage."""
        if self._injection.is_first and not self._trial.leader_failed:
            return 0.0  # a cluster's first put must not need the failed nodes either
        return random.Random(self._trial.id).uniform(0.0, _HEAD_START_S_MAX)

    async def _have_leader_in_time(self) -> bool:
        """Whether a majority has a leader in the usual time. If so, no write in flight may fail."""
        if not self._trial.fails_minority:
            return False
        await asyncio.sleep(_USUAL_ELECTIONS * self._injection.election_s_max)
        return self._cluster.have_leader(self._alive)

    # -- right after the fault (step 3)

    async def _send_first_requests(self) -> list[asyncio.Task[None]]:
        """Send the first requests, and wait until a live leader has them. Return the tasks that await the responses."""
        # On a busy machine, hundreds of new connections would delay the plain requests, which matter most.
        plain = [probe for probe in self._at_once if probe.kind in PLAIN]
        others = [probe for probe in self._at_once if probe.kind not in PLAIN]

        refusals = []
        hold_s = self._settle_s + REFUSAL_S
        for wave in filter(None, (plain, others)):
            sending = self._probes.expect_refusals(wave, "right after the fault", self._settle_s, hold_s)
            refusals.append(self._tasks.start(sending, awaited=True))
            if not self._trial.leader_failed:
                await asyncio.sleep(POLL_S / 4)  # so that the leader gets the wave before this read
                await self._probes.ping(self._leader)
        return refusals

    async def _send_mixed_levels(self) -> asyncio.Task[None]:
        """Let each live node read puts at all levels together. Return the task that awaits the responses."""
        self._cluster.keep_busy(self._alive, _BUSY_S)
        sending = self._tasks.start(self._probes.mix_levels("right after the fault", self._settle_s), awaited=True)
        await asyncio.sleep(_BUSY_S)
        return sending

    def _is_late(self, fault_began_s: float) -> bool:
        """Whether the old leader may have stepped down before it got the first requests."""
        # Only a leader whose majority has fallen silent has a known time for which it still believes that it leads.
        if not self._injection.failure.is_silent or self._trial.has_quorum or self._trial.leader_failed:
            return False
        return self._loop.time() > fault_began_s + _IN_TIME_ELECTIONS * self._injection.election_s_max

    # -- once the nodes have noticed it (steps 4 and 5)

    def _affords_long_fault(self) -> bool:
        """Whether the fault lasts until the nodes have given up their peers. Only virtual time is that cheap."""
        if self._injection.failure == FREEZE_THEN_KILL or self._trial.leader_failed:
            return False
        return self._cluster.has_virtual_time

    async def _let_fault_last(self, settled_at_s: float) -> None:
        """Wait until the nodes have noticed the fault. Kill frozen nodes, or hold requests through a long fault."""
        await asyncio.sleep(settled_at_s - self._loop.time())
        if self._injection.failure == FREEZE_THEN_KILL:
            await self._cluster.fail(self._trial.failed, "kill")
            await asyncio.sleep(_CLOSE_S)
        elif self._held:
            holding = self._probes.expect_refusals(self._held, "after the fault", REFUSAL_S, _LONG_FAULT_S)
            await asyncio.gather(holding, asyncio.sleep(_LONG_FAULT_S))

    async def _send_later_requests(self, first_requests: Sequence[asyncio.Task[None]]) -> list[Probe]:
        """Send the remaining requests, and await all responses. Return the probes that were sent during the fault."""
        refusing = self._probes.expect_refusals(self._later, "long after the fault", REFUSAL_S, REFUSAL_S)
        later_refusals = self._tasks.start(refusing, awaited=True)
        await self._probes.expect_service(self._service, self._injection.to_serve, self._keys_level)
        await asyncio.gather(*first_requests, later_refusals)

        planned = (*self._at_once, *self._held, *self._service, *self._later)
        return [probe for probe in planned if probe.attempt is not None]

    async def _write_to_hanging_disks(self) -> None:
        """Let writes time out while they await a sync. They take effect afterwards, so none may be called refused."""
        if not self._cluster.has_virtual_time or self._probes.wrong:
            return

        writes = [kind for kind in self._injection.to_serve if isinstance(kind, Write) and kind.protocol == "http"]
        of_new_keys = [kind for kind in writes if kind.before is Content.ABSENT and not kind.first]
        self._cluster.hang_disks(self._alive, _HANG_S)
        impatient = self._probes.plan(of_new_keys, self._served_levels, self._alive[-1:])
        await asyncio.gather(self._probes.send_impatiently(impatient), asyncio.sleep(_HANG_S))

    # -- the end of the fault (step 6)

    async def _restore(self) -> None:
        """Restore the nodes. Their first reads at QUORUM ask for the last write, before they have caught up with it."""
        probes = self._probes
        missed = probes.plan([PUT], ["quorum"], probes.alive[:1]) if self._trial.fails_minority else []
        await probes.expect_service(missed, (), "quorum")

        reads = (probes.expect_kept(missed, name, "quorum", f" while {name} was down") for name in self._trial.failed)
        async with Tasks("first reads") as tasks:
            reading = [tasks.start(read, awaited=True) for read in reads] if missed else []
            await self._cluster.restore(self._trial.failed, self._injection.failure.once_noticed)
            await asyncio.gather(*reading)
