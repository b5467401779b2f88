"""The main job, from nothing to a checked cluster: `cluster/quickstart.sh` ends up here.

Starts three nodes, imports the sources of the standard library, kills the leader in the middle, brings it back, reads
every key through every node, restarts everything and reads it all again. The cluster is left running. What was
acknowledged is recorded in a ledger with each value's SHA-256; the exit code is 0 only if nothing is missing.
"""

import asyncio
import shlex
import signal
import sys
import sysconfig
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import click

from kvcli import output
from kvcli.display.progress import Progress, human_bytes
from kvcli.transfer.data_files import Tree
from kvcli.transfer.importer import Importer
from kvcluster.lifecycle import bring_up
from kvcluster.supervisor import Cluster
from kvcluster.topology import FILE_NAME
from kvjepsen.run.ledger import Audit, Ledger, RecordingClient, audit_by_range
from kvjepsen.run.observer import Convergence, NotConverged, wait_converged
from kvstore.errors import KvError, LocalError
from kvstore.util.tasks import Tasks

NODES: Final = 3

_IMPORT_S_MIN: Final = 20.0
_IMPORT_BYTES_MAX: Final = 256 << 20
_IN_FLIGHT: Final = 64
_GIVE_UP_S: Final = 30.0
_NOT_LIBRARY: Final = (b"site-packages/", b"dist-packages/")
_SHOWN: Final = 10


@dataclass
class Report:
    """The results of the steps, in order."""

    files: int = 0
    passes: int = 0
    keys: int = 0
    bytes: int = 0
    import_s: float = 0.0
    retries: int = 0
    victim: str = ""
    written_before: int = 0
    next_write_s: float | None = None
    convergence: list[Convergence] = field(default_factory=list)
    audits: list[Audit] = field(default_factory=list)
    problem: str | None = None

    @property
    def lost(self) -> int:
        """Keys that are absent, old, or could not be read, over all nodes, levels and both times."""
        return sum(
            finding.kind in ("lost", "stale", "unreadable") for audit in self.audits for finding in audit.findings
        )

    @property
    def altered(self) -> int:
        """Keys that hold something else than what was acknowledged."""
        return sum(len(audit.findings) for audit in self.audits) - self.lost

    @property
    def good(self) -> bool:
        """Everything was done, and nothing was lost or altered."""
        complete = self.problem is None and self.next_write_s is not None and len(self.audits) == 2
        return complete and self.lost == 0 and self.altered == 0


class _LeaderKiller(Progress):
    """Kills the leader when half of the first pass is acknowledged, and notes when the next acknowledgement comes."""

    def __init__(self, cluster: Cluster, report: Report) -> None:
        super().__init__("imported")
        self._cluster = cluster
        self._story = report
        self._tasks = Tasks("quickstart")
        self._killing: asyncio.Task[None] | None = None
        self._killed_s = 0.0
        self._dead_s: float | None = None

    def advance(self, size: int = 0, units: int = 1) -> None:
        super().advance(size, units)
        if self._killing is None and self.keys >= self._story.files // 2:
            self._killing = self._tasks.start(self._kill(), awaited=True)

    def acknowledged(self, begun_s: float) -> None:
        """Record an acknowledgement. It counts as the first after the kill only if its write started after the leader
        died.
        """
        if self._dead_s is not None and self._story.next_write_s is None and begun_s >= self._dead_s:
            self._story.next_write_s = time.monotonic() - self._killed_s

    async def done(self) -> None:
        """Wait for the kill, and raise its error, if any."""
        if self._killing is not None:
            await self._killing

    async def _kill(self) -> None:
        leader = await asyncio.to_thread(self._cluster.wait_leader)
        output.message(f"killing the leader, {leader}, with {signal.SIGKILL.name}")
        self._killed_s = time.monotonic()
        await asyncio.to_thread(self._cluster.kill, leader)
        self._story.victim, self._story.written_before, self._dead_s = leader, self.keys, time.monotonic()


async def run(cluster: Cluster, report: Report, ledger: Ledger) -> None:
    """Fills `report`. Raises KvError, LocalError or NotConverged when a step cannot be done."""
    library = Path(sysconfig.get_path("stdlib"))
    tree = Tree(str(library), ["*.py"], skip_too_large=True)
    tree.files = [(path, relative) for path, relative in tree.files if not relative.startswith(_NOT_LIBRARY)]
    tree.problems = []
    report.files = len(tree.files)
    output.message(f"importing {report.files:,} files of {library} repeatedly for about {_IMPORT_S_MIN:.0f} s")
    prefixes = await _import(cluster, tree, report, ledger)

    output.message(f"restarting {report.victim}")
    await asyncio.to_thread(cluster.restart, report.victim)
    await _check(cluster, report, ledger, prefixes)

    output.message("restarting the whole cluster")
    await asyncio.to_thread(cluster.down)
    await asyncio.to_thread(cluster.up)
    await _check(cluster, report, ledger, prefixes)


