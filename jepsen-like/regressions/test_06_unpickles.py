"""Fact 6: all messages, and membership entries in the log, are pickles, so any client of the port can run code.

PySyncObj: `tcp_connection.TcpConnection.__processParseMessage`, `SyncObj.__onMessageReceived` (transmission),
`SyncObj.__doApplyCommand` and `SyncObj.__parseChangeClusterRequest`.

kvstore: `kvstore.transport.framing` decodes msgpack into validated messages, followers refuse the library's pickled
entry kinds, and `kvstore.raft.core` replaces the handlers that unpickle. tests/e2e/security/test_no_pickle.py checks a
real cluster.
"""

import os
import pickle
from pathlib import Path
from typing import Any

import msgspec
import pysyncobj.pickle  # type: ignore[import-untyped]
import pytest

from kvstore.transport import messages
from kvstore.transport.framing import FrameDecoder, decode_greeting, decode_message, encode_frame
from regressions.published import run_on_published_library
from regressions.schedules import followers
from tests.support.store.lab import Lab


class Payload:
    """Makes a directory when it is unpickled."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> Any:
        return os.mkdir, (str(self.path),)


@pytest.mark.long
def test_the_published_library_runs_code_from_the_network_and_from_its_log(tmp_path: Path) -> None:
    ran = run_on_published_library("unpickles", tmp_path)["ran"]
    assert ran == dict.fromkeys(["frame", "kind-0", "kind-2", "kind-3", "transmission"], True)


def test_kvstore_rejects_a_pickle_as_a_message(tmp_path: Path) -> None:
    data = pickle.dumps(Payload(tmp_path / "ran"), protocol=2)
    decoder = FrameDecoder()
    decoder.feed(encode_frame(data))
    payload = decoder.next_payload()
    assert payload == data

    for decode in (decode_message, decode_greeting):
        with pytest.raises(messages.BadMessage):
            decode(payload)
    assert not (tmp_path / "ran").exists()


@pytest.fixture
def no_pickle(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise AssertionError("something is unpickled")

    for name in ("load", "loads", "Unpickler", "_load", "_loads", "_Unpickler"):
        monkeypatch.setattr(pickle, name, refuse)
    for name in ("load", "loads"):
        monkeypatch.setattr(pysyncobj.pickle, name, refuse)


@pytest.mark.usefixtures("no_pickle")
def test_kvstore_refuses_pickled_entries_and_keeps_client_data_as_bytes(tmp_path: Path) -> None:
    data = pickle.dumps(Payload(tmp_path / "ran"), protocol=2)
    lab = Lab("a", "b", "c")
    leader = lab.elect()
    follower = followers(lab, leader)[0]
    leader.propose(b"x")
    append = lab.wires[leader.name, follower.name].popleft()
    assert isinstance(append, messages.Append)

    for kind in (b"\x02", b"\x03"):
        before = list(follower.journal.entries)
        dropped = follower.member.dropped_total
        follower.member.peer_message(
            leader.name, msgspec.structs.replace(append, entries=[(append.term, kind + data)], commit_index=99)
        )
        follower.run()
        assert follower.journal.entries == before
        assert follower.member.dropped_total == dropped + 1

    follower.member.peer_message(leader.name, append)
    outcome = leader.propose(data)
    lab.advance(0.2)
    assert outcome == [data]
    assert [node.log for node in lab.nodes.values()] == [[b"x", data]] * 3
    assert not (tmp_path / "ran").exists()
