"""The messages and handshakes of peers, and their encoding. Pure."""

import struct
from typing import Annotated, Any, Final, NamedTuple, NoReturn, Protocol

import google_crc32c
import lz4.frame
import msgspec

from kvstore import limits
from kvstore.limits import REQUEST_ID_CHARS_MAX, TRACEPARENT_CHARS_MAX
from kvstore.model.features import LEVEL

# Messages between peers. Every message is an array with its tag first, validated field by field on arrival.
#
# Terms, indices and names are those of the Raft paper (Ongaro and Ousterhout 2014) and dissertation (Ongaro 2014).
# Replies carry the term and the number (`seq`) of what they answer, so that a stale one is recognized.

Index = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
Name = Annotated[str, msgspec.Meta(max_length=64)]


# The `seq` of a reply that only reports a higher term: the leader of that term must not take it for a reply to one of
# its own messages. Leaders number from 1.
NO_MESSAGE: Final = 0
COMMIT_NOTICES: Final = 7
# The `round` of a ReadRound or ReadRoundReply that only shows that its sender leads or follows (rule R15).
# Rounds are numbered from 1, so versions before 0.11.0 ignore it.
KEEPALIVE: Final = 0


class _Message(msgspec.Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    pass


class Append(_Message, frozen=True, tag=1):
    """AppendEntries. `entries` are (term, command) from `prev_index + 1` on.

    `echo` and `majority_age_us`: see kvstore.raft.staleness. `sync_commit`: make the commit index durable before
    answering (level ALL). `reserve`: a majority lacks room, so
    these entries are ones that free some, and may use the room held in reserve.

    With `seq` NO_MESSAGE it is a commit notice: it has no entries and gets no reply. Only for peers at feature level
    COMMIT_NOTICES or above.
    """

    term: Index
    seq: Index
    prev_index: Index
    prev_term: Index
    commit_index: Index
    sync_commit: bool
    reserve: bool
    entries: list[tuple[Index, bytes]]
    echo: Index = 0
    majority_age_us: Index = 0


class AppendReply(_Message, frozen=True, tag=2):
    """Answer to Append `seq`. On success `index` is the last that matches and is durable here.

    On failure (`index`, `hint_term`) is the place to try next: the last entry here whose term is not above the one
    given. `applied` and `commit_durable` show how far this node has applied and made the commit index durable. Without
    `room` its disk is full, and it took no new entries; without `reserve` it takes no deletes either. `clock`: a token
    of the sender's clock, for the echo.
    """

    term: Index
    seq: Index
    success: bool
    index: Index
    hint_term: Index
    applied: Index
    commit_durable: Index
    room: bool = True
    reserve: bool = True
    clock: Index = 0


class VoteRequest(_Message, frozen=True, tag=3):
    """RequestVote. `pre`: a pre-vote (dissertation 9.6). `transfer`: the leader requested this election."""

    term: Index
    last_index: Index
    last_term: Index
    pre: bool
    transfer: bool


class VoteReply(_Message, frozen=True, tag=4):
    """Answer to VoteRequest. `term` is the term voted in if granted, else the sender's own."""

    term: Index
    granted: bool
    pre: bool


class ReadRound(_Message, frozen=True, tag=5):
    """The leader asks for confirmation that it still leads (ReadIndex, dissertation 6.4)."""

    term: Index
    round: Index


class ReadRoundReply(_Message, frozen=True, tag=6):
    """The sender's term when it saw ReadRound `round`."""

    term: Index
    round: Index


class SnapshotChunk(_Message, frozen=True, tag=7):
    """InstallSnapshot: bytes of the file at `offset`, of `size` in all, covering the log to (`index`, `index_term`)."""

    term: Index
    seq: Index
    index: Index
    index_term: Index
    offset: Index
    size: Index
    data: bytes


class SnapshotReply(_Message, frozen=True, tag=8):
    """Answer to SnapshotChunk `seq`: `offset` bytes are here; `done` when the snapshot was installed or not needed.
    Without `room` there is none for a snapshot of this size.
    """

    term: Index
    seq: Index
    index: Index
    offset: Index
    done: bool
    room: bool = True


class TimeoutNow(_Message, frozen=True, tag=9):
    """Leadership transfer: campaign at once (dissertation 3.10)."""

    term: Index


class Call(_Message, frozen=True, tag=10):
    """A request of one node's service layer to another's, answered by Return with the same `id`."""

    id: Index
    method: Name
    body: list[Any]


# The version of a build's calls, sent in its handshake: 2 knows TracedCall.
CALLS: Final = 2


class TracedCall(Call, frozen=True, tag=12):
    """A Call with the context of its request (kvstore.util.request_context); only for peers that support it."""

    request_id: Annotated[str, msgspec.Meta(max_length=REQUEST_ID_CHARS_MAX)]
    traceparent: Annotated[str, msgspec.Meta(max_length=TRACEPARENT_CHARS_MAX)]


class Return(_Message, frozen=True, tag=11):
    """The answer to Call `id`: a `body`, or the `error` as a problem (kvstore.errors)."""

    id: Index
    body: list[Any] | None
    error: dict[str, Any] | None


Message = (
    Append
    | AppendReply
    | VoteRequest
    | VoteReply
    | ReadRound
    | ReadRoundReply
    | SnapshotChunk
    | SnapshotReply
    | TimeoutNow
    | Call
    | TracedCall
    | Return
)


def is_keepalive(message: Message) -> bool:
    """Whether `message` is a keepalive; see KEEPALIVE."""
    return (type(message) is ReadRound or type(message) is ReadRoundReply) and message.round == KEEPALIVE


class BadMessage(ValueError):
    """Bytes from a peer that are not a valid message."""


# Frames and handshakes as bytes: what peers put on a connection. Pure, no I/O.
#
# A frame is
#
#     u32 length | u32 CRC32C | u8 flags | payload          (big endian)
#
# `length` counts flags and payload, the checksum covers both, bit 0 of flags says that the payload is an LZ4 frame. The
# payload is one msgpack array: a message (kvstore.transport.messages), or on a new connection a Hello or a Refusal.
#
# What arrives is hostile until proved otherwise. A length is checked before anything is kept for it, a decompressed
# size before anything is allocated for it. The decoder of msgspec is used, which builds the declared types straight
# from the bytes: it allocates no array for the length that a header merely claims, and is an order of magnitude faster
# than unpacking first and checking afterwards. Everything that is wrong with received bytes is a BadMessage.

PROTOCOL_VERSION: Final = 1
PROTOCOL_VERSION_MIN: Final = 1

_PREFIX: Final = struct.Struct(">II")
_HEAD: Final = struct.Struct(">IIB")
_FLAG_LZ4: Final = 1
_pack_head = _HEAD.pack
_unpack_prefix = _PREFIX.unpack_from
_extend = google_crc32c.extend
_FLAG_CRCS: Final = tuple(google_crc32c.value(bytes((flags,))) for flags in (0, _FLAG_LZ4))
_LZ4_RATIO_MAX: Final = 255  # a byte of an LZ4 block stands for at most 255 bytes of output

_Text = Annotated[str, msgspec.Meta(max_length=limits.HANDSHAKE_TEXT_CHARS_MAX)]
_NodeName = Annotated[str, msgspec.Meta(min_length=1, max_length=limits.NAME_CHARS_MAX)]


class BadFrame(BadMessage):
    """Bytes from a peer that are not a valid frame: the length, checksum, flags or compression are wrong."""


class FrameTooLong(ValueError):
    """An outgoing message is larger than any peer accepts. It was not sent."""


class Hello(msgspec.Struct, array_like=True, frozen=True, tag="hello"):
    """The handshake of a peer. `protocol` is the highest version that it knows, `features` its level of
    kvstore.model.features, `calls` the version of its calls (CALLS), `start` a random number of this start, 0 from
    older versions. Later versions may add fields at the end.
    """

    protocol: Annotated[int, msgspec.Meta(ge=1, le=0xFFFF)]
    cluster_id: _Text
    name: _NodeName
    identity: _Text
    incarnation: Index
    http: _Text
    address: _Text = ""
    has_log: bool = True
    features: Annotated[int, msgspec.Meta(ge=1, le=0xFFFF)] = 1
    calls: Annotated[int, msgspec.Meta(ge=1, le=0xFFFF)] = 1
    start: Index = 0
    etcd: _Text = ""
    redis: _Text = ""
    priority: Index = limits.LEADER_PRIORITY_DEFAULT


class Refusal(msgspec.Struct, array_like=True, frozen=True, tag="refused"):
    """The acceptor's reply to a Hello that it rejects, with the reason.

    `outdated`: a later start of the same data directory is already connected.
    """

    reason: _Text
    outdated: bool = False


Greeting = Hello | Refusal


def with_log_state(hello: Hello, *, has_log: bool) -> Hello:
    """A copy of `hello` with the current `has_log`, which may change between handshakes."""
    return msgspec.structs.replace(hello, has_log=has_log)


def _reject_extension(code: int, data: memoryview) -> NoReturn:
    raise BadMessage(f"extension type {code}")


_pack = msgspec.msgpack.Encoder().encode
_unpack_greeting: Final = msgspec.msgpack.Decoder(Greeting).decode
_NO_MESSAGE: Final = (ValueError, TypeError, OverflowError, RecursionError)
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
    return _pack_head(size + 1, _extend(_FLAG_CRCS[0], payload), 0) + payload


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
        packed = lz4.frame.compress(payload, store_size=True)
        if len(packed) < len(payload):
            flags, payload = _FLAG_LZ4, packed
        if len(payload) >= limits.FRAME_BYTES_MAX:
            raise FrameTooLong(f"a frame of {len(payload)} bytes")
    return _pack_head(len(payload) + 1, _extend(_FLAG_CRCS[flags], payload), flags) + payload


def decode_message(payload: bytes) -> Message:
    """The message in `payload`, every field checked. Raises BadMessage, also for a tag that is not known."""
    try:
        return _unpack_message(payload)  # type: ignore[no-any-return]
    except _NO_MESSAGE as error:
        raise BadMessage(str(error)) from error


def decode_greeting(payload: bytes) -> Greeting:
    """The handshake message in `payload`. Raises BadMessage."""
    try:
        return _unpack_greeting(payload)  # type: ignore[no-any-return]
    except _NO_MESSAGE as error:
        raise BadMessage(str(error)) from error


class FrameDecoder:
    """Splits a byte stream into payloads, however it is fragmented.

    `feed` a piece, then call `next_payload` until it gives None, or there is nothing `more`. Keeps at most one
    incomplete frame, and nothing for bytes that have not arrived. Every byte is copied a bounded number of times,
    however small the pieces. After a BadFrame the stream cannot be read any further, and every later call raises it
    again.
    """

    __slots__ = ("_at", "_broken", "_data", "_need", "_partial", "frame_bytes_max", "more")

    def __init__(self, frame_bytes_max: int = limits.FRAME_BYTES_MAX) -> None:
        """`frame_bytes_max` bounds flags and payload of a frame; it may be changed between two frames."""
        self.frame_bytes_max = frame_bytes_max
        self._data = b""  # pieces that hold at least one whole frame, read up to _at
        self._at = 0
        self._partial = bytearray()  # the beginning of a frame that takes _need bytes, prefix included
        self._need = _PREFIX.size
        self._broken: str | None = None
        self.more = False  # bytes behind the last payload

    def feed(self, data: bytes) -> None:
        """Take in the next piece. Never raises."""
        if self._broken is not None:
            return
        if self._data:
            data = self._data[self._at :] + data
        elif self._partial:
            self._partial += data
            if len(self._partial) < self._need:
                return
            data = bytes(self._partial)
            self._partial.clear()
        self._data, self._at = data, 0

    def next_payload(self) -> bytes | None:
        """The next payload, decompressed, or None until more is fed. Raises BadFrame."""
        if self._broken is not None:
            raise BadFrame(self._broken)
        data, at = self._data, self._at
        size = len(data)
        if size - at < _PREFIX.size:
            self._keep(_PREFIX.size)
            return None
        length, crc = _unpack_prefix(data, at)
        if not 0 < length <= self.frame_bytes_max:
            raise self._fail(f"a frame of {length} bytes, where 1 to {self.frame_bytes_max} are allowed")
        end = at + _PREFIX.size + length
        if end > size:
            self._keep(_PREFIX.size + length)
            return None
        flags = data[at + _PREFIX.size]
        if flags > _FLAG_LZ4:
            raise self._fail(f"flags {flags:#x}")
        payload = data[at + _HEAD.size : end]
        if _extend(_FLAG_CRCS[flags], payload) != crc:
            raise self._fail("checksum")
        if flags:
            try:
                payload = _decompress(payload, self.frame_bytes_max)
            except BadFrame as error:
                raise self._fail(str(error)) from error
        self.more = end < size
        self._data, self._at = (data, end) if self.more else (b"", 0)
        return payload

    @property
    def pending(self) -> int:
        """Bytes that were fed and not yet handed out."""
        return len(self._data) - self._at + len(self._partial)

    def _fail(self, problem: str) -> BadFrame:
        self._broken = problem
        self._data, self._at, self._partial = b"", 0, bytearray()
        return BadFrame(problem)

    def _keep(self, need: int) -> None:
        if self._data:
            self._partial += memoryview(self._data)[self._at :]
            self._data, self._at = b"", 0
        self._need = need


def _decompress(packed: bytes, frame_bytes_max: int) -> bytes:
    """The content of one whole LZ4 frame that states its size. Raises BadFrame."""
    bound = limits.DECOMPRESSED_BYTES_MAX if frame_bytes_max >= limits.FRAME_BYTES_MAX else frame_bytes_max
    try:
        size = int(lz4.frame.get_frame_info(packed)["content_size"])
        if not 0 < size <= min(bound, len(packed) * _LZ4_RATIO_MAX):
            raise BadFrame(f"{len(packed)} bytes that claim to decompress to {size}")
        decompressor = lz4.frame.LZ4FrameDecompressor()
        payload: bytes = decompressor.decompress(packed, max_length=size)
    except (RuntimeError, EOFError) as error:
        raise BadFrame(f"compression: {error}") from error
    if len(payload) != size or not decompressor.eof or decompressor.unused_data:
        raise BadFrame(f"compression: not a frame of {size} bytes")
    return payload


class Peer(NamedTuple):
    """The other end of a connection, according to its handshake. `address` is where it can be dialed; `has_log` whether
    its log held anything at that moment; `features` its level (kvstore.model.features); `calls` the version of its
    calls (CALLS). `incarnation` counts the starts of its directory, `start` is a random number of this start. `found`:
    it was reached at the address that it advertises. `http`, `etcd`: its client URLs. `redis`: HOST:PORT
    for Redis clients; empty without that port, and before 0.11. `priority`: its `leader_priority`.
    """

    name: str
    identity: str
    incarnation: int
    http: str
    address: str = ""
    has_log: bool = True
    features: int = LEVEL
    calls: int = CALLS
    start: int = 0
    found: bool = False
    etcd: str = ""
    redis: str = ""
    priority: int = limits.LEADER_PRIORITY_DEFAULT

    def outdates(self, other: "Peer") -> bool:
        """Whether this is a later start of the same data directory than `other`.

        If two copies were started equally often, the random `start` breaks the tie, the same way on every node.
        """
        return self.identity == other.identity and (self.incarnation, self.start) > (other.incarnation, other.start)


class Transport(Protocol):
    """Sends to peers. One connection for each direction; FIFO within a connection; nothing survives a reconnect."""

    def send(self, peer: str, message: Message) -> bool:
        """Queue `message`. Returns False if there is no connection, or if its buffer is full, which aborts it."""

    def peer(self, name: str) -> Peer | None:
        """The handshake of the present outgoing connection to `name`, or None while there is none."""

    def refusal(self, name: str) -> str | None:
        """Why the handshake with `name` was rejected by either side, or None."""


class TransportEvents(Protocol):
    """Notifications of the transport to its owner, always from the event loop, never from inside `send`."""

    def peer_connected(self, peer: Peer) -> None:
        """Messages to `peer` can be sent from now on."""

    def peer_disconnected(self, name: str) -> None:
        """The outgoing connection has ended; messages in flight are lost."""

    def peer_lost(self, name: str) -> None:
        """The incoming connection was closed by the other side: its process has probably ended."""

    def peer_refuses_start(self, name: str, reason: str) -> None:
        """`name` is connected to a later start of this node's directory, and refuses this one."""

    def peer_runs_twice(self, name: str, detail: str) -> None:
        """This node has refused an earlier start of the directory of `name`, while a later one is connected."""

    def peer_message(self, name: str, message: Message, more: bool = False) -> None:
        """A validated message, in the order in which it was sent on its connection. `more`: other messages arrived with
        it, so the work that it triggers may wait for the end of the loop iteration.
        """
