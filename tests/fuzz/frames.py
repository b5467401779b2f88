"""Generates damaged conversations with the peer port of a node, and predicts how the node must end each.

A node trusts every peer whose hello it accepts: Raft does not protect against a lying member, and without TLS anyone
who knows the cluster id passes for a member. So a frame that follows an accepted hello and has a correct checksum must
be either undecodable or harmless under Raft's own rules: a message of a past term, a reply to no call, or a read-only
call. `can_change_state` checks that on the bytes before they are sent. Other damage is not restricted.
"""

import random
import struct
from dataclasses import dataclass
from functools import cache
from typing import Any, Final, NamedTuple

import google_crc32c
import lz4.frame
import msgpack
import msgspec

from kvstore import limits
from kvstore.model.features import LEVEL
from kvstore.transport import framing
from kvstore.transport import messages as m
from tests.fuzz.mutations import damaged
from tests.support.store.plain_messages import to_array

HARMLESS_CALLS: Final = frozenset({"clock", "read_in_term", "receipt", "inspect", "status", "drain", "keep_alive"})
KNOWN_CALLS: Final = HARMLESS_CALLS | {"writes", "handoff", "retire", "members"}
FRAMES_MAX: Final = 16

BAD = "bad"
TRUNCATED = "truncated"
REFUSED = "refused"
LATE = "late"
CLOSED = "closed"
CLOSE_REASONS: Final = (BAD, TRUNCATED, REFUSED, LATE, CLOSED)


class TargetInfo(NamedTuple):
    """What the fuzzer knows about the target node. `min_term`: a term that the node has reached."""

    target: str
    cluster_id: str
    members: dict[str, str]
    min_term: int
    stranger: str
    address: str


@dataclass(frozen=True)
class Conversation:
    """The input of one connection.

    `data` is sent at once. With `hold`, no EOF follows, so the node must close the connection.
    """

    data: bytes
    mutated: int
    ends: str
    hold: bool = False


def frame(payload: bytes, flags: int = 0) -> bytes:
    """Frame any payload with a correct checksum."""
    content = bytes((flags,)) + payload
    return struct.pack(">II", len(content), google_crc32c.value(content)) + content


def hello(facts: TargetInfo, rng: random.Random, **other: Any) -> framing.Hello:
    """A handshake message (Hello) that the node accepts, unless `other` overrides its fields."""
    greeting = framing.Hello(
        protocol=1,
        cluster_id=facts.cluster_id,
        name=facts.stranger,
        identity="f" * 16,
        incarnation=rng.randrange(1, 1 << 40),
        http="",
        address=facts.address,
        features=LEVEL,
    )
    return msgspec.structs.replace(greeting, **other)


def can_change_state(message: m.Message, min_term: int) -> bool:
    """Whether this message from a member could change anything."""
    if isinstance(message, m.Return):
        return False
    if isinstance(message, m.Call):
        return message.method in KNOWN_CALLS - HARMLESS_CALLS
    return message.term >= min_term


def predict_outcome(data: bytes, facts: TargetInfo) -> tuple[str, list[m.Message]]:
    """Predict how the node must end a connection that sends `data` and then EOF.

    Also return the messages that it receives before that.
    """
    decoder = framing.FrameDecoder(limits.HANDSHAKE_BYTES_MAX)
    decoder.feed(data)
    received: list[m.Message] = []

    try:
        payload = decoder.next_payload()
        if payload is None:
            return (TRUNCATED if decoder.pending else CLOSED), received
        greeting = framing.decode_greeting(payload)
        if isinstance(greeting, framing.Refusal):
            return BAD, received
        if not _is_accepted(greeting, facts):
            return REFUSED, received

        decoder.frame_bytes_max = limits.FRAME_BYTES_MAX
        while (payload := decoder.next_payload()) is not None:
            received.append(framing.decode_message(payload))
    except m.BadMessage:
        return BAD, received
    return (TRUNCATED if decoder.pending else CLOSED), received


def _is_accepted(greeting: framing.Hello, facts: TargetInfo) -> bool:
    """Whether the node accepts this Hello, given that it already knows the fuzzer's peer name and address."""
    if greeting.cluster_id != facts.cluster_id or not framing.supports_protocol(greeting.protocol):
        return False
    if greeting.name in facts.members:
        return greeting.name != facts.target and greeting.identity == facts.members[greeting.name]
    return greeting.name == facts.stranger


