"""Executes one run against real processes, on a new cluster or an existing one. Its phases:

    before   load without faults, for 5 % of the time, and at least 2 s unless the run is very short
    faults   load and faults, until the time is up and each fault has been injected
    after    load on the healed cluster, as long as `before`
    final    one last write, and the final reads

Then the history is checked. A run writes:

    OUT/results.json    the operation counts, faults, checks and verdict
    OUT/report.html     the same as a web page
    OUT/history.jsonl   every operation, fault and observation (docs/reference/history-format.md)
    OUT/clients.log     the warnings of the clients, if there were any
    OUT/kv              with `--kv`, the script that starts a node under the fault agent of that installation
    OUT/cluster/        the nodes' data and logs, deleted after a pass
"""

import asyncio
import importlib.util
import json
import logging
import platform
import random
import time
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, BinaryIO, Final, Literal, NamedTuple

import msgspec

from kvcluster import lifecycle
from kvcluster.supervisor import Cluster
from kvjepsen import limits, report
from kvjepsen.checking import probes
from kvjepsen.checking.excuses import counting_excuses
from kvjepsen.checking.stability import OVERLOAD
from kvjepsen.formats import read_history
from kvjepsen.nemesis import FAULTS, Fault, FaultContext, InjectedFault, Nemesis, split_pair
from kvjepsen.nemesis.members import Membership, grow_from_one_node
from kvjepsen.records import Recorder
from kvjepsen.report.results import HISTORY, RESULTS, RunVerdict
from kvjepsen.run import capabilities, evaluation
from kvjepsen.run.access import NO_CREDENTIALS, Access, SealedSetup
from kvjepsen.run.attach import FINAL_WRITE_KEY, attach_notice, probe_endpoints, require_unused_keys
from kvjepsen.run.capabilities import Capability, Requirement
from kvjepsen.run.evaluation import Phase
from kvjepsen.run.nodes import Nodes
from kvjepsen.run.observer import NotConverged, Observer, wait_converged
from kvjepsen.run.outcomes import OutcomeCounter
from kvjepsen.run.plan import BadPlan, Plan
from kvjepsen.run.setup import setting_up
from kvjepsen.workloads import ETCD, REDIS, WORKLOADS, Workload, WorkloadContext
from kvjepsen.workloads.workload import Check
from kvstore import __version__
from kvstore.encryption.envelope import NO_KEYS, Vault
from kvstore.errors import KvError, LocalError
from kvstore.runtime import open_files
from kvstore.util.install_hints import install_command
from kvstore.util.tasks import Tasks

# The quiet phases are `before` and `after`.
_QUIET_SHARE: Final = 0.05
_QUIET_PHASE_S_MIN: Final = 2.0
_QUIET_EXTENSION_S_MAX: Final = 10.0
_BETWEEN_FAULTS_S: Final = (0.05, 0.5)
_STATUS_INTERVAL_S: Final = 0.25
_LAST_WRITE_S_MAX: Final = 20.0


@dataclass
class Status:
    """The current state of a run, for progress displays."""

    phase: str = "starting"
    elapsed_s: float = 0.0
    ok: int = 0
    refused: int = 0
    unknown: int = 0
    fault: str = ""
    """The fault that is active now, if any."""
    faults: int = 0
    """How many faults were injected so far."""
    leader: str | None = None
    load_s: float = 0.0
    """The estimated total duration of the load. It excludes the final reads, whose duration is unknown."""
    pending: int = 0
    """How many of the `unknown` operations are acknowledged writes at ONE, whose receipts are read at the end."""


@dataclass
class _RunRecord:
    """The facts collected during a run, for its results."""

    capabilities: list[Capability]
    possible_faults: list[str]
    skipped: list[tuple[str, str]]
    """The planned faults that cannot be injected, each with the reason."""
    command: str
    own_nodes: Nodes | None
    """None if the run did not start the cluster."""
    started: datetime = field(default_factory=lambda: datetime.now(UTC))
    started_monotonic_s: float = field(default_factory=time.monotonic)
    phases: list[Phase] = field(default_factory=list)
    faults: list[InjectedFault] = field(default_factory=list)
    last_write: bool = False
    """Whether the write of the final phase succeeded."""
    problem: str | None = None
    """The error that aborted the run."""


