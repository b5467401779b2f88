"""Frames and handshakes: valid input is accepted, and invalid input costs no more than an error."""

import random
import struct
import tracemalloc
from collections.abc import Callable
from functools import partial
from typing import Any

import google_crc32c
import lz4.frame
import msgpack
import pytest

from kvstore import limits
from kvstore.transport import framing
from kvstore.transport.messages import Append, AppendReply, BadMessage, Call, Message, TimeoutNow
from tests.support.store.plain_messages import to_array

FLAGS_OFFSET = 8  # behind the length and the checksum
HELLO = framing.Hello(
    protocol=1, cluster_id="cluster", name="n1", identity="id1", incarnation=7, http="http://127.0.0.1:8480"
)


def frame(payload: bytes, flags: int = 0) -> bytes:
    """A frame with a valid checksum around any payload, built without the code under test."""
    body = bytes((flags,)) + payload
    return struct.pack(">II", len(body), google_crc32c.value(body)) + body


def payloads(data: bytes, piece: int | None = None, **bounds: int) -> list[bytes]:
    decoder = framing.FrameDecoder(**bounds)
    found = []
    for start in range(0, len(data), piece or len(data)):
        decoder.feed(data[start : start + (piece or len(data))])
        while (payload := decoder.next_payload()) is not None:
            found.append(payload)
    return found


def peak_bytes(call: Callable[[], Any]) -> int:
    """The peak memory use of `call`, which must raise BadMessage."""
    tracemalloc.start()
    try:
        with pytest.raises(BadMessage):
            call()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_frame_is_length_checksum_flags_and_msgpack() -> None:
    message = AppendReply(term=5, seq=6, success=True, index=7, hint_term=0, applied=6, commit_durable=5)
    assert framing.encode_message(message) == frame(msgpack.packb(to_array(message)))


def test_frames_are_found_in_pieces_of_any_size() -> None:
    batch: list[Message] = [
        TimeoutNow(term=1),
        Append(
            term=1,
            seq=2,
            prev_index=3,
            prev_term=1,
            commit_index=2,
            sync_commit=False,
            reserve=False,
            entries=[(1, bytes(range(256)) * 40)],
        ),
        TimeoutNow(term=2),
    ]
    data = b"".join(framing.encode_message(message) for message in batch)
    for piece in (1, 2, 3, 7, 8, 9, 100, len(data)):
        assert [framing.decode_message(payload) for payload in payloads(data, piece)] == batch


def test_a_small_payload_is_not_compressed() -> None:
    assert framing.encode_frame(b"a" * limits.FRAME_COMPRESS_BYTES_MIN)[FLAGS_OFFSET] == 0


def test_large_payload_is_compressed_only_if_it_shrinks() -> None:
    compressible = b"a" * 10_000
    incompressible = random.Random(1).randbytes(10_000)
    assert framing.encode_frame(compressible)[FLAGS_OFFSET] == 1
    assert len(framing.encode_frame(compressible)) < 200
    assert framing.encode_frame(incompressible) == frame(incompressible)

    both = framing.encode_frame(compressible) + framing.encode_frame(incompressible)
    assert payloads(both) == [compressible, incompressible]


@pytest.mark.parametrize("position", range(len(framing.encode_message(TimeoutNow(term=1)))))
def test_no_flipped_bit_of_a_frame_yields_a_payload(position: int) -> None:
    good = framing.encode_message(TimeoutNow(term=1))
    for bit in range(8):
        data = bytearray(good)
        data[position] ^= 1 << bit
        try:
            found = payloads(bytes(data))
        except framing.BadFrame:
            continue
        assert found == []  # the length field grew, so the frame is incomplete


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(b"GET / HTTP/1.1\r\n\r\n", id="http"),
        pytest.param(bytes(8), id="length of nought"),
        pytest.param(struct.pack(">II", limits.FRAME_BYTES_MAX + 1, 0), id="length above the bound"),
        pytest.param(frame(b"", flags=2), id="unknown flag"),
        pytest.param(frame(b"", flags=1), id="compressed nothing"),
        pytest.param(frame(b"not lz4 at all" * 9, flags=1), id="not lz4"),
        pytest.param(frame(lz4.frame.compress(b"a" * 9_000, store_size=False), flags=1), id="size not declared"),
        pytest.param(frame(lz4.frame.compress(b"a" * 9_000) + b"more", flags=1), id="bytes after the end"),
        pytest.param(frame(lz4.frame.compress(b"a" * 9_000)[:-5], flags=1), id="cut compression"),
        pytest.param(frame(lz4.frame.compress(b""), flags=1), id="empty compression"),
        pytest.param(frame(b"\x50\x2a\x4d\x18\x04\0\0\0skip", flags=1), id="skippable frame"),
    ],
)
def test_invalid_frame_fails_the_decoder_permanently(data: bytes) -> None:
    decoder = framing.FrameDecoder()
    decoder.feed(data)

    for _ in range(2):
        with pytest.raises(framing.BadFrame):
            decoder.next_payload()
        decoder.feed(framing.encode_message(TimeoutNow(term=1)))
    assert decoder.pending == 0


