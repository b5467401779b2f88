"""Runs the small store with clients and faults from a seed, and returns the history.

Clients keep a session, retry a cas that gets no response, and eventually time out. Faults are crashes, power losses of
one or all nodes, rapid restarts and isolation. At the end, all faults are healed and every key is read on every node.
"""

import io
import random
from typing import Any

import msgspec

from kvjepsen.records import History, Line, Pairing, Recorder
from tests.support.harness.small_raft import Cluster, Node
from tests.support.harness.small_state import Entry

REGISTERS = ("ra", "rb", "rc")
COUNTER = "counter"
LIST = "list"
SET = "set"
KEYS = (*REGISTERS, COUNTER, LIST, SET)

# Kinds of operations, by the number that is drawn for them.
LOCAL_READ_THRESHOLD = 0.4
MUTATION_THRESHOLD = 0.9

LOAD_MS = 4_000.0
SETTLE_MS = 1_500.0
TIMEOUT_MS = 160.0
RETRY_MS = 45.0


def run(seed: int, bug: str = "") -> History:
    """Execute one run. A seed gives the same clients and faults, apart from the effects of the bug."""
    rng = random.Random(seed)
    cluster = Cluster(rng, rng.choice((3, 3, 5)), bug)
    sink = io.BytesIO()
    recorder = Recorder(sink, lambda: int(cluster.clock.now * 1e6))

    clients = [Client(number, cluster, recorder) for number in range(5)]
    for client in clients:
        client.schedule_next()
    _observe_nodes(cluster, recorder)
    _Nemesis(cluster, recorder)

    cluster.clock.run_until(LOAD_MS + SETTLE_MS)
    _final_reads(cluster, recorder)
    return read(sink.getvalue())


def read(data: bytes) -> History:
    """The history that was recorded."""
    pairing = Pairing()
    for raw in data.splitlines():
        pairing.add(msgspec.json.decode(raw, type=Line))
    return pairing.history


class Client:
    """A client with one session. It takes a new process number after each operation with an unknown outcome."""

    def __init__(self, number: int, cluster: Cluster, recorder: Recorder) -> None:
        self.number = number
        self.cluster = cluster
        self.recorder = recorder
        self.process = number
        self.seen_revision = 0  # the highest revision that it has seen
        self.last_shown: dict[str, Any] = {}
        self.writes_sent = 0
        self.pause_ms = 5.0
        self.follow_up: tuple[str, float] | None = None  # the key and the draw of the next operation, if they are fixed
        self.next_value = iter(range(number * 100_000 + 1, (number + 1) * 100_000))

    def schedule_next(self) -> None:
        """Schedule the next operation after a pause."""
        if self.cluster.clock.now < LOAD_MS:
            self.cluster.clock.after(self.cluster.rng.expovariate(1 / self.pause_ms), self.operate)

    def operate(self) -> None:
        rng = self.cluster.rng
        node = rng.choice(self.cluster.nodes)
        key = rng.choice(KEYS)
        draw = rng.random()
        if self.follow_up is not None:
            key, draw = self.follow_up
            self.follow_up = None

        fields: dict[str, Any] = {"key": key, "node": node.name, "client": f"c{self.number}"}
        if draw < 0.28:
            line = self.recorder.invoke(self.process, "read", level="quorum", **fields)
            self.finish(line, self.send_read(node, key))
        elif draw < 0.5:
            self.read_locally(node, key, fields)
        elif key in REGISTERS:
            self.mutate(node, key, fields)
        else:
            f = {COUNTER: "increment", LIST: "append", SET: "add"}[key]
            value = rng.randint(1, 3) if key == COUNTER else next(self.next_value)
            line = self.recorder.invoke(self.process, f, value=value, level="quorum", **fields)
            self.finish(line, self.send_write(node, f, key, value, expected_revision=None, level="quorum"), retry=True)

    def read_locally(self, node: Node, key: str, fields: dict[str, Any]) -> None:
        draw = self.cluster.rng.random()
        expected_revision = self.seen_revision if draw < 0.5 else None
        age_ms = 40 if draw > 0.8 else None
        line = self.recorder.invoke(
            self.process, "read", level="one", revision=expected_revision, max_staleness_ms=age_ms, **fields
        )

        def arrive(respond: Any) -> None:
            if node.up:
                node.read_locally(key, expected_revision, age_ms, respond)
            else:
                respond("fail", "unavailable")

        self.finish(line, lambda respond: self.cluster.clock.after(1.0, lambda: arrive(respond)))

    def mutate(self, node: Node, key: str, fields: dict[str, Any]) -> None:
        rng = self.cluster.rng
        f = rng.choice(("write", "write", "write", "cas", "cas", "delete"))
        value: Any = None if f == "delete" else next(self.next_value)
        shown = self.last_shown.pop(key, None)
        if shown is not None and rng.random() < 0.8:
            f = "cas"
            value = [shown, value or next(self.next_value)]
        elif f == "cas":
            f = "write"

        expected_revision = self.seen_revision if f == "write" and rng.random() < 0.1 else None
        level = "all" if f == "write" and rng.random() < 0.4 else "quorum"
        line = self.recorder.invoke(self.process, f, value=value, level=level, revision=expected_revision, **fields)
        self.finish(line, self.send_write(node, f, key, value, expected_revision, level), retry=f == "cas")

    def send_read(self, node: Node, key: str) -> Any:
        def arrive(respond: Any) -> None:
            if not node.up:
                respond("fail", "unavailable")
            elif node.role == "leader":
                node.read(key, respond)
            elif self.cluster.bug == "follower read served as QUORUM":
                node.respond_to_read(key, respond)
            elif node.leader is not None and node.leader is not node:
                leader = node.leader
                node.send(leader, lambda: leader.read(key, respond) if leader.role == "leader" else None)
            else:
                respond("fail", "no_leader")

        return lambda respond: self.cluster.clock.after(self.cluster.rng.uniform(0.5, 2), lambda: arrive(respond))

    def send_write(self, node: Node, f: str, key: str, value: Any, expected_revision: int | None, level: str) -> Any:
        self.writes_sent += 1
        request_id = (self.number, self.writes_sent)

        def propose(at: Node, respond: Any) -> None:
            if at.role == "leader":
                at.propose(Entry(at.term, request_id, f, key, value, expected_revision), respond, level)

        def arrive(respond: Any) -> None:
            # What is sent again goes to another node.
            at = node if respond.first else self.cluster.rng.choice(self.cluster.nodes)
            if not at.up:
                respond("fail", "unavailable")
            elif at.role == "leader":
                propose(at, respond)
            elif at.leader is not None and at.leader is not at:
                leader = at.leader
                at.send(leader, lambda: propose(leader, respond))
            else:
                respond("fail", "no_leader")

        return lambda respond: self.cluster.clock.after(self.cluster.rng.uniform(0.5, 2), lambda: arrive(respond))

    def finish(self, line: Line, send: Any, *, retry: bool = False) -> None:
        """Send the operation, record its response, and continue."""
        waiting = _PendingOperation(self, line)
        send(waiting.attempt(first=True))
        if retry:
            for attempt in (1, 2):
                self.cluster.clock.after(attempt * RETRY_MS, lambda: waiting.done or send(waiting.attempt(first=False)))
        self.cluster.clock.after(TIMEOUT_MS, waiting.time_out)


