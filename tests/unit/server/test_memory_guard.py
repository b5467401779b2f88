"""When a node counts as low on memory, from the figures of the kernel."""

import pytest

from kvstore.runtime.memory import MemoryLimit, system_limits
from kvstore.runtime.memory_guard import ShortageDetector, tightest_limit

MIB = 1 << 20


@pytest.mark.parametrize(
    ("cgroup", "limit_file", "stat"),
    [
        ("0::/kv", "kv/memory.max", f"anon {30 * MIB}\nfile {60 * MIB}\nsock {10 * MIB}"),
        ("4:memory:/kv", "memory/kv/memory.limit_in_bytes", f"total_cache {60 * MIB}\ntotal_rss {40 * MIB}"),
    ],
    ids=["cgroup v2", "cgroup v1"],
)
def test_page_cache_counts_as_available(tmp_path, cgroup, limit_file, stat):
    limit = tmp_path / "sys/fs/cgroup" / limit_file
    for path, text in {
        tmp_path / "proc/self/cgroup": cgroup,
        tmp_path / "proc/meminfo": "MemFree:  1024 kB\nMemAvailable:  2048 kB",
        limit: str(100 * MIB),
        limit.with_name("memory.stat"): stat,
    }.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    assert [each.available_bytes for each in system_limits(tmp_path)] == [2 * MIB, 60 * MIB]


ZFS = {"proc/spl/kstat/zfs/arcstats": f"name  type  data\nc_min  4  {10 * MIB}\nsize  4  {50 * MIB}"}
CGROUP_V2 = {"proc/self/cgroup": "0::/", "sys/fs/cgroup/memory.stat": f"anon {MIB}"}


@pytest.mark.parametrize(
    ("files", "total_mib", "available_mib"),
    [
        pytest.param({"proc/meminfo": "MemAvailable: 2048 kB", **ZFS}, None, 42, id="ZFS"),
        pytest.param({"proc/meminfo": "MemTotal: 102400 kB\nMemAvailable: 2048 kB", **ZFS}, 100, 2, id="LXC on ZFS"),
        pytest.param(
            {**CGROUP_V2, "sys/fs/cgroup/memory.max": "max", "sys/fs/cgroup/memory.high": 100 * MIB},
            100,
            99,
            id="memory.high",
        ),
        pytest.param(
            {**CGROUP_V2, "sys/fs/cgroup/memory.max": 50 * MIB, "sys/fs/cgroup/memory.high": 100 * MIB},
            50,
            49,
            id="memory.max",
        ),
        pytest.param(
            {
                "proc/self/cgroup": "4:memory:/task/container",
                "sys/fs/cgroup/memory/memory.limit_in_bytes": 1 << 62,
                "sys/fs/cgroup/memory/memory.stat": f"hierarchical_memory_limit {100 * MIB}\ntotal_rss {MIB}",
            },
            100,
            99,
            id="limit of a parent",
        ),
    ],
)
def test_limit_is_found_wherever_the_system_shows_it(tmp_path, files, total_mib, available_mib):
    (host,) = system_limits(tmp_path)
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")

    limit = system_limits(tmp_path)[-1]
    assert limit.total_bytes == (total_mib * MIB if total_mib else host.total_bytes)
    assert limit.available_bytes == available_mib * MIB


def test_shortage_that_other_programs_have_caused_is_ignored():
    machine = MemoryLimit("machine", 4_000 * MIB, 10 * MIB)
    group = MemoryLimit("group", 1_000 * MIB, 200 * MIB)
    assert [tightest_limit([machine, group], mib * MIB) for mib in (100, 300, 800)] == [None, group, machine]


@pytest.mark.parametrize(
    "samples",
    [
        pytest.param([(160, 500, False), (140, 510, True), (160, 510, False)], id="until memory is returned"),
        pytest.param(
            [(140, 500, True), (140, 499, True), (140, 300, False), (140, 490, True)], id="freed memory is reused"
        ),
        pytest.param([(140, 500, True), (140, 300, False), (90, 340, True)], id="freed memory is not reused"),
        pytest.param([(20, 500, True), (20, 0, True)], id="almost nothing is left"),
    ],
)
def test_writes_are_refused_within_the_margin(samples):
    detector = ShortageDetector()
    for available_mib, data_mib, is_low in samples:
        assert detector.is_low(MemoryLimit("", 1_000 * MIB, available_mib * MIB), data_mib * MIB) == is_low
