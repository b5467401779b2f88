"""Polls a cluster until it is healthy, has the wanted leader, or responds."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from kvcluster.supervisor import NotReady
from kvjepsen.odds.plan import Trial
from kvjepsen.odds.trials.interface import NoResponse, TrialCluster
from kvjepsen.run.setup import SetupFailed

HEALTHY_S_MAX: Final = 30.0
POLL_S: Final = 0.02
REGISTRATION_S: Final = 1.0
"""By then, a new cluster has registered its founders and raised its feature level. Before that, a founder that restarts
alone does not serve ONE, and newer features are refused.
"""


async def wait_healthy(cluster: TrialCluster) -> str:
    """Wait until all nodes agree on a leader, reach each other, and have applied everything. Return the leader."""
    until = asyncio.get_running_loop().time() + HEALTHY_S_MAX
    while True:
        leader, reason = await cluster.health()
        if leader is not None:
            return leader
        if asyncio.get_running_loop().time() >= until:
            raise NotReady(f"the cluster is not healthy after {HEALTHY_S_MAX:g} s: {reason}")
        await asyncio.sleep(POLL_S)


async def place_leader(cluster: TrialCluster, trial: Trial) -> str:
    """Move leadership into or out of the nodes that will fail, as the trial says. Return the leader."""
    until = asyncio.get_running_loop().time() + HEALTHY_S_MAX
    if len(trial.failed) in (0, trial.n):
        wanted = list(cluster.names[:1])  # any would do. This one has the fastest simulated disk, so others lag
    elif trial.leader_failed:
        wanted = [name for name in cluster.names if name in trial.failed]
    else:
        wanted = [name for name in cluster.names if name not in trial.failed]

    while (leader := await wait_healthy(cluster)) not in wanted:
        if asyncio.get_running_loop().time() >= until:
            raise SetupFailed(
                f"could not set up the trial: leadership did not pass from {leader} to {' or '.join(wanted)}"
            )
        await cluster.transfer(leader, wanted[0])
    return leader


async def read_with_retries[T](cluster: TrialCluster, key: str, read: Callable[[str], Awaitable[T]]) -> T:
    """Call `read` with the name of one node after another, until one responds. `key` is for the error message."""
    until = asyncio.get_running_loop().time() + HEALTHY_S_MAX
    while True:
        for name in cluster.names:
            try:
                return await read(name)
            except NoResponse as error:
                last_error = error
        if asyncio.get_running_loop().time() >= until:
            raise NotReady(f"{key} cannot be read after {HEALTHY_S_MAX:g} s: {last_error}")
        await asyncio.sleep(POLL_S)


async def wait_for_receipt(cluster: TrialCluster, receipt: str) -> str:
    """Return the receipt's state once it is no longer pending, or its last state after HEALTHY_S_MAX."""
    until = asyncio.get_running_loop().time() + HEALTHY_S_MAX
    state = "nothing"  # the result if no node ever responds
    while True:
        for name in cluster.names:
            try:
                state = await cluster.receipt(name, receipt)
            except NoResponse:
                continue
            if state != "pending":
                return state
        if asyncio.get_running_loop().time() >= until:
            return state
        await asyncio.sleep(POLL_S)