class _Attempt:
    def __init__(self, waiting: _PendingOperation, first: bool) -> None:
        self.waiting = waiting
        self.first = first

    def __call__(self, outcome: str, result: Any = None, version: int | None = None, shown: Any = None) -> None:
        # The answer travels too, and may be lost.
        clock = self.waiting.client.cluster.clock
        rng = self.waiting.client.cluster.rng
        if rng.random() < 0.04:
            return
        clock.after(rng.uniform(0.5, 2), lambda: self.waiting.on_response(outcome, result, version, shown))


class _PendingOperation:
    """An operation in flight. Only its first response is recorded."""

    def __init__(self, client: Client, line: Line) -> None:
        self.client = client
        self.line = line
        self.done = False
        self.attempts = 0

    def attempt(self, *, first: bool) -> _Attempt:
        self.attempts += 1
        return _Attempt(self, first)

    def on_response(self, outcome: str, result: Any, version: int | None, shown: Any) -> None:
        client = self.client
        line = self.line
        # A refusal of one attempt says nothing of another one.
        if self.done or (
            outcome == "fail" and self.attempts > 1 and result not in ("precondition_failed", "key_not_found")
        ):
            return

        self.done = True
        client.pause_ms = 40.0 if result in ("no_leader", "unavailable") else 5.0
        if outcome == "fail":
            client.recorder.fail(line, result)
        elif line.f == "read":
            client.recorder.ok(line, value=shown, revision=result, version=version)
            client.last_shown[line.key] = shown
            if line.key in REGISTERS and client.cluster.rng.random() < 0.5:
                client.follow_up = (line.key, MUTATION_THRESHOLD)
        else:
            client.recorder.ok(line, revision=result, version=version)
            if line.level == "all":
                client.follow_up = (line.key, LOCAL_READ_THRESHOLD)

        if outcome == "ok" and result is not None:
            client.seen_revision = max(client.seen_revision, result)
        client.schedule_next()

    def time_out(self) -> None:
        if not self.done:
            self.done = True
            self.client.recorder.info(self.line, "timeout")
            self.client.process += 10
            self.client.schedule_next()


