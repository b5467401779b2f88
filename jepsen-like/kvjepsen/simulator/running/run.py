"""Executes and checks one simulated run: seed -> plan -> faults and operations -> everything heals -> checks.

The same plan gives the same trace, to the byte. `Result.trace_hash` covers every piece of data that was delivered,
every fault and every response.
"""

import asyncio
import hashlib
import math
import struct
import traceback
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import ClassVar, Final, NoReturn
from unittest import mock

from kvjepsen.checking.excuses import Excuse, counting_excuses
from kvjepsen.mutants.rules import MUTANTS, TRIGGERS
from kvjepsen.simulator.checks.early_expiry import early_expiry_from_s
from kvjepsen.simulator.checks.history import History, InjectedFaults, RecordedOperation, Violation
from kvjepsen.simulator.checks.level_one import check_level_one, evidence_of_clients
from kvjepsen.simulator.checks.logged_errors import failing_on_logged_exceptions
from kvjepsen.simulator.checks.registers import check_registers
from kvjepsen.simulator.environment.clocks import JUMP_ACCEPTED_S
from kvjepsen.simulator.environment.knobs import TIGHT_LIMITS, knobs_set
from kvjepsen.simulator.faults.kinds import KINDS
from kvjepsen.simulator.faults.nemesis import SimNemesis
from kvjepsen.simulator.faults.processes import LongTurn
from kvjepsen.simulator.faults.wall_clocks import WRONG_CLOCKS
from kvjepsen.simulator.guards import try_guards
from kvjepsen.simulator.invariants.log import LogInvariants
from kvjepsen.simulator.invariants.long_turns import check_long_turns
from kvjepsen.simulator.invariants.nodes import check_level_all
from kvjepsen.simulator.invariants.raft import observe_processes
from kvjepsen.simulator.invariants.replay import CommittedLog
from kvjepsen.simulator.planning.generator import make_schedule
from kvjepsen.simulator.planning.plan import HEAL_S_MAX, PUT, Operation, Schedule
from kvjepsen.simulator.redis.linearizable import outlives_run
from kvjepsen.simulator.workloads.base import FinalLog
from kvjepsen.simulator.workloads.clients import Clients
from kvjepsen.simulator.workloads.kinds import create_workloads
from kvstore import limits
from kvstore.errors import KvError
from kvstore.model.features import LEVEL
from kvstore.model.lineage import began_ms
from kvstore.model.settings import TOMBSTONES_MAX
from kvstore.node.base.alarms import DIVERGENCE
from kvstore.raft import rules
from kvstore.storage.entry import LogEntry
from kvstore.testing import InvariantBroken, NothingLeft, OutOfTime, SimCluster
from kvstore.testing.cluster import SimNode, silence_logs
from kvstore.testing.invariants import ONE_VOTE, LostEntries
from kvstore.testing.network import short_hash

_SHORT_LOG_BYTES: Final = 4_096
_NEVER_SNAPSHOT_BYTES: Final = 1 << 30


def _knobs_of(plan: Schedule) -> dict[str, int]:
    """The limits that a run overrides. The plan's own values win over those that its faults need."""
    knobs = dict(TIGHT_LIMITS) if plan.tight else {}
    for fault in plan.faults:
        knobs.update(KINDS[fault.kind].knobs)
    return {**knobs, **plan.knobs}


class NotRecovered(AssertionError):
    """All faults were healed, but the cluster did not converge or accept writes."""


class EndedEarly(Exception):
    """The run cannot continue: a copied data directory has voided the guarantees (docs/concepts/levels.md)."""


@dataclass(slots=True)
class Result:
    """The result of a run. `problem` describes the violation in one line, or is None."""

    seed: int
    problem: str | None
    trace_hash: str
    simulated_s: float
    counts: dict[str, int] = field(default_factory=dict)
    excuses: dict[str, int] = field(default_factory=dict)


def describe_failure(error: Exception) -> str:
    """The `Result.problem` of a run that raised `error`. An exception that is no check's verdict gets its location."""
    problem = f"{type(error).__name__}: {error}"
    is_verdict = isinstance(error, AssertionError | OutOfTime | NothingLeft | KvError)
    if is_verdict and str(error):
        return problem

    frame = traceback.extract_tb(error.__traceback__)[-1]
    return f"{problem} (raised in {frame.name}, {Path(frame.filename).name}:{frame.lineno})"


