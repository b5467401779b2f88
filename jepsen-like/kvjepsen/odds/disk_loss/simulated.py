"""A trial on a new simulated cluster. Its nodes stop by losing power, so unsynced writes may be lost."""

import random
from collections.abc import Sequence
from contextlib import ExitStack, closing, nullcontext
from unittest import mock

from kvjepsen.odds.disk_loss.trial import DiskLoss, Result, observe, write_with_known_holders
from kvjepsen.odds.plan import NodeFailure, node_names
from kvjepsen.odds.simulated import SIMULATION_ERRORS, SimulatedCluster
from kvjepsen.simulator.invariants.raft import observe_processes
from kvstore.encryption.cipher import KEY_BYTES
from kvstore.encryption.envelope import NO_KEYS, Vault
from kvstore.encryption.keys import KeyRing
from kvstore.errors import LocalError
from kvstore.node.base.directory import bootstrap_of
from kvstore.node.recovery import new_cluster
from kvstore.node.recovery.log_replay import recover_state
from kvstore.storage.disk import write_file_atomically
from kvstore.testing import SimCluster, SimDisk
from kvstore.testing.cluster import DATA_DIR, silence_logs

_FOLDERS = ("journal", "intents", "snapshots")


class _PowerCutCluster(SimulatedCluster):
    """Cuts a node's power where a real trial kills its process."""

    async def fail(self, failed: Sequence[str], fault: NodeFailure) -> None:
        if fault != "kill":
            await super().fail(failed, fault)
            return
        for name in failed:
            self._cluster.power_off(name)


def simulate_disk_loss(loss: DiskLoss, seed: int) -> Result:
    """Run the trial. Up to the loss, all trials with the same seed, size and encryption are identical."""
    silence_logs()
    rng = random.Random(seed)
    vault = Vault(KeyRing(1, {1: rng.randbytes(KEY_BYTES)}), rng.randbytes) if loss.encrypted else NO_KEYS

    with ExitStack() as clusters:
        cluster = clusters.enter_context(closing(SimCluster(node_names(loss.n), seed=f"disk loss {seed}")))
        cluster.vaults = dict.fromkeys(cluster.names, vault)
        observe_processes(cluster)
        serving = loss.survivors
        try:
            cluster.start_all()
            began_ms = cluster.processes[serving[0]].clock.wall_ms()
            writes = cluster.run(write_with_known_holders(_PowerCutCluster(cluster)))
            for name in loss.lost:
                cluster.wipe(name)

            if loss.needs_recovery:
                cluster = clusters.enter_context(closing(_recover(cluster, serving, began_ms, rng)))
                serving = list(cluster.names)
            for name in serving:
                cluster.start(name)
            return cluster.run(observe(SimulatedCluster(cluster), serving, loss, writes))
        except (*SIMULATION_ERRORS, LocalError) as error:
            return Result(loss.id, error=f"{type(error).__name__}: {error}")


def _recover(old: SimCluster, survivors: Sequence[str], began_ms: int, rng: random.Random) -> SimCluster:
    """Do what `kv member recover` does, and return the new cluster."""
    name = survivors[0]
    vault = old.vaults[name]
    elapsed_ms = int(old.time.now * 1_000)
    disk = SimDisk()
    for survivor in survivors:
        _copy_directory(old.disks[survivor], DATA_DIR, disk, survivor)
    state = recover_state(disk, survivors, began_ms + elapsed_ms, vault)

    new = SimCluster([name], seed=f"{old.seed} recovered")
    new.vaults[name] = vault
    observe_processes(new)
    new.jump_clock(name, elapsed_ms)
    with mock.patch.object(new_cluster, "lock_directory", nullcontext):  # it would lock a real directory
        new_cluster.recover(new.disks[name], state, DATA_DIR, bootstrap_of(new.config(name)), rng, vault)

    log = {entry.index: entry for entry in old.invariants.committed} | state.log.entries
    new.invariants.record_restore(log[index] for index in range(2, state.log.chosen.last.index + 1))
    new.invariants.committed += state.added_entries
    return new


def _copy_directory(source_disk: SimDisk, source: str, target_disk: SimDisk, target: str) -> None:
    target_disk.mkdir(target)
    for name in source_disk.list(source):
        if name in _FOLDERS:
            _copy_directory(source_disk, f"{source}/{name}", target_disk, f"{target}/{name}")
        else:
            write_file_atomically(target_disk, target, name, [source_disk.read(f"{source}/{name}")])
