"""Draws the plan of a seed. Each part has a random stream of its own, so that a new part changes no other.

A seed means the same plan only within one version. A test that needs a certain plan writes it down.
"""

import random
from collections.abc import Sequence
from typing import Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.simulator.environment.hardware import draw_hardware
from kvjepsen.simulator.environment.knobs import draw_knobs
from kvjepsen.simulator.faults.aimed import draw_aimed_faults, draw_races
from kvjepsen.simulator.faults.combined import COMBINED
from kvjepsen.simulator.faults.copies import DISK_COPIES
from kvjepsen.simulator.faults.disks import FULL_DISKS, SlowSync
from kvjepsen.simulator.faults.gray import with_gray_faults
from kvjepsen.simulator.faults.kinds import KINDS
from kvjepsen.simulator.faults.processes import Kill
from kvjepsen.simulator.faults.upgrades import Hold
from kvjepsen.simulator.guards import draw_guards
from kvjepsen.simulator.planning.client_plans import with_churn, with_clients
from kvjepsen.simulator.planning.plan import (
    BACKUPS,
    DAMAGE,
    DATA_BOUND,
    ENCRYPTION,
    FAULT_PHASE_S,
    FOUNDED,
    RECOVERED,
    RESTORED,
    ROTATION,
    PlannedFault,
    Schedule,
    Shape,
    SmallDisks,
)
from kvjepsen.simulator.redis.plan import RANDOM_REQUESTS, draw_workloads
from kvstore.model.settings import TOMBSTONES_MAX

SPARES: Final = ("n8", "n9")
_OPERATIONS: Final = 45
_SMALL_DISKS_CHANCE: Final = 0.04
_MODEL_CHANCE: Final = 0.5


def make_schedule(seed: int, *, members: bool = False, operations: int = _OPERATIONS) -> Schedule:
    """The plan of `seed`, in which each client sends `operations` requests.

    Members change in a fifth of the plans, or in half of them with `members`.
    """
    plan = _draw_cluster(seed, members=members)
    if plan.random("has small disks").random() < _SMALL_DISKS_CHANCE:
        return _with_small_disks(plan)
    plan = plan._replace(expiry=plan.random("expiry").random() < 0.3)

    plan = _with_faults(plan)
    plan = with_gray_faults(plan)
    plan = _with_aimed_faults(plan)

    plan = _with_workloads(plan, operations)
    plan = _with_random_requests(plan)
    plan = _with_model(plan)
    plan = _with_knobs(plan)
    plan = _with_storage(plan)
    return plan._replace(guards=draw_guards(plan))


def make_workers_schedule(seed: int) -> Schedule:
    """The plan of `seed` for nodes with workers.

    It has nothing that loses or compacts the history, with which a watch is compared, and nothing that keeps a
    simulated worker from loading its snapshot.
    """
    plan = _draw_cluster(seed, members=True)
    plan = _with_faults(plan, without=(*DISK_COPIES, Hold.name))
    plan = _with_aimed_faults(plan)
    return _with_workloads(plan, _OPERATIONS)


def _draw_cluster(seed: int, *, members: bool) -> Schedule:
    """A plan without faults and clients. It has spare hosts if its members are to change."""
    rng = random.Random(f"{seed} cluster")
    sizes = (3, 3, 3, 5) if rng.random() < 0.8 else (1, 2, 4)
    size = rng.choice(sizes)
    (origin,) = rng.choices((FOUNDED, RESTORED, RECOVERED), weights=(83, 11, 6))
    shape = Shape(origin, monitored=True)

    spares: tuple[str, ...] = ()
    change_chance = 0.45 if members else 0.15
    if shape.origin == RECOVERED or rng.random() < change_chance:
        spares = SPARES
        size = max(size, 2)
        founders = 1 if shape.origin == RECOVERED else rng.choice((1, rng.randint(1, size), size))
        shape = shape._replace(joiners=size - founders, keeps_log=rng.random() < 0.4)

    nodes = tuple(f"n{number + 1}" for number in range(size))
    # With a whole log the limits must be tight, or a single message would carry all of it.
    tight = rng.random() < 0.4 or shape.keeps_log
    hardware = draw_hardware(seed, nodes + spares)
    return Schedule(seed, tight, nodes, spares, faults=(), clients=(), shape=shape, hardware=hardware)


def _with_small_disks(plan: Schedule) -> Schedule:
    """Keep only the nodes and their hardware. The other workloads need a cluster that accepts puts in the end."""
    rng = plan.random("small disks")
    smallest_mib = rng.randint(80, 180)
    spread_mib = rng.choice((0, 10, 60))
    disks = SmallDisks(
        sizes_mib=tuple(smallest_mib + rng.randint(0, spread_mib) for _ in plan.nodes),
        deleted_percents=(rng.randint(10, 75), rng.randint(80, 95)),
        writers_at_one=rng.random() < 0.6,
        foreign_program=rng.random() < 0.5,
        restarts=rng.random() < 0.4,
    )
    storage = (ENCRYPTION,) if rng.random() < 0.2 else ()
    return plan._replace(tight=False, spares=(), shape=Shape(monitored=True), storage=storage, small_disks=disks)


