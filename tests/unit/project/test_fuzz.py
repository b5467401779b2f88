"""The fuzzer itself: its input is deterministic, no peer message can change the state, and key markers stay intact."""

import random

import pytest

from kvstore.client import WatchEvent
from kvstore.model.results import Record
from kvstore.net.http2 import frames
from kvstore.transport import framing
from kvstore.transport import messages as m
from tests.fuzz import http2, requests
from tests.fuzz.campaign import failures
from tests.fuzz.corpus import recorded_messages
from tests.fuzz.frames import (
    BAD,
    CLOSE_REASONS,
    CLOSED,
    REFUSED,
    TRUNCATED,
    ConversationGenerator,
    TargetInfo,
    can_change_state,
    hello,
    predict_outcome,
)
from tests.fuzz.load import Ledger
from tests.fuzz.mutations import damaged

TARGET = TargetInfo(
    "n1", "c" * 32, {"n1": "a", "n2": "b", "n3": "c"}, min_term=5, stranger="stranger-1", address="127.0.0.1:1"
)
RECORDED_MESSAGES = (
    m.Append(
        term=7,
        seq=3,
        prev_index=9,
        prev_term=6,
        commit_index=8,
        sync_commit=False,
        reserve=False,
        entries=[(7, b"x" * 900)],
        echo=1,
        majority_age_us=2,
    ),
    m.AppendReply(term=7, seq=3, success=True, index=9, hint_term=6, applied=8, commit_durable=8),
    m.VoteRequest(term=7, last_index=9, last_term=6, pre=True, transfer=False),
    m.VoteReply(term=7, granted=True, pre=False),
    m.SnapshotChunk(term=7, seq=1, index=9, index_term=6, offset=0, size=10, data=b"0123456789"),
    m.TimeoutNow(term=7),
    m.Call(id=1, method="writes", body=[b"k", b"v"]),
    m.Return(id=1, body=[1], error=None),
)


def conversations(count: int) -> list[tuple[str, int, bytes]]:
    generator = ConversationGenerator(RECORDED_MESSAGES, TARGET)
    made = [generator.conversation(random.Random(number)) for number in range(count)]
    return [(each.ends, each.mutated, each.data) for each in made]


def test_conversations_are_deterministic_and_cover_every_ending() -> None:
    made = conversations(400)
    assert made[:50] == conversations(50)
    assert {ends for ends, _, _ in made} >= {BAD, TRUNCATED, REFUSED, CLOSED}
    assert all(ends in CLOSE_REASONS for ends, _, _ in made)
    assert sum(count for _, count, _ in made) > 5 * len(made)


def test_every_message_of_a_real_cluster_can_be_damaged() -> None:
    recorded = recorded_messages()
    assert any(isinstance(message, m.Call) and message.method == "handoff" for message in recorded)
    for message in recorded:
        assert ConversationGenerator((message,), TARGET).conversation(random.Random(0)).data


def test_no_generated_message_can_change_a_nodes_state() -> None:
    received = [message for _, _, data in conversations(400) for message in predict_outcome(data, TARGET)[1]]
    assert len(received) > 1_000
    assert not [message for message in received if can_change_state(message, TARGET.min_term)]
    assert {type(message) for message in received} > {m.Append, m.AppendReply, m.Call, m.Return, m.SnapshotChunk}
    assert can_change_state(RECORDED_MESSAGES[0], TARGET.min_term)
    assert can_change_state(RECORDED_MESSAGES[6], TARGET.min_term)


def test_conversation_ending_is_predicted() -> None:
    valid = framing.encode_greeting(hello(TARGET, random.Random(1)))
    assert predict_outcome(valid, TARGET) == (CLOSED, [])
    assert predict_outcome(valid[:-1], TARGET)[0] == TRUNCATED
    assert predict_outcome(b"GET / HTTP/1.1\r\n\r\n", TARGET)[0] == BAD

    of_another_cluster = framing.encode_greeting(hello(TARGET, random.Random(1), cluster_id="d"))
    assert predict_outcome(of_another_cluster, TARGET)[0] == REFUSED
    of_the_target_itself = framing.encode_greeting(hello(TARGET, random.Random(1), name="n1", identity="a"))
    assert predict_outcome(of_the_target_itself, TARGET)[0] == REFUSED

    message = framing.encode_message(RECORDED_MESSAGES[0])
    assert predict_outcome(valid + message, TARGET) == (CLOSED, [RECORDED_MESSAGES[0]])
    flipped = message[:-1] + bytes((message[-1] ^ 1,))
    assert predict_outcome(valid + message + flipped, TARGET) == (BAD, [RECORDED_MESSAGES[0]])


