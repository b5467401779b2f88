"""Clients of a simulated run that mix levels on keys of their own. `kvjepsen.checking.order` checks the responses.

`kvjepsen.simulator.invariants.order` checks the final values.
"""

import asyncio
import math
import random
from collections.abc import Container
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.checking.order import GIVES_UP_S_MIN, compare
from kvjepsen.checking.verdict import Findings
from kvjepsen.records import UNMET, Operation
from kvjepsen.simulator.checks import Violation
from kvjepsen.simulator.level_one import CLOCK_DRIFT_S_MAX
from kvjepsen.simulator.plan import BULK_WRITES, HOLD, SET_CLOCK, STAYS_FULL, Fault, Schedule
from kvjepsen.simulator.requests import try_request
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
_CLOCK_FAULTS: Final = (SET_CLOCK, "clock-jump")
_HARMLESS_TO_HANDOFF: Final = (*_CLOCK_FAULTS, BULK_WRITES, "transfer")
_REQUESTS_PER_KEY: Final = 6
_PARTS: Final = 3
_SHARE_OF_MARKERS: Final = 0.3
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

    `excuses` has the number of each request that was allowed to overtake the earlier ones.
    """

    began_s: float
    answered: list[Operation] = field(default_factory=list)
    failed: Operation | None = None
    excuses: list[tuple[int, Excuse]] = field(default_factory=list)

    @property
    def holders(self) -> set[str]:
        """The nodes that have acknowledged a write at ONE."""
        return {str(op.node) for op in self.answered if op.level == "one"}

    def last_write(self, before: float = math.inf) -> Operation | None:
        """The last acknowledged write with a number below `before`. A delete counts even if it found nothing."""
        writes = [op for op in self.answered if op.i < before and op.f != "read" and op.error != UNMET]
        return writes[-1] if writes else None

    def excuse_up_to(self, number: int) -> bool:
        """Whether one of the requests up to `number` has an excuse."""
        return any(excuse.covers(excused <= number) for excused, excuse in self.excuses)


class OrderClient:
    """Uses one new key after another: at one node or, if it is `moving`, at a random node for each request."""

    def __init__(self, cluster: SimCluster, schedule: Schedule, injected: list[Fault], *, moving: bool) -> None:
        self._injected = injected
        self._cluster = cluster
        self._schedule = schedule
        self._moving = moving
        self._name = "client-moving" if moving else "client-staying"  # below the range that other clients list
        self._rng = random.Random(f"{schedule.seed} {self._name}")
        self._numbers = count()
        self._highest = ZERO_STAMP
        self.sequences: dict[str, RequestSequence] = {}  # by key
        # Problems that only the final log can excuse, each with the write that has lost its effect.
        self.undecided: list[tuple[str, RequestSequence, Operation | None]] = []
        self.checked = 0
        """The number of checked responses that depend on a write at ONE."""

    async def run(self) -> None:
        """Send requests for as long as faults begin. Raises Violation."""
        while self._cluster.time.now < _UNTIL_S:
            await asyncio.sleep(self._rng.uniform(0.05, 0.6))
            key = f"{self._name}/{next(self._numbers)}"
            if self._rng.random() < _SHARE_OF_MARKERS:
                await self._check_order_across_keys(key)
                continue
            kinds = self._rng.choices(list(_WEIGHTS), list(_WEIGHTS.values()), k=_REQUESTS_PER_KEY)
            # At one node, the order of one key needs no stamps.
            sequence = await self._send([(key, *kind) for kind in kinds], names_pending=self._moving)
            self.sequences[key] = sequence

            findings = Findings()
            self.checked += compare(sequence.answered, findings)
            if findings and not sequence.excuse_up_to(number := max(findings[0].ops)):
                self._report(findings[0].problem, sequence, sequence.last_write(before=number))

    def _report(self, problem: str, sequence: RequestSequence, write: Operation | None) -> None:
        if TOMBSTONES_MAX not in self._schedule.knobs:
            raise Violation(f"out of order: {problem}")
        self.undecided.append((problem, sequence, write))

    async def _check_order_across_keys(self, marker: str) -> None:
        """Write several keys at ONE, and then `marker` at QUORUM, which must get the highest revision."""
        parts = [f"{marker}/{number}" for number in range(_PARTS)]
        requests = [*((part, "write", "one") for part in parts), (marker, "write", "quorum")]
        sequence = await self._send(requests, names_pending=True)
        operations = sequence.answered
        if len(operations) < len(requests):
            return
        start, end = marker.encode(), successor(parts[-1].encode())
        page = await try_request(
            self._cluster,
            str(operations[-1].node),
            lambda node: node.range(start, end, level=Level.QUORUM, limit=len(requests), timeout_s=_TIMEOUT_S),
        )
        if page is None:
            return
        revisions = {key.decode(): record.mod_revision for key, record in page.records}
        self.checked += 1
        is_ordered = len(revisions) == len(requests) and revisions[marker] == max(revisions.values())
        if not is_ordered and not sequence.excuse_up_to(operations[-1].i):
            missing = next((op for op in operations if op.key not in revisions), None)
            self._report(f"{marker} has overtaken its client's writes of other keys: {revisions}", sequence, missing)

    async def _send(self, requests: list[tuple[str, str, str]], *, names_pending: bool) -> RequestSequence:
        """Send each (key, function, level), until one fails."""
        cluster, rng, nodes = self._cluster, self._rng, self._schedule.nodes
        sequence = RequestSequence(cluster.time.now)
        pending: dict[str, Stamp] = {}
        home = rng.choice(nodes)
        for key, f, level in requests:
            name, number, began_s = rng.choice(nodes) if self._moving else home, next(self._numbers), cluster.time.now
            value = {"write": number, "cas": [None, number]}.get(f)
            op = Operation(number, None, self._name, f, key, value, node=name, level=level)
            try:
                request = cluster.request(name, partial(self._serve, op, list(pending.values())))
                stamp = await asyncio.wait_for(request, 2 * _TIMEOUT_S)
            except (KvError, CannotConnect, ConnectionLost, TimeoutError):
                sequence.failed = op
                break
            cluster.note(f"{f} {key} {value} at {name}, level {level}: {op.error or op.shown}, stamp {stamp}")
            self._highest = max(self._highest, stamp)
            if excuse := self._excuse_for(op, sequence, began_s):
                sequence.excuses.append((number, excuse))
            if stamp.sequence and names_pending:
                pending[name] = stamp
            sequence.answered.append(op)
        return sequence

    async def _serve(self, op: Operation, pending: list[Stamp], node: SimNode) -> Stamp:
        """Handle the stamps as the HTTP server does, and execute `op`. Returns the stamp of the response."""
        node.observe_stamp(self._highest)
        if op.level == "quorum" and pending:
            await node.wait_for_stamps(pending, timeout_s=_TIMEOUT_S)
        try:
            receipt = await self._execute(op, node)
        except (NotFound, PreconditionFailed) as error:
            op.error, receipt = error.code, None
        return node.stamp() if receipt is None else acknowledgement_stamp(node.stamp(), receipt)

    async def _execute(self, op: Operation, node: SimNode) -> str | None:
        """Returns the receipt of a write at ONE."""
        key, level = str(op.key).encode(), Level(str(op.level))
        if op.f == "delete":
            return (await node.delete(key, level=level, timeout_s=_TIMEOUT_S)).receipt
        if op.f != "read":
            condition = MUST_BE_ABSENT if op.f == "cas" else None
            return (await node.put(key, b"%d" % op.i, level=level, condition=condition, timeout_s=_TIMEOUT_S)).receipt
        if level is Level.QUORUM and op.i % 2:
            page = await node.range(key, successor(key), level=level, limit=1, timeout_s=_TIMEOUT_S)
            record = dict(page.records).get(key)
        else:
            record = (await node.get(key, level=level, timeout_s=_TIMEOUT_S)).record
        op.shown = None if record is None else int(record.value)
        return None

    def _excuse_for(self, op: Operation, earlier: RequestSequence, began_s: float) -> Excuse | None:
        """The excuse if `op` should turn out to have overtaken one of the `earlier` requests."""
        if self.has_lost_disk(earlier):
            return Excuse.LOST_DISK
        if op.level == "one":  # only its stamp orders it
            return Excuse.WRONG_CLOCKS if earlier.answered and self.have_clocks_been_wrong() else None

        holders = earlier.holders
        has_waited = self._cluster.time.now - began_s >= GIVES_UP_S_MIN
        if has_waited and any(self._was_impaired(holder, began_s) for holder in holders if holder != op.node):
            return Excuse.UNREACHABLE_HOLDER

        full = {name for fault in self._recent_faults(began_s, ("disk-full", STAYS_FULL)) for name in fault.nodes}
        voters = min(len(each.journal.configuration.voters) for each in self._cluster.monitors.values())
        return Excuse.FULL_DISKS if holders and full and 2 * len(full) >= voters else None

    def has_lost_disk(self, sequence: RequestSequence) -> bool:
        """Whether a node that held a write of `sequence` has been wiped since it began."""
        return any(self._cluster.wiped_at_s.get(name, -math.inf) >= sequence.began_s for name in sequence.holders)

    def have_clocks_been_wrong(self) -> bool:
        """Whether the jumps so far may have set clocks further apart than the allowed drift."""
        jumps_ms = sum(abs(fault.amount) for fault in self._recent_faults(-math.inf, _CLOCK_FAULTS))
        return jumps_ms + _CLOCK_SPREAD_MS > 1_000 * CLOCK_DRIFT_S_MAX

    def _was_impaired(self, name: str, since_s: float) -> bool:
        """Whether a fault has hit the node `name` or its links since `since_s`. One without targets hits all links."""
        for fault in self._recent_faults(since_s, None):
            if fault.kind in _HARMLESS_TO_HANDOFF:
                continue
            if fault.kind == HOLD and self._cluster.time.now < fault.until_s:
                continue  # only its end restarts the node
            if name in fault.nodes or not fault.nodes:
                return True
        return False

    def _recent_faults(self, since_s: float, kinds: Container[str] | None) -> list[Fault]:
        """The faults of one of `kinds` (None: of any kind) that have had effects since `since_s`."""
        return [
            fault
            for fault in self._injected
            if since_s <= fault.until_s + _RECOVERY_S
            if kinds is None or fault.kind in kinds
        ]
