"""Fact 13: a command slightly shorter than a multiple of the batch size is sent with two final chunks.

PySyncObj: `SyncObj.__sendAppendEntries` compares with the command's length, but splits its pickle, which is longer. The
follower fails to unpickle the incomplete data, and the exception escapes from its tick.

kvstore: `Leadership._send_entries` sends whole entries.
"""

from pathlib import Path

import pytest

from regressions.published import run_on_published_library
from tests.support.store.lab import Lab

BATCH_BYTES = 2**16


@pytest.mark.long
def test_published_library_follower_raises_on_an_incomplete_command(tmp_path: Path) -> None:
    found = run_on_published_library("two_final_chunks", tmp_path)
    assert found["chunks"] == [["start", "finish", "finish"]]
    assert found["errors"] == ["EOFError"]


@pytest.mark.parametrize("size", [k * BATCH_BYTES - short for k in (1, 2, 3) for short in (64, 24, 1, 0)])
def test_kvstore_replicates_a_command_near_the_batch_size_multiple(size: int) -> None:
    lab = Lab("a", "b", "c")
    leader = lab.elect()
    command = bytes(size)

    outcome = leader.propose(command)
    lab.advance(0.2)

    assert outcome == [command]
    assert [node.log for node in lab.nodes.values()] == [[command]] * 3
    assert [node.error for node in lab.nodes.values()] == [None] * 3
