"""The memory of this process: its limit, the defaults of the bounds that follow from it, and returning free pages.

A store may be larger than the default already when it is upgraded or restored. So the size of the data at the first
start with a bound is recorded in the data directory, and the default always leaves room above that size. It is
recorded only once: otherwise each restart of a full store would raise its bound.
"""

import asyncio
import ctypes
import os
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

import structlog

from kvstore import limits
from kvstore.config import ServerConfig
from kvstore.node.node import Node
from kvstore.storage.disk import Disk, read_file, write_file_atomically
from kvstore.util.shrinkage import ShrinkDetector

# Memory is returned only once the state has shrunk by this much.
RECLAIM_MEMORY_BYTES_MIN: Final = 8 << 20
# Returning memory stalls a process for about 0.1 s for each GiB. So it is done in steps while data is being deleted,
# and not for more than the maximum at once.
RECLAIM_MEMORY_CHECK_S: Final = 0.5
RECLAIM_MEMORY_STEP_BYTES: Final = 128 << 20
RECLAIM_MEMORY_BYTES_MAX: Final = 1 << 30

log = structlog.get_logger("kvstore.server")

INITIAL_SIZE_FILE: Final = "initial_data_bytes"
_FILE_BYTES_MAX: Final = 32
_POLL_S: Final = 0.05
_PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")
# (mount point, files with limits, fields of memory.stat that the kernel cannot reclaim). Above memory.high, the kernel
# throttles a process almost to a halt.
_CGROUP_V1: Final = ("memory", ("memory.limit_in_bytes",), ("total_rss", "total_shmem"))
_CGROUP_V2: Final = (
    "",
    ("memory.max", "memory.high"),
    ("anon", "shmem", "sock", "pagetables", "kernel_stack", "slab_unreclaimable"),
)


class MemoryLimit(NamedTuple):
    """A limit on memory, and how much of it is free or can be reclaimed. `source` names it in messages."""

    source: str
    total_bytes: int
    available_bytes: int


def system_limits(root: Path = Path("/")) -> list[MemoryLimit]:
    """The machine's memory, and the lower limits of this process's control group and its parents (v1 or v2)."""
    machine = _machine_limit(root)
    memory_limits = [machine]
    for line in _text(root / "proc/self/cgroup").splitlines():
        # For example "4:memory:/docker/1f" in v1, and "0::/system.slice/kv.service" in v2.
        _, controllers, group = line.split(":", 2)
        if controllers and "memory" not in controllers.split(","):
            continue
        mount, limit_files, used_fields = _CGROUP_V1 if controllers else _CGROUP_V2

        # In a container the process's own group may be mounted as the root.
        path = Path(group.lstrip("/"))
        for ancestor in (path, *path.parents):
            directory = root / "sys/fs/cgroup" / mount / ancestor
            counters = _counters(directory / "memory.stat")
            # In v1, this counter also covers the limits of parents that a container cannot see.
            limit = counters.get("hierarchical_memory_limit", machine.total_bytes)
            for name in limit_files:
                text = _text(directory / name)
                if text.isdecimal():  # otherwise the file is missing, or says "max"
                    limit = min(limit, int(text))
            if limit < machine.total_bytes:
                used = sum(counters.get(field, 0) for field in used_fields)
                memory_limits.append(MemoryLimit("its control group", limit, max(limit - used, 0)))
    return memory_limits


def _machine_limit(root: Path) -> MemoryLimit:
    """In an LXC container, /proc/meminfo describes the container, while sysconf and ZFS describe its host."""
    host_bytes = _PAGE_BYTES * os.sysconf("SC_PHYS_PAGES")
    meminfo = {name: kib << 10 for name, kib in _counters(root / "proc/meminfo").items()}
    total = min(meminfo.get("MemTotal:", host_bytes), host_bytes)
    available = meminfo.get("MemAvailable:", total)
    if total == host_bytes:
        # ZFS shrinks its cache to c_min when memory is short, but MemAvailable leaves that cache out.
        zfs = _counters(root / "proc/spl/kstat/zfs/arcstats", column=2)
        available += max(zfs.get("size", 0) - zfs.get("c_min", 0), 0)
    return MemoryLimit("the machine", total, min(available, total))


def memory_bytes(root: Path = Path("/")) -> int:
    """The lowest of the `system_limits`."""
    return min(limit.total_bytes for limit in system_limits(root))


