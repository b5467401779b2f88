"""Prints a sample of every peer message and log entry, as the imported `kvstore` encodes it.

make.py runs this with the Python of a release. The output is a JSON object. `greetings`, `messages` and `envelopes` are
lists of [kind, fields, payload in hex]; bytes in fields are written as {"hex": ...}. `frames` is a list of [index in
`messages`, whole frame in hex]; the second frame is compressed.
"""

import json
from typing import Any, get_args

import msgspec

from kvstore.model import auth, features, steps, stream_actions, streams
from kvstore.model import commands as log
from kvstore.model.primitives import Stamp
from kvstore.transport import framing, messages

STAMP = Stamp(1_795_472_243_071, 3, "n1", 0)
ORIGIN = log.Origin("n2", 0x1_F6A3_C2B1, 0x0_F6A3_C2B0, 7, 1_795_472_243_070)
ENTRY = log.encode([log.put(b"k", b"v")], STAMP)
TRACE = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"


def typed(*ops: Any) -> tuple[log.Op, ...]:
    """Decode operations that are spelled out as tuples."""
    return msgspec.msgpack.decode(msgspec.msgpack.encode(ops), type=tuple[log.Op, ...])


GREETINGS = (
    framing.Hello(1, "41c2d9", "n1", "9f3a", 3, "http://127.0.0.1:8480", "127.0.0.1:8481", False, 3, 2),
    framing.Refusal("another cluster"),
)

MESSAGES = (
    messages.Append(4, 17, 300, 3, 299, True, False, [(3, ENTRY), (4, b"")], 12, 1_500),
    messages.Append(4, 18, 302, 4, 302, False, True, [(4, ENTRY * 200)]),
    messages.AppendReply(4, 17, True, 302, 0, 301, 300, False, True, 13),
    messages.VoteRequest(5, 302, 4, True, False),
    messages.VoteReply(5, True, True),
    messages.ReadRound(5, 9),
    messages.ReadRoundReply(5, 9),
    messages.SnapshotChunk(5, 21, 290, 3, 262_144, 700_000, bytes(range(256))),
    messages.SnapshotReply(5, 21, 290, 262_400, False, True),
    messages.TimeoutNow(5),
    messages.Call(33, "intents", [1, "n2", [[0, b"k", b"v"]], None, True]),
    messages.TracedCall(34, "write", [b"k", {"a": 1}, -1], "request-1", TRACE),
    messages.Return(33, [1, b"\x00\xff", "text", None], None),
    messages.Return(34, None, {"code": "no_leader", "status": 503, "missing": ["n3"]}),
)
if features.LEVEL >= 9:
    MESSAGES += (messages.Busy(5, True),)
    GREETINGS += (
        framing.ReporterHello("41c2d9", "n1", 3),
        framing.Refusal("another cluster", lineage=framing.Lineage("41c2d9", STAMP.ms, ("5e0b",), True)),
    )
if features.LEVEL >= 11:
    GREETINGS += (framing.Refusal("another data directory", unlisted_at=302),)

EVENT = streams.event_id(1_795_472_243_071, 2)

TXN = (
    log.OP_TXN,
    ((0, b"k", 0, b"v"), (5, b"absent", 1, 1)),
    ((log.OP_PUT, b"k", b"w", 2), (log.OP_DELETE, b"d"), (20, b"g"), (21, b"r", b"s", 10, False)),
    ((log.OP_DELETE_RANGE, b"x", None), (log.OP_TXN, (), ((log.OP_PUT, b"k", b"", 0),), ())),
)

