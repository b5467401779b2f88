"""Builds result directories of `kv chaos run` from a seed, in virtual time, for tests of the report.

A few clients use a correct register store while faults come and go; without a leader, requests are refused or stay
open. One bug can be enabled: an isolated leader serves stale reads. The real checkers run on the resulting history.
"""

import functools
import heapq
import io
import json
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from kvjepsen import checker
from kvjepsen.checking import agreement, levels, staleness
from kvjepsen.checking.verdict import Result
from kvjepsen.formats import read_history
from kvjepsen.records import FINAL, History, Line, Recorder

SECOND_NS = 1_000_000_000
START_NS = 5_000 * SECOND_NS
NODES = ["n1", "n2", "n3", "n4", "n5"]
PHASES = {"before": (0, 8), "faults": (8, 40), "after": (40, 48), "final": (48, 49)}


class Fault(NamedTuple):
    """A fault of the generated run. Times are in seconds from its start."""

    fault: str
    title: str
    nodes: list[str]
    detail: str
    start_s: float
    end_s: float
    effects: list[str]


FAULTS = [
    Fault(
        "kill",
        "SIGKILL for one node",
        ["n2"],
        "leader",
        start_s=10,
        end_s=14,
        effects=["election: term 3 to 4, n1 leads", "n2: another pid"],
    ),
    Fault(
        "pause",
        "One node is paused and resumed",
        ["n4"],
        "follower",
        start_s=16.5,
        end_s=19,
        effects=["no answer from n4"],
    ),
    Fault(
        "partition",
        "Cut off from all others",
        ["n1"],
        "leader alone",
        start_s=22,
        end_s=28,
        effects=["election: term 4 to 5, n5 leads", "23 writes refused"],
    ),
    Fault(
        "delay",
        "All links of one node are slow",
        ["n3"],
        "80 ms",
        start_s=31,
        end_s=36,
        effects=["answers of n3: 4 ms to 165 ms"],
    ),
    Fault("clock", "The wall clock jumps", ["n5"], "+2 h", start_s=33, end_s=38, effects=["alarm clock_drift"]),
]
# The node, its term, and the seconds at which its leadership begins and ends.
LEADERS = [("n2", 3, 0.0, 10.0), ("n1", 4, 10.9, 22.6), ("n5", 5, 23.4, 49.0)]


def write_run(directory: Path, kind: str = "passing", *, seed: int = 7, rate: float = 60.0) -> Path:
    """Write the result directory of a run.

    `kind` is "passing", "stale" (a linearizable read shows an old value) or "vacuous" (nothing succeeds under faults).
    """
    builder = _build_history(seed, kind, rate)
    (directory / "history.jsonl").write_bytes(builder.sink.getvalue())
    history = read_history(directory / "history.jsonl")
    (directory / "results.json").write_text(json.dumps(_results(kind, seed, builder, history)), encoding="utf-8")
    return directory


@functools.cache
def _build_history(seed: int, kind: str, rate: float) -> _HistoryBuilder:
    return _HistoryBuilder(seed, kind, rate)