def _with_faults(plan: Schedule, without: Sequence[str] = ()) -> Schedule:
    faults = []
    for name, kind in KINDS.items():
        if kind.fits(plan) and name not in without:
            faults += kind.draw(plan.random(f"fault {name}"), plan)
    for name, draw in COMBINED.items():
        faults += draw(plan.random(name), plan)
    return plan.with_faults(faults)


def _with_aimed_faults(plan: Schedule) -> Schedule:
    """Aim faults at transitions, and shorten the log so that there are more of them."""
    # On a full disk, a journal needs the reserve of a normal segment.
    needs_normal_log = plan.has_fault(*FULL_DISKS) or plan.shape.keeps_log
    if plan.random("short log").random() < 0.45 and not needs_normal_log:
        plan = plan._replace(shape=plan.shape._replace(short_log=True))
    if plan.random("aimed faults").random() > 0.75:
        return plan

    kinds = [kind for kind in KINDS.values() if kind.aims and kind.fits(plan)]
    if plan.has_gray_faults:
        kinds.remove(SlowSync)  # a slow sync would last into the checks of the gray faults
    aimed = (fault for kind in kinds for fault in draw_aimed_faults(kind, plan.random(f"aimed {kind.name}")))
    return plan._replace(aimed=tuple(sorted((*aimed, *draw_races(plan)))))


def _with_workloads(plan: Schedule, operations: int) -> Schedule:
    plan = with_clients(plan, operations)._replace(
        probers=True,
        events=plan.random("events").random() < 0.35,
        cache=plan.random("cache").random() < 0.25,
        calm_from_s=max([FAULT_PHASE_S, *(fault.until_s for fault in plan.faults)]),
    )
    if plan.has_fault(*DISK_COPIES):
        return plan.excluding(Excuse.COPY_LOAD)  # the workloads below cannot check a log that loses entries
    return plan._replace(order=plan.random("order").random() < 0.5, redis=draw_workloads(plan.seed))


def _with_random_requests(plan: Schedule) -> Schedule:
    rng = plan.random("requests")
    if plan.has_fault(*DISK_COPIES) or rng.random() > 0.2:
        return plan

    # Random requests may change any key, so no other client could check its results.
    redis = (rng.choice(RANDOM_REQUESTS),)
    return plan._replace(redis=redis, clients=(), events=False, expiry=False, cache=False, order=False)


def _with_model(plan: Schedule) -> Schedule:
    """The model must know every write to its keys, and cannot follow a log that loses entries.

    The Redis workload `limits` lowers bounds of the API, which the model takes from the manual.
    """
    fits = not plan.has_random_requests and not plan.has_fault(*DISK_COPIES) and "limits" not in plan.redis
    return plan._replace(model=fits and plan.random("model").random() < _MODEL_CHANCE)


def _with_knobs(plan: Schedule) -> Schedule:
    knobs = draw_knobs(plan.seed, refusals=_tolerates_refusals(plan), random_requests=plan.has_random_requests)
    forgetful_knobs = knobs.keys() & {TOMBSTONES_MAX, "_DELETED_NAMES_MAX"}  # these make the store forget deletes
    if forgetful_knobs and "linearizable" in plan.redis:
        knobs = {name: value for name, value in knobs.items() if name not in forgetful_knobs}
        plan = plan.excluding(Excuse.FORGOTTEN_DELETE)
    if plan.has_fault(*DISK_COPIES):
        # A copy repeats its pending writes if the cluster has forgotten their epoch, as the manual allows. With the
        # real limit, that takes a thousand starts.
        knobs.pop("_HINT_EPOCHS_KEPT", None)
    if TOMBSTONES_MAX in knobs:
        plan = with_churn(plan)
    return plan._replace(knobs=knobs)


def _tolerates_refusals(plan: Schedule) -> bool:
    """Whether a run may reach bounds. The checks of gray faults, streams and Redis need their requests to succeed."""
    has_redis_checks = plan.redis and not plan.has_random_requests
    return not (plan.events or has_redis_checks or plan.has_gray_faults)


def _with_storage(plan: Schedule) -> Schedule:
    rng = plan.random("has storage")
    chances = {ENCRYPTION: 0.2, BACKUPS: 0.15}
    if not plan.has_gray_faults:  # the checks of gray faults assume that every other node is healthy
        chances[DAMAGE] = 0.15
    if _tolerates_refusals(plan):
        chances[DATA_BOUND] = 0.35
    features = tuple(name for name, chance in chances.items() if rng.random() < chance)

    # A copy of a disk would need the keys that a rotation removes.
    if ENCRYPTION in features and not plan.has_fault(*DISK_COPIES):
        features += (ROTATION,)
    if DAMAGE in features:
        # One node is down while the clients write large values, so that it needs a snapshot afterwards.
        returns_at_s = round(rng.uniform(3.0, 5.0), 4)
        absence = PlannedFault(at_s=1.0, until_s=returns_at_s, kind=Kill.name, nodes=(rng.choice(plan.nodes),))
        clients = tuple(tuple(operation._replace(size=1_000) for operation in client) for client in plan.clients)
        plan = plan.with_faults([absence])._replace(clients=clients)
    return plan._replace(storage=features)