STEPS = (
    steps.Put((b"k",), b"v", steps.KEEP_TTL),
    steps.Delete((b"k",)),
    steps.Expire((b"k",), 60_000, steps.IF_PERSISTENT),
    steps.Rename((b"k", b"l"), 1),
    steps.Push((b"list",), 1, (b"a", b"b"), 0),
    steps.Pop((b"list", b"other"), steps.LIST, 0, 1, 10_000),
    steps.Move((b"list", b"other"), 1, 0),
    steps.ListRemove((b"list",), -1, b"a"),
    steps.ListSet((b"list",), 0, b"c"),
    steps.ListInsert((b"list",), 1, b"c", b"d"),
    steps.ListTrim((b"list",), 0, -2),
    steps.HashSet((b"hash",), (b"field", b"value"), 0),
    steps.HashIncrement((b"hash",), b"count", 2),
    steps.SetAdd((b"set",), (b"a", b"b")),
    steps.Score((b"sorted",), (b"a", 1.5), steps.ONLY_GREATER),
    steps.Remove((b"set",), steps.SET, (b"a",)),
    steps.RemoveRanks((b"sorted",), 0, 1),
    steps.RemoveScores((b"sorted",), 1.0, 1, 2.0, 0),
    steps.change_stream(b"s", stream_actions.Delete((EVENT,))),
    steps.consume(b"s", stream_actions.ReadNew(b"g", b"c", 10, 1 << 20, 0)),
    steps.Publish((b"channel",), b"message"),
    steps.Release((), (3,)),
    steps.Return((), (4,)),
)

OPERATIONS = (
    log.put(b"k", b"v"),
    log.put(b"\x00\xff", b"", log.MUST_BE_ABSENT, b"order 66"),
    log.put(b"k", b"v", 5, (41, 7, 6)),
    log.put(b"k", b"v", None, (41, 8, 6), lease=2),
    log.put(b"k", b"v", log.MUST_EXIST, lease=log.KEEP_LEASE),
    log.delete(b"k"),
    log.delete(b"k", 9, b"order 67"),
    log.delete_range(b"a", b"b"),
    log.delete_range(b"", None, (41, 9, 6)),
    log.open_session(),
    log.close_session(41),
    *typed(TXN, (*TXN, b"order 68")),
    log.grant(60_000),
    log.grant(60_000, b"order 69"),
    log.revoke(2),
    log.expire(4, [1, 3]),
    log.compact(17),
    log.set_setting("feature_level", 3),
    log.set_setting("history_revisions_max", 1_000),
    log.auth(auth.AUTH_ENABLE, bytes(32), b"scrypt record"),
    log.auth(auth.AUTH_DISABLE),
    log.auth(auth.USER_ADD, "alice", b"scrypt record"),
    log.auth(auth.USER_DELETE, "alice"),
    log.auth(auth.USER_PASSWORD, "alice", b""),
    log.auth(auth.USER_GRANT, "alice", "reader"),
    log.auth(auth.USER_REVOKE, "alice", "reader"),
    log.auth(auth.ROLE_ADD, "reader"),
    log.auth(auth.ROLE_DELETE, "reader"),
    log.auth(auth.ROLE_GRANT, "reader", 3, b"a", None),
    log.auth(auth.ROLE_REVOKE, "reader", 1, b"a", b"b"),
    log.auth(auth.KEY_ADD, bytes(32), 1),
    log.checked(log.put(b"k", b"v"), 6),
    log.put(b"k", b"v", ttl_ms=60_000),
    log.open_session("alice"),
    log.stream(
        b"s", stream_actions.Add(b"", streams.pack_fields((b"total", b"19.9")), None, 0), idempotency_token=b"order 71"
    ),
    log.stream(b"s", stream_actions.Add(EVENT, b"", stream_actions.KeepNewest(100, 0), 1)),
    log.stream(b"s", stream_actions.Trim(stream_actions.KeepFrom(EVENT, 10))),
    log.stream(b"s", stream_actions.Delete((EVENT,))),
    log.stream(b"s", stream_actions.Remove()),
    log.stream(b"s", stream_actions.SetBounds(1_000, 1 << 20, 60_000, 0)),
    log.stream(b"s", stream_actions.CreateGroup(b"g", b"", -1, 1)),
    log.stream(b"s", stream_actions.SetGroupId(b"g", EVENT, 5)),
    log.stream(b"s", stream_actions.DestroyGroup(b"g")),
    log.stream(b"s", stream_actions.Ack(b"g", (EVENT,))),
    log.stream(b"s", stream_actions.CreateConsumer(b"g", b"c")),
    log.stream(b"s", stream_actions.DeleteConsumer(b"g", b"c")),
    log.consume(b"s", stream_actions.ReadNew(b"g", b"c", 10, 1 << 20, 0)),
    log.consume(b"s", stream_actions.ReadOwn(b"g", b"c", 10, 1 << 20, streams.FIRST_ID)),
    log.consume(b"s", stream_actions.Claim(b"g", b"c", 5_000, (EVENT,), stream_actions.DEFAULT_CLAIM, 1 << 20)),
    log.consume(b"s", stream_actions.ClaimIdle(b"g", b"c", 5_000, streams.FIRST_ID, 10, 1, 1 << 20)),
    log.atomic_batch([steps.Guard(b"k", 5, 7, b"")], STEPS),
    log.atomic_batch([], STEPS[:1], (41, 10, 6)),
    *typed((log.OP_LARGE_TXN, *TXN[1:])),
)
HAS_DEADLINES = features.LEVEL >= 8
if HAS_DEADLINES:
    OPERATIONS += (log.expire_keys(1_000), log.checkpoint(4, [(2, 90_000)], convert=True))
