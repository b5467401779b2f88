"""Reproduces figure 8 of the Raft paper with real processes, a scenario that random faults almost never produce.

The rule under test: a leader must not commit an entry from an older term by counting replicas.

    python -m kvjepsen.figure8
    python -m kvjepsen.figure8 --mutant older-term-commit     must fail

There are five nodes. kvjepsen.programs.fault_agent restricts which entries leaders send, to force these steps:

(a) n1 leads and replicates a write to n2 only. n1 is killed and n2 is paused.
(b) One of the other three is elected. It appends its own entry at the same index, sends it to no peer, and is killed.
(c) n2 resumes, is elected by the remaining two, and sends them the write but not the entry of its new term. A majority
    now holds the write, but it must not be committed. A node that commits it shows it to readers.
(d) n2 is killed. The leader from (b) restarts, is elected because its last entry has a later term, and overwrites the
    write.

`kv chaos run --mutant older-term-commit` is not expected to find this bug.
"""

import asyncio
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NoReturn

import click

from kvcluster import lifecycle, probe
from kvcluster.supervisor import Cluster, NodeExited, NotReady
from kvcluster.topology import FILE_NAME
from kvjepsen.folders import BadFolder, require_absent
from kvjepsen.mutants.servers import DIRECTED_MUTANTS
from kvjepsen.programs import fault_agent, mutant_server
from kvjepsen.report.results import RunVerdict
from kvjepsen.run.evaluation import EXIT_CODES
from kvjepsen.run.observer import NoNewLeader, Progress, in_thread, print_progress
from kvjepsen.run.setup import SetupFailed, setting_up
from kvstore.client import AsyncClient
from kvstore.errors import KvError, LocalError
from kvstore.util.tasks import Tasks

_STEP_S_MAX: Final = 20.0
_OBSERVATION_TIME_S: Final = 1.5  # thirty heartbeats; a faulty leader commits at the first of them
_POLL_INTERVAL_S: Final = 0.02
_READY_POLL_S: Final = 1.0
_KEY: Final = b"figure8"
_FIRST_NODE: Final = "n1"
_SECOND_NODE: Final = "n2"
_NODE_COUNT: Final = 5
_MAJORITY: Final = 3


@dataclass
class Figure8Result:
    """The result of running the figure 8 scenario `times` times.

    - `shown`: the rounds in which node n2 returned the uncommitted write to a reader.
    - `copies`: the number of nodes that held that write, summed over all rounds.
    - `findings`: the violations.
    - `problem`: the error that aborted the run, if any.
    """

    times: int = 0
    copies: int = 0
    shown: int = 0
    findings: list[str] = field(default_factory=list)
    problem: str | None = None

    @property
    def verdict(self) -> RunVerdict:
        """The run's verdict. A run without a failure is "vacuous" unless a majority held the write in every round."""
        if self.problem is not None or self.findings:
            return "failed"
        return "passed" if self.times > 0 and self.copies == _MAJORITY * self.times else "vacuous"


async def figure8(cluster: Cluster, *, times: int, progress: Progress = lambda line: None) -> Figure8Result:
    """Run the scenario `times` times, stopping after the first round with a finding.

    `cluster` must have five ready nodes that run kvjepsen.programs.fault_agent or kvjepsen.programs.mutant_server.
    """
    outcome = Figure8Result()
    try:
        for number in range(times):
            await _Round(cluster, outcome, number, progress).run()
            outcome.times += 1
            if outcome.findings:
                break
    except (NotReady, NoNewLeader, KvError, LocalError) as error:
        outcome.problem = str(error) or type(error).__name__
    return outcome


