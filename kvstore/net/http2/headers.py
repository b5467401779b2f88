"""Header blocks: those of requests, decoded with the `hpack` library, and those of answers, made without any state.

Clients are requested to keep no dynamic table (HEADER_TABLE_SIZE is 0). Their blocks are a little longer, but each has
the same meaning on every connection, so decoded blocks are cached for all connections. `grpc-timeout`, the one field
that a gRPC client changes from call to call, is cut out first. Until a client has applied that setting, or if it
ignores it, each of its blocks is decoded in full.
"""

import re
from collections.abc import Iterable
from typing import Any, Final

from hpack import Decoder, Encoder, HPACKError
from hpack.huffman_table import decode_huffman

from kvstore import limits
from kvstore.net.http2.frames import COMPRESSION_ERROR, ConnectionFault

TIMEOUT: Final = b"grpc-timeout"


class Headers(dict[bytes, bytes]):
    """Headers by name, including pseudo-headers but not `grpc-timeout`. Repeated fields are joined by commas. Requests
    with equal headers share one instance.
    """

    __slots__ = ("about",)

    about: Any
    """Where the handler may cache what it derives from these headers."""

    def __init__(self) -> None:
        super().__init__()
        self.about = None


_CacheKey = bytes | tuple[bytes, bytes]
"""A whole block if it has no `grpc-timeout`; otherwise the bytes before that field and the bytes after it."""

# Matches all the names of a request, each followed by a space, as in b":method :path content-type ".
_VALID_NAME_LIST: Final = re.compile(
    rb"(?::[a-z]+ )*"  # first the pseudo-headers
    rb"(?:[!#$%&'*+.^_`|~0-9a-z-]+ )*"  # then the regular ones, in lower case
)
_FORBIDDEN_IN_VALUES: Final = re.compile(rb"[\0\r\n]")
_PSEUDO_HEADERS: Final = frozenset({b":method", b":scheme", b":path", b":authority"})
_REASON_CHARS_MAX: Final = 200
# These describe a connection of HTTP/1, and are forbidden in HTTP/2.
_HTTP1_HEADERS: Final = frozenset({b"connection", b"proxy-connection", b"keep-alive", b"transfer-encoding", b"upgrade"})


class MalformedRequest(Exception):
    """A header block that decodes but is not a valid request. Only its stream is reset."""


class HeaderCache:
    """Decoded header blocks, shared by all connections of a server."""

    def __init__(self) -> None:
        self._known: dict[_CacheKey, Headers] = {}
        self.get = self._known.get

    def keep(self, block: _CacheKey, size: int, headers: Headers) -> None:
        """Caches the headers of `block`, which has `size` bytes."""
        if size > limits.HTTP2_CACHED_BLOCK_BYTES_MAX:
            return
        if len(self._known) >= limits.HTTP2_CACHED_BLOCKS_MAX:
            self._known.clear()
        self._known[block] = headers


class HeaderDecoder:
    """The HPACK decoder of one connection. Every header block must pass through it, in order."""

    def __init__(self, cache: HeaderCache) -> None:
        self._decoder = Decoder(limits.HTTP2_HEADERS_BYTES_MAX)
        self._table = self._decoder.header_table
        self._cache = cache

    def request(self, block: bytes) -> tuple[Headers, bytes]:
        """A request's headers and its `grpc-timeout` (b"" if absent). Raises MalformedRequest, ConnectionFault."""
        # With a dynamic table, the meaning of a block depends on the blocks before it.
        if self._table.maxsize or block[:1] in _TABLE_RESIZE_MARKERS:
            return self._decode_uncached(block)

        headers = self._cache.get(block)
        if headers is not None:
            return headers, b""  # only blocks without a timeout are cached whole

        parts = _split_at_timeout(block)
        if parts is None:
            return self._decode_and_cache_whole(block)

        # The timeout differs from call to call, so the cache key is the bytes around it.
        before, timeout, after = parts
        headers = self._cache.get((before, after))
        if headers is None:
            try:
                headers = _validated_headers(self.fields(before) + self.fields(after))
            except ConnectionFault:  # the bytes that looked like the timeout were a part of another field
                return self._decode_uncached(block)
            self._cache_if_stateless((before, after), len(block), headers)
        return headers, timeout

    def _decode_and_cache_whole(self, block: bytes) -> tuple[Headers, bytes]:
        headers, timeout = self._decode_uncached(block)
        if not timeout:  # the block may have one in an encoding that `_split_at_timeout` does not recognize
            self._cache_if_stateless(block, len(block), headers)
        return headers, timeout

    def _decode_uncached(self, block: bytes) -> tuple[Headers, bytes]:
        headers = _validated_headers(self.fields(block))
        return headers, headers.pop(TIMEOUT, b"")

    def _cache_if_stateless(self, key: _CacheKey, size: int, headers: Headers) -> None:
        if not self._table.maxsize:  # otherwise this block has opened a dynamic table, despite our setting
            self._cache.keep(key, size, headers)

    def fields(self, block: bytes) -> list[tuple[bytes, bytes]]:
        """The fields of any block. Raises ConnectionFault."""
        try:
            return list(self._decoder.decode(block, raw=True))
        except HPACKError as error:
            why = str(error)[:_REASON_CHARS_MAX]  # it may show all of the block
            raise ConnectionFault(COMPRESSION_ERROR, f"a header block cannot be read: {why}") from None


