"""The plan of a simulated run, as plain data: its cluster, faults and client operations.

`generator` draws one from a seed, and tests write their own. It can be printed, and parts can be
removed (`kvjepsen.simulator.running.shrink`) without changing the rest.
"""

import math
from collections.abc import Iterable, Mapping
from random import Random
from typing import Final, NamedTuple

from kvjepsen.checking.excuses import Excuse
from kvjepsen.simulator.environment.hardware import Hardware
from kvjepsen.simulator.redis.plan import RANDOM_REQUESTS

FAULT_PHASE_S: Final = 6.0
"""Drawn faults begin within this time."""
HEAL_S_MAX: Final = 30.0
"""A healed cluster must recover within this time."""

KEY_COUNT: Final = 6
CLIENT_COUNT: Final = 5
PUT: Final = "put"
DELETE: Final = "delete"
GET: Final = "get"
RANGE: Final = "range"

# The values of `Shape.origin`.
FOUNDED: Final = "founded"
RESTORED: Final = "restored"
RECOVERED: Final = "recovered"

# The features in `Schedule.storage`.
ENCRYPTION: Final = "encryption"
ROTATION: Final = "key rotations"
BACKUPS: Final = "scheduled backups"
DATA_BOUND: Final = "a bound on data"
DAMAGE: Final = "damaged snapshots"

# The targets of a gray fault: one that lasts, while its members keep running (`kvjepsen.simulator.workloads.liveness`).
LEADER: Final = "leader"
FOLLOWER: Final = "follower"
OTHER_FOLLOWER: Final = "other-follower"
ROLES: Final = (LEADER, FOLLOWER, OTHER_FOLLOWER)

# Besides LEADER, the targets of an aimed fault: the node that has recorded the event, that node and any other, or all.
SOURCE: Final = "source"
PAIR: Final = "pair"
ALL: Final = "all"

START: Final = "start"
"""The one event that is not in the protocol trace: a node is about to recover its data directory."""


class PlannedFault(NamedTuple):
    """A fault injected at `at_s` and healed at `until_s`. `nodes` are its targets, `amount` its magnitude."""

    at_s: float
    until_s: float
    kind: str
    nodes: tuple[str, ...]
    amount: int = 0

    @property
    def lasts_s(self) -> float:
        """Its duration."""
        return self.until_s - self.at_s

    @property
    def is_gray(self) -> bool:
        """Whether this is a gray fault. Its targets are roles, which become nodes when it is injected."""
        return bool(self.nodes) and self.nodes[0] in ROLES


class AimedFault(NamedTuple):
    """A fault of `kind`, injected `delay_s` after an `event` that occurs between `from_s` and `until_s`.

    It is injected once at most, and is healed after `lasts_s`, or at `until_s` if that is earlier.
    """

    from_s: float
    until_s: float
    event: str
    kind: str
    target: str
    lasts_s: float
    delay_s: float = 0.0
    amount: int = 0

    def __str__(self) -> str:
        amount = f" ({self.amount})" if self.amount else ""
        return (
            f"{self.from_s:8.3f} s to {self.until_s:8.3f} s  {self.delay_s} s after {self.event}: "
            f"{self.kind} {self.target}{amount} for {self.lasts_s} s"
        )


class Operation(NamedTuple):
    """One planned client request, sent `pause_s` seconds after the client's previous one.

    - `condition`: the kind of precondition of a write.
    - `size`: the bytes to which a written value is padded.
    - `repeat_at`: a node that gets the same request again under the same idempotency key, whatever the outcome.
    - `staleness_s`: the staleness bound of a read at level ONE.
    - `ttl_s`: the time to live of a put, or None.
    """

    pause_s: float
    kind: str
    key: str
    node: str
    level: str
    condition: str | None
    size: int
    timeout_s: float
    repeat_at: str | None = None
    staleness_s: float | None = None
    ttl_s: float | None = None


class Shape(NamedTuple):
    """How the cluster begins, and how its nodes run.

    - `origin`: FOUNDED, RESTORED or RECOVERED; see `kvjepsen.simulator.procedures.restores` for the last two.
    - `joiners`: how many of the plan's nodes are not founders. Faults add them.
    - `keeps_log`: logs are not compacted, so a new member replays every earlier configuration.
    - `monitored`: the nodes run the periodic checks of `kv serve`, such as the poll of peers.
    - `short_log`: logs are compacted so soon that a node needs a snapshot after a brief absence.
    """

    origin: str = FOUNDED
    joiners: int = 0
    keeps_log: bool = False
    monitored: bool = False
    short_log: bool = False


class SmallDisks(NamedTuple):
    """Disks that fill up and never grow (`kvjepsen.simulator.workloads.small_disks`).

    - `sizes_mib`: the disk of each node, in MiB of production.
    - `deleted_percents`: how much of the data is gone after each delete. A last delete removes the rest.
    - `writers_at_one`, `foreign_program`: who competes for free space once the disks are full.
    - `restarts`: a node is killed and started again between two deletes.
    """

    sizes_mib: tuple[int, ...]
    deleted_percents: tuple[int, ...]
    writers_at_one: bool = False
    foreign_program: bool = False
    restarts: bool = False


