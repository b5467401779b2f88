"""One trial: writes whose holders are known, the loss of some disks, and a look at which writes are left.

The holders do not depend on timing, because each write is made while only the nodes that its level needs are running.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import combinations
from typing import Final, NamedTuple

from kvcluster.supervisor import NotReady
from kvjepsen.odds.over_time import RestartableCluster
from kvjepsen.odds.plan import node_names
from kvjepsen.odds.trials.interface import NoResponse, TrialCluster
from kvjepsen.odds.trials.waits import HEALTHY_S_MAX, POLL_S, REGISTRATION_S, wait_healthy

_UNCOMMITTED_WRITES: Final = 12
_UNCOMMITTED_TIMEOUT_S: Final = 0.01
_WRITE_TIMEOUT_S: Final = 5.0


class DiskLoss(NamedTuple):
    """A cluster of `n` nodes loses the disks of the nodes `lost`."""

    n: int
    encrypted: bool
    lost: tuple[str, ...]

    @property
    def id(self) -> str:
        """Identifies the trial in results."""
        return f"n{self.n}/{'encrypted' if self.encrypted else 'plain'}/{'+'.join(self.lost)}"

    @property
    def survivors(self) -> list[str]:
        """The nodes that keep their disks."""
        return [name for name in node_names(self.n) if name not in self.lost]

    @property
    def needs_recovery(self) -> bool:
        """Whether the survivors are no majority, so that starting them is not enough."""
        return 2 * len(self.lost) >= self.n


class Write(NamedTuple):
    """An acknowledged write, and the nodes that have it on disk. Its value is its key."""

    key: str
    level: str
    holders: frozenset[str]


@dataclass(frozen=True)
class Survival:
    """Whether a write had to survive a trial, and whether it did."""

    key: str
    level: str
    promised: bool
    observed: bool


@dataclass(frozen=True)
class Result:
    """The result of a trial. `error` says why the cluster did not come back."""

    id: str
    writes: tuple[Survival, ...] = ()
    error: str | None = None


def plan_disk_losses(n: int) -> list[DiskLoss]:
    """Every subset of `n` disks except none and all, without encryption and with it."""
    subsets = [lost for count in range(1, n) for lost in combinations(node_names(n), count)]
    return [DiskLoss(n, encrypted, lost) for encrypted in (False, True) for lost in subsets]


async def write_with_known_holders(cluster: RestartableCluster) -> list[Write]:
    """Write at each level, and leave all nodes stopped, with logs as different as possible. Raises LocalError."""
    await wait_healthy(cluster)
    # A founder that restarts before the leader has registered its directory does not serve level ONE by itself.
    await asyncio.sleep(REGISTRATION_S)
    leader = await wait_healthy(cluster)
    followers = [name for name in cluster.names if name != leader]
    await _put(cluster, leader, "all", "all")
    writes = [Write("all", "all", frozenset(cluster.names))]

    # The first leader gets the longest log, although the later writes will be missing from it.
    await cluster.fail(followers, "pause")
    for number in range(_UNCOMMITTED_WRITES):
        await cluster.attempt(leader, f"uncommitted/{number}", b"", "quorum", _UNCOMMITTED_TIMEOUT_S)
    await cluster.fail(cluster.names, "kill")

    # One write at QUORUM on each run of consecutive voters that is a majority, if possible without the first leader.
    majority = len(cluster.names) // 2 + 1
    voters = followers if len(followers) >= majority else cluster.names
    for first in range(len(voters) - majority + 1):
        write = await _write_on(cluster, voters[first : first + majority], f"quorum/{first + 1}", "quorum")
        # Each of these nodes has received all earlier entries too.
        writes = [earlier._replace(holders=earlier.holders | write.holders) for earlier in (*writes, write)]

    for name in cluster.names:
        writes.append(await _write_on(cluster, [name], f"one/{name}", "one"))
    return writes


async def observe(cluster: TrialCluster, serving: Sequence[str], loss: DiskLoss, writes: Sequence[Write]) -> Result:
    """Check that the nodes `serving` accept a write at QUORUM, and read `writes` at that level. Raises NotReady."""
    for name in serving:
        await _put(cluster, name, f"afterwards/{name}", "quorum")
        await _retry(partial(cluster.read, name, f"one/{name}"))  # waits for the handoff of its pending write

    survivals = []
    for key, level, holders in writes:
        value = await _retry(partial(cluster.read, serving[0], key))
        survivals.append(Survival(key, level, promised=not holders.issubset(loss.lost), observed=value == key.encode()))
    return Result(loss.id, tuple(survivals))


async def _write_on(cluster: RestartableCluster, names: Sequence[str], key: str, level: str) -> Write:
    for name in names:
        await cluster.restart(name)
    await _put(cluster, names[0], key, level)
    await cluster.fail(names, "kill")
    return Write(key, level, frozenset(names))


async def _put(cluster: TrialCluster, name: str, key: str, level: str) -> None:
    async def put_once() -> None:
        attempt = await cluster.attempt(name, key, key.encode(), level, _WRITE_TIMEOUT_S)
        if attempt.outcome != "acknowledged":
            raise NoResponse(f"{name} does not acknowledge a write at {level}: {attempt.code}")

    await _retry(put_once)


async def _retry[T](request: Callable[[], Awaitable[T]]) -> T:
    loop = asyncio.get_running_loop()
    until = loop.time() + HEALTHY_S_MAX
    while True:
        try:
            return await request()
        except NoResponse as error:
            if loop.time() >= until:
                raise NotReady(str(error)) from error
        await asyncio.sleep(POLL_S)