class _HistoryBuilder:
    """The history being generated."""

    def __init__(self, seed: int, kind: str, rate: float) -> None:
        self.rng = random.Random(seed)
        self.kind = kind
        self.rate = rate
        self.sink = io.BytesIO()
        self.recorder = Recorder(self.sink, lambda: START_NS + self.now)
        self.now = 0
        self.due: list[tuple[int, int, Callable[[], None]]] = []
        # The writes of each key: time, value, revision and level.
        self.keys: dict[str, list[tuple[int, Any, int, str]]] = {}
        self.pending: dict[str, int] = {}
        self.revision = 100
        self.written = 0
        self.processes = 100

        for client in range(8):
            self.at(client * 0.01, lambda client=client: self.invoke(f"c{client}", self.new_process()))
        for node in NODES:
            for tick in range(0, 48 * 4):
                self.at(tick / 4 + NODES.index(node) / 50, lambda node=node: self.observe(node))
        for fault in FAULTS:
            self.at(fault.start_s, lambda fault=fault: self.recorder.fault(fault.fault, fault.detail, fault.nodes[0]))
        self.at(48, self.finish)

        while self.due:
            self.now, _, action = heapq.heappop(self.due)
            action()

    @property
    def now_s(self) -> float:
        return self.now / SECOND_NS

    def at(self, second: float, action: Callable[[], None]) -> None:
        heapq.heappush(self.due, (round(second * SECOND_NS), len(self.due) + self.processes * 1_000, action))
        self.processes += 1

    def later(self, ms: float, action: Callable[[], None]) -> None:
        self.at((self.now + ms * 1e6) / SECOND_NS, action)

    def new_process(self) -> int:
        self.processes += 1
        return self.processes

    def leader(self) -> str | None:
        return next((node for node, _, begins, ends in LEADERS if begins <= self.now_s < ends), None)

    def is_down(self, node: str) -> bool:
        return any(fault.start_s <= self.now_s < fault.end_s for fault in FAULTS[:2] if node in fault.nodes)

    def is_isolated(self, node: str) -> bool:
        return node == "n1" and FAULTS[2].start_s <= self.now_s < FAULTS[2].end_s

    def observe(self, node: str) -> None:
        if self.is_down(node):
            self.recorder.observe(node, {"role": None})
            return

        term = max((term for _, term, begins, _ in LEADERS if begins <= self.now_s), default=3)
        if self.is_isolated(node):
            term = 4
        leads = any(
            leader == node and its_term == term and begins <= self.now_s < ends
            for leader, its_term, begins, ends in LEADERS
        )
        if leads:
            role = "leader"
        elif self.leader() or self.is_isolated(node):
            role = "follower"
        else:
            role = "candidate"
        self.recorder.observe(node, {"term": term, "role": role, "commit_index": self.revision, "reachable": True})

    def invoke(self, client: str, process: int) -> None:
        """Run one operation of a client, and schedule its next one."""
        if self.now >= 48 * SECOND_NS:
            return

        workload, level = self.rng.choice([("register", "quorum")] * 4 + [("levels", "one"), ("levels", "all")])
        f = self.rng.choice(["read", "read", "write", "cas" if level == "quorum" else "read"])
        key = f"{workload}/{int(self.now_s) // 8 * 4 + self.rng.randint(0, 3)}"
        node = self.rng.choice([node for node in NODES if not self.is_down(node)])
        value = None
        if f != "read":
            self.written += 1
            value = self.written if f == "write" else [self.current(key)[1], self.written]
        staleness_ms = 500 if f == "read" and level == "one" else None
        line = self.recorder.invoke(
            process, f, key=key, value=value, client=client, node=node, level=level, max_staleness_ms=staleness_ms
        )

        is_slow = node == "n3" and 31 <= self.now_s < 36
        latency_ms = 10 ** self.rng.gauss(0.5, 0.22) * (25 if is_slow else 1)
        lacks_quorum = self.leader() is None or (self.is_isolated(node) and level != "one")
        vacuous = self.kind == "vacuous" and 8 * SECOND_NS <= self.now < 40 * SECOND_NS
        if self.kind == "stale" and self.is_isolated(node) and f == "read" and level == "quorum":
            self.later(latency_ms, lambda: self.respond_as_of(line, client, 22 * SECOND_NS))
        elif lacks_quorum or vacuous or (level == "all" and any(map(self.is_down, NODES))):
            if self.rng.random() < 0.8:
                self.later(
                    latency_ms,
                    lambda: self.refuse(line, client, "members_unreachable" if level == "all" else "no_quorum"),
                )
            else:
                self.later(1_000 + latency_ms, lambda: self.time_out(line, client))
        else:
            self.later(latency_ms * self.rng.uniform(0.2, 0.9), lambda: self.apply(line, client, latency_ms * 0.1))

    def current(self, key: str, until: int | None = None) -> tuple[int, Any, int]:
        writes = [write for write in self.keys.get(key, []) if until is None or write[0] <= until]
        return writes[-1][:3] if writes else (0, None, 0)

    def stale_record(self, key: str) -> tuple[int, Any, int]:
        """The record on a slightly lagging node, which is never older than the last write at ALL."""
        writes = self.keys.get(key, [])
        applied_until_ns = self.now - self.rng.randint(0, 300_000_000)
        visible = [
            write
            for position, write in enumerate(writes)
            if write[0] <= applied_until_ns or any(later[3] == "all" for later in writes[position:])
        ]
        return visible[-1][:3] if visible else (0, None, 0)

    def apply(self, line: Line, client: str, rest_ms: float) -> None:
        """Apply the operation now; the response follows a little later."""
        key = str(line.key)
        _, value, revision = self.current(key)
        if line.level == "all" and self.pending.get(key):
            self.later(2, lambda: self.apply(line, client, rest_ms))
        elif line.f == "read":
            if line.level == "one":
                _, value, revision = self.stale_record(key)
            shown = {"value": value, "revision": revision or None}
            self.later(rest_ms, lambda: self.end(line, client, lambda: self.recorder.ok(line, **shown)))
        elif line.f == "cas" and value != line.value[0]:
            self.later(rest_ms, lambda: self.refuse(line, client, "precondition_failed"))
        elif line.level == "one":
            # Its receipt is read by the same process, before that asks for something else.
            self.recorder.info(line)
            self.pending[key] = self.pending.get(key, 0) + 1
            self.later(self.rng.uniform(5, 40), lambda: self.commit_pending_write(line, client))
        else:
            new_revision = self.put(key, line.value[1] if line.f == "cas" else line.value, str(line.level))
            self.later(rest_ms, lambda: self.end(line, client, lambda: self.recorder.ok(line, revision=new_revision)))

    def commit_pending_write(self, line: Line, client: str) -> None:
        self.pending[str(line.key)] -= 1
        if self.rng.random() < 0.1:
            self.end(line, client, lambda: self.recorder.fail(line, "superseded"))
            return
        revision = self.put(str(line.key), line.value)
        self.end(line, client, lambda: self.recorder.ok(line, revision=revision))

    def put(self, key: str, value: Any, level: str = "one") -> int:
        self.revision += 1
        self.keys.setdefault(key, []).append((self.now, value, self.revision, level))
        return self.revision

    def respond_as_of(self, line: Line, client: str, moment: int) -> None:
        _, value, revision = self.current(str(line.key), moment)
        self.end(line, client, lambda: self.recorder.ok(line, value=value, revision=revision or None))

    def refuse(self, line: Line, client: str, error: str) -> None:
        self.end(line, client, lambda: self.recorder.fail(line, error))

    def time_out(self, line: Line, client: str) -> None:
        self.recorder.info(line, "timeout")
        self.schedule_next(client, self.new_process())

    def end(self, line: Line, client: str, write: Callable[[], object]) -> None:
        write()
        self.schedule_next(client, int(line.process))

    def schedule_next(self, client: str, process: int) -> None:
        self.later(self.rng.expovariate(self.rate / 8) * 1_000, lambda: self.invoke(client, process))

    def finish(self) -> None:
        """Wait for pending operations, then read every key."""
        for position, key in enumerate(sorted(self.keys)):
            self.at(48.9 + position / 1_000, lambda key=key: self.final_read(key))

    def final_read(self, key: str) -> None:
        line = self.recorder.invoke(self.new_process(), "read", key=key, client=FINAL, node="n3", level="quorum")
        _, value, revision = self.current(key)
        self.later(3, lambda: self.recorder.ok(line, value=value, revision=revision or None))