class Schedule(NamedTuple):
    """The complete plan of a simulated run: nodes, faults and client operations.

    - `tight`: lower the replication limits so far that they are reached constantly.
    - `spares`: further hosts, which faults may add as members.
    - `sessions`: the number of clients that use a session, and so retry writes with an unknown outcome.
    - `expiry`: also check that keys and leases expire on time (`kvjepsen.simulator.workloads.expiry`).
    - `redis`: the names of the workloads of Redis clients (`kvjepsen.simulator.redis`).
    - `cache`: also fill a cache, and write at level ONE to keys about to be removed (`workloads.cache`).
    - `order`: also check that clients which mix levels keep their order (`kvjepsen.simulator.workloads.order`).
    - `knobs`: sizes and settings that are very small (`kvjepsen.simulator.environment.knobs`).
    - `storage`: the features of `kvjepsen.simulator.invariants.storage`.
    - `probers`: run `kvjepsen.simulator.probers`.
    - `guards`: the names of those in `kvjepsen.simulator.guards` that are tried at the end.
    - `exclusions`: for each check or workload that this plan has to leave out, the excuse.
    - `calm_from_s`: when all faults have ended, and the clients hurry through their remaining operations.
    - `small_disks`: disks that stay small until the end. Such a plan has no other faults or clients.
    - `events`: also publish and consume a stream (`kvjepsen.simulator.workloads.events`).
    - `model`: also send random requests that a model judges exactly (`kvjepsen.simulator.workloads.model`).
    """

    seed: int
    tight: bool
    nodes: tuple[str, ...]
    spares: tuple[str, ...]
    faults: tuple[PlannedFault, ...]
    clients: tuple[tuple[Operation, ...], ...]
    sessions: int = 0
    expiry: bool = False
    redis: tuple[str, ...] = ()
    cache: bool = False
    order: bool = False
    knobs: Mapping[str, int] = {}
    storage: tuple[str, ...] = ()
    exclusions: tuple[Excuse, ...] = ()
    shape: Shape = Shape()
    aimed: tuple[AimedFault, ...] = ()
    calm_from_s: float = math.inf
    hardware: Hardware | None = None
    probers: bool = False
    small_disks: SmallDisks | None = None
    events: bool = False
    model: bool = False
    guards: tuple[str, ...] = ()

    @property
    def founders(self) -> tuple[str, ...]:
        """The members that found the cluster."""
        return self.nodes[: len(self.nodes) - self.shape.joiners]

    @property
    def has_random_requests(self) -> bool:
        """Whether its clients may delete any key, set any time to live, and lock other clients out."""
        return any(name in RANDOM_REQUESTS for name in self.redis)

    @property
    def hosts(self) -> tuple[str, ...]:
        """The nodes and the spares."""
        return self.nodes + self.spares

    @property
    def has_gray_faults(self) -> bool:
        """Whether any fault is gray."""
        return any(fault.is_gray for fault in self.faults)

    def has_fault(self, *kinds: str) -> bool:
        """Whether a fault of one of `kinds` is planned for a fixed time."""
        return any(fault.kind in kinds for fault in self.faults)

    def with_faults(self, faults: Iterable[PlannedFault]) -> Schedule:
        """This plan with further faults."""
        return self._replace(faults=tuple(sorted((*self.faults, *faults))))

    def excluding(self, excuse: Excuse) -> Schedule:
        """This plan with a further exclusion."""
        return self._replace(exclusions=(*self.exclusions, excuse))

    def random(self, purpose: str) -> Random:
        """A random stream that depends only on the seed and on `purpose`."""
        return Random(f"{self.seed} {purpose}")

    def lines(self) -> list[str]:
        """The plan as human-readable lines."""
        faults = []
        for fault in self.faults:
            amount = f" ({fault.amount})" if fault.amount else ""
            faults.append(
                f"{fault.at_s:8.3f} s to {fault.until_s:8.3f} s  {fault.kind} {','.join(fault.nodes)}{amount}"
            )

        features = {
            "whole logs": self.shape.keeps_log,
            "short logs": self.shape.short_log,
            "tight bounds": self.tight,
            "times to live": self.expiry,
            f"Redis clients ({', '.join(self.redis)})": bool(self.redis),
            "a cache": self.cache,
            "clients that mix levels": self.order,
            "a stream": self.events,
            "a model": self.model,
        }
        operations = sum(len(client) for client in self.clients)
        summary = [
            f"seed {self.seed}: {len(self.nodes)} nodes, {len(self.clients)} clients with {operations} operations",
            f"{self.shape.origin} by {','.join(self.founders)}",
            *(feature for feature, is_used in features.items() if is_used),
            *self.storage,
        ]
        return [
            ", ".join(summary),
            *(self.hardware.lines() if self.hardware else ()),
            *([str(self.small_disks)] if self.small_disks else ()),
            *(f"knob {name} = {value}" for name, value in self.knobs.items()),
            *faults,
            *map(str, self.aimed),
            *(f"guard {name}" for name in self.guards),
        ]
