"""The data directories of earlier releases go through an upgrade with a full stop, under the simulator's faults."""

import zlib

import pytest

from kvstore.node.hinted import hints
from kvstore.node.hinted.records import WriteRecord, read_records
from tests.support.commands import ROOT
from tests.support.harness.stored_runs import simulate_stored

RELEASES = ROOT / "tests/golden/releases"
# Clusters of three with pending writes, and single nodes with the operations of each level, which spares may join. The
# other data sets require auth or keys, or have these operations only in a snapshot.
RUNS_BY_NAME = {"hinted": 6, "journal": 1, "collections": 1, "expiring": 1} | {
    f"{name}-journal": 1 for name in ("popped", "named", "marked", "stamped", "heartbeats")
}
CASES = [
    (f"{archive.parent.name}/{name}", number)
    for name, runs in RUNS_BY_NAME.items()
    for archive in sorted(RELEASES.glob(f"*/{name}.tar.xz"))
    for number in range(runs)
]
SHORT_CASE = ("0.6.0/hinted", 0)


def problem_of(data_set, number):
    return simulate_stored(RELEASES / data_set, seed=zlib.crc32(f"{data_set} {number}".encode())).problem


@pytest.mark.parametrize(
    ("data_set", "number"),
    [pytest.param(*case, marks=[] if case == SHORT_CASE else pytest.mark.long) for case in CASES],
)
def test_stored_directories_survive_an_upgrade_under_faults(data_set, number):
    assert problem_of(data_set, number) is None


@pytest.mark.long
def test_run_notices_a_lost_pending_write_of_an_old_release(monkeypatch):
    def without_last_write(journal):
        records = read_records(journal)
        return [(at, each) for at, each in records if not (isinstance(each, WriteRecord) and each.op.key == b"2/long")]

    monkeypatch.setattr(hints, "read_records", without_last_write)

    assert "a pending write of the earlier release was lost: 2/long" in problem_of(*SHORT_CASE)