class _Round:
    """One round of steps (a) to (d)."""

    def __init__(self, cluster: Cluster, outcome: Figure8Result, number: int, progress: Progress) -> None:
        self._cluster = cluster
        self._outcome = outcome
        self._progress = progress
        self._shown = False  # whether a read in step (c) returned the uncommitted write
        self._before = b"before %d" % number  # the committed value, which must remain
        self._write = b"older %d" % number  # the value that must never be committed
        self._others = [name for name in cluster.topology.names if name not in (_FIRST_NODE, _SECOND_NODE)]

    async def run(self) -> None:
        """Run all steps. Raises NotReady, NoNewLeader."""
        index = await self._prepare()
        await self._replicate_to_one_follower(index)
        third = await self._elect_and_kill_third()
        await self._replicate_to_majority(index, third)
        await self._overwrite(third)

    async def _prepare(self) -> int:
        """Make n1 the leader, sync all nodes and restrict replication. Return the index of the next entry."""
        async with AsyncClient(self._cluster.topology.endpoints, sessions=False, timeout_s=_STEP_S_MAX) as client:
            if await in_thread(self._cluster.leader) != _FIRST_NODE:
                await client.transfer_leader(_FIRST_NODE)
            await client.put(_KEY, self._before, level="all")
        view = await self._wait_for_view(_FIRST_NODE, lambda view: view["leader"] == _FIRST_NODE, "does not lead")
        index = int(view["commit_index"]) + 1

        await self._restrict_replication(_FIRST_NODE, to=[_SECOND_NODE], upto=None)
        await self._restrict_replication(_SECOND_NODE, to=self._others, upto=index)
        for name in self._others:
            await self._restrict_replication(name, to=[], upto=None)
        return index

    async def _replicate_to_one_follower(self, index: int) -> None:
        """Step (a): replicate a write to n2 only, then pause n2 and kill n1."""
        client = AsyncClient([self._url(_FIRST_NODE)], sessions=False, timeout_s=_STEP_S_MAX)
        async with client, Tasks("directed scenario") as tasks:
            writing = tasks.start(client.put(_KEY, self._write), awaited=True)
            await self._wait_for_view(
                _FIRST_NODE,
                lambda view: _has_replicated(view, _SECOND_NODE, index),
                f"has not sent {index} to {_SECOND_NODE}",
            )
            await in_thread(self._cluster.pause, _SECOND_NODE)
            await in_thread(self._cluster.kill, _FIRST_NODE)
            with suppress(KvError, LocalError):
                await writing  # this must fail
                self._outcome.findings.append("a write was acknowledged that only two of five nodes had")
        self._progress(f"(a) {_FIRST_NODE} is dead, {_SECOND_NODE} holds entry {index} alone")

    async def _elect_and_kill_third(self) -> str:
        """Step (b): wait for a new leader, kill it, and return its name."""
        deadline = time.monotonic() + _STEP_S_MAX
        while time.monotonic() < deadline:
            for name in self._others:
                view = await in_thread(probe.cluster_view, self._cluster.topology.node(name))
                own = probe.own_member_entry(view)
                if own is not None and own["role"] == "leader":
                    await in_thread(self._cluster.kill, name)
                    self._progress(f"(b) {name} was elected, notified no peer, and is dead")
                    return name
            await asyncio.sleep(_POLL_INTERVAL_S)
        raise NoNewLeader(f"none of {', '.join(self._others)} leads after {_STEP_S_MAX:g} s")

    async def _replicate_to_majority(self, index: int, third: str) -> None:
        """Step (c): let n2 replicate the old write to a majority, and record whether a read shows it."""
        peers = [name for name in self._others if name != third]
        await in_thread(self._cluster.resume, _SECOND_NODE)
        await self._wait_for_view(
            _SECOND_NODE,
            lambda view: view["leader"] == _SECOND_NODE and all(_has_replicated(view, name, index) for name in peers),
            f"does not lead, or has not sent entry {index} to {', '.join(peers)}",
        )
        self._outcome.copies += _MAJORITY
        self._progress(
            f"(c) {_SECOND_NODE}, {', '.join(peers)} hold entry {index}, of an older term than {_SECOND_NODE} leads in"
        )

        deadline = time.monotonic() + _OBSERVATION_TIME_S
        async with AsyncClient([self._url(_SECOND_NODE)], sessions=False) as client:
            while time.monotonic() < deadline:
                with suppress(KvError, LocalError):
                    if await client.get_value(_KEY, level="one", timeout_s=1.0) == self._write:
                        self._shown = True
                        self._outcome.shown += 1
                        return
                await asyncio.sleep(_POLL_INTERVAL_S)

    async def _overwrite(self, third: str) -> None:
        """Step (d): let `third`, the leader from step (b), overwrite the entry. Then check every node's final value."""
        await in_thread(self._cluster.kill, _SECOND_NODE)
        await in_thread(self._cluster.start, third)
        if not await self._wait_ready(self._others):
            return
        for name in (_FIRST_NODE, _SECOND_NODE):
            await in_thread(self._cluster.start, name)
        if not await self._wait_ready(self._cluster.topology.names):
            return
        self._progress(f"(d) {third} came back and leads; all are up again")

        for name in self._cluster.topology.names:
            async with AsyncClient([self._url(name)], sessions=False, timeout_s=_STEP_S_MAX) as client:
                value = await client.get_value(_KEY)
            if value != self._before:
                self._outcome.findings.append(f"{name} holds {value!r} in the end, not {self._before!r}")
            elif self._shown:
                self._outcome.findings.append(
                    f"{_SECOND_NODE} showed {self._write!r}, and {name} holds {value!r} in the end"
                )

    async def _wait_ready(self, names: Sequence[str]) -> bool:
        """Wait until the nodes are ready. Return False if one has committed an entry that its leader lacks."""
        deadline = time.monotonic() + _STEP_S_MAX
        while True:
            try:
                await in_thread(self._cluster.wait_ready, names, _READY_POLL_S)
                return True
            except NodeExited:
                raise  # it is a kind of NotReady, but waiting does not help
            except NotReady:
                if divergences := await self._divergence_alarms(names):
                    self._outcome.findings += divergences
                    return False
                if time.monotonic() >= deadline:
                    raise

    async def _divergence_alarms(self, names: Sequence[str]) -> list[str]:
        """The details of the divergence alarms on the first of these nodes that reports any."""
        for name in names:
            view = await in_thread(probe.cluster_view, self._cluster.topology.node(name))
            alarms = view["alarms"] if view else []
            if details := [alarm["detail"] for alarm in alarms if alarm["code"] == "divergence"]:
                return details
        return []

    async def _restrict_replication(self, name: str, to: Sequence[str], upto: int | None) -> None:
        """Let node `name`, when it leads, send entries only `to` these peers, and none after the index `upto`."""
        await in_thread(fault_agent.send_command, self._cluster, name, entries=[list(to), upto])

    def _url(self, name: str) -> str:
        return self._cluster.topology.node(name).http

    async def _wait_for_view(
        self, name: str, condition: Callable[[dict[str, Any]], bool], failure: str
    ) -> dict[str, Any]:
        """Poll the cluster view of node `name` until it satisfies `condition`, and return it."""
        deadline = time.monotonic() + _STEP_S_MAX
        while True:
            view = await in_thread(probe.cluster_view, self._cluster.topology.node(name))
            if view is not None and condition(view):
                return view
            if time.monotonic() >= deadline:
                raise NoNewLeader(f"{name} {failure} after {_STEP_S_MAX:g} s; it says {view}")
            await asyncio.sleep(_POLL_INTERVAL_S)