class ConversationGenerator:
    """Generates conversations deterministically from `rng`."""

    def __init__(self, recorded: tuple[m.Message, ...], facts: TargetInfo) -> None:
        self._recorded = recorded
        self._facts = facts

    def conversation(self, rng: random.Random) -> Conversation:
        """Generate a conversation of a random kind."""
        generate = rng.choices((self._bad_greeting, self._after_hello), (1, 9))[0]
        while True:
            generated = generate(rng)
            if generated is not None:
                return generated

    def _conversation_if_safe(self, data: bytes, mutated: int, rng: random.Random) -> Conversation | None:
        """Return the conversation, or None if it could change the node's state or impersonates another peer."""
        ends, received = predict_outcome(data, self._facts)
        if any(can_change_state(message, self._facts.min_term) for message in received):
            return None
        if self._impersonates(data):
            return None

        # Sometimes stall after half a hello: the node must time out.
        hold = ends == TRUNCATED and not received and rng.random() < 0.002 and self._waits_for_hello(data)
        return Conversation(data, mutated, LATE if hold else ends, hold)

    def _impersonates(self, data: bytes) -> bool:
        """Whether the Hello in `data` would replace a real member's connection, or use a new peer name."""
        decoder = framing.FrameDecoder(limits.HANDSHAKE_BYTES_MAX)
        decoder.feed(data)
        try:
            payload = decoder.next_payload()
            greeting = None if payload is None else framing.decode_greeting(payload)
        except m.BadMessage:
            return False

        if not isinstance(greeting, framing.Hello) or greeting.cluster_id != self._facts.cluster_id:
            return False
        if greeting.name in self._facts.members:
            return greeting.name != self._facts.target and greeting.identity == self._facts.members[greeting.name]
        return greeting.name != self._facts.stranger

    def _waits_for_hello(self, data: bytes) -> bool:
        decoder = framing.FrameDecoder(limits.HANDSHAKE_BYTES_MAX)
        decoder.feed(data)
        try:
            return decoder.next_payload() is None
        except m.BadMessage:
            return False

    # Before a hello is accepted.

    def _bad_greeting(self, rng: random.Random) -> Conversation | None:
        facts = self._facts
        valid = framing.encode_greeting(hello(facts, rng))
        match rng.randrange(11):
            case 0:
                data = rng.choice((b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01\x02\x00\x01", b"*1\r\n$4\r\nPING\r\n"))
                data += rng.randbytes(rng.randrange(300))
            case 1:
                data = damaged(rng, valid)
            case 2:
                data = frame(damaged(rng, valid[9:]), rng.choice((0, 0, 0, 1, 2, 255)))
            case 3:
                data = valid[: rng.randrange(len(valid))]
            case 4:
                data = framing.encode_greeting(hello(facts, rng, cluster_id=_random_text(rng)))
            case 5:
                name = rng.choice(sorted(facts.members))
                data = framing.encode_greeting(hello(facts, rng, name=name, identity=_random_text(rng)))
            case 6:
                data = framing.encode_greeting(
                    hello(facts, rng, name=facts.target, identity=facts.members[facts.target])
                )
            case 7:
                data = self._with_false_length(rng, valid)
            case 8:
                data = b"".join(framing.encode_message(self._random_message(rng)) for _ in range(rng.randint(1, 3)))
            case 9:
                data = framing.encode_greeting(framing.Refusal("go away")) + valid
            case _:
                data = frame(_deeply_nested_call(rng), flags=0) if rng.random() < 0.5 else _compression_bomb(rng)
        return self._conversation_if_safe(data, mutated=1, rng=rng)

    # After the hello is accepted.

    def _after_hello(self, rng: random.Random) -> Conversation | None:
        opening = framing.encode_greeting(hello(self._facts, rng))
        count = rng.randint(0, FRAMES_MAX)
        frames = [generated for generated in (self._harmless_frame(rng) for _ in range(count)) if generated is not None]
        last = self._last_frame(rng, opening + b"".join(frames))
        data = opening + b"".join(frames) + last
        if rng.random() < 0.03:
            data += data  # a second hello is not a valid message
        return self._conversation_if_safe(data, len(frames) + 1, rng)

    def _last_frame(self, rng: random.Random, before: bytes) -> bytes:
        """Return a frame that usually makes the node close the connection."""
        message = self._random_message(rng)
        valid = framing.encode_message(message)
        match rng.randrange(10):
            case 0 | 1:
                return damaged(rng, valid)
            case 2:
                return valid[: rng.randrange(len(valid))]
            case 3:
                return self._with_false_length(rng, valid)
            case 4:
                return frame(damaged(rng, msgpack.packb(to_array(message))), rng.choice((0, 0, 0, 1, 2)))
            case 5:
                return _compression_bomb(rng)
            case 6:
                return frame(_deeply_nested_call(rng))
            case 7:
                return frame(self._mistyped_payload(rng, message))
            case 8:
                return framing.encode_greeting(hello(self._facts, rng))
            case _:
                return rng.randbytes(rng.randrange(1, 200))

    def _random_message(self, rng: random.Random) -> m.Message:
        return rng.choice(self._recorded)

    def _harmless_frame(self, rng: random.Random) -> bytes | None:
        """Return a recorded message, altered so that it is stale or meaningless; None if it is not harmless."""
        message = self._random_message(rng)
        if isinstance(message, m.Call):
            name = rng.choice((*sorted(HARMLESS_CALLS), "nothing", message.method + "?"))
            changed = msgspec.structs.replace(message, method=name, body=_random_body(rng, message.body))
        elif isinstance(message, m.Return):
            changed = msgspec.structs.replace(message, id=rng.getrandbits(40))
        else:
            changed = msgspec.structs.replace(message, term=rng.randrange(self._facts.min_term))

        array = list(to_array(changed))
        for _ in range(rng.randint(0, 2)):
            at = rng.randrange(1, len(array))
            if isinstance(array[at], bool):
                array[at] = not array[at]
            elif isinstance(array[at], int) and not (at == 1 and not isinstance(message, m.Return)):
                array[at] = rng.choice((0, 1, rng.getrandbits(31), (1 << 63) - 1))

        data = frame(msgpack.packb(array))
        try:
            decoded = framing.decode_message(msgpack.packb(array))
        except m.BadMessage:
            return None
        return None if can_change_state(decoded, self._facts.min_term) else data

    def _mistyped_payload(self, rng: random.Random, message: m.Message) -> bytes:
        """Encode the message with one field replaced by a value of another type."""
        array = list(to_array(message))
        mistyped = rng.choice((None, -1, 1 << 63, "x", b"x", [], {}, 2.5, True, [[1, 2, 3]], {"a": {"b": []}}))
        array[rng.randrange(len(array))] = mistyped
        if rng.random() < 0.3:
            array += [mistyped] * rng.randint(1, 4)
        return bytes(msgpack.packb(array))

    def _with_false_length(self, rng: random.Random, valid: bytes) -> bytes:
        length = rng.choice((0, 1, len(valid), len(valid) * 2, limits.FRAME_BYTES_MAX, limits.FRAME_BYTES_MAX + 1, -1))
        return struct.pack(">I", length & 0xFFFFFFFF) + valid[4:]


@cache
def _compressed_zeros(size: int) -> bytes:
    return bytes(lz4.frame.compress(b"\0" * size, store_size=True))


def _random_text(rng: random.Random) -> str:
    return rng.choice(("", "0" * 32, "x" * 400, "\u2603" * 20, f"{rng.getrandbits(128):032x}"))


def _random_body(rng: random.Random, body: list[Any]) -> list[Any]:
    return rng.choice((body, [], [*body, None], body[:1], [rng.getrandbits(60)], [{"a": [[]]}], [b"x" * 500, "y"]))


def _deeply_nested_call(rng: random.Random) -> bytes:
    """Return a call whose body is a deeply nested array or map, which may be truncated."""
    depth = rng.choice((100, 1_000, 20_000, 60_000))
    inner = rng.choice(
        (b"\x91" * depth + b"\x00", b"\x81\xa1k" * depth + b"\xc0", b"\x91" * depth, b"\xdd\xff\xff\xff\xff")
    )
    return b"\x94\x0a\x01\xa7nothing" + inner


def _compression_bomb(rng: random.Random) -> bytes:
    """A compressed frame whose content is large, or claims to be."""
    size = rng.choice((1 << 14, 1 << 16, 1 << 18, 1 << 20))
    if rng.random() < 0.01:
        size = limits.DECOMPRESSED_BYTES_MAX + rng.choice((-1_000, 1_000))
    packed = bytearray(_compressed_zeros(size))
    if rng.random() < 0.5:
        packed[6:14] = struct.pack("<Q", rng.choice((1, 1 << 30, 1 << 62, (1 << 64) - 1)))
    return frame(bytes(packed), flags=1)