class Run:
    """One simulated run of a plan. If `trace` is given, it receives a readable line for every event."""

    CLUSTER: ClassVar[type[SimCluster]] = SimCluster

    def __init__(self, schedule: Schedule, trace: Callable[[str], None] | None = None) -> None:
        self.schedule = schedule
        self._hash = hashlib.blake2b(digest_size=16)
        self._trace = trace

        later_nodes = schedule.nodes[len(schedule.founders) :]
        spares = (*later_nodes, *schedule.spares)
        self.cluster = self.CLUSTER(schedule.founders, seed=schedule.seed, spares=spares, trace=self._trace_line)
        self.cluster.endpoints = schedule.nodes
        if schedule.hardware is not None:
            schedule.hardware.install(self.cluster)
        if schedule.shape.keeps_log:
            self.cluster.settings = self.cluster.settings._replace(snapshot_log_bytes=_NEVER_SNAPSHOT_BYTES)
        if schedule.shape.short_log:
            self.cluster.settings = self.cluster.settings._replace(
                snapshot_log_bytes=_SHORT_LOG_BYTES, log_keep_bytes=0
            )
            self.cluster.segment_bytes = _SHORT_LOG_BYTES
        self.cluster.periodic_checks = schedule.shape.monitored

        observe_processes(self.cluster)
        self.cluster.network.trace = self._on_delivery
        self.history = History()
        self.faults = SimNemesis(self.cluster, schedule.founders)

        # A disk that is restored from an older copy can make the cluster lose committed entries. The invariants then
        # call `losing`, and add the nodes that still hold those entries to the set `astray`, which the history shares.
        self.history.astray = self.cluster.invariants.astray
        self.cluster.invariants.losing = self._on_log_loss

        self.clients = Clients(
            self.cluster, self.history, schedule, self._reliable_voters, self._trace_operation, self._check_level_all
        )
        self.workloads = list(create_workloads(self.cluster, schedule, self.faults, self.clients))

    def _trace_line(self, line: str) -> None:
        self._hash.update(line.encode())
        if self._trace is not None:
            self._trace(line)

    def _on_delivery(self, source: str, target: str, data: bytes) -> None:
        self._trace_delivery(source, target, data)
        if self.cluster.twins and self._has_stale_quorum(leader=target, follower=source):
            Excuse.TWO_LEADERS.use(case=self)  # counts once in this run
            self._end_early(f"{target} still has a quorum, although a later term has a leader")

    def _has_stale_quorum(self, leader: str, follower: str) -> bool:
        """Whether `leader` still has a quorum that includes `follower`, although a later term has a leader.

        This requires a duplicated member: one of its processes voted in the later term, and the other still follows.
        """
        cluster = self.cluster
        node = cluster.node(leader)
        if node is None or not node.engine.leads or node.engine.term >= cluster.invariants.last_elected_term:
            return False

        # The hosts that have seen no later term, and the member that each runs. A duplicated member has two hosts.
        member_by_host = {
            host: monitor.member_name
            for host, monitor in cluster.monitors.items()
            if monitor.journal.term <= node.engine.term
        }
        if follower not in member_by_host or node.engine.peer(member_by_host[follower]) is None:
            return False
        return rules.is_majority(set(member_by_host.values()), node.engine.configuration.voters)

    @contextmanager
    def _ending_on_double_vote(self) -> Iterator[None]:
        """End the run early if a member votes twice in a term while a member is duplicated."""
        try:
            yield
        except InvariantBroken as error:
            if error.rule != ONE_VOTE or not self.cluster.twins:
                raise
            Excuse.TWO_LEADERS.use(case=self)
            self._end_early(str(error))

    def _end_early(self, reason: str) -> NoReturn:
        """Check the responses so far, and end the run."""
        self._check_responses(self.cluster.invariants.committed)
        raise EndedEarly(reason)

    def _trace_delivery(self, source: str, target: str, data: bytes) -> None:
        self._hash.update(struct.pack("d", self.cluster.time.now) + (source + target).encode() + data)
        if self._trace is not None:
            self._trace(f"{self.cluster.time.now:10.6f}   {source} > {target} {len(data)} bytes {short_hash(data)}")

    def _trace_operation(self, operation: RecordedOperation) -> None:
        if self._trace is not None:
            self._trace_line(f"{self.cluster.time.now:10.6f} {operation}")
        else:
            self._hash.update(f"{operation.outcome}{operation.revision}".encode())

    def execute(self) -> Result:
        """Execute the plan and run all checks."""
        problem = None
        counts: Counter[str] = Counter()
        excuses: dict[str, int] = {}
        try:
            with counting_excuses(excuses), self._environment(), self._ending_on_double_vote():
                self._execute_plan()
                try_guards(self.cluster, self.schedule, counts)
                if self.schedule.has_fault(LongTurn.name):
                    check_long_turns(self.cluster, self._voters())  # last, because it leaves a node failed
        except EndedEarly as error:
            self._trace_line(f"the run ends: {error}")
            counts["cut_short"] = 1
        except Exception as error:
            problem = describe_failure(error)
            if self._trace is not None:
                self._trace("".join(traceback.format_exception(error)).rstrip())

        for workload in self.workloads:
            counts.update(workload.counts())
        counts["elections"] = self.cluster.invariants.elections_total
        counts["entries"] = len(self.cluster.invariants.committed)
        counts["faults"] = self.faults.total
        counts["truncations"] = self.faults.events["log_truncated"]
        counts["installed_snapshots"] = self.faults.events["snapshot_installed"]
        counts["clock_jumps"] = self.faults.shared.clocks.jumps
        counts["crashes"] = self.cluster.crashes_total
        counts["delivered"] = self.cluster.network.delivered_total
        counts["lost"] = self.cluster.network.lost_total

        if problem is not None:
            self._trace_line(f"problem: {problem}")
        self.cluster.close()
        return Result(self.schedule.seed, problem, self._hash.hexdigest(), self.cluster.time.now, counts, excuses)

    @contextmanager
    def _environment(self) -> Iterator[None]:
        with ExitStack() as stack:
            stack.enter_context(knobs_set(_knobs_of(self.schedule)))
            stack.enter_context(failing_on_logged_exceptions(self.cluster))
            stack.enter_context(mock.patch.object(limits, "CLOCK_JUMP_ACCEPTED_S", JUMP_ACCEPTED_S))
            for workload in self.workloads:
                stack.enter_context(workload.environment())
            yield

    def _execute_plan(self) -> None:
        cluster = self.cluster
        for excuse in self.schedule.exclusions:
            excuse.use()
        self.faults.schedule(self.schedule.faults)
        self.faults.aim(self.schedule.aimed)
        for workload in self.workloads:
            workload.start()
        cluster.start_all()

        running = [cluster.tasks.start(workload.run()) for workload in self.workloads]
        cluster.run(asyncio.gather(*running), timeout_s=600.0)
        if self.schedule.small_disks:
            return  # these disks never heal, so a full node may stay behind

        # Run until just after the end of the last fault.
        ends_s = [fault.until_s for fault in self.schedule.faults] + [fault.until_s for fault in self.schedule.aimed]
        last_end_s = max(ends_s, default=0.0)
        if last_end_s >= cluster.time.now:
            cluster.run_for(last_end_s - cluster.time.now + 0.001)

        self.faults.heal()
        for workload in self.workloads:
            cluster.run(workload.on_healed(), timeout_s=2 * HEAL_S_MAX)
        # Changes of members run one at a time, so each unfinished one adds to the time that is allowed.
        member_changes = self.faults.shared.members.unfinished
        cluster.run(self._converge(), timeout_s=2 * HEAL_S_MAX + member_changes * HEAL_S_MAX)

        self._check_from_outside()
        self._check_log()

    def _check_level_all(self, write: RecordedOperation) -> None:
        check_level_all(self.cluster, self._reliable_voters(), write)

    def _check_from_outside(self) -> None:
        check_registers(self.history, early_expiry_from_s(self.schedule, self.cluster.invariants.committed))
        check_level_one(evidence_of_clients(self.history, self._injected_faults()))
        for workload in self.workloads:
            workload.check_responses()

    def _check_log(self) -> None:
        """Replay the final log, and compare it with the responses and with the nodes."""
        log = self._log(self.cluster.invariants.committed)
        invariants = LogInvariants(self.history, self._injected_faults())
        invariants.check_responses(log)
        invariants.check_hints()
        for workload in self.workloads:
            workload.check_log(FinalLog(log, invariants))

        machine = invariants.machine
        index, digest = max(self.cluster.digests().values())  # from the node that has applied most
        if (machine.applied_index, machine.digest) != (index, digest):
            raise NotRecovered(f"the nodes hold digest {digest:x} at {index}, the log gives {machine.digest:x}")

    def _check_responses(self, committed: Sequence[LogEntry]) -> None:
        """Check the history so far, while requests may be in flight."""
        LogInvariants(self.history, self._injected_faults()).check_responses(self._log(committed))
        check_registers(self.history, early_expiry_from_s(self.schedule, committed))

    def _log(self, committed: Sequence[LogEntry]) -> CommittedLog:
        return CommittedLog(committed, self.cluster.invariants.restored_index)

    def _injected_faults(self) -> InjectedFaults:
        faults = self.schedule.faults
        impaired_until_s = {}
        for fault in sorted(self.faults.injected, key=lambda fault: fault.until_s):
            for name in fault.nodes or self.cluster.names:  # a fault without targets hits all
                impaired_until_s[name] = fault.until_s

        return InjectedFaults(
            lost_disks=self.cluster.wiped_at_s,
            rollbacks=self.faults.shared.rollbacks,
            clock_jumps_s=sum(abs(fault.amount) for fault in faults if fault.kind in WRONG_CLOCKS) / 1_000,
            tombstones_max=self.schedule.knobs.get(TOMBSTONES_MAX, math.inf),
            impaired_until_s=impaired_until_s,
        )

    def _leader_node(self) -> SimNode | None:
        leader = self.cluster.leader()
        return None if leader is None else self.cluster.node(leader)

    def _voters(self) -> tuple[str, ...]:
        """Return the voters according to the leader, because a removed node may still list itself."""
        node = self._leader_node()
        return () if node is None else node.engine.configuration.voters

    def _reliable_voters(self) -> tuple[str, ...]:
        """Return the voters that must have applied every write at level ALL.

        Voters whose data directory was restored from a copy, or duplicated, are exempt.
        """
        unreliable = {rollback.node for rollback in self.faults.shared.rollbacks} | self.cluster.twins.keys()
        reliable = []
        for name in self._voters():
            if name in unreliable:
                Excuse.COPY_LOAD.use(case=name)
            else:
                reliable.append(name)
        return tuple(reliable)

    def _on_log_loss(self, lost: LostEntries) -> None:
        """Check the responses so far against the log as it was, and then tell the history what has survived."""
        self._trace_line(f"{self.cluster.time.now:10.6f} entries from {lost.start} on are lost: {len(lost.entries)}")
        for workload in self.workloads:
            workload.on_log_loss()
        Excuse.ROLLBACK.use()
        surviving = self.cluster.invariants.committed
        self._check_responses([*surviving, *lost.entries])
        self.history.on_log_loss(self._log(surviving).final_state().revision)

    def _unexpired(self) -> list[int | bytes]:
        """Return the leases and the keys with a time to live that have not yet expired on the leader."""
        node = self._leader_node()
        if node is None:
            return []
        if self.schedule.has_random_requests:
            return []  # those requests may set any time to live, so the run cannot wait for it

        leases = node.machine.leases
        now_ms = node.clock_ms()
        due_leases = [lease for lease in leases if not outlives_run(leases.ttl_ms(lease) or 0)]
        due_keys = [key for due_ms, key, _ in node.machine.deadlines.ascending() if not outlives_run(due_ms - now_ms)]
        return [*due_leases, *due_keys]

    # -- the end

    def _recovery_deadline_s(self, healed_at_s: float) -> float:
        """When the cluster must have recovered: HEAL_S_MAX after the last fault.

        That fault can be a disk that is wiped after `healed_at_s`, because replacements of a member run one at a time.
        """
        return max([healed_at_s, *self.cluster.wiped_at_s.values()]) + HEAL_S_MAX

    async def _wait_stable_membership(self, healed_at_s: float) -> tuple[str, ...]:
        """Wait until no membership change is pending, and return the voters. Diverged members are replaced first."""
        cluster = self.cluster
        while cluster.time.now < self._recovery_deadline_s(healed_at_s):
            await asyncio.sleep(0.2)
            self._wipe_diverged_members()
            node = self._leader_node()
            is_settled = self.faults.shared.members.settle()
            if not is_settled or node is None:
                continue

            configuration = node.engine.configuration
            all_members_vote = len(configuration.voters) == len(configuration.members)
            if all_members_vote and self._all_follow(configuration.voters):
                return configuration.voters
        raise NotRecovered(f"the members are still changing after {HEAL_S_MAX:.0f} s")

    def _wipe_diverged_members(self) -> None:
        """Wipe the members that hold entries which the cluster has lost, so that they are replaced like dead nodes.

        Raises Violation if no copy of a data directory explains a divergence. Ends the run if no quorum is left,
        because only an operator can then recover the cluster.
        """
        cluster = self.cluster
        for name in sorted(self.faults.shared.started):
            node = cluster.node(name)
            if node is None or not self._has_diverged(name, node):
                continue
            if not self.faults.shared.rollbacks:
                raise Violation(f"{name} reports a divergence, but no data directory was copied")
            Excuse.DIVERGED_MEMBER.use()

            voters = node.engine.configuration.voters
            cluster.wipe(name)
            self.faults.shared.started.discard(name)
            if not rules.is_majority(self.faults.shared.started, voters):
                self._end_early(f"{', '.join(sorted(cluster.wiped))} have diverged, and no quorum is left")

    def _has_diverged(self, name: str, node: SimNode) -> bool:
        if (DIVERGENCE, name) in {(alarm.code, alarm.node) for alarm in node.alarms}:
            return True

        # If even the first entry was lost, the others have founded the cluster again. They refuse this node's
        # connections, so it never compares its log with theirs.
        leader = self._leader_node()
        if leader is None or name not in self.cluster.invariants.astray:
            return False
        node_began_ms = began_ms(node.machine.settings)
        leader_began_ms = began_ms(leader.machine.settings)
        both_know = node_began_ms != 0 and leader_began_ms != 0
        return both_know and node_began_ms != leader_began_ms

    def _all_follow(self, voters: tuple[str, ...]) -> bool:
        """Whether every voter is running and knows a leader."""
        nodes = [self.cluster.node(name) for name in voters]
        return all(node is not None and node.engine.leader is not None for node in nodes)

    async def _wait_highest_feature_level(self, name: str, until_s: float) -> None:
        while (node := self.cluster.node(name)) is None or node.machine.feature_level < LEVEL:
            if self.cluster.time.now > until_s:
                raise NotRecovered(f"the feature level of {name} does not rise, although no member holds it")
            await asyncio.sleep(0.05)

    async def _write_at_level_all(self, name: str, value_prefix: str, until_s: float) -> None:
        """Send writes at level ALL to the node `name`, until one is acknowledged."""
        put = Operation(pause_s=0.05, kind=PUT, key="k0", node=name, level="all", condition=None, size=0, timeout_s=2.0)
        for attempt in count(1):
            await asyncio.sleep(put.pause_s)
            recorded = await self.clients.operate(put, f"{value_prefix}.{attempt}.".encode())
            if recorded.outcome == "ok":
                return
            if self.cluster.time.now > until_s:
                raise NotRecovered(f"no write at level all through {name} in {HEAL_S_MAX:.0f} s")

    async def _converge(self) -> None:
        """Write at level ALL through every voter, then wait until all TTLs have expired and the replicas converge."""
        cluster = self.cluster
        healed_at_s = cluster.time.now
        voters = await self._wait_stable_membership(healed_at_s)
        until_s = self._recovery_deadline_s(healed_at_s)
        for workload in self.workloads:
            await workload.on_members_settled()

        # Nodes that are no longer members take no part in the final checks.
        self.faults.shared.started &= set(voters)
        for name in [name for name in cluster.processes if name not in voters]:
            cluster.kill(name)

        for number, name in enumerate(voters):
            await self._write_at_level_all(name, f"last.{number}", until_s)
        await self._wait_highest_feature_level(voters[0], until_s)
        while not cluster.converged(voters) or self._unexpired():
            if cluster.time.now > until_s:
                raise NotRecovered(
                    f"the nodes do not agree: {cluster.digests()}, or these do not end: {self._unexpired()}"
                )
            await asyncio.sleep(0.05)

        for workload in self.workloads:
            await workload.finish(voters)
        while not cluster.converged(voters):
            await asyncio.sleep(0.05)


def run(schedule: Schedule, mutant: str | None = None, trace: Callable[[str], None] | None = None) -> Result:
    """Execute `schedule`, optionally with the bug named `mutant` (see kvjepsen.mutants.rules).

    This disables logging in the process permanently.
    """
    silence_logs()
    mutations = {**MUTANTS, **TRIGGERS}
    mutation = mutations[mutant]() if mutant else nullcontext()
    with mutation:
        return Run(schedule, trace).execute()


def simulate(
    seed: int, *, members: bool = False, mutant: str | None = None, trace: Callable[[str], None] | None = None
) -> Result:
    """Draw and run the plan of one seed."""
    return run(make_schedule(seed, members=members), mutant, trace)
