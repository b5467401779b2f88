"""`kv` with faults that cannot be injected from outside: `python -m kvjepsen.programs.fault_agent serve ...`.

The node behaves normally until it receives a command: a file `command.json` in its working directory,
followed by SIGUSR1. It confirms by writing the command's number to `done.json`.

    {"number": 1, "slow_sync_ms": [50, 200]}    add a random delay in this range to every fdatasync; [0, 0] ends it
    {"number": 2, "alter": "key"}               flip one bit of this key's value in memory
    {"number": 3, "clock": [2500, 1.02]}        set the wall clock's offset in ms and its rate
    {"number": 4, "full": true}                 fail every allocation of disk space with ENOSPC
    {"number": 5, "descriptors": 3}             allow only this many more file descriptors; null removes the limit
    {"number": 6, "entries": [["n2"], 17]}      as leader, send entries only to these peers and up to this index
                                                (null: any index); heartbeats continue; "entries": null ends it
    {"number": 7, "data_room": 65536}           let stored data grow by this many bytes; null restores the limit
    {"number": 8, "workers": "pause"}           kill, pause or resume all workers, or cut, heal or break their links
    {"number": 9, "memory_low": true}           show the memory guard a limit that is used up
    {"number": 10, "freeze_after": [".seg", 2]} stop as by SIGSTOP, once a file has been renamed to such a name and
                                                this many syncs of files or directories have followed

The wall clock is patched in the module `time`, because under libfaketime 0.9.10 `time.sleep` of Python 3.11 fails with
EINVAL. `set_boot_clocks` sets both clocks of a stopped node for its next start.

`send_command` sends a command to a node of a cluster started with `program=PROGRAM`. If KV_HELD_DISK is set, the node
loses its unsynced data when it exits (kvjepsen.held_disk). For KV_SMALL_SIZES, see kvjepsen.programs.small_sizes.
"""

import errno
import json
import os
import random
import resource
import runpy
import signal
import time
from typing import Any, Final, NamedTuple

from kvcluster import processes
from kvcluster.supervisor import PROGRAM as KV
from kvcluster.supervisor import Cluster, NotReady
from kvjepsen import held_disk
from kvjepsen.programs import small_sizes
from kvstore.node.node import Node
from kvstore.raft.leader import Leadership
from kvstore.runtime.memory import MemoryLimit
from kvstore.runtime.memory_guard import MemoryGuard
from kvstore.state.base.records import metadata, record_of
from kvstore.storage.disk import OsDisk, OsFile
from kvstore.util.atomic_file import write_atomically
from kvstore.util.clock import SystemClock
from kvstore.workers.pool import Pool, Worker

PROGRAM: Final = "kvjepsen.programs.fault_agent"
INTERFACE: Final = 1  # raise it with each change of the commands or variables: `--kv` uses only an agent with the same

_COMMAND_FILE: Final = "command.json"
_CONFIRMATION_FILE: Final = "done.json"
_BOOT_CLOCKS: Final = "boot-clocks.json"
_CONFIRMATION_S_MAX: Final = 10.0
_POLL_S: Final = 0.01
_REAL_SEND_ENTRIES: Final = Leadership._send_entries


def send_command(cluster: Cluster, name: str, **command: Any) -> None:
    """Send a command to node `name`, and wait for its confirmation. Raises NotReady."""
    home = cluster.topology.home(name)
    number = time.monotonic_ns()
    write_atomically(home / _COMMAND_FILE, json.dumps({"number": number, **command}))
    process = cluster.process(name)
    was_signalled = process is not None and processes.send(process, signal.SIGUSR1)
    if not was_signalled:
        raise NotReady(f"{name} does not run")

    deadline = time.monotonic() + _CONFIRMATION_S_MAX
    confirmation = home / _CONFIRMATION_FILE
    while not confirmation.exists() or json.loads(confirmation.read_text()) != number:
        if time.monotonic() >= deadline:
            raise NotReady(f"{name} did not confirm the command {command}. Its log ends:\n{cluster.log_tail(name)}")
        time.sleep(_POLL_S)


def set_boot_clocks(cluster: Cluster, name: str, wall_offset_ms: float, uptime_s: float) -> None:
    """Set the clocks of the stopped node `name` for its next start, as if its host had rebooted.

    Its wall clock is off by `wall_offset_ms` until the following restart. Its monotonic clock reads `uptime_s` now, and
    keeps that origin.
    """
    offsets = [wall_offset_ms, uptime_s - SystemClock.monotonic()]
    write_atomically(cluster.topology.home(name) / _BOOT_CLOCKS, json.dumps(offsets))


class _WallClockError(NamedTuple):
    """The wall clock is off by `offset_ms`, and has run at `rate` times the true speed `since` that monotonic time."""

    offset_ms: float
    rate: float
    since: float