def test_frames_before_a_bad_one_are_still_read() -> None:
    decoder = framing.FrameDecoder()
    decoder.feed(frame(b"one") + frame(b"two") + bytes(9))
    assert [decoder.next_payload(), decoder.next_payload()] == [b"one", b"two"]
    with pytest.raises(framing.BadFrame):
        decoder.next_payload()


def test_size_limit_can_be_raised_between_two_frames() -> None:
    decoder = framing.FrameDecoder(frame_bytes_max=10)
    decoder.feed(frame(b"123456789") + frame(b"1234567890"))
    assert decoder.next_payload() == b"123456789"

    decoder.frame_bytes_max = 11
    assert decoder.next_payload() == b"1234567890"


def test_declared_frame_length_allocates_nothing_until_bytes_arrive() -> None:
    decoder = framing.FrameDecoder()

    tracemalloc.start()
    decoder.feed(struct.pack(">II", limits.FRAME_BYTES_MAX, 0))
    assert decoder.next_payload() is None
    decoder.feed(b"x" * 1_000)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()

    assert peak < 10_000
    assert decoder.pending == 1_008


def lz4_with_false_size(size: int, content: bytes) -> bytes:
    """An LZ4 frame of `content` whose header claims `size` and has a valid checksum."""
    packed = bytearray(lz4.frame.compress(content))
    packed[6:14] = size.to_bytes(8, "little")
    for checksum in range(256):
        packed[14] = checksum
        try:
            lz4.frame.get_frame_info(bytes(packed))
        except RuntimeError:
            continue
        return bytes(packed)
    raise AssertionError("no checksum fits")


@pytest.mark.parametrize("size", [1, 99_999, 100_001, 25_000_000, limits.DECOMPRESSED_BYTES_MAX + 1, 1 << 62])
def test_false_decompressed_size_is_refused_without_allocation(size: int) -> None:
    data = frame(lz4_with_false_size(size, b"a" * 100_000), flags=1)
    assert peak_bytes(lambda: payloads(data)) < 1_000_000


def test_a_handshake_decoder_does_not_decompress_beyond_its_bound() -> None:
    data = frame(lz4.frame.compress(bytes(limits.HANDSHAKE_BYTES_MAX + 1)), flags=1)
    with pytest.raises(framing.BadFrame):
        payloads(data, frame_bytes_max=limits.HANDSHAKE_BYTES_MAX)


def test_false_array_lengths_are_refused_without_allocation() -> None:
    claims = (b"\xdd" + (100_000).to_bytes(4, "big")) * 500
    payload = b"\x94\x0a\x01\xa1m" + claims + bytes(100_000)
    assert peak_bytes(lambda: framing.decode_message(payload)) < 10 * len(payload)


