"""Clients of a simulated run that mix levels on keys of their own. `kvjepsen.checking.order` checks the responses.

`kvjepsen.simulator.invariants.order` checks the final values.
"""

import asyncio
import math
import random
from collections.abc import Container, Mapping, Sequence, Sized
from dataclasses import dataclass, field
from functools import partial
from itertools import count, product, starmap
from typing import Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.checking.order import GIVES_UP_S_MIN, compare, lost_peers
from kvjepsen.checking.verdict import Findings
from kvjepsen.records import ABSENT, UNMET, Operation
from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.checks.level_one import CLOCK_DRIFT_S_MAX
from kvjepsen.simulator.faults.disks import FULL_DISKS, BulkWrites
from kvjepsen.simulator.faults.leadership import Transfer
from kvjepsen.simulator.faults.network import PARTITIONS_OF_ALL, PacketLoss
from kvjepsen.simulator.faults.upgrades import Hold
from kvjepsen.simulator.faults.wall_clocks import WRONG_CLOCKS
from kvjepsen.simulator.planning.plan import PlannedFault, Schedule
from kvjepsen.simulator.workloads.base import SimWorkload
from kvjepsen.simulator.workloads.requests import try_request
from kvstore.errors import CannotConnect, ConnectionLost, KvError, NotFound, PreconditionFailed
from kvstore.model.commands import MUST_BE_ABSENT
from kvstore.model.primitives import ZERO_STAMP, Level, Stamp, successor
from kvstore.model.settings import TOMBSTONES_MAX
from kvstore.node.hinted.receipts import acknowledgement_stamp
from kvstore.testing import SimCluster
from kvstore.testing.cluster import SimNode

_UNTIL_S: Final = 7.0
_TIMEOUT_S: Final = 2.0
_RECOVERY_S: Final = 3.0  # for how long after its end a fault may keep a node from handing off its writes
_CLOCK_SPREAD_MS: Final = 400  # simulated wall clocks differ by up to this without a fault
_HARMLESS_TO_HANDOFF: Final = (*WRONG_CLOCKS, BulkWrites.name, Transfer.name)
_REQUESTS_PER_KEY: Final = 6
_PARTS: Final = 3  # the keys that are written at ONE before a marker
_SHARE_OF_MARKERS: Final = 0.3  # of all sequences; see `_check_order_across_keys`
# How often each (function, level) is drawn.
_WEIGHTS: Final = {
    ("write", "one"): 6,
    ("delete", "one"): 2,
    ("read", "quorum"): 4,
    ("write", "quorum"): 1,
    ("cas", "quorum"): 2,
    ("delete", "quorum"): 2,
    ("read", "all"): 0.5,
    ("delete", "all"): 0.5,
}


@dataclass
class RequestSequence:
    """Consecutive requests of one client. They end after the first that has `failed`.

    `excuses` has, by the number of a write at ONE, the first request that was allowed to miss it, and why.
    `first_term` is the lowest term of any node at `began_s`. If it `overtakes`, it does not wait for pending writes.
    """

    began_s: float
    first_term: int
    answered: list[Operation] = field(default_factory=list)
    failed: Operation | None = None
    overtakes: bool = False
    excuses: dict[int, tuple[int, Excuse]] = field(default_factory=dict)

    @property
    def writes_at_one(self) -> list[Operation]:
        """The acknowledged writes at ONE."""
        return [op for op in self.answered if op.level == "one"]

    def last_write(self, before: float = math.inf) -> Operation | None:
        """The last acknowledged write with a number below `before`. A delete counts even if it found nothing."""
        writes = [op for op in self.answered if op.i < before and op.f != "read" and op.error != UNMET]
        return writes[-1] if writes else None

    def excuse_missing(self, write: Operation | None, number: int) -> bool:
        """Whether the request `number` has an excuse for missing `write`."""
        if write is None or write.i not in self.excuses:
            return False
        first_excused, excuse = self.excuses[write.i]
        return excuse.covers(first_excused <= number)


