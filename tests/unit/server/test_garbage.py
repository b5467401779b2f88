"""The cycle collector scans each object only once, unless the process grows more than its stored data explains."""

from types import SimpleNamespace

import pytest

from kvstore.runtime import garbage

MIB = 1 << 20


class FakeProcess:
    """A process with 2 GiB of memory, whose `gc` counts the objects that each collection scans."""

    def __init__(self, monkeypatch):
        self.resident = 60 * MIB
        self.data = 0
        self.failed = 0
        self.young = 0
        self.frozen = 0
        self.scanned = 0
        self.garbage_blocks = 0

        monkeypatch.setattr(garbage.sys, "getallocatedblocks", lambda: 500_000 + self.garbage_blocks)
        monkeypatch.setattr(garbage, "peak_resident_bytes", lambda: self.resident)
        monkeypatch.setattr(garbage, "_new_objects", lambda: self.young)
        monkeypatch.setattr("kvstore.runtime.garbage.GC_NEW_OBJECTS_MIN", 1)
        fake_gc = SimpleNamespace(collect=self.scan, freeze=self.freeze, unfreeze=self.thaw, get_objects=list)
        monkeypatch.setattr(garbage, "gc", fake_gc)
        self.collector = garbage.GarbageCollector(2_048 * MIB, lambda: self.data, lambda: self.failed)

    def scan(self):
        self.scanned = self.young

    def freeze(self):
        self.frozen += self.young
        self.young = 0

    def thaw(self):
        self.garbage_blocks = 0
        self.young = self.young + self.frozen
        self.frozen = 0

    def grow(self, objects, *, resident=0, data=0, failed=0):
        """Add objects and memory, run the collector, and return the number of objects that it scanned."""
        self.young += objects
        self.resident += resident * MIB
        self.data += data * MIB
        self.failed += failed * MIB

        if self.collector.is_full_collection_due():
            self.collector.collect_all()
        else:
            garbage.collect_new_objects()
        return self.scanned


@pytest.fixture
def process(monkeypatch):
    return FakeProcess(monkeypatch)


@pytest.mark.parametrize(("length", "scanned"), [(50, 2), (51, 0)])
def test_long_new_lists_are_not_scanned(process, monkeypatch, length, scanned):
    monkeypatch.setattr("kvstore.runtime.garbage.GC_NEW_ELEMENTS_MAX", 100)
    process.young = 2
    monkeypatch.setattr(garbage.gc, "get_objects", lambda: [[b""] * length, [b""] * length])
    assert process.grow(0) == scanned


def test_growing_and_shrinking_data_is_scanned_once(process):
    assert [process.grow(100, resident=150, data=100) for _ in range(10)] == [100] * 10
    assert process.grow(1, data=-1_000) == 1


def test_collection_waits_for_a_minimum_number_of_new_objects(process, monkeypatch):
    monkeypatch.setattr("kvstore.runtime.garbage.GC_NEW_OBJECTS_MIN", 250)
    assert [process.grow(100) for _ in range(3)] == [0, 0, 300]


def test_memory_growth_without_new_data_causes_one_full_collection(process):
    assert [process.grow(100, resident=100) for _ in range(4)] == [100, 100, 300, 100]


def test_failed_writes_cause_an_earlier_full_collection_after_growth(process):
    assert process.grow(100, failed=64) == 100
    assert process.grow(100, resident=32) == 200
    assert process.grow(100, resident=32) == 100


def test_steady_garbage_does_not_raise_the_peak_with_each_full_collection(process):
    for _ in range(1_000):
        process.garbage_blocks += 8_192 * 8  # 8 MiB, which first fill what was freed
        process.resident = max(process.resident, 60 * MIB + 128 * process.garbage_blocks)
        process.grow(100)
    assert process.resident == (60 + 256) * MIB


def test_peak_memory_is_reported_in_bytes():
    assert 8 * MIB < garbage.peak_resident_bytes() < 1 << 40