def _results(kind: str, seed: int, builder: _HistoryBuilder, history: History) -> dict[str, Any]:
    checks = _checks(history)
    vacuous = ["0 operations succeeded while faults were active; at least 10 are needed"] if kind == "vacuous" else []
    invalid = any(check["verdict"] == "invalid" for check in checks)

    faults = [
        {
            **{name: value for name, value in fault._asdict().items() if name not in ("begins", "ends")},
            "from_ns": START_NS + round(fault.start_s * SECOND_NS),
            "to_ns": START_NS + round(fault.end_s * SECOND_NS),
        }
        for fault in FAULTS
    ]
    if kind == "vacuous":
        faults[1]["effects"] = []

    return {
        "version": 1,
        "verdict": "failed" if invalid else "vacuous" if vacuous else "passed",
        "title": "Registers and levels while nodes are killed, paused, cut off and slowed down",
        "command": f"kv chaos run --nodes 5 --workload register,levels --nemesis all --time 48 --seed {seed}",
        "seed": seed,
        "kvstore": "0.1.0",
        "python": "3.11.7",
        "nodes": NODES,
        "workloads": ["register", "levels"],
        "started": "2026-11-25T12:00:00Z",
        "seconds": 49.2,
        "expected": "passed",
        "capabilities": [
            {"name": "links", "available": True, "why": ""},
            {"name": "nftables", "available": False, "why": "nft is not installed"},
        ],
        "phases": [
            {"name": name, "from_ns": START_NS + begins * SECOND_NS, "to_ns": START_NS + ends * SECOND_NS}
            for name, (begins, ends) in PHASES.items()
        ],
        "operations": _operations(history),
        "faults": faults,
        "skipped": [{"fault": "loss", "why": "nftables is not installed"}],
        "checks": checks,
        "vacuous": vacuous,
        "problem": None,
    }


