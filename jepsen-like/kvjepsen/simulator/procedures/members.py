"""Adds, removes, replaces and moves members, with the mistakes that a cluster must survive.

Procedures for different members overlap. One that has begun is completed, if need be after its fault has ended.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack
from functools import lru_cache
from typing import Any, Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.simulator.workloads.requests import try_request
from kvstore.config import Address
from kvstore.model.membership import Configuration, Member, majority
from kvstore.node.membership.members import Membership
from kvstore.raft.membership import decode_configuration
from kvstore.storage.entry import CONFIGURATION
from kvstore.testing.cluster import PORT, SimCluster, SimNode
from kvstore.util.tasks import Tasks

_TIMEOUT_S: Final = 0.8
_RETRY_S: Final = 0.1

_decode_configuration: Final = lru_cache(maxsize=1)(decode_configuration)  # the procedures poll the latest one


class MemberChanges:
    """Carries out the faults that change members. `start` starts a host, unless another fault keeps it down."""

    def __init__(self, cluster: SimCluster, start: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._start = start
        self._rng = random.Random(f"{cluster.seed} member changes")
        self._tasks = Tasks("member changes", cluster.loop)
        self._locks = {name: asyncio.Lock() for name in cluster.names}
        self._leaving: list[str] = []  # the members whose removal is in progress
        self._reset_founders: set[str] = set()  # those that got an empty disk, and kept the flags of a founder
        self.failed_removals: set[str] = set()
        """The members whose removal was given up."""

    def begin(self, procedure: Coroutine[Any, Any, None]) -> None:
        """Run one of the procedures below in the background."""
        self._tasks.start(procedure)

    @property
    def unfinished(self) -> int:
        """How many procedures are running, or waiting for another."""
        return len(self._tasks)

    def settle(self) -> bool:
        """Return whether no change is left. If none runs, first begin a procedure for each member that is outdated."""
        # A leader goes on with a forwarded change after its request has timed out, and so after its procedure.
        nodes = filter(None, map(self._cluster.node, self._cluster.processes))
        if self._tasks or any(node.calls_pending for node in nodes):
            return False

        for member in self._committed().members:
            if self._is_outdated(member):
                self._tasks.start(self.add(member.name))
        return not self._tasks

    # -- procedures

    async def add(self, name: str) -> None:
        """Make `name` a voter."""
        async with self._locks[name]:
            await self._join(name)

    async def remove(self, name: str, until_s: float) -> None:
        """Try to remove `name`, whatever the state of the others. It keeps running."""
        self._leaving.append(name)
        while self._committed().member(name) and self._cluster.time.now < until_s:
            await self._request(lambda members: members.remove(name, _TIMEOUT_S))
        self._leaving.remove(name)
        if self._committed().member(name):
            self.failed_removals.add(name)

    async def replace(self, name: str, until_s: float) -> None:
        """Give `name` an empty disk, and perhaps a new address. If the cluster cannot spare it, remove it first."""
        cluster = self._cluster
        founders = self._cluster.first_names
        async with self._locks[name]:
            if not self._can_spare(name):
                await self.remove(name, until_s)
                if self._committed().member(name):
                    return

            cluster.wipe(name)
            cluster.network.ports[name] = self._rng.choice((PORT, PORT, cluster.peer_address(name).port + 1))
            for flag in ("join", "peers"):
                cluster.flags[name].pop(flag, None)

            # A founder's flags would found a second cluster if this one was restored, or if every founder used them on
            # an empty disk (rule M6).
            is_founder = name in founders
            intact_founders = set(founders) - self._reset_founders - {name}
            may_reset = is_founder and bool(intact_founders) and not cluster.invariants.restored_index
            if is_founder and not may_reset:
                Excuse.SECOND_CLUSTER.use()
            if may_reset and self._rng.random() < 0.4:
                cluster.note(f"{name} keeps the flags of a founder")
                self._reset_founders.add(name)
                cluster.network.ports[name] = PORT
                cluster.flags[name].update(
                    join="", peers={founder: Address(founder, PORT) for founder in founders if founder != name}
                )

            await self._join(name)

    async def _join(self, name: str) -> None:
        """Start `name`, and change the members until its present data directory is a voter."""
        cluster = self._cluster
        address = str(self._cluster.peer_address(name))
        with Tasks("restarts") as restarts:
            if name not in cluster.monitors and self._rng.random() < 0.6:
                restarts.start(self._interrupt_catch_up(name))
            if self._rng.random() < 0.5:  # it starts before it is added, or even before its predecessor is removed
                self._start(name)
                await asyncio.sleep(self._rng.uniform(0.0, 1.0))

            while True:
                member = self._committed().member(name)
                if member is None:
                    await self._request(lambda members: members.add(name, address, _TIMEOUT_S))
                elif self._is_outdated(member):
                    await self._request(lambda members: members.remove(name, _TIMEOUT_S, force=True))
                elif member.voter:
                    return
                else:
                    self._start(name)
                    await asyncio.sleep(_RETRY_S)

    async def _interrupt_catch_up(self, name: str) -> None:
        """Restart a new node after its first boot, and when it has stored more entries. It may lose its `join` flag."""
        cluster = self._cluster
        last_index = 0
        for _ in range(self._rng.randint(1, 4)):
            # Wait until the node runs, and has stored more entries than before its last restart.
            while (node := cluster.node(name)) is None or cluster.monitors[name].journal.durable_index <= last_index:
                leader = cluster.node(cluster.leader() or "")
                may_get_entries = leader is not None and name in leader.engine.configuration.names
                poll_s = 0.002 if may_get_entries else 0.02
                await asyncio.sleep(poll_s)
            last_index = node.engine.status().last_index

            if self._rng.random() < 0.5:
                cluster.note(f"{name} loses its join flag")
                cluster.flags[name]["join"] = ""
            cluster.kill(name)
            self._start(name)

    async def move(self, name: str) -> None:
        """Restart `name` at a new address. It must find the leader by itself, so no other address changes meanwhile."""
        cluster = self._cluster
        if any(lock.locked() for lock in self._locks.values()):
            Excuse.SINGLE_MOVE.use()  # it has to wait for another procedure

        async with AsyncExitStack() as stack:
            for lock in self._locks.values():
                await stack.enter_async_context(lock)

            await self._wait_until_addresses_are_stored()
            if self._committed().member(name):
                cluster.note(f"{name} moves")
                cluster.kill(name)
                cluster.network.ports[name] = cluster.peer_address(name).port + 1
                self._start(name)
                await self._wait_until_addresses_are_stored()

    async def _wait_until_addresses_are_stored(self) -> None:
        """Wait until the committed configuration has every member's present address, and all members have stored it."""
        cluster = self._cluster
        while len((committed := self._committed()).members) > 1:
            moved = [
                member.name for member in committed.members if member.peer != str(cluster.peer_address(member.name))
            ]
            if not moved and all(self._has_stored(member, committed.index) for member in committed.members):
                return
            await asyncio.sleep(_RETRY_S)

    async def _request(self, change: Callable[[Membership], Awaitable[object]]) -> None:
        """Send a change to any member. The log shows its outcome."""

        async def request(node: SimNode) -> None:
            await change(node.membership)

        await try_request(self._cluster, self._rng.choice(self._committed().names), request)
        await asyncio.sleep(_RETRY_S)

    # -- the state of the cluster

    def _committed(self) -> Configuration:
        """The last committed configuration. Before the first change, that is the founders as voters."""
        cluster = self._cluster
        for data, index, _ in reversed(cluster.invariants.committed):
            if data[:1] == CONFIGURATION and index > cluster.invariants.restored_index:
                return _decode_configuration(data)

        founders = [
            Member(name, peer=f"{name}:{PORT}", http="", voter=True, identity="") for name in cluster.first_names
        ]
        return Configuration(1, tuple(founders))

    def _has_stored(self, member: Member, index: int) -> bool:
        """Whether the registered data directory of `member` still exists, and has the log up to `index`."""
        monitor = self._cluster.monitors.get(member.name)
        return monitor is not None and monitor.identity == member.identity and monitor.journal.commit_index >= index

    def _is_outdated(self, member: Member) -> bool:
        """Whether `member` stands for a lost disk, or a delayed request has added it at its former address."""
        if member.is_unregistered_learner:
            return member.peer != str(self._cluster.peer_address(member.name))
        return member.name in self._cluster.wiped and not self._has_stored(member, index=0)

    def _can_spare(self, name: str) -> bool:
        """Whether a majority remains without the disk of `name`, even if all pending changes take effect."""
        committed = self._committed()
        if any(monitor.journal.configuration.index > committed.index for monitor in self._cluster.monitors.values()):
            return False  # a change is not committed yet

        intact = {
            member.name for member in committed.members if member.voter and self._has_stored(member, committed.index)
        }
        all_are_registered = not any(member.is_unregistered_founder for member in committed.members)
        remaining = intact - {name, *self._leaving}
        return all_are_registered and len(remaining) >= majority(len(committed.members))
