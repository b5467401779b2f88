"""A fuzzing campaign: a cluster of three, the load, the attack phases in sequence, and the verdict.

While frames are sent, only the load may change anything. While requests and commands are sent, only keys with their
marker may change; while Schemathesis runs, any key except those of the load. The store itself enforces each user's
permissions (auth is enabled), and the watch verifies that it does.
"""

import asyncio
import json
import random
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from kvcluster.lifecycle import bring_up
from kvcluster.supervisor import Cluster
from kvcluster.topology import HOST
from kvstore.client import AsyncClient
from kvstore.tls import authority
from tests.fuzz.http2 import ETCD_KEY
from tests.fuzz.load import PREFIX, Load
from tests.fuzz.monitor import UNKNOWN_PEER_PREFIX, NodeDied, NodeMonitor, counter_increases
from tests.fuzz.requests import HTTP_KEY, REDIS_KEY
from tests.support.openapi.fuzzing import CONFIG, FuzzResult, fuzz

ROOT: Final = Path(__file__).resolve().parents[2]
PASSWORD: Final = "fuzzer password"
UNKNOWN_PEER_COUNT: Final = 8
CONVERSATIONS_PER_WORKER: Final = {"peer": 20_000, "http": 20_000, "redis": 10_000, "etcd": 2_000}
# The approximate number of frames, requests or commands in a conversation.
UNITS_PER_CONVERSATION: Final = {"peer": 8, "http": 2, "redis": 3, "etcd": 300}
RSS_MIB_MAX: Final = 600.0
GAP_S_MAX: Final = 20.0
SETTLE_S_MAX: Final = 60.0
# These paths would disturb the load. tests/e2e/security/test_openapi.py fuzzes them.
API_EXCLUDED_PATHS: Final = "/v1/(auth|cluster/|settings/|compact|snapshot)"
# Roughly how many operations remain. Schemathesis takes the number of examples for each, not their total.
API_OPERATIONS: Final = 45

Log = Callable[[str], None]


@dataclass
class Target:
    """The amount of each kind of input to send."""

    frames: int
    requests: int
    api_requests: int
    commands: int
    calls: int
    seed: int = 1
    tls: bool = False
    rate_hz: float = 150.0


@dataclass
class ProtocolProgress:
    """The progress of one protocol, in this run and in the runs it resumes."""

    next: int = 0
    conversations: int = 0
    units: int = 0
    bytes_sent: int = 0
    refused: int = 0
    dial_backs: int = 0
    seconds: float = 0.0
    slowest_s: float = 0.0
    ends: dict[str, int] = field(default_factory=dict)
    anomalies: list[str] = field(default_factory=list)
    anomaly_count: int = 0

    def add(self, report: dict[str, Any], seconds: float) -> None:
        """Add the results from the last line of a worker's output."""
        self.conversations += report["done"]
        self.units += report["units"]
        self.bytes_sent += report["bytes_sent"]
        self.refused += report["refused"]
        self.dial_backs += report["dial_backs"]
        self.seconds = round(self.seconds + seconds, 1)
        self.slowest_s = max(self.slowest_s, report["slowest_s"])
        for end, count in report["ends"].items():
            self.ends[end] = self.ends.get(end, 0) + count
        self.anomalies = (self.anomalies + report["anomalies"])[:20]
        self.anomaly_count += report["anomaly_count"]


