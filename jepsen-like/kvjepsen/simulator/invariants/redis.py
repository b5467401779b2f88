"""Compares the Redis workloads with a replay of the log, which also shows the commands with an unknown outcome.

1. After every entry, each job is in exactly one place: a queue, or a hand-out (the store's record of a popped job whose
   delivery is not yet confirmed). A job leaves the store only when its hand-out is released, and never reappears.
2. A job that is put back into a queue with a time to live does not remove that time to live.
3. Subscribers receive the messages in the order of the log.
4. The responses to random requests agree with the changes in the log.
"""

from collections import Counter
from collections.abc import Iterable
from functools import partial

from kvjepsen.checking.excuses import Excuse
from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.invariants.replay import CommittedLog
from kvjepsen.simulator.odd_requests.workload import RequestsWorkload
from kvjepsen.simulator.redis.channels import KEYS, NEWS, NOTES, ChannelsWorkload
from kvjepsen.simulator.redis.hosts import PORT, RedisHosts
from kvjepsen.simulator.redis.jobs import EXPIRING_PREFIX, QUEUES, JobsWorkload, jobs_in
from kvjepsen.simulator.redis.sentinel import SentinelWorkload
from kvjepsen.simulator.redis.workload import Workload
from kvstore.model import steps
from kvstore.model.commands import KIND_CLOCK, plain
from kvstore.model.idempotency import unscoped_key
from kvstore.state.machine import Machine


def watch_masters(workloads: Iterable[Workload]) -> None:
    """From now on, compare each master that a node names with the leader that was elected in that term."""
    for workload in workloads:
        if isinstance(workload, SentinelWorkload):
            workload.on_master = partial(_check_master, workload.redis)


def _check_master(redis: RedisHosts, node: str, master: dict[str, str]) -> None:
    cluster = redis.cluster
    leader = cluster.invariants.leader_of(int(master["config-epoch"]))
    if master["flags"] != "master" or (master["ip"], master["port"]) == (leader, str(PORT)):
        return

    # A node whose log does not list the leader as a member has no address of it.
    names_itself = (master["ip"], master["port"]) == (node, str(PORT))
    has_joined = node not in cluster.first_names or node in cluster.wiped  # it began with an empty log
    may_lack_leader = has_joined or leader not in cluster.first_names or redis.was_removed(str(leader))
    if not Excuse.OWN_MASTER.covers(names_itself and may_lack_leader):
        raise Violation(f"a wrong master: {node} names {master}, but {leader} has led that term")


def check_redis_log(workloads: Iterable[Workload], log: CommittedLog) -> None:
    """Check each workload against the log, by the rules above. Raises Violation."""
    for workload in workloads:
        if isinstance(workload, JobsWorkload):
            _check_jobs(workload, log)
        elif isinstance(workload, ChannelsWorkload):
            workload.check_order(_logged_messages(log))
        elif isinstance(workload, RequestsWorkload):
            workload.check_changes(_logged_changes(log), _repeated_after_ms(log))


def _logged_changes(log: CommittedLog) -> list[tuple[int, bytes, bytes | None]]:
    """(revision, key, value) of each change, including those of the cluster from which this one was restored."""
    earlier = CommittedLog([entry for entry in log.entries if entry.index <= log.restored_index])
    changes = (change for part in (earlier, log) for entry in part.replay(Machine()) for change in entry.changes)
    return [(revision, key, record.value if record else None) for revision, key, record, _ in changes]


def _repeated_after_ms(log: CommittedLog) -> dict[bytes, int]:
    """The log time between the first and the last entry of each name. A step of log time ages no name."""
    machine = Machine()
    last_ms = 0
    stepped_ms = 0
    logged_ms: dict[bytes, list[int]] = {}
    for entry in log.replay(machine):
        if entry.command.kind == KIND_CLOCK:
            stepped_ms += machine.last_stamp.ms - last_ms
        entry_ms = max(last_ms, entry.command.stamp.ms)
        last_ms = machine.last_stamp.ms  # above `entry_ms` after a hint from a node whose clock is ahead

        for name in [plain(op).token for op in entry.command.ops] + [op.idempotency_key for op in entry.command.hints]:
            if isinstance(name, bytes):
                logged_ms.setdefault(unscoped_key(name), []).append(entry_ms - stepped_ms)
    return {name: times[-1] - times[0] for name, times in logged_ms.items()}


def _logged_messages(log: CommittedLog) -> list[tuple[bytes, int]]:
    """The source and the number of each message, in the order of the log; the changes of keys follow the others."""
    machine = Machine()
    keys = [change.key for entry in log.replay(machine) for change in entry.changes]
    published = [(channel, int(text)) for channel, text in machine.collections.published if channel in (NEWS, NOTES)]
    return published + [(KEYS, int(key.removeprefix(KEYS))) for key in keys if key.startswith(KEYS)]


def _check_jobs(workload: JobsWorkload, log: CommittedLog) -> None:
    """Rules 1 and 2."""
    machine = Machine()
    present: set[bytes] = set()
    left: set[bytes] = set()  # the jobs that have left the store
    held: dict[int, set[bytes]] = {}  # the jobs of each hand-out, after the previous entry
    popped_queues: set[bytes] = set()  # those with a time to live

    for entry in log.replay(machine):
        index = entry.log_index
        handouts = machine.collections.handouts
        leases = (lease for step in entry.steps if isinstance(step, steps.Release) for lease in step.handouts)
        released = {job for lease in leases for job in held.get(lease, ())}
        held = {lease: set(jobs_in(list(handout.elements))) for lease, handout in handouts.items()}

        before = present
        present = _stored_jobs(machine, index)
        if lost := before - present - released:
            raise Violation(f"a job was lost at entry {index}: {min(lost)!r}")
        if returned := present & left:
            raise Violation(f"a job that had left is back at entry {index}: {min(returned)!r}")
        left |= before - present

        popped_queues |= {handout.name for handout in handouts.values() if handout.name.startswith(EXPIRING_PREFIX)}
        _check_deadlines(machine, index, popped_queues)

    workload.check_replies(present | left, left)


def _check_deadlines(machine: Machine, index: int, queues: set[bytes]) -> None:
    collections = machine.collections
    for name in sorted(queues):
        if collections.get(name) is not None and not collections.has_ttl(name):
            raise Violation(f"a queue lost its time to live when a job was put back at entry {index}: {name!r}")


def _stored_jobs(machine: Machine, index: int) -> set[bytes]:
    """The jobs that are queued or handed out. Raises Violation if a job is stored twice."""
    collections = machine.collections
    queues = map(collections.get, QUEUES)
    parts = [part for queue in queues if queue is not None for part in queue.flat()]
    parts += [part for handout in collections.handouts.values() for part in handout.elements]
    places = Counter(jobs_in(parts))
    if twice := [job for job, count in places.items() if count > 1]:
        raise Violation(f"a job is in two places at entry {index}: {twice[0]!r}")
    return set(places)
