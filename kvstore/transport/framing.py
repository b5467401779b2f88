"""The encoding of frames and handshakes on a connection between peers. Pure, no I/O.

A frame is

    u32 length | u32 CRC32C | u8 flags | payload          (big endian)

`length` counts flags and payload, the checksum covers both, bit 0 of flags says that the payload is an LZ4 frame. The
payload is one msgpack array: a message (kvstore.transport.messages), or on a new connection a `Greeting`.

What arrives is hostile until proved otherwise. A length is checked before anything is kept for it, a decompressed
size before anything is allocated for it. The decoder of msgspec is used, which builds the declared types straight
from the bytes: it allocates no array for the length that a header merely claims, and is an order of magnitude faster
than unpacking first and checking afterwards. Everything that is wrong with received bytes is a BadMessage.

To add a field to the handshake, append it to `Hello` with a default. Add it to `interfaces.Peer` too, and pass it on in
`connection` and `peers`.
"""

import struct
from typing import Annotated, Final, NoReturn

import google_crc32c
import lz4.frame
import msgspec

from kvstore import limits
from kvstore.transport.messages import BadMessage, Index, Message

PROTOCOL_VERSION: Final = 1
PROTOCOL_VERSION_MIN: Final = 1

_PREFIX: Final = struct.Struct(">II")  # length, checksum
_HEAD: Final = struct.Struct(">IIB")  # length, checksum, flags
_FLAG_LZ4: Final = 1
_pack_head = _HEAD.pack
_unpack_prefix = _PREFIX.unpack_from
_extend_crc32c = google_crc32c.extend
# The checksum of the flags byte, by its value. Extending it saves joining the flags and the payload.
_FLAG_CRCS: Final = tuple(google_crc32c.value(bytes((flags,))) for flags in (0, _FLAG_LZ4))
_LZ4_RATIO_MAX: Final = 255  # a byte of an LZ4 block stands for at most 255 bytes of output

_Text = Annotated[str, msgspec.Meta(max_length=limits.HANDSHAKE_TEXT_CHARS_MAX)]
_NodeName = Annotated[str, msgspec.Meta(min_length=1, max_length=limits.NAME_CHARS_MAX)]


class BadFrame(BadMessage):
    """Bytes from a peer that are not a valid frame: the length, checksum, flags or compression are wrong."""


class FrameTooLong(ValueError):
    """An outgoing message is larger than any peer accepts. It was not sent."""


class Lineage(msgspec.Struct, array_like=True, frozen=True):
    """What a node reports about the origin of its cluster (`kvstore.node.lineage`).

    `began_ms`: when it was founded or restored; 0 if that was not recorded, None if it has not begun yet. `replaces`:
    the token digests of the clusters whose members must stop serving. `fenced`: this node has stopped for that reason.
    """

    cluster_id: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{1,64}\Z")]
    began_ms: Index | None
    replaces: Annotated[tuple[_Text, ...], msgspec.Meta(max_length=limits.FENCE_TOKENS_MAX)] = ()
    fenced: bool = False


class Hello(msgspec.Struct, array_like=True, frozen=True, tag="hello"):
    """The handshake of a peer. `Peer` describes most fields. Later versions may add fields at the end."""

    protocol: Annotated[int, msgspec.Meta(ge=1, le=0xFFFF)]
    """The highest protocol version that the sender knows."""
    cluster_id: _Text
    name: _NodeName
    identity: _Text
    incarnation: Index
    http: _Text
    address: _Text = ""
    has_log: bool = True
    features: Annotated[int, msgspec.Meta(ge=1, le=limits.FEATURE_LEVEL_MAX)] = 1
    """The announced feature level. A node that holds a lower level announces that one."""
    calls: Annotated[int, msgspec.Meta(ge=1, le=0xFFFF)] = 1
    start: Index = 0
    """A random number of this start."""
    etcd: _Text = ""
    redis: _Text = ""
    priority: Index = limits.LEADER_PRIORITY_DEFAULT
    identity_position: tuple[Index, Index] | None = None
    features_known: Annotated[int, msgspec.Meta(ge=0, le=limits.FEATURE_LEVEL_MAX)] = 0
    """From a node with a hold: the highest feature level that it knows. Other nodes send 0."""
    sentinel: _Text = ""
    lineage: Lineage | None = None
    unlisted_at: Index = 0
    """From the acceptor: a committed log index at which the dialer's data directory is not a member, or 0."""
    dialed: _Text = ""
    """From the dialer: the address that it has dialed."""