def _operations(history: History) -> dict[str, Any]:
    def counts(keep: Callable[[Any], bool]) -> dict[str, int]:
        return {
            outcome: sum(op.outcome == outcome and keep(op) for op in history.operations)
            for outcome in ("ok", "fail", "info")
        }

    def ok(begins: int, ends: int) -> int:
        low = START_NS + begins * SECOND_NS
        high = START_NS + ends * SECOND_NS
        return sum(op.outcome == "ok" and low <= (op.t_ns or 0) < high for op in history.operations)

    return {
        **counts(lambda op: True),
        "by_workload": {w: counts(lambda op, w=w: op.key.startswith(w)) for w in ("register", "levels")},
        "ok_by_phase": {name: ok(*PHASES[name]) for name in ("before", "faults", "after")},
    }


def _checks(history: History) -> list[dict[str, Any]]:
    registers = history.select(lambda op: str(op.key).startswith("register"))
    weaker = history.select(lambda op: str(op.key).startswith("levels"))
    found = checker.check(registers, "kv", checker.Bounds(seconds_max=2.0))
    witness = found.witness
    findings = []
    if witness is not None:
        problem = f"No order explains these {len(witness.ops)} operations on one key."
        findings.append({"kind": "not linearizable", "problem": problem, "key": witness.key, "ops": list(witness.ops)})

    linearizable = {
        "workload": "register",
        "check": "linearizable",
        "promise": "All clients see one order of writes and reads, in which nothing that was acknowledged is undone.",
        "verdict": str(found.verdict),
        "counts": {"keys": found.keys, "ops": found.ops},
        "broken": len(found.failed),
        "findings": findings,
    }
    return [
        linearizable,
        _check("levels", "staleness", "A read at ONE is never older than it asked for.", staleness.check(weaker)),
        _check("levels", "levels", "What ALL wrote, ONE shows; what ONE wrote, ALL shows.", levels.check(weaker)),
        _check(None, "agreement", "One leader a term, and terms never go back.", agreement.check(history.observations)),
    ]  # fmt: skip


def _check(workload: str | None, name: str, promise: str, result: Result) -> dict[str, Any]:
    counts = {
        field: getattr(result, field)
        for field in result.__dataclass_fields__
        if field not in Result.__dataclass_fields__
    }
    findings = [
        {"kind": finding.kind, "problem": finding.problem, "key": None, "ops": list(finding.ops)}
        for finding in result.findings
    ]
    return {
        "workload": workload,
        "check": name,
        "promise": promise,
        "verdict": str(result.verdict),
        "counts": counts,
        "broken": result.broken,
        "findings": findings,
    }
