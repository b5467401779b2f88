"""The default of `data_bytes_max`, and the release of memory after data is deleted."""

import asyncio
import ctypes
import sys
from types import SimpleNamespace

import pytest

from kvstore.runtime.memory import memory_bytes, return_free_memory, set_default_bound
from kvstore.state.ordering.history import History
from kvstore.storage.disk import OsDisk

MIB = 1 << 20


@pytest.mark.parametrize(
    ("cgroup", "files", "expected"),
    [
        ("0::/pod/app", {"pod/app/memory.max": "max", "pod/memory.max": 64 * MIB}, 64 * MIB),
        ("0::/", {"memory.max": 32 * MIB}, 32 * MIB),
        ("5:cpu:/x\n4:memory:/a:b\n0::/", {"memory/a:b/memory.limit_in_bytes": 16 * MIB}, 16 * MIB),
        ("4:memory:/docker/abc", {"memory/memory.limit_in_bytes": 8 * MIB}, 8 * MIB),
        ("4:memory:/", {"memory/memory.limit_in_bytes": 9223372036854771712}, None),
    ],
    ids=["v2 parent", "v2 root", "v1 with a colon", "v1 in docker", "v1 unlimited"],
)
def test_lowest_cgroup_memory_limit_applies(tmp_path, cgroup, files, expected):
    machine = memory_bytes(tmp_path)
    for name, text in {"proc/self/cgroup": cgroup, **{f"sys/fs/cgroup/{k}": v for k, v in files.items()}}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert memory_bytes(tmp_path) == (expected or machine)


async def bound_at_start(directory, data_bytes, memory=400 * MIB):
    node = SimpleNamespace(
        engine=SimpleNamespace(status=lambda: SimpleNamespace(commit_index=1), applied_index=1),
        machine=SimpleNamespace(contents=SimpleNamespace(data_bytes=lambda: data_bytes)),
        quota=SimpleNamespace(),
    )
    await set_default_bound(node, OsDisk(), str(directory), memory)
    return node.quota.bytes_max


async def test_restart_of_a_full_store_does_not_raise_its_data_limit(tmp_path):
    assert await bound_at_start(tmp_path, data_bytes=0) == 100 * MIB
    assert await bound_at_start(tmp_path, 101 * MIB) == 100 * MIB


async def test_store_above_the_default_limit_at_upgrade_gets_room_to_grow(tmp_path):
    assert await bound_at_start(tmp_path, 200 * MIB) == 250 * MIB
    assert await bound_at_start(tmp_path, 250 * MIB) == 250 * MIB
    assert await bound_at_start(tmp_path, 250 * MIB, memory=4_000 * MIB) == 1_000 * MIB


def test_compacted_history_releases_its_values():
    value = bytes(bytearray(10_000))
    references = sys.getrefcount(value)
    history = History()
    history.append(1, b"key", after=None, before=(value, 1, 1, 1, 0, (0, 0, "n1", 0), 0), prior=0)
    history.revision_before_entry = 1  # a later entry compacts it
    history.append(2, b"other", after=None, before=None, prior=0)

    history.compact(1)
    assert sys.getrefcount(value) == references
    assert [change[0] for change in history.after(1, 10)] == [2]


@pytest.mark.parametrize(
    ("samples_mib", "trimmed_at_mib"),
    [
        pytest.param([100, 60, 20, 20, 20], [20], id="once the fall has ended"),
        pytest.param([100, 95, 95, 95], [], id="not for a small share"),
        pytest.param([3000, 2900, 2800, 2700, 2600], [2800, 2600], id="in steps during a long fall"),
        pytest.param([3000, 100, 100], [], id="not if it would stall the node"),
    ],
)
async def test_free_memory_is_returned(monkeypatch, samples_mib, trimmed_at_mib):
    samples = iter(samples_mib)
    sampled_mib = []
    trimmed = []

    async def sleep(_seconds):
        sampled_mib.append(next(samples, None))
        if sampled_mib[-1] is None:
            raise EOFError

    monkeypatch.setattr(
        ctypes, "CDLL", lambda _: SimpleNamespace(malloc_trim=lambda _: trimmed.append(sampled_mib[-1]))
    )
    monkeypatch.setattr("kvstore.runtime.memory.asyncio", SimpleNamespace(sleep=sleep, to_thread=asyncio.to_thread))

    with pytest.raises(EOFError):
        await return_free_memory(lambda: sampled_mib[-1] * MIB if sampled_mib else 0)
    assert trimmed == trimmed_at_mib


async def test_memory_is_returned_once_after_a_snapshot_has_replaced_the_state(monkeypatch):
    checks = []
    trimmed = []

    async def sleep(seconds):
        checks.append(seconds)
        if len(checks) == 6:
            raise EOFError

    monkeypatch.setattr(ctypes, "CDLL", lambda _: SimpleNamespace(malloc_trim=lambda _: trimmed.append(len(checks))))
    monkeypatch.setattr("kvstore.runtime.memory.asyncio", SimpleNamespace(sleep=sleep, to_thread=asyncio.to_thread))

    with pytest.raises(EOFError):
        await return_free_memory(lambda: 2_000 * MIB, snapshots_installed=lambda: int(len(checks) >= 2))
    assert trimmed == [3]