if features.LEVEL >= 8:
    OPERATIONS += (log.atomic_batch([], [steps.StringIncrement((b"k",), -2, 1)]),)
if features.LEVEL >= 9:
    OPERATIONS += (
        log.atomic_batch(
            [], [steps.Pin((b"k",)), steps.NextRevision(()), steps.Replace((b"k",), b"v", 0), steps.Touch((b"k", b"l"))]
        ),
    )
    OPERATIONS += (log.GrantTo(60_000, "alice"), log.auth(auth.ROLE_GRANT, "reader", auth.CONSUME, b"a", None))
if features.LEVEL >= 11:
    OPERATIONS += (
        log.DeleteKeys(b"a", None, 500, 1 << 20),
        log.DeleteKeys(b"a", b"b", 500, 1 << 20, (41, 11, 6)),
        log.Compact(3, (41, 12, 6)),
        log.SetSetting("leases_max", 2_000, b"order 71"),
        log.ChangeAuth(auth.ROLE_ADD, ("writer",), (41, 13, 6)),
        log.with_token(log.consume(b"s", stream_actions.ReadNew(b"g", b"c", 10, 1 << 20, 0)), (41, 14, 6)),
    )
if features.LEVEL >= 12:
    OPERATIONS += (log.auth(auth.USER_ROTATE, "alice", b"scrypt record", STAMP.ms + 60_000, 60_000),)
    OPERATIONS += (log.atomic_batch([], [steps.MarkDeleted((), b"a", b"b"), steps.MarkDeleted((), b"c", None)]),)
if features.LEVEL >= 13:
    OPERATIONS += (log.Ticket(1 << 59, 7, 2, (1, 3)),)
if features.LEVEL >= 15:
    OPERATIONS += (log.ConfirmOffset(1_700_000_000_000), log.ConfirmOffset(-1))
    OPERATIONS += typed((log.OP_LARGE_TXN, *TXN[1:], (41, 15, 6)))
if features.LEVEL >= 16:
    UNCHANGED = (7, b"", 0, (17, (b"k", b"l"), b"app/", (b"*.yaml",), (b"app/busy",)))
    OPERATIONS += typed((log.OP_TXN, (UNCHANGED,), ((39, b"k", b"v", 0, 90_500),), ()))
    OPERATIONS += typed((log.OP_TXN, (), ((40, b"k"), (41, b"r", b"s")), ((41, b"x", None),)))