class _Nemesis:
    """A nemesis that periodically injects a fault and heals it later."""

    def __init__(self, cluster: Cluster, recorder: Recorder) -> None:
        self.cluster = cluster
        self.recorder = recorder
        self.next()

    def next(self) -> None:
        self.cluster.clock.after(self.cluster.rng.uniform(100, 450), self.inject_random_fault)

    def inject_random_fault(self) -> None:
        cluster = self.cluster
        rng = self.cluster.rng
        if cluster.clock.now > LOAD_MS:
            return

        leader = cluster.leader()
        victim = leader if leader is not None and rng.random() < 0.6 else rng.choice(cluster.nodes)
        kind = rng.choice(
            (
                "kill",
                "power loss",
                "all lose power",
                "cut off",
                "cut off",
                "restarting voters",
                "restarting voters",
                "figure 8",
                "figure 8",
            )
        )
        self.recorder.fault(kind, node=victim.name)

        if kind == "cut off":
            cluster.cut_off.add(victim.name)
            cluster.clock.after(rng.uniform(150, 600), lambda: cluster.cut_off.discard(victim.name))
        elif kind == "figure 8":
            if leader is not None:
                _Figure8(cluster, leader)
        elif kind == "all lose power":
            # Disks that lag behind have most to lose.
            slow_ms = rng.uniform(30, 120)
            cluster.slow_until = cluster.clock.now + slow_ms
            cluster.clock.after(slow_ms, self.cut_all_power)
        elif kind == "restarting voters":
            # Two sides that only one node sees, late messages, and voters that restart as soon as they have voted.
            self.stop(victim, power=False, back_ms=1.0)
            others = [node.name for node in cluster.nodes if node is not victim]
            cluster.sides = {name: "ab"[number % 2] for number, name in enumerate(others)}
            cluster.late_until = cluster.clock.now + 500.0
            cluster.on_vote.append(self.restart)
            cluster.clock.after(500.0, self.join)
        else:
            self.stop(victim, power=kind == "power loss", back_ms=rng.uniform(20, 250))
        self.next()

    def join(self) -> None:
        self.cluster.sides = {}
        self.cluster.on_vote.remove(self.restart)

    def restart(self, node: Node) -> None:
        self.cluster.clock.after(3.0, lambda: self.stop(node, power=False, back_ms=1.0))

    def cut_all_power(self) -> None:
        for node in self.cluster.nodes:
            self.stop(node, power=True, back_ms=self.cluster.rng.uniform(5, 60))

    def stop(self, node: Node, *, power: bool, back_ms: float) -> None:
        if node.up:
            node.stop(power=power)
            self.cluster.clock.after(back_ms, node.start)


class _Figure8:
    """Approximates figure 8 of the Raft paper with faults.

    A leader with unreplicated entries is isolated. Its successor is isolated before it replicates anything. The first
    leader returns, is re-elected, and is isolated while it replicates its old entries. Then the second returns.
    """

    def __init__(self, cluster: Cluster, leader: Node) -> None:
        self.cluster = cluster
        self.first = leader
        self.second: Node | None = None
        cluster.cut_off.add(leader.name)
        cluster.on_leader.append(self.elected)
        cluster.clock.after(900.0, self.end)

    def elected(self, node: Node) -> None:
        cluster = self.cluster
        if node is not self.first and self.second is None:
            self.second = node
            cluster.cut_off.add(node.name)
            cluster.cut_off.discard(self.first.name)
        elif node is self.first and self.second is not None:
            cluster.clock.after(cluster.rng.uniform(4, 25), self.swap)

    def swap(self) -> None:
        if self.second is None or self.elected not in self.cluster.on_leader:
            return  # it is over
        self.cluster.cut_off.add(self.first.name)
        self.cluster.cut_off.discard(self.second.name)
        self.cluster.clock.after(250.0, self.end)

    def end(self) -> None:
        if self.elected in self.cluster.on_leader:
            self.cluster.on_leader.remove(self.elected)
            self.cluster.cut_off -= {self.first.name, self.second.name if self.second is not None else ""}


def _observe_nodes(cluster: Cluster, recorder: Recorder) -> None:
    """Poll the status of every node."""

    def observe(node: Node) -> None:
        view: dict[str, Any] = {"term": node.term, "role": node.role}
        if node.digests:
            index = max(node.digests)
            view["digest"] = {"index": index, "value": f"{node.digests[index]:016x}"}
        recorder.observe(node.name, view)

    def poll() -> None:
        for node in cluster.nodes:
            if node.up:
                observe(node)
        cluster.clock.after(9.0, poll)

    cluster.on_leader.append(observe)
    poll()


def _final_reads(cluster: Cluster, recorder: Recorder) -> None:
    for number, node in enumerate(cluster.nodes):
        for key in KEYS:
            line = recorder.invoke(f"final{number}", "read", key=key, node=node.name, client="final", level="one")
            cluster.clock.run_until(cluster.clock.now + 0.1)
            node.read_locally(key, expected_revision=None, age_ms=None, respond=_record_final_read(recorder, line))

    leader = cluster.leader()
    for key in KEYS:
        line = recorder.invoke("final", "read", key=key, client="final", level="quorum")
        if leader is None:
            recorder.fail(line, "no_leader")
            continue

        answered: list[int] = []
        respond = _record_final_read(recorder, line)
        leader.read(key, lambda *fields, respond=respond, seen=answered: (seen.append(1), respond(*fields)))
        cluster.clock.run_until(cluster.clock.now + 60)
        if not answered:
            recorder.fail(line, "timeout")


def _record_final_read(recorder: Recorder, line: Line) -> Any:
    return lambda _, revision, version, value: recorder.ok(line, value=value, revision=revision, version=version)