def _has_replicated(view: dict[str, Any], name: str, index: int) -> bool:
    """Whether the leader's `view` shows the entry at `index` as durable on node `name`."""
    return any(member["name"] == name and (member["match_index"] or 0) >= index for member in view["members"])


def run_on_new_cluster(directory: Path, times: int, mutant: str | None, progress: Progress) -> Figure8Result:
    """Run the scenario on a new five-node cluster, optionally with a mutant. Keep data and logs unless it passes."""
    require_absent(directory, FILE_NAME)
    env = {} if mutant is None else {mutant_server.ENV_VARIABLE: mutant}
    program = fault_agent.PROGRAM if mutant is None else mutant_server.PROGRAM
    outcome = Figure8Result(problem="the nodes did not start")
    try:
        with setting_up("the cluster"):
            cluster = lifecycle.bring_up(directory, _NODE_COUNT, progress=progress, env=env, program=program)
        outcome = asyncio.run(figure8(cluster, times=times, progress=progress))
        return outcome
    finally:
        lifecycle.destroy(directory, keep=outcome.verdict != "passed")


@click.command()
@click.option("--times", type=click.IntRange(1), default=1, show_default=True)
@click.option("--mutant", type=click.Choice(list(DIRECTED_MUTANTS)), help="Inject this bug, which the run must detect.")
@click.option(
    "--dir", "directory", type=click.Path(path_type=Path), help="Directory for the cluster.  [default: a temporary one]"
)
def main(times: int, mutant: str | None, directory: Path | None) -> NoReturn:
    """Reproduce figure 8 of the Raft paper, and check that no read returns an uncommitted write.

    Exit code 0 if the run passed, 1 if it failed, 5 if it was vacuous or incomplete.
    The directory is deleted after a pass.
    """
    run_directory = Path(tempfile.mkdtemp(prefix="kv-figure8-")) if directory is None else directory
    try:
        outcome = run_on_new_cluster(run_directory, times, mutant, print_progress)
    except BadFolder as error:
        raise click.UsageError(str(error)) from None
    except SetupFailed as error:
        click.echo(f"incomplete: {error}")
        sys.exit(error.exit_code)

    for finding in outcome.findings:
        print_progress(finding)
    if outcome.problem is not None:
        print_progress(outcome.problem)
    if outcome.verdict != "passed":
        print_progress(f"data and logs are kept in {run_directory}")
    click.echo(
        f"{outcome.verdict}: {outcome.times} times, {outcome.copies} copies of the older write as its leader counted; "
        f"it was shown to a reader {outcome.shown} times"
    )
    sys.exit(EXIT_CODES[outcome.verdict])