@dataclass(frozen=True)
class RunResult:
    """The verdict of a run and its directory. `document` is results.json."""

    verdict: RunVerdict
    directory: Path
    document: dict[str, Any]


class _Connectivity(NamedTuple):
    """How to reach the nodes: their URLs by name, the credentials, and the keys that decrypt their files."""

    nodes: dict[str, str]
    access: Access
    vault: Vault


def run(
    plan: Plan,
    out: Path,
    *,
    on_status: Callable[[Status], None] = lambda status: None,
    log: Callable[[str], None] = lambda line: None,
    endpoints: tuple[str, ...] = (),
    access: Access = NO_CREDENTIALS,
    mutant: str | None = None,
    faults_min: int = 0,
    kv: Path | None = None,
) -> RunResult:
    """Execute `plan` on a new cluster in `out`, or on the existing cluster at `endpoints`, which must list all nodes.

    `access` has the credentials for `endpoints`. `mutant` names a bug to inject. The load continues until at least
    `faults_min` faults were injected. `kv` is the executable of another release for the nodes to run.

    Raises BadPlan, SetupFailed or OSError; and NoEndpointResponds, Unauthenticated or Forbidden if `endpoints` are
    unusable.
    """
    _check_options(plan, endpoints, mutant, kv)
    plan = plan.validate()
    if OVERLOAD in plan.faults:  # it is about a user's nodes, and held disks would add to their memory
        plan = msgspec.structs.replace(plan, held_disks=False, production_sizes=True)
    own_nodes = Nodes(plan, mutant, kv)
    open_files.raise_limit(limits.CHAOS_OPEN_FILES)

    async def execute(cluster: Cluster | None, connectivity: _Connectivity) -> RunResult:
        probed = capabilities.probe(cluster, has_fault_agent=own_nodes.has_fault_agent)
        faults, skipped = _select_faults(plan, probed, len(connectivity.nodes))
        for name, why in skipped:
            log(f"skipped: {name}, because {why}")

        command = plan.command(endpoints, mutant, kv)
        record = _RunRecord(probed, faults, skipped, command, None if cluster is None else own_nodes)
        with (out / HISTORY).open("wb") as sink, _logging_clients_to(out / "clients.log"):
            await _PhaseRunner(plan, cluster, connectivity, sink, record, on_status, log, faults_min).run(faults)

        log("checking")
        return _check_and_report(plan, out, record, connectivity.nodes)

    if endpoints:
        nodes = _attach(plan, endpoints, access, log)
        plan = msgspec.structs.replace(plan, nodes=len(nodes))
        out.mkdir(parents=True, exist_ok=True)
        return asyncio.run(execute(cluster=None, connectivity=_Connectivity(nodes, access, NO_KEYS)))

    out.mkdir(parents=True, exist_ok=True)
    home = out / "cluster"
    try:
        with setting_up("the cluster"):
            sealed = SealedSetup(home) if plan.sealed else None
            cluster = _start_cluster(plan, home, own_nodes.program(out), own_nodes.environment(sealed))
            connectivity = _connectivity_of(cluster, access, sealed)
            own_nodes.shorten_history(cluster)
        result = asyncio.run(execute(cluster, connectivity))
    except BaseException:
        lifecycle.destroy(home, keep=True)
        raise

    passed = result.verdict == "passed"
    if passed and sealed is not None:
        sealed.delete()
    lifecycle.destroy(home, keep=not passed)
    return result


@contextmanager
def _logging_clients_to(path: Path) -> Iterator[None]:
    """Faults make the clients warn. Without a handler, Python would print that between the lines of progress."""
    handler = logging.FileHandler(path, encoding="utf-8", delay=True)
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
    logger = logging.getLogger("kvstore.client")

    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)
        handler.close()