def _validated_headers(fields: list[tuple[bytes, bytes]]) -> Headers:
    """The headers of a request with these fields. Raises MalformedRequest."""
    names = [name for name, _ in fields]
    if not _VALID_NAME_LIST.fullmatch(b" ".join(names) + b" "):
        raise MalformedRequest("a header has an invalid name, or a pseudo-header follows a regular one")

    headers = Headers()
    for name, value in fields:
        if name not in headers:
            headers[name] = value
        elif name[:1] == b":":
            raise MalformedRequest(f"{name.decode()} occurs twice")
        else:
            separator = b"; " if name == b"cookie" else b","
            headers[name] += separator + value

    if any(_FORBIDDEN_IN_VALUES.search(value) for value in headers.values()):
        raise MalformedRequest("a header contains a line break")
    # HTTP/2 allows the header `te` only with the value "trailers".
    if not _HTTP1_HEADERS.isdisjoint(headers) or headers.get(b"te", b"trailers") != b"trailers":
        raise MalformedRequest("a connection-specific header is not allowed in HTTP/2")
    if any(name not in _PSEUDO_HEADERS for name in names if name[:1] == b":"):
        raise MalformedRequest("a pseudo-header is not valid in a request")
    if not (b":method" in headers and b":scheme" in headers and headers.get(b":path")):
        raise MalformedRequest(":method, :scheme and :path are needed")
    return headers


# The first byte of a block that changes the size of the dynamic table.
_TABLE_RESIZE_MARKERS: Final = frozenset(bytes((first,)) for first in range(0x20, 0x40))

# The name `grpc-timeout` as a literal, with and without Huffman coding. The slice drops the byte before it, which
# selects the indexing mode, and the empty value after it.
_ENCODED_TIMEOUT_NAMES: Final = tuple(
    Encoder().encode([(TIMEOUT, b"")], huffman=huffman)[1:-1] for huffman in (True, False)
)
_LITERAL_NAME_MARKERS: Final = (0x00, 0x10, 0x40)  # the values of that byte that announce a literal name


def _split_at_timeout(block: bytes) -> tuple[bytes, bytes, bytes] | None:
    """The bytes before the timeout header, its value, and the bytes after it; None if it is absent."""
    for encoded_name in _ENCODED_TIMEOUT_NAMES:
        name_at = block.find(encoded_name)
        if name_at <= 0 or block[name_at - 1] not in _LITERAL_NAME_MARKERS:
            continue

        # The byte after the name has the Huffman flag and 7 bits of length; 0x7F begins a longer length.
        value_at = name_at + len(encoded_name) + 1
        if value_at > len(block):
            return None
        is_huffman = block[value_at - 1] & 0x80
        size = block[value_at - 1] & 0x7F
        end = value_at + size
        if size == 0x7F or end > len(block):
            return None

        value = block[value_at:end]
        try:
            return block[: name_at - 1], decode_huffman(value) if is_huffman else value, block[end:]
        except HPACKError:
            return None
    return None


def encoded(fields: Iterable[tuple[bytes, bytes]]) -> bytes:
    """A header block with `fields` that uses no table. The zero byte announces a field with a literal name."""
    return b"".join([b"\0" + _string_literal(name) + _string_literal(value) for name, value in fields])


def _string_literal(data: bytes) -> bytes:
    """An HPACK string literal: the length as a 7-bit-prefix integer, then the bytes."""
    excess = len(data) - 0x7F
    if excess < 0:
        return bytes((len(data),)) + data

    # The rest of the length follows in groups of 7 bits, lowest first. The top bit says that another one follows.
    length_bytes = bytearray((0x7F,))
    while excess > 0x7F:
        length_bytes.append(excess & 0x7F | 0x80)
        excess >>= 7
    length_bytes.append(excess)
    return bytes(length_bytes) + data