class Campaign:
    """One run in `out`. It resumes the previous run if `progress.json` exists there."""

    def __init__(self, target: Target, out: Path, log: Log) -> None:
        self.target = target
        self.out = out
        self.log = log
        self.protocols = {protocol: ProtocolProgress() for protocol in CONVERSATIONS_PER_WORKER}
        self.api: dict[str, Any] = {"requests": 0, "runs": 0, "failures": "", "seconds": 0.0}
        self.problem: str | None = None

        self._progress = out / "progress.json"
        if self._progress.exists():
            progress = json.loads(self._progress.read_text())
            self.protocols |= {protocol: ProtocolProgress(**each) for protocol, each in progress["protocols"].items()}
            self.api = progress["api"]
            log(f"resuming: {self._progress_line()}")

    async def run(self) -> dict[str, Any]:
        """Return the summary, and write it to `out`/summary.json."""
        cluster = await asyncio.to_thread(self._start_cluster)
        try:
            return await self._run_phases(cluster)
        finally:
            await asyncio.to_thread(cluster.down)

    def _start_cluster(self) -> Cluster:
        number = 1
        while (home := self.out / f"cluster-{number}").exists():
            number += 1
        env = {"KV_TOKEN_SECONDS": "86400"}
        cluster = bring_up(home, nodes=3, env=env, redis=True, etcd=True, tls=self.target.tls)
        if cluster.topology.tls is not None:
            names = [f"{UNKNOWN_PEER_PREFIX}-{number}" for number in range(UNKNOWN_PEER_COUNT)]
            authority.make_node(cluster.topology.tls.directory, UNKNOWN_PEER_PREFIX, hosts=[*names, HOST])
        return cluster

    async def _run_phases(self, cluster: Cluster) -> dict[str, Any]:
        started_at = time.monotonic()
        tokens = await _enable_auth(cluster)

        def root(endpoints: Sequence[str]) -> AsyncClient:
            return AsyncClient(endpoints, token=tokens["root"], tls=cluster.tls, timeout_s=10.0)

        monitor = NodeMonitor(cluster)
        load = Load(root, cluster.endpoints, self.target.rate_hz)
        stop = asyncio.Event()

        async with root(cluster.endpoints) as client:
            await _move_leaders(client, cluster)
            facts = await _cluster_facts(cluster, client, tokens)
        (self.out / "facts.json").write_text(json.dumps(facts, indent=1))

        await load.start()
        monitoring = asyncio.create_task(monitor.run(stop))
        before = monitor.counters()
        increases: dict[str, dict[str, int]] = {}
        ledger = load.ledger

        async def phase(name: str, allowed: Callable[[bytes], bool], work: Callable[[], Awaitable[None]]) -> None:
            nonlocal before
            await load.phase(name, allowed)
            task = asyncio.ensure_future(work())
            await asyncio.wait({task, monitoring}, return_when=asyncio.FIRST_COMPLETED)
            load.check()
            if monitoring.done():
                task.cancel()
                monitoring.result()
            await task
            after = await asyncio.to_thread(monitor.counters)
            increases[name] = counter_increases(before, after)
            before = after

        try:
            await phase("peer", lambda _key: False, lambda: self._fuzz_protocol("peer", self.target.frames, facts))
            marker = HTTP_KEY.encode()
            await phase(
                "http", lambda key: marker in key, lambda: self._fuzz_protocol("http", self.target.requests, facts)
            )
            await phase(
                "redis", lambda key: REDIS_KEY in key, lambda: self._fuzz_protocol("redis", self.target.commands, facts)
            )
            async with root(cluster.endpoints) as client:
                await _remove_deadlines(client)
            await phase(
                "etcd", lambda key: ETCD_KEY in key, lambda: self._fuzz_protocol("etcd", self.target.calls, facts)
            )
            await phase("api", lambda _key: True, lambda: self._run_schemathesis(cluster, tokens["api"]))
            await load.phase("end", lambda key: not key.startswith(PREFIX))  # leased keys may expire now
            await load.stop()
        except NodeDied as error:
            self.problem = str(error)
        else:
            async with root(cluster.endpoints) as client:
                self.problem = await _convergence_problem(client, ledger.last)

        stop.set()
        await asyncio.gather(monitoring, return_exceptions=True)
        summary = self._summary(monitor, load, increases, time.monotonic() - started_at)
        (self.out / "summary.json").write_text(json.dumps(summary, indent=1) + "\n")
        (self.out / "memory.json").write_text(json.dumps(monitor.samples) + "\n")
        return summary

    # Attacks.

    async def _fuzz_protocol(self, protocol: str, wanted: int, facts: dict[str, Any]) -> None:
        progress = self.protocols[protocol]
        while progress.units < wanted and progress.anomaly_count < 1_000:
            units_each = (
                progress.units / progress.conversations if progress.conversations else UNITS_PER_CONVERSATION[protocol]
            )
            conversations_needed = int((wanted - progress.units) / units_each) + 25
            last = progress.next + min(CONVERSATIONS_PER_WORKER[protocol], conversations_needed)
            await self._run_worker(protocol, progress.next, last, facts)
            progress.next = last
            self._save()
            self.log(self._progress_line())

    async def _run_worker(self, protocol: str, first: int, last: int, facts: dict[str, Any]) -> None:
        started_at = time.monotonic()
        command = [sys.executable, "-m", "tests.fuzz.worker", protocol, "--seed", str(self.target.seed)]
        command += ["--first", str(first), "--last", str(last)]
        worker = await asyncio.create_subprocess_exec(
            *command, cwd=ROOT, stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, limit=1 << 22
        )
        assert worker.stdin is not None
        assert worker.stdout is not None

        try:
            worker.stdin.write(json.dumps(facts).encode())
            worker.stdin.close()
            line: dict[str, Any] = {}
            async for text in worker.stdout:
                line = json.loads(text)
            await worker.wait()
        finally:
            if worker.returncode is None:
                worker.kill()

        if not line.get("finished"):
            raise RuntimeError(f"the worker exited with {worker.returncode} before it was done")
        self.protocols[protocol].add(line, time.monotonic() - started_at)

    async def _run_schemathesis(self, cluster: Cluster, token: str) -> None:
        """Send the requests that Schemathesis generates from /openapi.json."""
        config = self.out / "schemathesis.toml"
        config.write_text(CONFIG.read_text().replace("[400, 401,", "[400, 401, 403,"))
        while self.api["requests"] < self.target.api_requests and not self.api["failures"]:
            run = self.api["runs"]
            node = cluster.topology.nodes[run % len(cluster.topology.nodes)]
            folder = self.out / f"api-{run}"
            folder.mkdir(exist_ok=True)

            left = self.target.api_requests - self.api["requests"]
            # tests/e2e/security/test_openapi.py covers the boundary cases. Each watch takes two seconds, so only the
            # first run has watches.
            options = ["--suppress-health-check", "all", "--exclude-method", "HEAD"]
            options += ["--phases", "fuzzing"]
            options += ["--exclude-path-regex", API_EXCLUDED_PATHS if run == 0 else f"{API_EXCLUDED_PATHS}|/v1/watch"]
            options += ["--max-examples", "5" if run == 0 else str(max(3, min(200, left // API_OPERATIONS)))]
            options += ["--header", f"Authorization: Bearer {token}"]
            if self.target.tls:
                options += ["--tls-verify", "false"]

            started_at = time.monotonic()
            result: FuzzResult = await asyncio.to_thread(
                fuzz,
                node.http,
                folder,
                *options,
                seed=self.target.seed + run,
                bound_s=3_600,
                timeout_ms=300,
                config=config,
            )

            self.api["runs"] += 1
            self.api["requests"] += result.cases
            self.api["failures"] = result.failures[-4_000:]
            self.api["seconds"] = round(self.api["seconds"] + time.monotonic() - started_at, 1)
            self._save()
            self.log(self._progress_line())

    def _save(self) -> None:
        progress = {
            "protocols": {name: protocol.__dict__ for name, protocol in self.protocols.items()},
            "api": self.api,
        }
        new = self._progress.with_suffix(".new")
        new.write_text(json.dumps(progress))
        new.replace(self._progress)

    def _progress_line(self) -> str:
        units = {"peer": "frames", "http": "requests", "redis": "commands", "etcd": "frames of HTTP/2"}
        parts = [f"{protocol.units:,} {units[name]}" for name, protocol in self.protocols.items()]
        anomalies = sum(protocol.anomaly_count for protocol in self.protocols.values())
        return f"{', '.join(parts)}, {self.api['requests']:,} Schemathesis requests; {anomalies} anomalies"

    # Verdict.

    def _summary(
        self, monitor: NodeMonitor, load: Load, increases: dict[str, dict[str, int]], seconds: float
    ) -> dict[str, Any]:
        ledger = load.ledger
        memory = monitor.memory()
        summary: dict[str, Any] = {
            "target": self.target.__dict__,
            "seconds": round(seconds, 1),
            "protocols": {name: protocol.__dict__ for name, protocol in self.protocols.items()},
            "api": self.api,
            "counter_increases": increases,
            "memory": memory,
            "slowest_livez_s": round(monitor.slowest_response_s, 3),
            "log_bytes": monitor.log_bytes(),
            "unexpected_in_logs": monitor.unexpected_log_lines(),
            "load": {
                "writes_acknowledged": ledger.writes,
                "writes_failed": dict(ledger.failed),
                "changes_seen": len(ledger.seen),
                "acknowledged_and_lost": len(ledger.lost()),
                "longest_gap_s": round(ledger.longest_gap_s, 2),
                "changes_by_the_fuzzer": dict(ledger.fuzzer_changes),
                "changes_unrequested": ledger.unrequested_count,
                "examples": ledger.unrequested,
            },
            "problem": self.problem,
        }
        summary["failures"] = failures(summary)
        return summary


def failures(summary: dict[str, Any]) -> list[str]:
    """Return the reasons why the run failed; none if it passed."""
    problems = [summary["problem"]] if summary["problem"] else []
    load = summary["load"]
    increases = summary["counter_increases"]

    for name, protocol in summary["protocols"].items():
        if protocol["anomaly_count"]:
            problems.append(
                f"{protocol['anomaly_count']} conversations of {name} ended unexpectedly: {protocol['anomalies'][:3]}"
            )
    if summary["api"]["failures"]:
        problems.append("Schemathesis reported failures")

    if load["changes_unrequested"]:
        problems.append(f"{load['changes_unrequested']} unrequested changes: {load['examples'][:3]}")
    if load["acknowledged_and_lost"]:
        problems.append(f"{load['acknowledged_and_lost']} acknowledged writes were lost")
    if not load["writes_acknowledged"]:
        problems.append("there was no load")
    if load["longest_gap_s"] > GAP_S_MAX:
        problems.append(f"for {load['longest_gap_s']} s no write was acknowledged")

    for node, usage in summary["memory"].items():
        if usage["rss_mib_max"] > RSS_MIB_MAX:
            problems.append(f"{node} used {usage['rss_mib_max']} MiB")
    if summary["unexpected_in_logs"]:
        problems.append(f"in the logs: {summary['unexpected_in_logs']}")
    return problems + _uncounted_errors(summary, increases.get("peer", {}))


def _uncounted_errors(summary: dict[str, Any], increases: dict[str, int]) -> list[str]:
    """Report the kinds of bad connections that were made, but that the nodes' metrics did not count.

    The counts themselves are not compared, because a resumed run starts new nodes.
    """
    ends = summary["protocols"]["peer"]["ends"]
    problems = []
    for end, counter in (
        ("bad", "kv_peer_bad_frames_total"),
        ("truncated", "kv_peer_truncated_frames_total"),
        ("refused", "kv_peer_refused_handshakes_total"),
        ("late", "kv_peer_late_handshakes_total"),
    ):
        if ends.get(end, 0) and not increases.get(counter, 0):
            problems.append(f"{counter} did not increase, although {ends[end]} connections ended as {end}")
    return problems


async def _enable_auth(cluster: Cluster) -> dict[str, str]:
    """Enable auth. Return tokens for root and for one user per protocol, who may touch only its keys."""
    async with AsyncClient(cluster.endpoints, tls=cluster.tls) as client:
        await client.enable_auth(PASSWORD)

    tokens = {}
    async with AsyncClient(cluster.endpoints, user="root", password=PASSWORD, tls=cluster.tls) as client:
        everything = ("read", "write", "delete", "watch")
        for user, start, end in (
            ("http", HTTP_KEY.encode(), HTTP_KEY.encode() + b"\xff"),
            ("redis", REDIS_KEY, REDIS_KEY + b"\xff"),
            ("etcd", ETCD_KEY, ETCD_KEY + b"\xff"),
            ("api", b"\0", PREFIX),
            ("api", PREFIX[:-1] + b"0", None),
        ):
            if user not in tokens:
                await client.add_role(user)
                await client.add_user(user, PASSWORD)
                await client.grant_role(user, user)
                await client.grant_permission(user, ("lease",), start=b"\0")
                tokens[user], _ = await client.get_token(user, PASSWORD)
            await client.grant_permission(user, everything, start=start, end=end)

        await client.grant_permission("api", ("read", "watch"), start=b"\0")
        tokens["root"], _ = await client.get_token("root", PASSWORD)
    return tokens


async def _remove_deadlines(client: AsyncClient) -> None:
    """Rewrite the keys of the Redis phase: a watch cannot tell their expiry from an unrequested delete."""
    async for key, record in client.scan(REDIS_KEY):
        await client.put(key, record.value)


async def _move_leaders(client: AsyncClient, cluster: Cluster) -> None:
    """Transfer leadership a few times, so that the fuzzer can send messages of past terms."""
    for name in (*cluster.topology.names, cluster.topology.names[0]):
        if (await client.cluster()).leader != name:
            await client.transfer_leader(name)


async def _cluster_facts(cluster: Cluster, client: AsyncClient, tokens: dict[str, str]) -> dict[str, Any]:
    document = await client.cluster_document()
    nodes = cluster.topology.nodes
    identities = {
        node.name: json.loads((cluster.topology.data_dir(node.name) / "identity.json").read_text())["identity"]
        for node in nodes
    }

    tls: dict[str, Any] | None = None
    if (files := cluster.topology.tls) is not None:
        tls = {
            who: {"ca": str(files.ca), "cert": str(cert), "key": str(key)}
            for who, (cert, key) in (("client", files.client), ("stranger", files.node(UNKNOWN_PEER_PREFIX)))
        }

    return {
        "cluster_id": document["cluster_id"],
        "members": identities,
        "min_term": int(document["term"]),
        "stranger": UNKNOWN_PEER_PREFIX,
        "strangers": UNKNOWN_PEER_COUNT,
        "peer_ports": {node.name: node.peer_port for node in nodes},
        "http_ports": {node.name: node.http_port for node in nodes},
        "redis_ports": {node.name: node.redis_port for node in nodes},
        "etcd_ports": {node.name: node.etcd_port for node in nodes},
        "tokens": tokens,
        "tls": tls,
    }


async def _convergence_problem(client: AsyncClient, last: dict[bytes, bytes | None]) -> str | None:
    """Return a problem unless the nodes converge on the values that were written last."""
    rng = random.Random(0)
    deadline = time.monotonic() + SETTLE_S_MAX
    while True:
        view = await client.cluster()
        digests = {member.digest["value"] if member.digest else None for member in view.members}
        if len(digests) == 1 and None not in digests:
            break
        if time.monotonic() > deadline:
            return f"the nodes hold different contents: {digests}"
        await asyncio.sleep(rng.uniform(0.1, 0.3))  # there is no event for "all nodes have applied the same entries"

    stored = {key: record.value async for key, record in client.scan(prefix=PREFIX)}
    if stored != last:
        differing = [key for key in stored.keys() | last.keys() if stored.get(key) != last.get(key)]
        return f"{len(differing)} keys differ from what the watch saw: {differing[:3]}"
    return None