def node_memory_bytes(config: ServerConfig) -> int:
    """The memory that all processes of a node may use together."""
    system = memory_bytes()
    return min(system, config.memory_bytes_max or system)


def resident_bytes(pid: int) -> int:
    """The resident memory of a process; 0 if it has ended, or if the system has no /proc."""
    try:
        with open(f"/proc/{pid}/statm", "rb", buffering=0) as file:  # cheaper than `_text`; an idle node calls it often
            resident_pages = int(file.read(_PAGE_BYTES).split()[1])
            return resident_pages * _PAGE_BYTES
    except OSError, IndexError:
        return 0


def buffer_bytes_max(config: ServerConfig, memory: int) -> int:
    """The budget for clients' buffers in each process of a node that may use `memory` bytes in all."""
    default_max = limits.BUFFER_BYTES_MAX if config.listen_etcd is None else limits.ETCD_BUFFER_BYTES_MAX
    memory_per_process = memory // (1 + config.workers)
    default = min(int(memory_per_process * limits.BUFFER_MEMORY_SHARE), default_max)
    return max(config.buffer_bytes_max or default, limits.BUFFER_BYTES_MIN)


async def set_default_bound(node: Node, disk: Disk, directory: str, memory: int) -> None:
    """Set the default of `data_bytes_max` for `node`, which may use `memory` bytes."""
    recorded = _recorded_size(disk, directory)
    initial = recorded
    if initial is None:  # measure the data once the log is replayed
        committed = node.engine.status().commit_index
        while node.engine.applied_index < committed:
            await asyncio.sleep(_POLL_S)
        initial = node.machine.contents.data_bytes()

    default = int(memory * limits.DATA_MEMORY_SHARE)
    node.quota.bytes_max = max(default, int(initial * limits.DATA_INITIAL_GROWTH))
    if node.quota.bytes_max > default:
        log.warning(
            "data_above_default_bound",
            initial_data_bytes=initial,
            memory_bytes=memory,
            data_bytes_max=node.quota.bytes_max,
            advice="this store is large for the node's memory; add memory or set 'data_bytes_max' on every node",
        )

    if recorded is None:
        try:
            await asyncio.to_thread(write_file_atomically, disk, directory, INITIAL_SIZE_FILE, [b"%d\n" % initial])
        except OSError as error:
            log.warning("initial_data_size_not_recorded", error=str(error))


async def trim_heap() -> None:
    """Returns free pages to the system. By itself, glibc returns only the end of its heap.

    The call holds the allocator's lock, so it stalls the event loop too. Other C libraries have no such call.
    """
    malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if malloc_trim is not None:
        await asyncio.to_thread(malloc_trim, ctypes.c_size_t(0))


async def return_free_memory(used_bytes: Callable[[], int], snapshots_installed: Callable[[], int] = lambda: 0) -> None:
    """Calls `trim_heap` whenever `used_bytes` has shrunk, and after a snapshot has replaced the state."""
    shrinkage = ShrinkDetector(RECLAIM_MEMORY_BYTES_MIN, used_bytes())
    trimmed_installations = 0
    while True:
        # Counted before the pause, in which the last users of the old state let go of it.
        installations = snapshots_installed()
        await asyncio.sleep(RECLAIM_MEMORY_CHECK_S)

        due = shrinkage.has_shrunk(used_bytes()) or shrinkage.freed_bytes >= RECLAIM_MEMORY_STEP_BYTES
        # The maximum does not apply after an installation. The node is then a follower that is catching up, so a short
        # stall costs little, and the largest stores can least afford to keep the memory of two states.
        has_new_installation = installations > trimmed_installations
        if has_new_installation or (due and shrinkage.freed_bytes <= RECLAIM_MEMORY_BYTES_MAX):
            trimmed_installations = installations
            shrinkage.reset(used_bytes())
            await trim_heap()


def _recorded_size(disk: Disk, directory: str) -> int | None:
    try:
        return int(read_file(disk, os.path.join(directory, INITIAL_SIZE_FILE), _FILE_BYTES_MAX))
    except OSError, ValueError:
        return None


def _counters(path: Path, column: int = 1) -> dict[str, int]:
    """The numbers in one column of a file whose lines begin with a name."""
    rows = map(str.split, _text(path).splitlines())
    return {row[0]: int(row[column]) for row in rows if len(row) > column and row[column].isdecimal()}


def _text(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""
