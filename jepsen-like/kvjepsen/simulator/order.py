"""Clients of a simulated run that mix levels on keys of their own. `kvjepsen.checking.order` checks the responses."""

import asyncio
import math
import random
from collections.abc import Container
from functools import partial
from itertools import count
from typing import Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.checking.order import GIVES_UP_S_MIN, compare
from kvjepsen.checking.verdict import Finding, Findings
from kvjepsen.records import Operation
from kvjepsen.simulator.checks import Violation
from kvjepsen.simulator.level_one import CLOCK_DRIFT_S_MAX, ONLY_WRITES_SUPERSEDE
from kvjepsen.simulator.plan import HOLD, SET_CLOCK, STAYS_FULL, Fault, Schedule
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


def _needs_tombstone(op: Operation, earlier: list[Operation]) -> bool:
    """Whether `op` is a delete that an `earlier` write may follow in the log, because another node holds it."""
    holders = {each.node for each in earlier if each.f == "write" and each.level == "one"}
    return op.f == "delete" and op.level == "one" and bool(holders - {op.node})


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
        self._began_s = 0.0  # of the present requests
        self._excuses: list[tuple[int, Excuse]] = []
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
            operations = await self._send([(key, *kind) for kind in kinds], names_pending=self._moving)
            findings = Findings()
            self.checked += compare(operations, findings)
            if findings and not self._excuse_mismatch(findings[0], operations):
                raise Violation(f"out of order: {findings[0].problem}")

    async def _check_order_across_keys(self, marker: str) -> None:
        """Write several keys at ONE, and then `marker` at QUORUM, which must get the highest revision."""
        parts = [f"{marker}/{number}" for number in range(_PARTS)]
        requests = [*((part, "write", "one") for part in parts), (marker, "write", "quorum")]
        operations = await self._send(requests, names_pending=True)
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
        if not is_ordered and not self._excuse_up_to(operations[-1].i):
            raise Violation(f"out of order: {marker} has overtaken its client's writes of other keys: {revisions}")

    async def _send(self, requests: list[tuple[str, str, str]], *, names_pending: bool) -> list[Operation]:
        """Send each (key, function, level). Returns the operations up to the first one that failed."""
        self._began_s, self._excuses = self._cluster.time.now, []
        has_old_rule = self._dropped_tombstones_supersede()
        cluster, rng, nodes = self._cluster, self._rng, self._schedule.nodes
        operations: list[Operation] = []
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
                break
            cluster.note(f"{f} {key} {value} at {name}, level {level}: {op.error or op.shown}, stamp {stamp}")
            self._highest = max(self._highest, stamp)
            if excuse := self._excuse_for(op, operations, began_s):
                self._excuses.append((number, excuse))
            if has_old_rule and stamp.sequence:
                self._excuses.append((number, Excuse.HELD_LEVEL))
            if stamp.sequence and names_pending:
                pending[name] = stamp
            operations.append(op)
        return operations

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

    def _excuse_for(self, op: Operation, earlier: list[Operation], began_s: float) -> Excuse | None:
        """The excuse if `op` should turn out to have overtaken one of the `earlier` requests."""
        holders = {each.node for each in earlier if each.level == "one"}
        if any(self._cluster.wiped_at_s.get(str(name), -math.inf) >= self._began_s for name in holders):
            return Excuse.LOST_DISK
        if op.level == "one":  # only its stamp orders it
            jumps_ms = sum(abs(fault.amount) for fault in self._recent_faults(-math.inf, (SET_CLOCK, "clock-jump")))
            return Excuse.WRONG_CLOCKS if earlier and jumps_ms + _CLOCK_SPREAD_MS > 1_000 * CLOCK_DRIFT_S_MAX else None
        has_waited = self._cluster.time.now - began_s >= GIVES_UP_S_MIN
        if holders - {op.node} and has_waited and self._recent_faults(began_s, None):
            return Excuse.UNREACHABLE_HOLDER
        full = {name for fault in self._recent_faults(began_s, ("disk-full", STAYS_FULL)) for name in fault.nodes}
        voters = min(len(each.journal.configuration.voters) for each in self._cluster.monitors.values())
        return Excuse.FULL_DISKS if holders and full and 2 * len(full) >= voters else None

    def _dropped_tombstones_supersede(self) -> bool:
        """Whether this run drops tombstones, and is still at a level where they count for every absent key."""
        if TOMBSTONES_MAX not in self._schedule.knobs or not self._recent_faults(-math.inf, (HOLD,)):
            return False
        nodes = filter(None, map(self._cluster.node, self._schedule.nodes))
        return all(node.machine.feature_level < ONLY_WRITES_SUPERSEDE for node in nodes)

    def _excuse_mismatch(self, mismatch: Finding, operations: list[Operation]) -> bool:
        """Whether a response may disagree with the last write before it. `mismatch` names both."""
        if self._excuse_up_to(max(mismatch.ops)):
            return True
        *earlier, last_write = (op for op in operations if op.i <= min(mismatch.ops))
        drops_tombstones = TOMBSTONES_MAX in self._schedule.knobs
        return Excuse.NO_TOMBSTONE.covers(drops_tombstones and _needs_tombstone(last_write, earlier))

    def _excuse_up_to(self, number: int) -> bool:
        """Whether one of the present requests up to `number` has an excuse."""
        return any(excuse.covers(excused <= number) for excused, excuse in self._excuses)

    def _recent_faults(self, since_s: float, kinds: Container[str] | None) -> list[Fault]:
        """The faults of one of `kinds` (None: of any kind) that have had effects since `since_s`."""
        return [
            fault
            for fault in self._injected
            if since_s <= fault.until_s + _RECOVERY_S
            if kinds is None or fault.kind in kinds
        ]
