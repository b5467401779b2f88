"""Conversations with the etcd port over HTTP/2: valid gRPC calls and JSON requests damaged as frames, header blocks or
messages; nonsensical frames; floods; and clients that never read.

Every key in them begins with a marker, and the sending user may touch no other key.
"""

import base64
import json
import random
from collections.abc import Callable, Sequence
from typing import Final

from google.protobuf.message import Message
from hpack import Encoder

from kvstore.etcd.proto.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    StatusRequest,
    TxnRequest,
    WatchCancelRequest,
    WatchCreateRequest,
    WatchProgressRequest,
    WatchRequest,
)
from kvstore.net.http2 import frames as f
from tests.fuzz.attack import Script
from tests.fuzz.mutations import EDGE_CASE_BYTES, damaged
from tests.fuzz.requests import DISCONNECT_AFTER_S, check_http_response

ETCD_KEY: Final = b"Efuzz7"

_FRAME_TYPES: Final = range(12)
_INTERNAL_ERROR_TEXT: Final = b"the server failed"
_EDGE_SETTINGS: Final = (0, 1, 100, 16_384, 65_535, 1 << 24, (1 << 31) - 1, 1 << 31, (1 << 32) - 1)


def check_response(response: bytes) -> str | None:
    """The problem with the node's response, if any."""
    if response.startswith(b"HTTP/"):
        return check_http_response(response)
    if _INTERNAL_ERROR_TEXT in response:
        return f"the server failed: {response[-400:]!r}"

    offset = 0
    while offset + f.HEAD_BYTES <= len(response):
        high, low, kind, _, stream = f.head_of(response, offset)
        size = high << 8 | low
        if size > f.FRAME_BYTES or kind not in _FRAME_TYPES or (not offset and kind != f.SETTINGS):
            return f"invalid frame at {offset}: {response[offset : offset + 60]!r}"
        payload = response[offset + f.HEAD_BYTES : offset + f.HEAD_BYTES + size]
        if kind == f.RST_STREAM and payload == f.INTERNAL_ERROR.to_bytes(4, "big"):
            return f"stream {stream} was reset by a fault of the server"
        offset += f.HEAD_BYTES + size
    return None


def http2(rng: random.Random, token: str) -> Script:
    """Generate one connection: a preface and settings, usually valid, followed by the frames of one generator."""
    frames = rng.choices(_GENERATORS, _WEIGHTS)[0](rng, token)
    settings = {f.INITIAL_WINDOW_SIZE: rng.choice((65_535, 65_535, 0, 1, 1 << 20))} if rng.random() < 0.5 else {}
    opening = f.PREFACE + f.settings(settings)
    if rng.random() < 0.03:
        opening = damaged(rng, opening)

    disconnect_after_s = None if rng.random() < 0.3 else DISCONNECT_AFTER_S
    return Script(
        opening + b"".join(frames),
        units=len(frames),
        ends="answered",
        disconnect_after_s=disconnect_after_s,
        check_response=check_response,
    )


# Valid requests.


def _message(rng: random.Random) -> tuple[str, list[Message]]:
    """Return a random gRPC method and its request messages."""
    key = ETCD_KEY + b"/%d" % rng.randrange(300)
    end = ETCD_KEY + b"0"
    put = PutRequest(key=key, value=rng.randbytes(rng.choice((0, 1, 100, 3_000))), prev_kv=rng.random() < 0.3)
    read = RangeRequest(key=key, range_end=rng.choice((b"", end)), limit=rng.choice((0, 0, 5)))
    delete = DeleteRangeRequest(key=key, range_end=rng.choice((b"", key + b"\0")))
    create = WatchRequest(create_request=WatchCreateRequest(key=ETCD_KEY, range_end=end, start_revision=1))
    cancel = WatchRequest(cancel_request=WatchCancelRequest(watch_id=rng.randrange(2)))
    progress = WatchRequest(progress_request=WatchProgressRequest())
    txn = TxnRequest(
        compare=[Compare(key=key, target=Compare.VERSION, version=rng.randrange(3))],
        success=[RequestOp(request_put=put), RequestOp(request_range=read)],
        failure=[RequestOp(request_delete_range=delete)],
    )

    choices: tuple[tuple[str, list[Message]], ...] = (
        ("KV/Range", [read]),
        ("KV/Put", [put]),
        ("KV/DeleteRange", [delete]),
        ("KV/Txn", [txn]),
        ("Lease/LeaseGrant", [LeaseGrantRequest(TTL=2)]),
        ("Lease/LeaseKeepAlive", [LeaseKeepAliveRequest(ID=rng.getrandbits(62)) for _ in range(3)]),
        ("Watch/Watch", [create, progress, create, cancel]),
        ("Maintenance/Status", [StatusRequest()]),
    )
    return rng.choice(choices)


