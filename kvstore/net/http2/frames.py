"""HTTP/2 frames: their layout, functions that build them, and connection errors."""

import struct
from typing import Final

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
"""The first bytes of every client."""

# Kinds of frames.
DATA: Final = 0
HEADERS: Final = 1
PRIORITY: Final = 2
RST_STREAM: Final = 3
SETTINGS: Final = 4
PUSH_PROMISE: Final = 5
PING: Final = 6
GOAWAY: Final = 7
WINDOW_UPDATE: Final = 8
CONTINUATION: Final = 9

# Flags; ACK is that of SETTINGS and PING.
END_STREAM: Final = 0x1
ACK: Final = 0x1
END_HEADERS: Final = 0x4
PADDED: Final = 0x8
PRIORITY_GIVEN: Final = 0x20

# Settings.
HEADER_TABLE_SIZE: Final = 1
ENABLE_PUSH: Final = 2
MAX_CONCURRENT_STREAMS: Final = 3
INITIAL_WINDOW_SIZE: Final = 4
MAX_FRAME_SIZE: Final = 5
MAX_HEADER_LIST_SIZE: Final = 6

# Error codes.
NO_ERROR: Final = 0x0
PROTOCOL_ERROR: Final = 0x1
INTERNAL_ERROR: Final = 0x2
FLOW_CONTROL_ERROR: Final = 0x3
STREAM_CLOSED: Final = 0x5
FRAME_SIZE_ERROR: Final = 0x6
REFUSED_STREAM: Final = 0x7
CANCEL: Final = 0x8
COMPRESSION_ERROR: Final = 0x9
ENHANCE_YOUR_CALM: Final = 0xB

# The protocol's defaults. This layer never negotiates larger frames.
WINDOW_BYTES: Final = 65_535
FRAME_BYTES: Final = 16_384
WINDOW_BYTES_MAX: Final = (1 << 31) - 1

HEAD_BYTES: Final = 9
_WHOLE_HEAD: Final = HEADERS << 8 | END_HEADERS  # kind and flags of a header block in one frame

_HEAD: Final = struct.Struct(">HBBBI")
_WORD: Final = struct.Struct(">I")
_SETTING: Final = struct.Struct(">HI")

head_of = _HEAD.unpack_from
"""(length // 256, length % 256, kind, flags, stream) of the frame at an offset of a buffer."""
word_of = _WORD.unpack_from
settings_of = _SETTING.iter_unpack


class ConnectionFault(Exception):
    """A connection error (RFC 9113, 5.4.1): the connection is closed with `code`."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code
        self.text = text


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    """One frame; `payload` has FRAME_BYTES at most."""
    size = len(payload)
    return _HEAD.pack(size >> 8, size & 0xFF, kind, flags, stream) + payload


def settings(values: dict[int, int]) -> bytes:
    """A SETTINGS frame."""
    return frame(SETTINGS, 0, 0, b"".join(_SETTING.pack(*setting) for setting in values.items()))


def window_update(stream: int, more: int) -> bytes:
    """A WINDOW_UPDATE frame that allows `more` bytes on `stream`; stream 0 is the whole connection."""
    return frame(WINDOW_UPDATE, 0, stream, _WORD.pack(more))


def rst_stream(stream: int, code: int) -> bytes:
    """A RST_STREAM frame."""
    return frame(RST_STREAM, 0, stream, _WORD.pack(code))


def goaway(last: int, code: int, text: str = "") -> bytes:
    """A GOAWAY frame: no stream after `last` was or will be processed."""
    return frame(GOAWAY, 0, 0, _WORD.pack(last) + _WORD.pack(code) + text.encode())


def header_frames(stream: int, block: bytes, *, ends: bool) -> bytes:
    """A header block, in as many frames as it needs."""
    end_stream = END_STREAM if ends else 0
    if len(block) <= FRAME_BYTES:
        return frame(HEADERS, END_HEADERS | end_stream, stream, block)

    frames = [frame(HEADERS, end_stream, stream, block[:FRAME_BYTES])]
    for offset in range(FRAME_BYTES, len(block), FRAME_BYTES):
        end_headers = END_HEADERS if offset + FRAME_BYTES >= len(block) else 0
        frames.append(frame(CONTINUATION, end_headers, stream, block[offset : offset + FRAME_BYTES]))
    return b"".join(frames)


def answer(stream: int, head: bytes, data: bytes, trailers: bytes) -> bytes:
    """A whole answer of three frames: two header blocks, and `data` between them."""
    # The head of a frame is its length (3 bytes), its kind and flags (1 byte each), and its stream (4 bytes).
    stream_id = stream.to_bytes(4, "big")
    return b"".join(
        (
            (len(head) << 16 | _WHOLE_HEAD).to_bytes(5, "big"),
            stream_id,
            head,
            (len(data) << 16).to_bytes(5, "big"),  # DATA is 0
            stream_id,
            data,
            (len(trailers) << 16 | _WHOLE_HEAD | END_STREAM).to_bytes(5, "big"),
            stream_id,
            trailers,
        )
    )