HINTS = [
    log.HintedPut(b"k", b"v", STAMP.ms, 0, None),
    log.HintedPut(b"k", b"w", STAMP.ms, 1, b"order 70"),
    log.HintedDelete(b"k", STAMP.ms, 2, None),
]


def to_json(value: Any) -> Any:
    """Convert `value` to JSON types."""
    if isinstance(value, bytes):
        return {"hex": value.hex()}
    if isinstance(value, msgspec.Struct):
        return message_fields(value)
    if isinstance(value, dict):
        return {name: to_json(each) for name, each in value.items()}
    if isinstance(value, list | tuple):
        return [to_json(each) for each in value]
    return value


def message_fields(message: Any) -> dict[str, Any]:
    """Return the fields of a message or greeting, by name."""
    return {name: to_json(getattr(message, name)) for name in message.__struct_fields__}


def envelope_fields(data: bytes) -> dict[str, Any]:
    """Return the fields of a log entry, by name."""
    kind, ops, stamp, origin, clock, hints = log.decode(data)
    parts = msgspec.to_builtins([*map(log.to_wire, ops), *hints], builtin_types=(bytes,))
    fields = {"kind": kind, "ops": parts, "stamp": stamp, "session": None, "origin": origin, "clock": clock}.items()
    return {name: to_json(value) for name, value in fields if (name, value) != ("clock", None)}


def payload(frame: bytes) -> bytes:
    """Return the payload of a frame."""
    decoder = framing.FrameDecoder()
    decoder.feed(frame)
    found = decoder.next_payload()
    assert found is not None
    return found


def main() -> None:
    """Print one sample per line. Fails if a kind of message or operation has no sample above."""
    assert {*map(type, GREETINGS)} == {*get_args(framing.Greeting)}
    assert {*map(type, MESSAGES)} == {*get_args(messages.Message)}
    assert {*map(type, OPERATIONS)} == {*get_args(log.Op)}
    batches = [op for op in OPERATIONS if isinstance(op, log.AtomicBatch)]
    assert {type(step) for batch in batches for step in batch.steps} == {*get_args(steps.Step)}
    greetings = [(each, framing.encode_greeting(each)) for each in GREETINGS]
    encoded = [(each, framing.encode_message(each)) for each in MESSAGES]
    entries = [*(log.encode([each], STAMP) for each in OPERATIONS), log.encode(list(OPERATIONS), STAMP)]
    entries.append(log.encode_hints(HINTS, STAMP, ORIGIN))
    entries.append(log.encode_clock_step(STAMP))
    if HAS_DEADLINES:
        entries.append(log.encode([log.put(b"k", b"v")], STAMP, log.ClockReading(86_400_000, resumed=True)))
    if features.LEVEL >= 14:
        hints = [
            *HINTS,
            log.HintedPutTtl(b"k", b"v", STAMP.ms, 3, None, 30_000),
            log.HintedPutTtl(b"k", b"w", STAMP.ms, 4, b"order 72", 1),
        ]
        assert {*map(type, hints)} == {*get_args(log.HintedWrite)}
        entries.append(log.encode_hints(hints, STAMP, ORIGIN, log.ClockReading(86_400_000, resumed=False)))
    sections = {
        "greetings": [[type(each).__name__, message_fields(each), payload(frame).hex()] for each, frame in greetings],
        "messages": [[type(each).__name__, message_fields(each), payload(frame).hex()] for each, frame in encoded],
        "frames": [[number, encoded[number][1].hex()] for number in (0, 1)],
        "envelopes": [["Command", envelope_fields(entry), entry.hex()] for entry in entries],
    }
    lists = (f'"{name}": [\n' + ",\n".join(map(json.dumps, rows)) + "\n]" for name, rows in sections.items())
    print("{\n" + ",\n".join(lists) + "\n}")


if __name__ == "__main__":
    main()
