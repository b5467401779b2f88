"""Trials on a real cluster. It is written to once, and each trial starts from copies of its data directories."""

import shutil
import tempfile
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from pathlib import Path
from typing import Final

from kvcluster.supervisor import Cluster, NotReady
from kvjepsen.odds.clusters import RealCluster, real_cluster_factory
from kvjepsen.odds.disk_loss.trial import DiskLoss, Result, Write, observe, write_with_known_holders
from kvjepsen.odds.trials.waits import POLL_S
from kvjepsen.run.observer import in_thread
from kvjepsen.run.setup import setting_up
from kvstore.encryption.key_file import add_key
from kvstore.errors import LocalError
from kvstore.storage.segments import RESERVE_FILE, SPARE_FILE

_RECOVERY_S_MAX: Final = 120.0


async def run_on_real_cluster(
    losses: Sequence[DiskLoss], progress: Callable[[str], None], mutant: str | None
) -> AsyncGenerator[Result]:
    """Yield the result of each of `losses`, which have the same size and encryption. Raises SetupFailed."""
    with tempfile.TemporaryDirectory(prefix="kv-odds-disks-") as folder:
        originals = Path(folder)
        settings = {}
        if losses[0].encrypted:
            key_file = str(originals / "keys")
            add_key(key_file)
            settings["KV_ENCRYPTION_KEY_FILE"] = key_file

        async with real_cluster_factory("kill", progress, mutant, settings)(losses[0].n) as cluster:
            with setting_up("the writes before the loss"):
                writes = await write_with_known_holders(cluster)
                for name in cluster.names:
                    shutil.move(cluster.cluster.topology.data_dir(name), originals / name)
            for loss in losses:
                yield await _run_trial(cluster, originals, loss, writes)


async def _run_trial(cluster: RealCluster, originals: Path, loss: DiskLoss, writes: Sequence[Write]) -> Result:
    processes = cluster.cluster
    serving = loss.survivors[:1] if loss.needs_recovery else loss.survivors
    if not loss.needs_recovery:
        with setting_up("the surviving disks"):
            unused_space = shutil.ignore_patterns(SPARE_FILE, RESERVE_FILE)
            for name in serving:
                shutil.copytree(originals / name, processes.topology.data_dir(name), ignore=unused_space)

    try:
        if loss.needs_recovery:
            await in_thread(_recover, processes, [originals / name for name in loss.survivors], serving[0])
        for name in serving:
            await in_thread(processes.start, name, alone=loss.needs_recovery)
        return await observe(cluster, serving, loss, writes)
    except LocalError as error:
        return Result(loss.id, error=str(error))
    finally:
        for name in serving:
            await in_thread(processes.kill, name)
            shutil.rmtree(processes.topology.data_dir(name), ignore_errors=True)


def _recover(processes: Cluster, directories: Sequence[Path], name: str) -> None:
    """Run `kv member recover` into the data directory of the node `name`. Raises NotReady."""
    topology = processes.topology
    member = ["--name", name, "--data-dir", str(topology.data_dir(name)), "--listen-peer", topology.node(name).peer]
    child = processes.spawn(["member", "recover", *map(str, directories), *member, "--yes"], topology.home(name))
    until = time.monotonic() + _RECOVERY_S_MAX
    while child.poll() is None and time.monotonic() < until:
        time.sleep(POLL_S)
    if child.poll() is None:
        child.kill()

    if status := child.wait():
        raise NotReady(f"kv member recover ended with status {status}: {processes.log_tail(name)}")