class _ActiveFaults:
    """The faults active in this process. `nodes` and `pools` get its one node and its workers when they start."""

    def __init__(self) -> None:
        self.nodes: list[Node] = []
        self.pools: list[Pool] = []

        # Set by the commands with these names.
        self.slow_sync_ms = (0.0, 0.0)
        self.full = False
        self.memory_low = False
        self.entries: tuple[list[str], int | None] | None = None
        self._clock = _WallClockError(offset_ms=0.0, rate=1.0, since=time.monotonic())
        self._freeze_after: tuple[str, int] | None = None
        self._syncs_until_freeze: int | None = None  # set by the rename

        # The original limits, which are restored when their fault ends.
        self._data_bytes_max: int | None = None  # None until the first "data_room"
        self._descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)

    def delay_sync(self) -> None:
        shortest_ms, longest_ms = self.slow_sync_ms
        if longest_ms:
            time.sleep(random.uniform(shortest_ms, longest_ms) / 1_000)

    def on_rename(self, target: str) -> None:
        if self._freeze_after is not None and target.endswith(self._freeze_after[0]):
            _, self._syncs_until_freeze = self._freeze_after
            self._freeze_after = None
            self._freeze_if_due()

    def on_synced(self) -> None:
        if self._syncs_until_freeze is not None:
            self._syncs_until_freeze -= 1
            self._freeze_if_due()

    def _freeze_if_due(self) -> None:
        if self._syncs_until_freeze is not None and self._syncs_until_freeze <= 0:
            signal.raise_signal(signal.SIGSTOP)  # unlike an exit, this cannot be mistaken for a failure of the node

    def handle_command(self, _signal: int, _frame: object) -> None:
        with open(_COMMAND_FILE) as file:
            command = json.load(file)

        if "slow_sync_ms" in command:
            self.slow_sync_ms = tuple(command["slow_sync_ms"])
        if "clock" in command:
            offset_ms, rate = command["clock"]
            self._clock = _WallClockError(offset_ms, rate, since=time.monotonic())
        if "full" in command:
            self.full = command["full"]
        if "descriptors" in command:
            self._limit_descriptors(command["descriptors"])
        if "entries" in command:
            self.entries = command["entries"]
        if "data_room" in command:
            self._limit_data(command["data_room"])
        if "memory_low" in command:
            self.memory_low = command["memory_low"]
        if "workers" in command:
            for worker in self.pools[-1]._workers.values():
                worker._loop.call_soon_threadsafe(_inject_worker_fault, worker, command["workers"])
        if "alter" in command:
            self._corrupt_value(command["alter"].encode())

        write_atomically(_CONFIRMATION_FILE, json.dumps(command["number"]), durable=False)
        if "freeze_after" in command:  # only now, or another thread could freeze the process before it has confirmed
            self._freeze_after = tuple(command["freeze_after"])

    def install_clocks(self) -> None:
        """Patch this process's clocks, starting from the offsets of `set_boot_clocks`, if any."""
        real_time_ns = time.time_ns
        real_monotonic = SystemClock.monotonic

        def time_ns() -> int:
            offset_ms, rate, since = self._clock
            drift_s = (rate - 1) * (time.monotonic() - since)
            return real_time_ns() + round(offset_ms * 1e6 + drift_s * 1e9)

        time.time_ns = time_ns
        time.time = lambda: time_ns() / 1e9

        if not os.path.exists(_BOOT_CLOCKS):
            return
        with open(_BOOT_CLOCKS) as file:
            wall_offset_ms, monotonic_offset_s = json.load(file)
        # The wall clock's offset holds for this start only.
        write_atomically(_BOOT_CLOCKS, json.dumps([0, monotonic_offset_s]), durable=False)
        self._clock = _WallClockError(wall_offset_ms, rate=1.0, since=time.monotonic())

        def monotonic() -> float:
            return real_monotonic() + float(monotonic_offset_s)

        # Workers are not patched, and must share the monotonic clock of their node.
        if not os.environ.get("KV_WORKERS"):
            SystemClock.monotonic = staticmethod(monotonic)

    def check_disk_space(self) -> None:
        if self.full:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def send_entries(self, leadership: Leadership, peer: str, progress: Any, heartbeat: bool) -> bool:
        """Replaces Leadership._send_entries: send one message with the entries that the current command allows."""
        if self.entries is None:
            return _REAL_SEND_ENTRIES(leadership, peer, progress, heartbeat)

        allowed_peers, index_max = self.entries
        log = leadership._context.journal.log
        first_index = log[0].index
        unsent = log[progress.next - first_index :]
        entries = [(term, command) for command, index, term in unsent if index_max is None or index <= index_max]
        if peer not in allowed_peers or not entries:
            return False

        size_bytes = sum(len(command) for _, command in entries)
        leadership._send_append(peer, progress, entries, size_bytes)
        return True

    def _limit_descriptors(self, spare: int | None) -> None:
        soft, hard = self._descriptors
        if spare is not None:
            # The limit bounds the numbers of new descriptors, and closed connections have left gaps between the used.
            used = set(map(int, os.listdir("/dev/fd")))
            unused = [number for number in range(max(used) + spare + 2) if number not in used]
            soft = min(soft, unused[spare])
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))

    def _limit_data(self, room: int | None) -> None:
        node = self.nodes[-1]
        if self._data_bytes_max is None:
            self._data_bytes_max = node.quota.bytes_max
        node.quota.bytes_max = self._data_bytes_max if room is None else node.machine.contents.data_bytes() + room

    def _corrupt_value(self, key: bytes) -> None:
        """Flip a bit as a memory fault would, without updating the record's hash or the state's digest."""
        records = self.nodes[-1].machine.contents.records
        record = records.get(key)
        assert record is not None, "there is no such key to alter"
        value, *other_fields = record_of(record)
        *_, old_hash = metadata(record)
        flipped_value = bytes([value[0] ^ 1]) + value[1:]
        records.put(key, (flipped_value, *other_fields, old_hash))