def _request(rng: random.Random, stream: int, token: str, encoder: Encoder) -> list[bytes]:
    """The frames of one request."""
    name, messages = _message(rng)
    body = b"".join([b"\0" + each.ByteSize().to_bytes(4, "big") + each.SerializeToString() for each in messages])
    fields = [(":method", "POST"), (":scheme", "http"), (":path", f"/etcdserverpb.{name}"), (":authority", "here")]
    fields += [("content-type", "application/grpc"), ("te", "trailers"), ("token", token)]

    if rng.random() < 0.1:
        text = json.dumps({"key": base64.b64encode(ETCD_KEY).decode(), "range_end": "AA=="})
        fields[2] = (":path", "/v3/kv/range")
        fields[4] = ("content-type", "application/json")
        body = text.encode()
        fields[-1] = ("authorization", token)
    if rng.random() < 0.5:
        fields.append(("grpc-timeout", f"{rng.choice((0, 1, 300, 99_999_999))}{rng.choice('HMSmun')}"))
    if rng.random() < 0.1:
        fields.append((rng.choice(("x-long", "te", "grpc-encoding", ":path")), "v" * rng.choice((1, 5_000, 20_000))))

    block = encoder.encode(fields, huffman=rng.random() < 0.5)
    cut = rng.randrange(len(block)) if rng.random() < 0.2 else len(block)
    frames = [f.frame(f.HEADERS, 0 if cut < len(block) else f.END_HEADERS, stream, block[:cut][: f.FRAME_BYTES])]
    if cut < len(block):
        frames.append(f.frame(f.CONTINUATION, f.END_HEADERS, stream, block[cut:][: f.FRAME_BYTES]))

    parts = [body] if rng.random() < 0.7 else [body[: len(body) // 2], b"", body[len(body) // 2 :]]
    frames += [f.frame(f.DATA, 0, stream, part) for part in parts[:-1]]
    return [*frames, f.frame(f.DATA, f.END_STREAM if rng.random() < 0.95 else 0, stream, parts[-1])]


def _repeatable_request(rng: random.Random, token: str) -> list[bytes]:
    """The frames of a request whose headers do not depend on their position, so that it can be repeated."""
    encoder = Encoder()
    encoder.header_table_size = 0
    return _request(rng, stream=1, token=token, encoder=encoder)


def _with_stream_id(frame: bytes, stream: int) -> bytes:
    """Return a copy of the frame for another stream."""
    return frame[:5] + stream.to_bytes(4, "big") + frame[f.HEAD_BYTES :]


def _requests(rng: random.Random, token: str) -> list[bytes]:
    encoder = Encoder()
    count = rng.choice((1, 2, 5, 20))
    return [frame for number in range(count) for frame in _request(rng, 2 * number + 1, token, encoder)]


# Generators of bad input.


def _damaged_frames(rng: random.Random, token: str) -> list[bytes]:
    """Valid requests in which some frames are damaged, duplicated, swapped, or given another type, flag or stream."""
    frames = _requests(rng, token)
    for _ in range(rng.randint(1, 4)):
        at = rng.randrange(len(frames))
        _, _, kind, flags, stream = f.head_of(frames[at])
        payload = frames[at][f.HEAD_BYTES :]
        other = rng.randrange(len(frames))

        match rng.randrange(7):
            case 0 | 1:
                frames[at] = f.frame(kind, flags, stream, damaged(rng, payload, [ETCD_KEY])[: f.FRAME_BYTES])
            case 2:
                frames[at] = f.frame(kind, flags ^ 1 << rng.randrange(8), stream, payload)
            case 3:
                frames[at] = f.frame(kind, flags, rng.choice((0, 1, 2, 3, 99, (1 << 32) - 1)), payload)
            case 4:
                frames[at] = f.frame(rng.choice(_FRAME_TYPES), flags, stream, payload)
            case 5:
                frames[at], frames[other] = frames[other], frames[at]
            case _:
                frames.insert(at, frames[other])
    return frames


def _damaged_bytes(rng: random.Random, token: str) -> list[bytes]:
    return [damaged(rng, b"".join(_requests(rng, token)), [ETCD_KEY, token.encode()])]


def _bad_header_blocks(rng: random.Random, _token: str) -> list[bytes]:
    """Invalid or oversized HPACK blocks: endless integers, table size updates, bad Huffman strings."""
    pieces: Sequence[bytes] = (
        b"\xff" * rng.randint(1, 40),
        b"\x3f" + b"\xff" * rng.randint(1, 9) + b"\x01",
        b"\x20\x3f\xe1\x1f",
        b"\x40\x84" + rng.randbytes(4) + b"\x84" + rng.randbytes(4),
        b"\x82\x86\x84\x41\x01a",
        b"\x7f\x80\x80\x80\x80\x80\x00",
        b"\0\x7f\xff\xff\xff\x7f",
        b"\0\x01a\x01b" * rng.choice((1, 2_000)),
        rng.randbytes(rng.randrange(60)),
        rng.choice(EDGE_CASE_BYTES),
    )
    return [
        f.frame(f.HEADERS, f.END_HEADERS | rng.randrange(2), 2 * number + 1, b"".join(rng.choices(pieces, k=3)))
        for number in range(rng.randint(1, 30))
    ]


def _random_frames(rng: random.Random, _token: str) -> list[bytes]:
    """Frames of any kind with any content."""
    frames = []
    for _ in range(rng.randint(1, 60)):
        payload = rng.choice(
            (
                b"",
                rng.randbytes(rng.randrange(40)),
                rng.choice(_EDGE_SETTINGS).to_bytes(4, "big"),
                rng.randrange(8).to_bytes(2, "big") + rng.choice(_EDGE_SETTINGS).to_bytes(4, "big"),
                rng.randbytes(8),
            )
        )
        frames.append(f.frame(rng.choice(_FRAME_TYPES), rng.getrandbits(8), rng.choice((0, 1, 3, 5, 2)), payload))
    return frames


def _flood(rng: random.Random, token: str) -> list[bytes]:
    """The same small input, thousands of times."""
    opening = _request(rng, stream=1, token=token, encoder=Encoder())
    repeated = rng.choice(
        (
            [f.frame(f.PING, 0, 0, bytes(8))],
            [f.settings({f.INITIAL_WINDOW_SIZE: 1})],
            [f.frame(f.DATA, 0, 1)],
            [f.frame(f.PRIORITY, 0, 1, bytes(5))],
            [f.window_update(0, 1)],
            [f.frame(f.CONTINUATION, 0, 1, b"x")],
            [f.frame(99, 0, 1, b"x")],
        )
    )

    count = rng.choice((500, 5_000, 20_000))
    if rng.random() < 0.3:  # requests that are cancelled at once
        cancelled = [*_repeatable_request(rng, token), f.rst_stream(1, f.CANCEL)]
        return opening + [
            _with_stream_id(frame, 2 * number + 3) for number in range(count // 20) for frame in cancelled
        ]
    return opening + repeated * count


def _slow_consumer(rng: random.Random, token: str) -> list[bytes]:
    """Requests whose responses are read slowly or never, and request bodies that never end."""
    requests = [_repeatable_request(rng, token) for _ in range(8)]
    frames = [f.settings({f.INITIAL_WINDOW_SIZE: rng.choice((0, 1, 10))})]
    for number in range(rng.choice((10, 200, 1_200))):
        stream = 2 * number + 1
        request = [_with_stream_id(frame, stream) for frame in rng.choice(requests)]
        if rng.random() < 0.5:
            frames += [*request[:-1], f.frame(f.DATA, 0, stream, bytes(rng.choice((1, 16_000))))]
        else:
            frames += request
        if rng.random() < 0.2:
            frames.append(f.window_update(rng.choice((0, stream)), rng.choice((1, 9, 65_535))))
    return frames


_GENERATORS: Final[tuple[Callable[[random.Random, str], list[bytes]], ...]] = (
    _requests,
    _damaged_frames,
    _damaged_bytes,
    _bad_header_blocks,
    _random_frames,
    _flood,
    _slow_consumer,
)
_WEIGHTS: Final = (10, 40, 20, 12, 10, 4, 4)
