"""The trial in which all nodes are killed. One of them restarts alone, and gets the requests."""

import asyncio
from functools import partial
from typing import Final

from kvjepsen.odds.kinds import PUT, Write
from kvjepsen.odds.plan import is_available
from kvjepsen.odds.probes import Probes
from kvjepsen.odds.trials.injection import REFUSAL_S, Findings, Injection, split_levels
from kvjepsen.odds.trials.interface import ServingCluster
from kvjepsen.odds.trials.waits import wait_healthy

# Writes at ALL begin this far apart, so that a crash meets them at every stage.
_STAGGER_S: Final = 0.002
_BEFORE_KILL: Final = " before it was killed"
_BEFORE_CRASH: Final = " before all nodes were killed"


async def crash_all(cluster: ServingCluster, injection: Injection, probes: Probes, leader: str) -> Findings:
    """Kill all nodes amid writes at ALL. Restart one alone, kill it amid writes at ONE, and restart it again.

    If all kinds of request are sent, that node then stays down while its client goes on at the others, and in the end
    the leader restarts alone.
    """
    kinds = injection.to_serve
    thorough = kinds == injection.kinds
    followers = [name for name in cluster.names if name != leader] or [leader]
    alone = followers[-1]
    writes = [kind for kind in kinds if isinstance(kind, Write) and not kind.first]
    served, refused = split_levels(len(cluster.names), alive=1)
    at_all = probes.plan(writes, ["all"], [leader])
    refusals = probes.plan(kinds, refused, [alone])
    service = probes.plan(kinds, served, [alone])
    at_one = probes.plan(writes, ["one"], [alone])
    await probes.create_keys(leader, "all")

    # The leader dies last, so that it responds to the writes that the others could not confirm.
    await probes.write_until(at_all, partial(cluster.fail, followers, "kill"), _STAGGER_S, REFUSAL_S)
    await cluster.fail([leader], "kill")
    probes.alive = [alone]
    await cluster.restart(alone)
    await probes.expect_kept(at_all, alone, "one", _BEFORE_CRASH)
    await asyncio.gather(
        probes.expect_refusals(refusals, "after its restart", REFUSAL_S, REFUSAL_S),
        probes.expect_service(service, kinds, "all"),
    )

    if thorough:  # so that its pending writes are from several starts
        await cluster.fail([alone], "kill")
        await cluster.restart(alone)
        await probes.expect_kept([probe for probe in service if probe.kind is PUT], alone, "one", _BEFORE_KILL)

    # A write that is acknowledged before its sync is the first to return. After this restart the node gets no
    # further write, which could be what makes it hand off the earlier ones.
    await probes.write_until(at_one, partial(cluster.fail, [alone], "kill"), 0.0, REFUSAL_S)
    await cluster.restart(alone)
    pending = [probe for probe in service if probe.kind is PUT] + at_one
    await probes.expect_kept(pending, alone, "one", _BEFORE_KILL)

    others = [name for name in cluster.names if name != alone]
    if thorough and is_available("quorum", len(cluster.names), failures=1) and not probes.wrong:
        await cluster.fail([alone], "kill")
        await cluster.restore(others, "kill")
        probes.alive = others
        await probes.supersede(pending[0])

    await cluster.restore(cluster.names, "kill")
    new_leader = await wait_healthy(cluster)
    if thorough and others and not probes.wrong:
        await _restart_leader_alone(cluster, probes, new_leader)
    return Findings(leader)


async def _restart_leader_alone(cluster: ServingCluster, probes: Probes, leader: str) -> None:
    """Kill all nodes after one write at ALL. No later write may be what stores its commit on the leader's disk."""
    probes.alive = cluster.names
    last = probes.plan([PUT], ["all"], [leader])
    await probes.expect_service(last, (), "all")
    await cluster.fail(cluster.names, "kill")

    probes.alive = [leader]
    await cluster.restart(leader)
    await probes.expect_kept(last, leader, "one", _BEFORE_CRASH)
    await cluster.restore(cluster.names, "kill")
    await wait_healthy(cluster)