class Refusal(msgspec.Struct, array_like=True, frozen=True, tag="refused"):
    """The acceptor's reply to a Hello that it rejects, with the reason.

    `outdated`: a later start of the same data directory is already connected. `unlisted_at`: see Hello.
    """

    reason: _Text
    outdated: bool = False
    lineage: Lineage | None = None
    unlisted_at: Index = 0


class ReporterHello(msgspec.Struct, array_like=True, frozen=True, tag="reporter"):
    """The handshake of a node's busy reporter, with these fields of the node's Hello. The acceptor echoes it."""

    cluster_id: _Text
    name: _NodeName
    start: Index


Greeting = Hello | Refusal | ReporterHello


def _reject_extension(code: int, data: memoryview) -> NoReturn:
    raise BadMessage(f"extension type {code}")


_pack = msgspec.msgpack.Encoder().encode
_unpack_greeting: Final = msgspec.msgpack.Decoder(Greeting).decode
_DECODING_ERRORS: Final = (ValueError, TypeError, OverflowError, RecursionError)
_unpack_message: Final = msgspec.msgpack.Decoder(Message, ext_hook=_reject_extension).decode


def supports_protocol(protocol: int) -> bool:
    """Whether this build shares a protocol version with a peer whose highest is `protocol`. The lower one is used."""
    return min(protocol, PROTOCOL_VERSION) >= PROTOCOL_VERSION_MIN


def encode_message(message: Message) -> bytes:
    """The frame of `message`. Raises FrameTooLong; TypeError for a body that msgpack cannot express."""
    payload = _pack(message)
    size = len(payload)
    if size > limits.FRAME_COMPRESS_BYTES_MIN:
        return encode_frame(payload)
    # `encode_frame` without compression, inlined for speed. The length includes the byte of the flags, which are 0.
    return _pack_head(size + 1, _extend_crc32c(_FLAG_CRCS[0], payload), 0) + payload


def encode_greeting(greeting: Greeting) -> bytes:
    """The frame of a handshake message. Raises FrameTooLong."""
    frame = encode_frame(_pack(greeting))
    if len(frame) > limits.HANDSHAKE_BYTES_MAX:
        raise FrameTooLong(f"a greeting of {len(frame)} bytes")
    return frame


def validate_hello(hello: Hello) -> Hello:
    """`hello` as a peer will decode it. Raises ValueError if it exceeds a limit that the peer enforces."""
    return msgspec.convert(msgspec.to_builtins(hello), Hello)


def encode_frame(payload: bytes) -> bytes:
    """The frame of `payload`, compressed if that saves enough. Raises FrameTooLong."""
    flags = 0
    if len(payload) > limits.FRAME_COMPRESS_BYTES_MIN:
        if len(payload) > limits.DECOMPRESSED_BYTES_MAX:
            raise FrameTooLong(f"a message of {len(payload)} bytes")
        compressed = lz4.frame.compress(payload, store_size=True)
        if len(compressed) < len(payload):
            flags = _FLAG_LZ4
            payload = compressed
        if len(payload) >= limits.FRAME_BYTES_MAX:  # the flags need one byte of the limit
            raise FrameTooLong(f"a frame of {len(payload)} bytes")
    return _pack_head(len(payload) + 1, _extend_crc32c(_FLAG_CRCS[flags], payload), flags) + payload


def decode_message(payload: bytes) -> Message:
    """The message in `payload`, every field checked. Raises BadMessage, also for a tag that is not known."""
    try:
        return _unpack_message(payload)
    except _DECODING_ERRORS as error:
        raise BadMessage(str(error)) from error


def decode_greeting(payload: bytes) -> Greeting:
    """The handshake message in `payload`. Raises BadMessage."""
    try:
        return _unpack_greeting(payload)
    except _DECODING_ERRORS as error:
        raise BadMessage(str(error)) from error