def _inject_worker_fault(worker: Worker, action: str) -> None:
    link = worker.link
    signals = {"kill": signal.SIGKILL, "pause": signal.SIGSTOP, "resume": signal.SIGCONT}
    if action in signals:
        worker.process.send_signal(signals[action])
    elif action == "break":
        link.close("the harness has broken the link")
    elif link._transport is not None and not link.closed.done():
        if action == "cut":
            link._transport.pause_reading()
            # An attribute of the instance hides the method, so nothing is sent until "heal" removes it.
            vars(link)["flush"] = lambda: None
        elif action == "heal" and "flush" in vars(link):
            del vars(link)["flush"]
            link._transport.resume_reading()
            link.flush()


def main() -> None:
    """Install the fault hooks and the SIGUSR1 handler, then run `kv`."""
    held_disk.install_if_enabled()
    small_sizes.install_if_enabled()
    faults = _ActiveFaults()
    faults.install_clocks()
    _install_hooks(faults)

    signal.signal(signal.SIGUSR1, faults.handle_command)
    runpy.run_module(KV, run_name="__main__")


def _install_hooks(faults: _ActiveFaults) -> None:
    """Replace methods of the store with ones that obey `faults`."""
    real_start = Node.start
    real_sync = OsFile.sync
    real_sync_dir = OsDisk.sync_dir
    real_rename = OsDisk.rename
    real_allocate = OsFile.allocate
    real_free_bytes = OsDisk.free_bytes
    real_start_pool = Pool.start
    real_limits = MemoryGuard.current_limits

    def current_limits(guard: MemoryGuard) -> list[MemoryLimit]:
        limits = real_limits(guard)
        if faults.memory_low:
            used_up = MemoryLimit("the harness", total_bytes=guard.resident_bytes() // 2, available_bytes=0)
            return [*limits, used_up]
        return limits

    def start_pool(pool: Pool) -> None:
        faults.pools.append(pool)
        real_start_pool(pool)

    def start_node(node: Node, *arguments: Any) -> None:
        faults.nodes.append(node)
        real_start(node, *arguments)

    def sync(file: OsFile) -> None:
        faults.delay_sync()
        real_sync(file)
        faults.on_synced()

    def sync_dir(disk: OsDisk, directory: str) -> None:
        real_sync_dir(disk, directory)
        faults.on_synced()

    def rename(disk: OsDisk, source: str, target: str) -> None:
        real_rename(disk, source, target)
        faults.on_rename(target)

    def allocate(file: OsFile, size: int) -> None:
        if size > file.size():
            faults.check_disk_space()
        real_allocate(file, size)

    def free_bytes(disk: OsDisk, directory: str) -> int:
        return 0 if faults.full else real_free_bytes(disk, directory)

    def send_entries(leadership: Leadership, peer: str, progress: Any, heartbeat: bool) -> bool:
        return faults.send_entries(leadership, peer, progress, heartbeat)

    for owner, name, replacement in (
        (Leadership, "_send_entries", send_entries),
        (MemoryGuard, "current_limits", current_limits),
        (Node, "start", start_node),
        (Pool, "start", start_pool),
        (OsFile, "sync", sync),
        (OsDisk, "sync_dir", sync_dir),
        (OsDisk, "rename", rename),
        (OsFile, "allocate", allocate),
        (OsDisk, "free_bytes", free_bytes),
    ):
        setattr(owner, name, replacement)


if __name__ == "__main__":
    main()