def _check_options(plan: Plan, endpoints: tuple[str, ...], mutant: str | None, kv: Path | None) -> None:
    """Raise BadPlan if these options do not go together, or need a missing package."""
    needs_other_protocols = REDIS in plan.protocols or ETCD in plan.protocols
    runs_published_library = mutant == "stock"  # see kvjepsen.programs.stock_server

    if needs_other_protocols and endpoints:
        raise BadPlan("the Redis and etcd protocols need a cluster that the run starts itself")
    if missing := missing_package(plan):
        raise BadPlan(missing)
    if plan.sealed and endpoints:
        raise BadPlan("only a cluster that the run starts itself can be sealed by it")
    if plan.workers and (endpoints or runs_published_library):
        raise BadPlan("--workers needs nodes of this store that the run starts itself")
    if plan.sealed and runs_published_library:
        raise BadPlan("the published library cannot be sealed")
    if needs_other_protocols and runs_published_library:
        raise BadPlan("the published library does not support the Redis and etcd protocols")
    if kv is not None and (endpoints or mutant):
        raise BadPlan("--kv goes with neither --endpoints nor --mutant")


def _attach(plan: Plan, endpoints: tuple[str, ...], access: Access, log: Callable[[str], None]) -> dict[str, str]:
    """Check that an existing cluster can take the run. Returns its nodes' URLs by name; a name is HOST:PORT."""
    nodes = {endpoint.partition("://")[2]: endpoint for endpoint in endpoints}
    unreachable = asyncio.run(probe_endpoints(nodes, access))
    asyncio.run(require_unused_keys(plan, nodes, access))
    for line in attach_notice(plan, nodes, unreachable):
        log(line)
    return nodes


def _start_cluster(plan: Plan, home: Path, program: str, env: dict[str, str]) -> Cluster:
    return lifecycle.bring_up(
        home,
        plan.nodes,
        env=env,
        proxy=True,
        redis=REDIS in plan.protocols,
        etcd=ETCD in plan.protocols,
        tls=plan.sealed,
        program=program,
        start=grow_from_one_node if _begins_with_one_node(plan) else Cluster.up,
    )


def _connectivity_of(cluster: Cluster, access: Access, sealed: SealedSetup | None) -> _Connectivity:
    """How to reach a cluster that this run has started. In a sealed one, this creates the credentials."""
    nodes = {node.name: node.http for node in cluster.topology.nodes}
    if sealed is None:
        return _Connectivity(nodes, access, NO_KEYS)
    return _Connectivity(nodes, sealed.grant_access(cluster), sealed.vault)


def missing_package(plan: Plan) -> str | None:
    """Return an error message if the plan needs a package that is not installed."""
    if ETCD in plan.protocols and importlib.util.find_spec("grpc") is None:
        return f"--protocol etcd needs grpcio, which is optional: {install_command('grpcio')}"
    return None


def _begins_with_one_node(plan: Plan) -> bool:
    """Whether the other nodes join the first, so that a new member replays a log which names only that node.

    With small sizes that log is gone at once. In a sealed run, nodes have no credentials to join.
    """
    return Membership.name in plan.faults and plan.production_sizes and not plan.sealed


def _redis_addresses(cluster: Cluster | None) -> dict[str, str]:
    """The address of each node's Redis listener."""
    nodes = () if cluster is None else cluster.topology.nodes
    return {node.name: node.redis for node in nodes if node.redis is not None}


def _etcd_addresses(cluster: Cluster | None) -> dict[str, str]:
    """The address of each node's etcd listener."""
    nodes = () if cluster is None else cluster.topology.nodes
    return {node.name: node.etcd for node in nodes if node.etcd is not None}


