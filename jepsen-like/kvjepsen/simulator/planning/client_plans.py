"""Draws the operations of a plan's clients."""

import random
from typing import Any

from kvjepsen.simulator.planning.plan import (
    CLIENT_COUNT,
    DELETE,
    FAULT_PHASE_S,
    GET,
    KEY_COUNT,
    PUT,
    RANGE,
    Operation,
    Schedule,
)


def with_clients(plan: Schedule, operations: int) -> Schedule:
    """Add clients that send `operations` requests each. Times to live occur in a third of the plans."""
    rng = plan.random("clients")
    pace_s = FAULT_PHASE_S / operations
    has_large_values = rng.random() < 0.3
    clients = tuple(
        tuple(_draw_operation(rng, plan.nodes, pace_s, has_large_values) for _ in range(operations))
        for _ in range(rng.randint(2, CLIENT_COUNT))
    )
    sessions = rng.randint(0, len(clients))

    clients = _with_ttls(plan.random("ttls"), clients)
    return plan._replace(clients=clients, sessions=sessions)


def with_churn(plan: Schedule) -> Schedule:
    """Turn most puts into puts and deletes of many keys at level ONE, so that tombstones come and go."""
    rng = plan.random("churn")

    def churned(operation: Operation) -> Operation:
        put = operation._replace(key=f"churn{rng.randrange(30)}", level="one", condition=None, ttl_s=None)
        return rng.choice((operation, put, put._replace(kind=DELETE))) if operation.kind == PUT else operation

    return plan._replace(clients=tuple(tuple(map(churned, client)) for client in plan.clients))


def _draw_operation(rng: random.Random, nodes: tuple[str, ...], pace_s: float, has_large_values: bool) -> Operation:
    def pick(*choices: tuple[int, Any]) -> Any:
        """Draw from (weight, value) pairs."""
        return rng.choices([value for _, value in choices], [weight for weight, _ in choices])[0]

    kind = pick((50, PUT), (6, DELETE), (40, GET), (4, RANGE))
    level = "quorum"
    condition = None
    repeat_at = None
    staleness_s = None
    if kind == GET:
        level = pick((6, "quorum"), (3, "one"), (1, "all"))
        if level == "one":
            staleness_s = pick((2, None), (1, 0.15), (1, 0.5))
    elif kind == RANGE:
        level = pick((7, "quorum"), (3, "one"))
    else:
        level = pick((6, "quorum"), (2, "all"), (3, "one"))
        if level != "one":
            condition = pick((6, None), (2, "as read"), (1, "absent"), (1, "exists"))
        repeat_at = pick((5, None), (1, rng.choice(nodes)))

    return Operation(
        pause_s=round(rng.expovariate(1 / pace_s), 4),
        kind=kind,
        key=f"k{rng.randrange(KEY_COUNT)}",
        node=rng.choice(nodes),
        level=level,
        condition=condition,
        size=rng.choice((0, 20, 200, 3_000) if has_large_values else (0, 20, 200)),
        timeout_s=rng.choice((0.3, 1.0, 2.0)),
        repeat_at=repeat_at,
        staleness_s=staleness_s,
    )


def _with_ttls(rng: random.Random, clients: tuple[tuple[Operation, ...], ...]) -> tuple[tuple[Operation, ...], ...]:
    if rng.random() > 0.35:
        return clients

    def maybe_with_ttl(operation: Operation) -> Operation:
        chosen = operation.kind == PUT and rng.random() < 0.3
        return operation._replace(ttl_s=rng.choice((1.0, 1.5))) if chosen else operation

    return tuple(tuple(maybe_with_ttl(operation) for operation in client) for client in clients)