class OrderClient(SimWorkload):
    """Uses one new key after another: at one node or, if it is `moving`, at a random node for each request."""

    def __init__(self, cluster: SimCluster, schedule: Schedule, injected: list[PlannedFault], *, moving: bool) -> None:
        self._injected = injected
        self._cluster = cluster
        self._plan = schedule
        self._moving = moving
        # The name is the prefix of its keys, which so lie outside the range that other clients list.
        self._name = "client-moving" if moving else "client-staying"
        self._rng = random.Random(f"{schedule.seed} {self._name}")
        self._numbers = count()  # for keys and requests; a write's number is also its value
        self._highest_stamp = ZERO_STAMP  # among all responses so far

        self.sequences: dict[str, RequestSequence] = {}  # by key
        self.receipts: dict[int, str] = {}  # by the number of the write
        # Problems that only the final log can excuse, each with the write that has lost its effect.
        self.undecided: list[tuple[str, RequestSequence, Operation | None]] = []
        self.checked = 0
        """The number of checked responses that depend on a write at ONE."""

    async def run(self) -> None:
        """Send requests for as long as faults begin. Raises Violation."""
        while self._cluster.time.now < _UNTIL_S:
            await asyncio.sleep(self._rng.uniform(0.05, 0.6))
            key = f"{self._name}/{next(self._numbers)}"
            if self._moving and (route := self._overtaking_route()):
                await self._overtake(key, route)
                continue
            if self._rng.random() < _SHARE_OF_MARKERS:
                await self._check_order_across_keys(key)
                continue

            kinds = self._rng.choices(list(_WEIGHTS), list(_WEIGHTS.values()), k=_REQUESTS_PER_KEY)
            requests = [(key, function, level) for function, level in kinds]
            # At one node, the order of one key needs no stamps.
            sequence = await self._send(requests, names_pending=self._moving)
            self.sequences[key] = sequence

            self._check_responses(sequence)

    def _overtaking_route(self) -> tuple[str, ...]:
        """A node without a leader, whose writes at ONE stay pending, and one with a leader. Empty if there is none."""
        nodes = {name: node for name in self._plan.nodes if (node := self._cluster.node(name)) is not None}
        groups = [[name for name in nodes if (nodes[name].engine.leader is None) is alone] for alone in (True, False)]
        return tuple(map(self._rng.choice, groups)) if all(groups) else ()

    async def _overtake(self, prefix: str, route: Sequence[str]) -> None:
        """Follow a write that stays pending with each kind of last write, on a key of its own.

        The last write does not wait for the pending one, so only the final value can be judged.
        """

        async def overtake(function: str, level: str) -> None:
            key = f"{prefix}/{function}-{level}"
            requests = [(key, "write", "one"), (key, function, level)]
            self.sequences[key] = await self._send(requests, names_pending=False, route=route)
            self.sequences[key].overtakes = True

        await asyncio.gather(*starmap(overtake, product(("write", "delete"), ("one", "quorum"))))

    def counts(self) -> Mapping[str, int]:
        return {"ordered": self.checked}

    def _check_responses(self, sequence: RequestSequence) -> None:
        findings = Findings()
        self.checked += compare(sequence.answered, findings)
        if not findings:
            return

        # Only the last write counts: it wins even if earlier ones are handed off after it.
        number = max(findings[0].ops)  # the request with the wrong response
        write = sequence.last_write(before=number)
        if not sequence.excuse_missing(write, number) and not self.excuse_by_clocks(sequence, write):
            self._report(findings[0].problem, sequence, write)

    def _report(self, problem: str, sequence: RequestSequence, write: Operation | None) -> None:
        """Raise Violation, unless a missing tombstone may explain `problem`. Then the final log decides."""
        found_nothing = write is not None and write.error == ABSENT  # that leaves no mark at a low feature level
        if TOMBSTONES_MAX not in self._plan.knobs and not found_nothing:
            raise Violation(f"out of order: {problem}")
        self.undecided.append((problem, sequence, write))

    async def _check_order_across_keys(self, marker: str) -> None:
        """Write several keys at ONE, and then `marker` at QUORUM, which must get the highest revision."""
        parts = [f"{marker}/{number}" for number in range(_PARTS)]
        requests = [*((part, "write", "one") for part in parts), (marker, "write", "quorum")]
        sequence = await self._send(requests, names_pending=True)
        operations = sequence.answered
        if len(operations) < len(requests):
            return  # a request has failed
        marker_write = operations[-1]

        start = marker.encode()
        end = successor(parts[-1].encode())
        page = await try_request(
            self._cluster,
            str(marker_write.node),
            lambda node: node.range(start, end, level=Level.QUORUM, limit=len(requests), timeout_s=_TIMEOUT_S),
        )
        if page is None:
            return

        revisions = {key.decode(): record.mod_revision for key, record in page.records}
        self.checked += 1
        problem = f"{marker} has overtaken its client's writes of other keys: {revisions}"
        for write in operations:
            # A missing key counts as out of order, be it a part or the marker.
            is_ordered = revisions.get(str(write.key), math.inf) <= revisions.get(marker, 0)
            if not is_ordered and not sequence.excuse_missing(write, marker_write.i):
                lost_write = None if write.key in revisions else write
                self._report(problem, sequence, lost_write)

    async def _send(
        self, requests: list[tuple[str, str, str]], *, names_pending: bool, route: Sequence[str] = ()
    ) -> RequestSequence:
        """Send each (key, function, level), until one fails. `route`, if given, has the node of each.

        With `names_pending`, a request at QUORUM carries the stamp of the last write at ONE that each node accepted.
        """
        cluster = self._cluster
        rng = self._rng
        nodes = self._plan.nodes
        sequence = RequestSequence(began_s=cluster.time.now, first_term=min(self._terms(), default=0))
        pending: dict[str, Stamp] = {}
        home = rng.choice(nodes)
        route = route or [rng.choice(nodes) if self._moving else home for _ in requests]

        for (key, function, level), name in zip(requests, route, strict=True):
            number = next(self._numbers)
            began_s = cluster.time.now
            value = {"write": number, "cas": [None, number]}.get(function)  # a cas is [old, new]; the rest have none
            op = Operation(
                number, t_ns=None, process=self._name, f=function, key=key, value=value, node=name, level=level
            )

            try:
                request = cluster.request(name, partial(self._serve, op, list(pending.values())))
                stamp = await asyncio.wait_for(request, 2 * _TIMEOUT_S)
            except KvError, CannotConnect, ConnectionLost, TimeoutError:
                sequence.failed = op
                break

            cluster.note(f"{function} {key} {value} at {name}, level {level}: {op.error or op.shown}, stamp {stamp}")
            self._highest_stamp = max(self._highest_stamp, stamp)
            if level != "one":
                for write in sequence.writes_at_one:
                    if excuse := self._excuse_for(op, write, sequence, began_s):
                        sequence.excuses.setdefault(write.i, (number, excuse))
            is_pending_write = bool(stamp.hint_number)
            if is_pending_write and names_pending:
                pending[name] = stamp
            sequence.answered.append(op)
        return sequence

    async def _serve(self, op: Operation, pending: list[Stamp], node: SimNode) -> Stamp:
        """Handle the stamps as the HTTP server does, and execute `op`. Returns the stamp of the response."""
        node.observe_stamp(self._highest_stamp)
        if op.level == "quorum" and pending:
            await node.wait_for_stamps(pending, timeout_s=_TIMEOUT_S)
        try:
            receipt = await self._execute(op, node)
        except (NotFound, PreconditionFailed) as error:
            op.error = error.code
            receipt = None
        if receipt is None:
            return node.stamp()

        self.receipts[op.i] = receipt
        return acknowledgement_stamp(node.stamp(), receipt)

    async def _execute(self, op: Operation, node: SimNode) -> str | None:
        """Execute `op`, and store the result of a read in it. Returns the receipt of a write at ONE, or else None."""
        key = str(op.key).encode()
        level = Level(str(op.level))
        if op.f == "delete":
            return (await node.delete(key, level=level, timeout_s=_TIMEOUT_S)).receipt
        if op.f != "read":
            condition = MUST_BE_ABSENT if op.f == "cas" else None
            return (await node.put(key, b"%d" % op.i, level=level, condition=condition, timeout_s=_TIMEOUT_S)).receipt

        # Every other read at QUORUM is a range of one key.
        if level is Level.QUORUM and op.i % 2:
            page = await node.range(key, successor(key), level=level, limit=1, timeout_s=_TIMEOUT_S)
            record = dict(page.records).get(key)
        else:
            record = (await node.get(key, level=level, timeout_s=_TIMEOUT_S)).record
        op.shown = None if record is None else int(record.value)
        return None

    def _excuse_for(self, op: Operation, write: Operation, sequence: RequestSequence, began_s: float) -> Excuse | None:
        """The excuse if `op`, which was sent at `began_s`, should turn out to have missed `write`."""
        if self.has_lost_disk(sequence, write):
            return Excuse.LOST_DISK

        # A node waits for the holder of a pending write only for so long.
        holder = str(write.node)
        has_waited = holder != op.node and self._cluster.time.now - began_s >= GIVES_UP_S_MIN
        if has_waited and (self._was_impaired(holder, began_s) or self._was_cut_off(holder, op, sequence, began_s)):
            return Excuse.UNREACHABLE_HOLDER

        full_nodes = {name for fault in self._recent_faults(began_s, FULL_DISKS) for name in fault.nodes}
        return Excuse.FULL_DISKS if self._leaves_no_majority(full_nodes) else None

    def has_lost_disk(self, sequence: RequestSequence, write: Operation) -> bool:
        """Whether the node that acknowledged `write` has been wiped since `sequence` began."""
        return self._cluster.wiped_at_s.get(str(write.node), -math.inf) >= sequence.began_s

    def excuse_by_clocks(self, sequence: RequestSequence, write: Operation | None) -> bool:
        """Whether only stamps have ordered `write` after an earlier write of its key, and clocks were wrong."""
        if write is None or sequence.last_write(before=write.i) is None:
            return False
        may_have_overtaken = any(first_excused <= write.i for first_excused, _ in sequence.excuses.values())
        is_ordered_by_stamps = write.level == "one" or sequence.overtakes or may_have_overtaken
        return Excuse.WRONG_CLOCKS.covers(is_ordered_by_stamps and self._have_clocks_been_wrong())

    def _have_clocks_been_wrong(self) -> bool:
        """Whether the jumps so far may have set clocks further apart than the allowed drift."""
        jumps_ms = sum(abs(fault.amount) for fault in self._recent_faults(-math.inf, WRONG_CLOCKS))
        return jumps_ms + _CLOCK_SPREAD_MS > 1_000 * CLOCK_DRIFT_S_MAX

    def _was_impaired(self, name: str, since_s: float) -> bool:
        """Whether a fault has hit the node `name` or its links since `since_s`. One without targets hits all links."""
        for fault in self._recent_faults(since_s, kinds=None):
            if fault.kind in (*_HARMLESS_TO_HANDOFF, *PARTITIONS_OF_ALL):
                continue
            if fault.kind == Hold.name and self._cluster.time.now < fault.until_s:
                continue  # only its end restarts the node
            if name in fault.nodes or not fault.nodes:
                return True
        return False

    def _was_cut_off(self, holder: str, op: Operation, sequence: RequestSequence, since_s: float) -> bool:
        """Whether a partition or packet loss has cut `holder` off from the node of `op`, a leader, or its followers."""
        partitions = self._recent_faults(since_s, PARTITIONS_OF_ALL)
        cut_links = (
            link for fault in partitions for link in PARTITIONS_OF_ALL[fault.kind].links(fault, self._cluster.names)
        )
        lossy = {name for fault in self._recent_faults(since_s, [PacketLoss.name]) for name in fault.nodes}
        cut_off = lost_peers(holder, cut_links)

        terms = range(sequence.first_term, max(self._terms(), default=0) + 1)
        leaders = set(map(self._cluster.invariants.leader_of, terms))
        if (cut_off | lossy) & {op.node, *leaders}:
            return True
        if holder not in leaders:
            return False

        # Loss at other followers delays a leader only if it has no majority without them.
        impaired = [name for name in self._cluster.names if self._was_impaired(name, since_s)]
        return bool(cut_off) or (bool(lossy) and self._leaves_no_majority(impaired))

    def _leaves_no_majority(self, names: Sized) -> bool:
        """Whether losing `names` may cost the cluster its majority."""
        voter_count = min(len(monitor.journal.configuration.voters) for monitor in self._cluster.monitors.values())
        return bool(names) and 2 * len(names) >= voter_count

    def _terms(self) -> list[int]:
        nodes = map(self._cluster.node, self._cluster.processes)
        return [node.engine.status().term for node in nodes if node is not None]

    def _recent_faults(self, since_s: float, kinds: Container[str] | None) -> list[PlannedFault]:
        """The faults of one of `kinds` (None: of any kind) that have had effects since `since_s`."""
        return [
            fault
            for fault in self._injected
            if since_s <= fault.until_s + _RECOVERY_S
            if kinds is None or fault.kind in kinds
        ]