def _check_and_report(plan: Plan, out: Path, record: _RunRecord, nodes: dict[str, str]) -> RunResult:
    """Check the history of a finished run, and write its results and its report."""
    history = read_history(out / HISTORY)
    excuses: dict[str, int] = {}
    with counting_excuses(excuses):
        checks = evaluation.run_checks(history, [WORKLOADS[name] for name in plan.workloads])
    probed = {name for fault in record.faults for name in FAULTS[fault.fault].probes}
    for name in sorted(probed):
        checks.append((None, Check(name, probes.GUARANTEES[name], probes.check(name, history.observations), {})))

    vacuity_reasons = evaluation.vacuity_reasons(
        history, record.phases, record.faults, faults_wanted=bool(plan.faults), last_write=record.last_write
    )
    vacuity_reasons += evaluation.undecided_workloads(checks)
    verdict = evaluation.run_verdict(checks, vacuity_reasons, record.problem)

    injected = {fault.fault for fault in record.faults}
    # A name may stand for a pair of faults. It was reached only if both were injected.
    reached = tuple(name for name in record.possible_faults if injected.issuperset(split_pair(name)))
    planned = {part for name in plan.faults for part in split_pair(name)}
    own_nodes = record.own_nodes
    document = {
        "version": 1,
        "verdict": verdict,
        "scenario": plan.scenario or None,
        "title": msgspec.structs.replace(plan, faults=reached).name,
        "command": record.command,
        "seed": plan.seed,
        "kvstore": __version__,
        "python": platform.python_version(),
        "nodes": list(nodes),
        "workloads": list(plan.workloads),
        "doors": list(plan.protocols),  # the stored name for protocols
        "sealed": plan.sealed,
        "started": record.started.isoformat(timespec="seconds").replace("+00:00", "Z"),
        "seconds": round(time.monotonic() - record.started_monotonic_s, 1),
        "expected": plan.expected,
        "capabilities": [
            {"name": str(capability.name), "available": capability.available, "why": capability.why}
            for capability in record.capabilities
        ],
        "phases": [phase._asdict() for phase in record.phases],
        "operations": {
            **evaluation.count_operations(history),
            "ok_by_phase": evaluation.ok_by_phase(history, record.phases),
        },
        "faults": [asdict(fault) for fault in record.faults],
        "skipped": [{"fault": name, "why": why} for name, why in record.skipped],
        "not_reached": [name for name in record.possible_faults if name not in reached],
        "not_planned": [name for name in FAULTS if name not in planned],
        "held_disks": own_nodes is not None and own_nodes.held_disks,
        "changed_settings": msgspec.to_builtins(own_nodes.changed_settings()) if own_nodes else [],
        "not_applied": own_nodes.not_applied() if own_nodes else [],
        "checks": [evaluation.check_json(workload, check) for workload, check in checks],
        "excuses": dict(sorted(excuses.items())),
        "vacuous": vacuity_reasons,
        "problem": record.problem,
    }

    (out / RESULTS).write_text(json.dumps(document, indent=1) + "\n")
    report.write(out)
    return RunResult(verdict, out, document)


def _select_faults(plan: Plan, available: list[Capability], node_count: int) -> tuple[list[str], list[tuple[str, str]]]:
    """Return the planned faults that can be injected, and the reasons why the other faults must be skipped."""
    possible = []
    skipped = []
    for name in plan.faults:
        reasons = [_skip_reason(FAULTS[part], plan, available, node_count) for part in split_pair(name)]
        reasons = [reason for reason in reasons if reason]
        if reasons:
            skipped.append((name, reasons[0]))
        else:
            possible.append(name)
    return possible, skipped


def _skip_reason(fault: Fault, plan: Plan, available: list[Capability], node_count: int) -> str:
    """Why `fault` cannot be injected in this run; empty if it can."""
    if node_count < fault.nodes_min:
        return f"it needs {fault.nodes_min} nodes"
    writers_at_one = [name for name in plan.workloads if WORKLOADS[name].writes_at_one]
    if fault.destroys_disk and writers_at_one:
        return f"it destroys a disk that may hold the only copy of writes of {', '.join(writers_at_one)} at level ONE"
    if conflicts := [name for name in plan.workloads if name in fault.conflicts]:
        return f"it cannot run with the workload {conflicts[0]}"
    if missing := capabilities.why_unavailable(available, fault.needs):
        return missing
    if fault.needs_workers and not plan.workers:
        return "it needs --workers"
    if fault.workload and (fault.workload not in plan.workloads or plan.sealed):
        return f"it needs the workload {fault.workload}, on nodes that are not sealed"
    return ""


