"""Liveness under gray faults: faults that last, while the members that they hit keep running and stay in contact.

Once all other faults have healed, clients at every node read at level QUORUM, ask whether the node is ready, and write.

1. A node serves or says that it cannot. If it says that it is ready, it has answered a read that was sent within the
   last `ADMIT_S`. A blocked process answers nothing, so it claims nothing either. A node that was blocked or not ready,
   and has applied entries since, gets `ADMIT_S` anew: it may have been able to serve between two reads.
2. A node does not say so without cause. It is ready once it has answered every read promptly for `ADMIT_S`, unless
   its disk hangs.
3. A healthy, connected majority serves. A majority of the nodes acknowledges every kind of write within `SERVE_S`, if
   the client repeats it. That includes every node that no fault touches. In a run with slow disks, this limit grows
   by the duration of one slow election.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import count, cycle
from typing import Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.faults.disks import DiskStaysFull, SlowSync
from kvjepsen.simulator.faults.nemesis import SimNemesis
from kvjepsen.simulator.faults.processes import LongTurn
from kvjepsen.simulator.planning.plan import GET, PUT, Operation, Schedule
from kvjepsen.simulator.workloads.base import SimWorkload
from kvjepsen.simulator.workloads.clients import Clients
from kvjepsen.simulator.workloads.requests import TIMEOUT_S, try_write
from kvstore.errors import CannotConnect, ConnectionLost
from kvstore.model import commands, steps, stream_actions, txn_steps
from kvstore.model.commands import NO_LEASE
from kvstore.model.membership import majority
from kvstore.model.settings import TOMBSTONES_MAX
from kvstore.model.streams import pack_fields
from kvstore.model.transactions import transaction
from kvstore.testing import SimCluster
from kvstore.testing.cluster import SIM_SEGMENT_BYTES, SimNode
from kvstore.util.tasks import Tasks

# This is stricter than the manual in one rare case, which is then reported. If a lagging node's own quorum read takes
# more than 2.5 s and still succeeds, the node stays ready for up to 5.75 s after it sent that read.
ADMIT_S: Final = 5.0
SERVE_S: Final = 6.0

_ELECTION_SYNCS: Final = 4  # the candidate and then the voter end a running sync, and sync their vote
_READ_INTERVAL_S: Final = 0.5
_PROMPT_S: Final = 0.25
_WRITE_INTERVAL_S: Final = 1.2
_RETRY_S: Final = 0.2
_FILLER_BYTES: Final = SIM_SEGMENT_BYTES // 3
_FILLER_COUNT: Final = 7  # more than a journal's current segment and its reserve hold

# The kinds of write besides a plain put. That one goes through the run's clients, so that the reads can miss it.
_WRITES: Final = {
    "a put with a time to live": commands.put(b"gray/leased", b"v", ttl_ms=1_000),
    "a key with a deadline": commands.atomic_batch((), [steps.Put((b"gray/expiring",), b"v", 1_000)]),
    "a transaction": transaction((), [txn_steps.Put(b"gray/transaction", b"v", NO_LEASE)], ()),
    "an event": commands.stream(
        b"gray/events", stream_actions.Add(b"", pack_fields([b"v", b"1"]), trim=None, must_exist=0)
    ),
    "a collection": commands.atomic_batch((), [steps.SetAdd((b"gray/set",), (b"v",))]),
    "a setting": commands.set_setting(TOMBSTONES_MAX, 100_000),
}
_PLAIN_PUT: Final = "a put"


@dataclass(slots=True)
class _Observations:
    """What the clients of one node have seen.

    - `current_at_s`: when the newest read that the node has answered was sent.
    - `prompt_since_s`: since when it has answered every read promptly.
    - `writing`: the kind of write that waits for its acknowledgement, and since when.
    - `unready`: when it was last seen blocked or not ready, and its applied index then.
    """

    current_at_s: float
    prompt_since_s: float
    writing: tuple[str, float] | None = None
    unready: tuple[float, int] = (float("-inf"), 0)


class LivenessChecks(SimWorkload):
    """Probes every node while only gray faults are active. `probes` counts the reads that were sent."""

    def __init__(self, cluster: SimCluster, schedule: Schedule, faults: SimNemesis, clients: Clients) -> None:
        self._cluster = cluster
        self._plan = schedule
        self._faults = faults
        self._clients = clients
        self._values = count()
        sync_ms = max((fault.amount for fault in schedule.faults if fault.kind == SlowSync.name), default=0)
        self._serve_s = SERVE_S + _ELECTION_SYNCS * sync_ms / 1_000
        self.probes = 0

    async def run(self) -> None:
        """Wait until only gray faults are active, and check the rules until they end. Raises Violation."""
        time = self._cluster.time
        gray = [fault for fault in self._plan.faults if fault.is_gray]
        # The checks begin when all gray faults have begun, and all others have ended.
        other_ends_s = [fault.until_s for fault in self._plan.faults if not fault.is_gray]
        other_ends_s += [fault.until_s for fault in self._plan.aimed]
        start_s = max([fault.at_s for fault in gray] + other_ends_s)
        until_s = min(fault.until_s for fault in gray)

        await asyncio.sleep(start_s - time.now + 0.001)
        while any(process.ended for process in self._cluster.processes.values()) and time.now < until_s:
            await asyncio.sleep(_RETRY_S)  # a graceful shutdown can outlast its fault

        nodes = {name: _Observations(current_at_s=time.now, prompt_since_s=time.now) for name in self._plan.nodes}
        with Tasks("liveness probes") as tasks:
            for name, seen in nodes.items():
                tasks.start(self._write_every_kind(name, seen))
            if any(fault.kind == DiskStaysFull.name for fault in gray):
                tasks.start(self._use_up_reserves())

            while time.now < until_s - _READ_INTERVAL_S:
                for name, seen in nodes.items():
                    tasks.start(self._probe(name, seen))
                await asyncio.sleep(_READ_INTERVAL_S)
                self._check_majority_serves(nodes)

    def counts(self) -> Mapping[str, int]:
        return {"probes": self.probes}

    # -- rules 1 and 2

    async def _probe(self, name: str, seen: _Observations) -> None:
        """Read at node `name`, and compare what it says about itself with the reads so far."""
        time = self._cluster.time
        sent_s = time.now
        self.probes += 1
        read = self._cluster.tasks.start(self._read(name, seen))
        try:
            await asyncio.wait([read], timeout=_PROMPT_S)
            if seen.current_at_s < sent_s:  # this read was not answered promptly
                seen.prompt_since_s = time.now
            await self._check_readiness(name, seen)
            await read
        finally:
            read.cancel()

    async def _read(self, name: str, seen: _Observations) -> None:
        get = Operation(
            pause_s=0.0, kind=GET, key="k0", node=name, level="quorum", condition=None, size=0, timeout_s=ADMIT_S
        )
        read = await self._clients.operate(get, value=b"")
        if read.outcome == "ok":
            seen.current_at_s = max(seen.current_at_s, read.began_s)

    async def _check_readiness(self, name: str, seen: _Observations) -> None:
        try:
            reason = await asyncio.wait_for(self._cluster.request(name, _why_not_ready), _PROMPT_S)
        except (CannotConnect, ConnectionLost, TimeoutError) as error:
            # A node that is not running is a matter of rule 3.
            if isinstance(error, TimeoutError) and not Excuse.BLOCKED_PROCESS.covers(self._may_be_blocked(name), name):
                raise Violation(f"{name} does not say whether it is ready, although no fault blocks it") from None
            seen.unready = self._cluster.time.now, self._applied_index(name)
            return

        now_s = self._cluster.time.now
        # The node may have been able to serve until just before the next read was sent.
        since_s = now_s - ADMIT_S - _READ_INTERVAL_S
        if reason is not None:  # it says that it is not ready (rule 2)
            seen.unready = now_s, self._applied_index(name)
            is_serving = now_s - seen.prompt_since_s > ADMIT_S
            if is_serving and not Excuse.OVERDUE_SYNC.covers(self._cluster.disk_hangs(name), name):
                raise Violation(f"not ready without cause: {name} serves since {seen.prompt_since_s:.3f} s: {reason}")
        elif seen.current_at_s < since_s:  # it says that it is ready, but has answered no recent read (rule 1)
            unready_s, unready_index = seen.unready
            has_just_recovered = unready_s >= since_s and self._applied_index(name) > unready_index
            if not Excuse.BRIEFLY_FRESH.covers(has_just_recovered, name):
                raise Violation(f"ready without serving: {name} has answered no read since {seen.current_at_s:.3f} s")

    def _may_be_blocked(self, name: str) -> bool:
        since_s = self._cluster.time.now - ADMIT_S  # a sync or a turn can outlast its fault
        begun = (fault for fault in self._plan.faults if fault.at_s <= self._cluster.time.now)
        recent = (fault for fault in begun if name in fault.nodes and fault.until_s > since_s)
        return self._cluster.disk_hangs(name) or any(fault.kind in (SlowSync.name, LongTurn.name) for fault in recent)

    def _applied_index(self, name: str) -> int:
        node = self._cluster.node(name)
        return 0 if node is None else node.machine.applied_index

    # -- rule 3

    async def _write_every_kind(self, name: str, seen: _Observations) -> None:
        """Write at node `name`, one kind after another, and repeat each write until it is acknowledged.

        The first round has no pauses, so that every kind begins more than SERVE_S before the faults end.
        """
        writes: list[tuple[str, Callable[[], Awaitable[bool]]]] = [(_PLAIN_PUT, partial(self._put, name))]
        writes += [(kind, partial(try_write, self._cluster, name, op)) for kind, op in _WRITES.items()]
        for turn, (kind, write) in enumerate(cycle(writes), 1):
            seen.writing = kind, self._cluster.time.now
            while not await write():
                await asyncio.sleep(_RETRY_S)
            seen.writing = None

            has_sent_every_kind = turn >= len(writes)
            if has_sent_every_kind:
                await asyncio.sleep(_WRITE_INTERVAL_S)

    def _check_majority_serves(self, nodes: dict[str, _Observations]) -> None:
        problem = self._why_not_serving(nodes, SERVE_S)
        serves_after_slow_election = not self._why_not_serving(nodes, self._serve_s)
        if problem and not Excuse.SLOW_ELECTION.covers(serves_after_slow_election, case=self):
            raise Violation(f"a healthy majority does not serve: {problem}")

    def _why_not_serving(self, nodes: dict[str, _Observations], limit_s: float) -> str | None:
        now_s = self._cluster.time.now
        stuck = {}
        for name, seen in nodes.items():
            if seen.writing is not None:
                kind, since_s = seen.writing
                if now_s - since_s > limit_s:
                    stuck[name] = f"{name} has not acknowledged {kind} since {since_s:.3f} s"

        stuck_without_fault = stuck.keys() - self._faults.gray_nodes
        if len(nodes) - len(stuck) < majority(len(nodes)) or stuck_without_fault:
            return "; ".join(stuck.values())
        return None

    async def _use_up_reserves(self) -> None:
        """Write more than a journal has allocated, because a full disk has no effect until then."""
        name = next(name for name in self._plan.nodes if name not in self._faults.gray_nodes)
        for _ in range(_FILLER_COUNT):
            while not await try_write(self._cluster, name, commands.put(b"gray/filler", bytes(_FILLER_BYTES))):
                await asyncio.sleep(_RETRY_S)

    async def _put(self, name: str) -> bool:
        put = Operation(
            pause_s=0.0, kind=PUT, key="k0", node=name, level="quorum", condition=None, size=0, timeout_s=TIMEOUT_S
        )
        recorded = await self._clients.operate(put, value=b"gray.%d." % next(self._values))
        return recorded.outcome == "ok"


async def _why_not_ready(node: SimNode) -> str | None:
    return node.ready()
