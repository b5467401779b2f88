"""The cluster on which a guard is tried, and the demand for a refusal."""

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Mapping
from typing import Any, Final

from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.planning.plan import HEAL_S_MAX
from kvjepsen.simulator.workloads.requests import try_request
from kvstore.errors import CannotConnect, KvError
from kvstore.model import commands
from kvstore.model.commands import Op
from kvstore.model.membership import Configuration
from kvstore.model.primitives import Level
from kvstore.model.results import OpResult
from kvstore.testing.cluster import SimCluster, SimNode, write_key

Request = Callable[[SimNode], Coroutine[Any, Any, Any]]
"""It is served unless it raises KvError."""

KEY: Final = b"guard/key"
TIMEOUT_S: Final = 0.7  # longer than an election timeout, so that a request also meets a node that has noticed
CHANGE_TIMEOUT_S: Final = 2.0  # time for the leader to give a reason of its own
UNREACHABLE: Final = ("is killed", "has lost power", "is frozen", "is cut off")
HUNG_DISK: Final = "has a hung disk"
HANG_S: Final = CHANGE_TIMEOUT_S + 0.1


class NotArranged(Exception):
    """This cluster cannot be brought into the state that the guard needs: it is too small, or a table is full."""


def write(op: Op, level: Level = Level.QUORUM) -> Request:
    """The request that writes `op`, whether or not auth is enabled."""

    async def request(node: SimNode) -> object:
        if level is Level.ONE:
            return await write_key(node, op, level, TIMEOUT_S)  # type: ignore[arg-type]
        checked = commands.checked(op, node.auth.revision if node.auth.enabled else 0)
        return await node.write(checked, level=level, timeout_s=TIMEOUT_S)

    return request


class Scene:
    """A healthy cluster. Creating it ends the failures that an earlier guard has arranged."""

    def __init__(self, cluster: SimCluster, rng: random.Random, counts: Counter[str]) -> None:
        self.cluster = cluster
        self.rng = rng
        self._counts = counts

        self.leader = self._heal()
        self.voters = self.node(self.leader).engine.configuration.voters
        self.followers = [name for name in self.voters if name != self.leader]
        rng.shuffle(self.followers)

    def _heal(self) -> str:
        """Return the leader, once it has served a write at level ALL."""
        cluster = self.cluster
        cluster.network.heal_all()
        configurations = (monitor.journal.configuration for monitor in cluster.monitors.values())
        for name in max(configurations, key=lambda configuration: configuration.index).voters:
            cluster.resume(name)
            cluster.start(name)

        until_s = cluster.time.now + HEAL_S_MAX
        while cluster.time.now < until_s:
            leader = cluster.leader()
            put = write(commands.put(KEY, b"healed"), Level.ALL)
            if leader and cluster.run(try_request(cluster, leader, put)) and cluster.leader() == leader:
                return leader
            cluster.run_for(0.1)
        raise Violation(f"a refused request has left the cluster without writes at level all for {HEAL_S_MAX:.0f} s")

    # -- arranging

    def require(self, condition: object) -> None:
        """Give up the guard unless `condition` holds."""
        if not condition:
            raise NotArranged

    def node(self, host: str) -> SimNode:
        """The running node of `host`."""
        node = self.cluster.node(host)
        if node is None:
            raise NotArranged
        return node

    @property
    def members(self) -> Configuration:
        """The members according to the scene's leader, whether or not they are committed."""
        return self.node(self.leader).engine.configuration

    def arrange(self, request: Request, host: str | None = None) -> Any:
        """Send a request that the guard builds on, by default to the leader."""
        try:
            return self.cluster.run(self.cluster.call(host or self.leader, request))
        except KvError as error:
            raise NotArranged from error

    def commit(self, op: Op) -> OpResult:
        """Have every voter apply `op`."""
        result: OpResult = self.arrange(write(op, Level.ALL)).result
        return result

    def wait_until(self, condition: Callable[[], object], poll_s: float = 0.01) -> None:
        """Let time pass until `condition` holds."""
        until_s = self.cluster.time.now + 2 * CHANGE_TIMEOUT_S
        while not condition():
            self.require(self.cluster.time.now < until_s)
            self.cluster.run_for(poll_s)

    def fail(self, name: str, failure: str) -> None:
        """Inflict one of UNREACHABLE on `name` until the next scene, or HUNG_DISK for HANG_S."""
        cluster = self.cluster
        cluster.note(f"-- {name} {failure}")
        failures: dict[str, Callable[[], None]] = {
            "is killed": lambda: cluster.kill(name),
            "has lost power": lambda: cluster.power_off(name),
            "is frozen": lambda: cluster.pause(name),
            "is cut off": lambda: self.cut_off([name]),
            HUNG_DISK: lambda: cluster.hang_disk(name, HANG_S),
        }
        failures[failure]()

    def cut_off(self, names: list[str]) -> None:
        """Separate `names` from all other hosts."""
        self.cluster.partition(names, [host for host in self.cluster.names if host not in names])

    # -- judging

    def demand_refusal(
        self, why: str, requests: Mapping[str, Request], hosts: Iterable[str], expected: type[KvError] = KvError
    ) -> None:
        """Send all `requests` to all `hosts` at once, and raise Violation if one is served.

        An error other than `expected` passes too, since a small bound may come first. But it is counted apart.
        """

        async def demand(what: str, host: str) -> None:
            try:
                await self.cluster.call(host, requests[what])
            except (KvError, CannotConnect) as error:
                self.cluster.note(f"{host} refuses {what}: {error!r}")
                self._counts["refusals" if isinstance(error, expected) else "other_refusals"] += 1
            else:
                raise Violation(f"a guard has not refused {what} at {host}, although {why}")

        attempts = [self.cluster.tasks.start(demand(what, host)) for host in hosts for what in requests]
        self.cluster.run(asyncio.gather(*attempts))

    def demand(self, holds: object, otherwise: str) -> None:
        """Raise Violation unless the cluster has refrained from what `otherwise` says."""
        if not holds:
            raise Violation(f"a guard has not refused: {otherwise}")
        self._counts["refusals"] += 1


Guard = Callable[[Scene], None]