class _PhaseRunner:
    """Runs the workloads, the nemesis and the observer through the phases of a run."""

    def __init__(
        self,
        plan: Plan,
        cluster: Cluster | None,
        connectivity: _Connectivity,
        sink: BinaryIO,
        record: _RunRecord,
        on_status: Callable[[Status], None],
        log: Callable[[str], None],
        faults_min: int,
    ) -> None:
        self._plan = plan
        self._faults_min = faults_min
        self._cluster = cluster
        self._record = record
        self._on_status = on_status
        self._log = log

        self._stop = asyncio.Event()  # ends the load
        self._finished = asyncio.Event()  # ends the observer and the status reports
        self._tasks = Tasks("run")
        self._outcomes = OutcomeCounter()
        self._recorder = Recorder(sink, on_line=self._outcomes.add)

        self._connectivity = connectivity
        self._workload_context = WorkloadContext(
            self._recorder,
            connectivity.nodes,
            plan.seed,
            self._stop,
            redis=_redis_addresses(cluster),
            etcd=_etcd_addresses(cluster),
            protocols=plan.protocols,
            access=connectivity.access,
        )
        self._observer = Observer(connectivity.nodes, self._recorder, connectivity.access)

        self._workloads: list[Workload] = []
        self._nemesis: Nemesis | None = None
        quiet_s_min = min(_QUIET_PHASE_S_MIN, plan.seconds / 3)  # a very short run has three equal phases
        self._quiet_s = max(plan.seconds * _QUIET_SHARE, quiet_s_min)
        self._status = Status(load_s=plan.seconds)
        self._begun = time.monotonic()

    async def run(self, faults: list[str]) -> None:
        async with AsyncExitStack() as stack:
            if faults and self._cluster is not None:
                await self._prepare_nemesis(self._cluster, faults, stack)

            kinds = [WORKLOADS[name] for name in self._plan.workloads]
            rate_hz = self._plan.rate_hz / sum(kind.weight for kind in kinds)
            self._workloads = [kind(self._workload_context, rate_hz * kind.weight) for kind in kinds]
            monitors = [
                self._tasks.start(self._observer.run(self._finished), awaited=True),
                self._tasks.start(self._report_status(), awaited=True),
            ]
            stack.push_async_callback(self._stop_tasks, monitors)
            load = [self._tasks.start(workload.run(), awaited=True) for workload in self._workloads]
            stack.push_async_callback(self._stop_tasks, load)

            try:
                await self._run_phases(faults, load)
                self._status.phase = "final"
                from_ns = time.monotonic_ns()
                await self._final_phase()
                self._record.phases.append(Phase("final", from_ns, time.monotonic_ns()))
            except (NotConverged, KvError, LocalError) as error:
                self._record.problem = f"in the phase '{self._status.phase}': {error}"

    async def _prepare_nemesis(self, cluster: Cluster, faults: list[str], stack: AsyncExitStack) -> None:
        """Set up what `faults` need, until `stack` is closed."""
        context = self._new_fault_context(cluster)
        self._nemesis = Nemesis(
            context,
            on_fault=self._record_fault,
            failed_operations=lambda: self._workload_context.failed_operations,
        )
        self._record.faults = self._nemesis.injected  # the same list, which the nemesis goes on filling
        with setting_up("the faults"):
            node_urls = await stack.enter_async_context(self._nemesis.prepare(faults))
            self._workload_context.nodes |= node_urls
        self._workload_context.receiver = context.receiver

    def _new_fault_context(self, cluster: Cluster) -> FaultContext:
        context = FaultContext(cluster, random.Random(self._plan.seed), self._log)
        context.observe = self._recorder.observe
        context.load_allowed = self._workload_context.load_allowed
        context.access = self._connectivity.access
        if own_nodes := self._record.own_nodes:
            context.held_disks = own_nodes.held_disks
            context.has_fault_agent = own_nodes.has_fault_agent
        context.founder = context.names[0] if _begins_with_one_node(self._plan) else None
        context.memory_mib = self._plan.memory_mib
        context.vault = self._connectivity.vault
        why_not = capabilities.why_unavailable(self._record.capabilities, frozenset({Requirement.PACKETS}))
        context.can_drop_packets = not why_not
        return context

    async def _stop_tasks(self, tasks: list[asyncio.Task[None]]) -> None:
        self._stop.set()
        self._finished.set()
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(result, BaseException) and self._record.problem is None:
                self._record.problem = f"the harness itself failed: {result!r}"

    async def _run_phases(self, faults: list[str], load: list[asyncio.Task[None]]) -> None:
        await self._run_phase("before", self._quiet_s, load)
        await self._run_fault_phase(faults, load)
        await self._run_phase("after", self._quiet_s, load)
        self._stop.set()
        await asyncio.gather(*load)

    async def _run_fault_phase(self, faults: list[str], load: list[asyncio.Task[None]]) -> None:
        seconds = self._plan.seconds - 2 * self._quiet_s
        if self._nemesis is None:
            await self._run_phase("faults", seconds, load)
            return

        stop_nemesis = asyncio.Event()
        nemesis_task = self._tasks.start(self._nemesis.run(faults, _BETWEEN_FAULTS_S, stop_nemesis), awaited=True)
        tasks = [*load, nemesis_task]
        await self._run_phase("faults", seconds, tasks)

        # The phase goes on until each fault and enough faults were injected, and the last one is healed.
        while not any(task.done() for task in tasks):
            if self._nemesis.has_injected(faults) and self._nemesis.counts.total() >= self._faults_min:
                break
            await asyncio.sleep(_STATUS_INTERVAL_S)
        stop_nemesis.set()
        await nemesis_task

        phases = self._record.phases
        phases[-1] = phases[-1]._replace(to_ns=time.monotonic_ns())

    async def _run_phase(
        self, name: Literal["before", "faults", "after"], seconds: float, tasks: list[asyncio.Task[None]]
    ) -> None:
        """Run a phase for `seconds`, or until one of `tasks` ends, which is an error.

        A phase without faults is extended if too few operations have succeeded, so that a stall of the machine does not
        make the run vacuous.
        """
        self._status.phase = name
        from_ns = time.monotonic_ns()
        ok_wanted = self._workload_context.counts["ok"] + evaluation.OK_PER_PHASE_MIN
        done, _ = await asyncio.wait(tasks, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)

        extension_s = 0.0 if name == "faults" else _QUIET_EXTENSION_S_MAX
        until = time.monotonic() + extension_s
        while not done and self._workload_context.counts["ok"] < ok_wanted and time.monotonic() < until:
            done, _ = await asyncio.wait(tasks, timeout=_STATUS_INTERVAL_S, return_when=asyncio.FIRST_COMPLETED)

        self._record.phases.append(Phase(name, from_ns, time.monotonic_ns()))
        for task in done:
            task.result()  # raises its error

    def _record_fault(self, fault: InjectedFault) -> None:
        """Called twice for each fault: when it begins, and when it ends."""
        ended = bool(fault.to_ns)
        description = {
            "detail": fault.detail,
            "nodes": fault.nodes,
            "effects": fault.effects,
            "cut_links": fault.cut_links,
            "clocks": fault.clocks,
            "downtime": fault.downtime,
        }
        self._recorder.fault(f"{fault.fault} ends" if ended else fault.fault, description, ",".join(fault.nodes))
        self._status.fault = "" if ended else f"{fault.fault} {fault.detail}"
        self._status.faults = len(self._record.faults)

    async def _final_phase(self) -> None:
        endpoints = list(self._workload_context.nodes.values())
        async with self._connectivity.access.client(endpoints, timeout_s=_LAST_WRITE_S_MAX) as client:
            with suppress(KvError, LocalError):
                written = await client.put(FINAL_WRITE_KEY.encode(), b"1")
                self._record.last_write = True
                self._workload_context.last_revision = max(self._workload_context.last_revision, written.revision or 0)

        for workload in self._workloads:
            await workload.prepare_final_reads()
        if self._cluster is not None:
            await wait_converged(self._cluster)
        for workload in self._workloads:
            await workload.run_final_reads()

    async def _report_status(self) -> None:
        while not self._finished.is_set():
            status = self._status
            counts = self._outcomes.counts
            status.elapsed_s = time.monotonic() - self._begun
            if status.phase in ("before", "faults"):
                # Healing the last fault may overrun, and the `after` phase still gets its full time.
                status.load_s = max(status.load_s, status.elapsed_s + self._quiet_s)
            status.ok = counts["ok"]
            status.refused = counts["fail"]
            status.unknown = counts["info"]
            status.pending = len(self._outcomes.pending)
            status.leader = self._observer.leader
            self._on_status(status)
            with suppress(TimeoutError):
                await asyncio.wait_for(self._finished.wait(), _STATUS_INTERVAL_S)
