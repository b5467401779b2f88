"""Fact 1: the library never fsyncs, and up to 0.3.15 it forgot term and vote.

PySyncObj: `journal.FileJournal.add` writes to a memory map, and `journal.MetaStorer.storeMeta` flushes to the page
cache. Version 0.3.14 does not store term and vote at all.

kvstore: each step of `kvstore.raft.step` calls `Journal.sync` before it sends votes and acknowledgements.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.storage.journal import Journal
from kvstore.testing.disk import LOST, SimFile
from kvstore.transport import messages as wire
from regressions.published import run_on_published_library
from regressions.schedules import followers, restart
from tests.support.store.lab import Lab


@pytest.mark.long
def test_published_library_acknowledges_unsynced_entries(tmp_path: Path) -> None:
    found = run_on_published_library("never_fsyncs", tmp_path)
    assert found["acknowledged"]
    assert found["on_every_node"]
    assert found["synced_by_then"] == []
    assert found["synced_at_an_orderly_end"] != [], "the counting does not work: the test shows nothing"


def test_kvstore_acknowledges_nothing_before_it_is_synced(monkeypatch: pytest.MonkeyPatch) -> None:
    syncs: list[SimFile] = []
    sync = SimFile.sync

    def counted(file: SimFile) -> None:
        syncs.append(file)
        sync(file)

    lab = Lab("a", "b", "c")
    leader = lab.elect()
    follower = followers(lab, leader)[0]
    monkeypatch.setattr(SimFile, "sync", counted)

    outcome = leader.propose(b"x")
    assert len(syncs) == 1

    lab.deliver((leader.name, follower.name))
    assert len(syncs) == 2
    assert outcome == []

    lab.deliver((follower.name, leader.name))
    assert outcome == [b"x"]

    after = {name: Journal.open(node.disk.after_crash(LOST), "/journal") for name, node in lab.nodes.items()}
    holders = [name for name, journal in after.items() if b"\0x" in [command for command, _, _ in journal.entries]]
    assert sorted(holders) == sorted([leader.name, follower.name])


def request_vote_twice(lab: Lab) -> list[int]:
    """Ask a to vote for b and, after a power loss, for c in the same term. Return the votes that each has got."""
    votes = []
    for candidate in ("b", "c"):
        request = wire.VoteRequest(term=5, last_index=1, last_term=0, pre=False, transfer=False)
        lab.nodes["a"].member.peer_message(candidate, request)
        lab.nodes["a"].run()
        answers = [each for each in lab.wires["a", candidate] if isinstance(each, wire.VoteReply)]
        votes.append(sum(answer.granted for answer in answers))
        lab.nodes["a"].disk = lab.nodes["a"].disk.after_crash(LOST)
        assert restart(lab, "a").member.term == 5
    return votes


def test_kvstore_vote_survives_power_loss() -> None:
    assert request_vote_twice(Lab("a", "b", "c")) == [1, 0]


@pytest.mark.long
def test_published_library_keeps_its_vote_after_a_kill(tmp_path: Path) -> None:
    found = run_on_published_library("forgets_vote", tmp_path)
    assert found == {"version": "0.3.17", "first_vote": 1, "term_after_restart": 5, "second_vote_in_the_same_term": 0}


@pytest.mark.long
@pytest.mark.parametrize("version", ["0.3.14", "0.3.15"])
def test_earlier_published_library_votes_twice_in_a_term(tmp_path: Path, version: str) -> None:
    environment = tmp_path / "environment"
    subprocess.run([sys.executable, "-m", "venv", str(environment)], check=True)
    python = str(environment / "bin" / "python")
    pip = [python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--retries=1", "--timeout=15"]
    installed = subprocess.run(
        [*pip, f"pysyncobj=={version}"], capture_output=True, text=True, timeout=300, check=False
    )
    if installed.returncode:
        pytest.skip(f"pysyncobj {version} cannot be had from the registry: {installed.stderr.strip()[-300:]}")

    (tmp_path / "data").mkdir()
    found = run_on_published_library("forgets_vote", tmp_path / "data", python=python)
    assert found == {"version": version, "first_vote": 1, "term_after_restart": 0, "second_vote_in_the_same_term": 1}
