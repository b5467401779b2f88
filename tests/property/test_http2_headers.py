"""Header blocks decode as they do in the library, with or without the cache."""

from hpack import Decoder, Encoder
from hypothesis import example, given, settings
from hypothesis import strategies as st

from kvstore.net.http2.frames import ConnectionFault
from kvstore.net.http2.headers import TIMEOUT, HeaderCache, HeaderDecoder, MalformedRequest, encoded
from tests.support.examples import examples

REQUEST_HEADERS = [(b":method", b"POST"), (b":scheme", b"http"), (b":path", b"/a.B/C")]
ENCODED_TIMEOUTS = [
    encoder.encode([(TIMEOUT, b"1S")], huffman=huffman) for huffman in (True, False) for encoder in [Encoder()]
]

names = st.sampled_from([b"user-agent", b"token", b"x", TIMEOUT])
# Among them values that look like a timeout in the middle of a block.
values = st.one_of(st.sampled_from([b"", b"5S", b"4999812u", *ENCODED_TIMEOUTS]), st.binary(max_size=200))
requests = st.lists(st.tuples(names, values), max_size=6, unique_by=lambda field: field[0])


@settings(max_examples=examples(50), deadline=None)
@given(
    st.lists(st.tuples(requests, st.booleans(), st.sampled_from([0, 0, 0, 100])), min_size=1, max_size=5),
    st.sampled_from([0, 4_096]),
)
@example([([], False, 100), ([], False, 0), ([(b"grpc-timeout", b"1S")], False, 100), ([], False, 100)], 0)
def test_block_decodes_the_same_with_and_without_the_cache(blocks, first_size):
    cache = HeaderCache()
    for _ in range(2):  # two connections that share what is remembered
        encoder = Encoder()
        ours = HeaderDecoder(cache)
        library = Decoder()
        encoder.header_table_size = first_size

        for fields, huffman, table_size in blocks:
            if not first_size:
                encoder.header_table_size = table_size
            block = encoder.encode([*REQUEST_HEADERS, *fields], huffman=huffman)
            expected = dict(library.decode(block, raw=True))

            try:
                found, timeout = ours.request(block)
            except MalformedRequest:
                assert any(set(value) & set(b"\0\r\n") for _, value in fields)
            else:
                assert timeout == expected.pop(b"grpc-timeout", b"")
                assert found == expected


@settings(max_examples=examples(100), deadline=None)
@given(st.lists(st.one_of(st.binary(max_size=40), st.sampled_from([b" ", *ENCODED_TIMEOUTS])), max_size=5))
@example([encoded(REQUEST_HEADERS)])
def test_arbitrary_bytes_decode_or_raise_a_protocol_error(parts):
    cache = HeaderCache()
    ours = HeaderDecoder(cache)
    library = Decoder()

    for block in (b" ", *parts, *parts):
        try:
            expected = list(library.decode(block, raw=True))
        except Exception:
            expected = None

        try:
            found, timeout = ours.request(block)
        except MalformedRequest:
            assert expected is not None
        except ConnectionFault:
            assert expected is None
            return
        else:
            fields = dict(expected)
            assert timeout == fields.pop(b"grpc-timeout", b"")
            assert found == fields


@settings(max_examples=examples(50), deadline=None)
@given(st.lists(st.tuples(st.binary(min_size=1, max_size=300), st.binary(max_size=40_000)), max_size=4))
def test_encoded_headers_are_decoded_by_the_library(fields):
    assert list(Decoder(1 << 20).decode(encoded(fields), raw=True)) == fields