def test_mutations_leave_key_markers_intact() -> None:
    rng = random.Random(1)
    data = b"PUT /v1/kv/Zfuzz7/1 HTTP/1.1\r\nHost: x\r\n\r\nZfuzz7"
    made = [damaged(rng, data, [b"Zfuzz7", b"/v1/kv/Zfuzz7"]) for _ in range(2_000)]
    assert all(each.count(b"Zfuzz7") >= 2 and b"/v1/kv/Zfuzz7" in each for each in made)
    assert len(set(made)) > 1_900


@pytest.mark.parametrize("make", [requests.http, requests.redis, http2.http2])
def test_requests_and_commands_name_no_key_without_the_marker(make) -> None:
    for number in range(300 if make is not http2.http2 else 30):
        conversation = make(random.Random(number), "kvt1.token")
        for word in (b"load/", b"barrier"):
            assert word not in conversation.data


def test_forbidden_responses_are_detected() -> None:
    assert requests.check_http_response(b"HTTP/1.1 200 OK\r\n\r\n{}HTTP/1.1 500 Internal Server Error\r\n\r\n")
    assert requests.check_http_response(b"HTTP/1.1 400 Bad Request\r\n\r\n") is None
    assert requests.check_http_response(b"HTTP/1.1 503 Service Unavailable\r\n\r\n") is None
    assert requests.check_http_response(b"+OK\r\n")

    assert requests.check_redis_reply(b"+OK\r\n-ERR no\r\n") is None
    assert requests.check_redis_reply(b"HTTP/1.1 400 Bad Request\r\n")

    preface = frames.settings({})
    assert http2.check_response(preface + frames.rst_stream(1, frames.REFUSED_STREAM) + frames.goaway(1, 0)[:5]) is None
    assert http2.check_response(preface + frames.rst_stream(1, frames.INTERNAL_ERROR))
    assert http2.check_response(frames.goaway(1, 0))
    assert http2.check_response(preface + b"HTTP/1.1 200 OK\r\n")


def put(key: bytes, value: bytes, revision: int) -> WatchEvent:
    return WatchEvent("put", key, revision, Record(value, revision, revision, 1, 0, None), None)  # type: ignore[arg-type]


def test_ledger_finds_unrequested_and_lost_writes() -> None:
    ledger = Ledger()
    ledger.requested |= {b"1", b"2"}
    ledger.record_ack(b"1", "quorum")
    ledger.record_event(put(b"load/a", b"1", revision=1))
    assert (ledger.unrequested_count, ledger.lost()) == (0, set())

    ledger.record_event(put(b"load/a", b"1", revision=2))  # twice
    ledger.record_event(put(b"load/a", b"?", revision=3))  # never asked for
    ledger.record_event(put(b"other", b"1", revision=4))  # a key that may not change now
    ledger.record_event(WatchEvent("delete", b"load/a", 5, None, None))
    assert ledger.unrequested_count == 4

    ledger.allowed = lambda key: key == b"other"
    ledger.record_event(put(b"other", b"1", revision=6))
    assert ledger.unrequested_count == 4

    ledger.record_ack(b"2", "all")
    assert ledger.lost() == {b"2"}


def test_only_a_key_with_a_lease_may_be_deleted_after_its_phase() -> None:
    ledger = Ledger()
    for lease, unrequested in ((7, 0), (0, 1)):
        ledger.record_event(WatchEvent("delete", b"other", 2, None, Record(b"1", 1, 1, 1, lease, None)))
        assert ledger.unrequested_count == unrequested


def test_campaign_passes_only_if_every_check_passes() -> None:
    progress = {"anomaly_count": 0, "anomalies": [], "ends": {"bad": 3}}
    load = {"changes_unrequested": 0, "acknowledged_and_lost": 0, "writes_acknowledged": 9, "longest_gap_s": 0.1}
    valid = {
        "problem": None,
        "protocols": {"peer": progress},
        "api": {"failures": ""},
        "load": load,
        "memory": {"n1": {"rss_mib_max": 90.0}},
        "unexpected_in_logs": {},
        "counter_increases": {"peer": {"kv_peer_bad_frames_total": 3}},
    }
    assert failures(valid) == []

    for bad in (
        {"problem": "n1 has ended"},
        {"protocols": {"peer": {**progress, "anomaly_count": 1}}},
        {"api": {"failures": "500"}},
        {"load": {**load, "changes_unrequested": 1, "examples": []}},
        {"load": {**load, "acknowledged_and_lost": 1}},
        {"load": {**load, "writes_acknowledged": 0}},
        {"load": {**load, "longest_gap_s": 60.0}},
        {"memory": {"n1": {"rss_mib_max": 5_000.0}}},
        {"unexpected_in_logs": {"n1": ["1 lines"]}},
        {"counter_increases": {"peer": {}}},
    ):
        assert len(failures(valid | bad)) == 1, bad