async def _import(cluster: Cluster, tree: Tree, report: Report, ledger: Ledger) -> list[bytes]:
    """Import the tree under new prefixes until the minimum time has passed and a write has followed the kill. Returns
    the prefixes.
    """
    version = "python-{}.{}.{}".format(*sys.version_info[:3])
    prefixes: list[bytes] = []
    with _LeaderKiller(cluster, report) as progress:
        while (report.import_s < _IMPORT_S_MIN or report.next_write_s is None) and report.bytes < _IMPORT_BYTES_MAX:
            prefixes.append(f"{version}/{len(prefixes) + 1}/".encode())
            endpoints = cluster.topology.endpoints
            # On a slow machine, requests with the usual timeout would be sent again and again before any is answered.
            client = RecordingClient(endpoints, ledger, timeout_s=_GIVE_UP_S, on_acknowledged=progress.acknowledged)
            async with client:
                importer = Importer(
                    client, level="quorum", in_flight=_IN_FLIGHT, give_up_s=_GIVE_UP_S, progress=progress
                )
                summary = await importer.run(tree.items(prefixes[-1]))
            if summary.fatal is not None:
                raise summary.fatal
            report.passes += 1
            report.keys += summary.keys
            report.bytes += summary.bytes
            report.import_s += summary.seconds
            report.retries += summary.retries
            await progress.done()
    return prefixes


async def _check(cluster: Cluster, report: Report, ledger: Ledger, prefixes: list[bytes]) -> None:
    output.message("waiting until all nodes have the same state")
    report.convergence.append(await wait_converged(cluster, timeout_s=60.0))
    output.message(f"reading {len(ledger):,} keys through {NODES} nodes, at QUORUM and at ONE")
    nodes = {node.name: node.http for node in cluster.topology.nodes}
    report.audits.append(await audit_by_range(ledger, nodes, prefixes))


def rows(report: Report, seconds: float) -> list[tuple[str, str]]:
    """The table of what happened."""
    passes = f"written {report.passes} times, each under its own prefix" if report.passes > 1 else "written once"
    waited = "never" if report.next_write_s is None else f"{report.next_write_s:.2f} s after it"
    checks = [f"{audit.reads:,} reads" for audit in report.audits]
    agreed = [f"{c.digest} at index {c.applied_index}" for c in report.convergence]
    after = report.keys - report.written_before
    return [
        ("standard library", f"{report.files:,} files, {passes}"),
        ("keys written", f"{report.keys:,}, {human_bytes(report.bytes)}, in {report.import_s:.1f} s"),
        ("leader killed", f"{report.victim or 'none'}; next write acknowledged {waited}"),
        ("written before the kill, after", f"{report.written_before:,}, {after:,} ({report.retries:,} retries)"),
        ("checked: with the node back", checks[0] if checks else "not done"),
        ("checked: everything restarted", checks[1] if len(checks) > 1 else "not done"),
        ("all nodes agree, both times", "; ".join(agreed) or "not done"),
        ("lost", str(report.lost)),
        ("altered", str(report.altered)),
        ("time", f"{seconds:.0f} s"),
    ]


def _next_steps(cluster: Cluster, example: str) -> str:
    activate = _path_from_here(Path(sys.executable).with_name("activate"))
    where = _path_from_here(cluster.topology.directory)
    return f"""
Three nodes are running: {" ".join(cluster.topology.endpoints)}
Web page: {cluster.topology.endpoints[0]}/ui

Try:
  . {activate}
  eval "$(kv cluster env --dir {where})"
  kv get {example} | head -n 3
  kv put greeting "hello" && kv get greeting
  kv cluster kill leader && kv put greeting "still here" && kv cluster up

Stop them, and delete their data:
  kv cluster down --purge --dir {where}"""


def _path_from_here(path: Path) -> str:
    return shlex.quote(str(path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path))


@click.command()
@click.option(
    "--dir",
    "directory",
    type=click.Path(path_type=Path, file_okay=False),
    default="kv-quickstart",
    show_default=True,
    help="Directory of the cluster.",
)
def main(directory: Path) -> None:
    """Start three nodes, load them, kill their leader, restart them, and check that nothing was lost.

    The cluster is left running. Exit code 0 only if every node returns every acknowledged write.
    """
    started_at = time.monotonic()
    report, ledger = Report(), Ledger()
    if (directory / FILE_NAME).exists():
        output.message(f"reusing the cluster in {directory}; its other keys are kept")
    try:
        cluster = bring_up(directory, NODES, progress=output.message)
    except LocalError as error:
        output.message(str(error))
        sys.exit(error.exit_code)
    try:
        asyncio.run(run(cluster, report, ledger))
    except (KvError, LocalError, NotConverged) as error:
        report.problem = str(error)
    except KeyboardInterrupt:
        output.message(f"interrupted; the nodes keep running. Stop them: kv cluster down --purge --dir {directory}")
        sys.exit(130)
    for name, value in rows(report, time.monotonic() - started_at):
        click.echo(f"{name:<32}{value}")
    for finding in [finding for audit in report.audits for finding in audit.findings][:_SHOWN]:
        output.message(f"{finding.kind}: {finding.key!r}, {finding.where}: {finding.detail}")
    if report.problem is not None:
        output.message(f"did not finish: {report.problem}")
    click.echo(_next_steps(cluster, "python-{}.{}.{}/1/this.py".format(*sys.version_info[:3])))
    sys.exit(0 if report.good else 1)


if __name__ == "__main__":
    main()