class FrameDecoder:
    """Splits a byte stream into payloads, however it is fragmented.

    `feed` a piece, then call `next_payload` until it gives None, or there is nothing `more`. Keeps at most one
    incomplete frame, and nothing for bytes that have not arrived. Every byte is copied a bounded number of times,
    however small the pieces. After a BadFrame the stream cannot be read any further, and every later call raises it
    again.
    """

    __slots__ = ("_broken", "_data", "_needed_bytes", "_partial", "_position", "frame_bytes_max", "more")

    def __init__(self, frame_bytes_max: int = limits.FRAME_BYTES_MAX) -> None:
        """`frame_bytes_max` bounds flags and payload of a frame; it may be changed between two frames."""
        self.frame_bytes_max = frame_bytes_max
        self._data = b""  # pieces that hold at least one whole frame, read up to _position
        self._position = 0
        self._partial = bytearray()  # the beginning of a frame that takes _needed_bytes bytes, prefix included
        self._needed_bytes = _PREFIX.size
        self._broken: str | None = None  # the problem of the first bad frame
        self.more = False  # whether any bytes follow the last payload

    def feed(self, data: bytes) -> None:
        """Take in the next piece. Never raises."""
        if self._broken is not None:
            return

        # Unread bytes are in `_data` or in `_partial`, never in both.
        if self._data:
            data = self._data[self._position :] + data
        elif self._partial:
            self._partial += data
            if len(self._partial) < self._needed_bytes:
                return
            data = bytes(self._partial)
            self._partial.clear()
        self._data = data
        self._position = 0

    def next_payload(self) -> bytes | None:
        """The next payload, decompressed, or None until more is fed. Raises BadFrame."""
        if self._broken is not None:
            raise BadFrame(self._broken)

        data = self._data
        start = self._position
        size = len(data)
        if size - start < _PREFIX.size:
            self._keep_partial_frame(_PREFIX.size)
            return None

        length, crc = _unpack_prefix(data, start)
        if not 0 < length <= self.frame_bytes_max:
            raise self._fail(f"a frame of {length} bytes, where 1 to {self.frame_bytes_max} are allowed")
        end = start + _PREFIX.size + length
        if end > size:
            self._keep_partial_frame(_PREFIX.size + length)
            return None

        flags = data[start + _PREFIX.size]
        if flags > _FLAG_LZ4:
            raise self._fail(f"flags {flags:#x}")
        payload = data[start + _HEAD.size : end]
        if _extend_crc32c(_FLAG_CRCS[flags], payload) != crc:
            raise self._fail("checksum")
        if flags:
            try:
                payload = _decompress(payload, self.frame_bytes_max)
            except BadFrame as error:
                raise self._fail(str(error)) from error

        self.more = end < size
        if self.more:
            self._position = end
        else:
            self._data = b""
            self._position = 0
        return payload

    @property
    def pending(self) -> int:
        """Bytes that were fed and not yet handed out."""
        return len(self._data) - self._position + len(self._partial)

    def _fail(self, problem: str) -> BadFrame:
        self._broken = problem
        self._data = b""
        self._position = 0
        self._partial = bytearray()
        return BadFrame(problem)

    def _keep_partial_frame(self, need: int) -> None:
        """Set the unread bytes aside until `need` bytes of their frame have arrived."""
        if self._data:
            self._partial += memoryview(self._data)[self._position :]
            self._data = b""
            self._position = 0
        self._needed_bytes = need


def _decompress(compressed: bytes, frame_bytes_max: int) -> bytes:
    """The content of one whole LZ4 frame that states its size. Raises BadFrame."""
    # During the handshake, the small limit of a frame also applies to its content.
    size_max = limits.DECOMPRESSED_BYTES_MAX if frame_bytes_max >= limits.FRAME_BYTES_MAX else frame_bytes_max
    try:
        size = int(lz4.frame.get_frame_info(compressed)["content_size"])
        if not 0 < size <= min(size_max, len(compressed) * _LZ4_RATIO_MAX):
            raise BadFrame(f"{len(compressed)} bytes that claim to decompress to {size}")
        decompressor = lz4.frame.LZ4FrameDecompressor()
        payload: bytes = decompressor.decompress(compressed, max_length=size)
    except (RuntimeError, EOFError) as error:
        raise BadFrame(f"compression: {error}") from error
    if len(payload) != size or not decompressor.eof or decompressor.unused_data:
        raise BadFrame(f"compression: not a frame of {size} bytes")
    return payload