@pytest.mark.parametrize(
    "payload",
    [
        pytest.param(b"", id="nothing"),
        pytest.param(b"\xc1", id="reserved byte"),
        pytest.param(msgpack.packb([99, 1]), id="unknown tag"),
        pytest.param(msgpack.packb([9]), id="field missing"),
        pytest.param(msgpack.packb([9, 1, 1]), id="field too many"),
        pytest.param(msgpack.packb([9, -1]), id="negative term"),
        pytest.param(msgpack.packb([9, 1 << 63]), id="term above 63 bits"),
        pytest.param(msgpack.packb([9, True]), id="truth for a number"),
        pytest.param(msgpack.packb([9, 1]) + b"\0", id="trailing byte"),
        pytest.param(msgpack.packb({"term": 9}), id="a map"),
        pytest.param(msgpack.packb([10, 1, "m" * 65, []]), id="long method"),
        pytest.param(msgpack.packb([10, 1, b"m", []]), id="bytes for text"),
        pytest.param(b"\x94\x0a\x01\xa1\xff\x90", id="not utf-8"),
        pytest.param(msgpack.packb([10, 1, "m", [msgpack.ExtType(5, b"x")]]), id="extension type"),
        pytest.param(b"\x94\x0a\x01\xa1m\x91\x81\x81\x01\x02\x03", id="map as a key"),
        pytest.param(b"\x94\x0a\x01\xa1m" + b"\x91" * 100_000 + b"\x90", id="too deep"),
        pytest.param(msgpack.packb([1, 1, 1, 1, 1, 1, False, [[1, "text"]]]), id="entry that is no bytes"),
        pytest.param(msgpack.packb([1, 1, 1, 1, 1, 1, False, [[1, b"x", 3]]]), id="entry of three"),
        pytest.param(msgpack.packb([1, 1, 1, 1, 1, 1, False, None]), id="no entries"),
    ],
)
def test_invalid_payload_is_a_bad_message(payload: bytes) -> None:
    with pytest.raises(BadMessage):
        framing.decode_message(payload)


def test_a_message_too_long_for_any_peer_is_not_encoded() -> None:
    with pytest.raises(framing.FrameTooLong):
        framing.encode_message(Call(1, "m", [bytes(limits.DECOMPRESSED_BYTES_MAX)]))


def test_encoder_and_decoder_share_the_frame_size_limit() -> None:
    noise = random.Random(1).randbytes(limits.FRAME_BYTES_MAX)
    assert payloads(framing.encode_frame(noise[:-1])) == [noise[:-1]]
    with pytest.raises(framing.FrameTooLong):
        framing.encode_frame(noise)


def test_greetings_round_trip() -> None:
    for greeting in (HELLO, framing.Refusal("another cluster id")):
        (payload,) = payloads(framing.encode_greeting(greeting), frame_bytes_max=limits.HANDSHAKE_BYTES_MAX)
        assert framing.decode_greeting(payload) == greeting


def test_hello_with_extra_fields_is_accepted() -> None:
    (payload,) = payloads(framing.encode_greeting(HELLO))
    extended = [*msgpack.unpackb(payload), {"new": [1]}]

    assert framing.decode_greeting(msgpack.packb(extended)) == HELLO


def test_hello_of_earlier_releases_is_accepted() -> None:
    released = ["hello", 3, "cluster", "n1", "id1", 7, "http://n1:8480", "", True, 5, 2, 9, "http://n1:2379"]
    known = partial(framing.Hello, *released[1:])
    assert framing.decode_greeting(msgpack.packb(released)) == known(redis="")

    later = [*released, "n1:6379", 10, [2, 8], 9, "n1:26379", None, 0, ""]
    assert framing.decode_greeting(msgpack.packb(later)) == known(
        redis="n1:6379", priority=10, identity_position=(2, 8), features_known=9, sentinel="n1:26379"
    )

    assert framing.supports_protocol(3)
    assert framing.supports_protocol(1)
    assert not framing.supports_protocol(framing.PROTOCOL_VERSION_MIN - 1)


@pytest.mark.parametrize(
    "hello",
    [
        pytest.param(["hello", 0, "c", "n1", "i", 1, ""], id="version 0"),
        pytest.param(["hello", 1, "c", "", "i", 1, ""], id="empty name"),
        pytest.param(["hello", 1, "c", "n" * 65, "i", 1, ""], id="long name"),
        pytest.param(["hello", 1, "c" * 513, "n1", "i", 1, ""], id="long cluster id"),
        pytest.param(["hello", 1, "c", "n1", "i", -1, ""], id="negative number"),
        pytest.param(["hello", 1, "c", "n1", "i", 1], id="field missing"),
        pytest.param(["refused"], id="refusal without a reason"),
        pytest.param(["goodbye", 1], id="unknown kind"),
        pytest.param([9, 1], id="a message"),
        pytest.param("hello", id="not an array"),
    ],
)
def test_invalid_greeting_is_a_bad_message(hello: Any) -> None:
    with pytest.raises(BadMessage):
        framing.decode_greeting(msgpack.packb(hello))


def test_invalid_hello_is_rejected_before_sending() -> None:
    assert framing.validate_hello(HELLO) == HELLO
    with pytest.raises(ValueError, match="length"):
        framing.validate_hello(
            framing.Hello(protocol=1, cluster_id="c", name="n" * 65, identity="i", incarnation=1, http="")
        )
