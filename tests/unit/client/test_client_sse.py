"""Server-sent events: parsing does not depend on chunking, and event size is bounded."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.client.watch import Event, Parser

LINE_ENDINGS = st.sampled_from([b"\n", b"\r\n", b"\r"])
LINES = st.sampled_from(
    [b"", b"", b": comment", b"event: put", b"event:delete", b"data: {}", b"data:  two", b"data", b"id: 7", b"id:8"]
)


def parse_chunks(chunks: list[bytes]) -> list[Event]:
    parser = Parser()
    return [event for chunk in chunks for event in parser.feed(chunk)]


def reference_parse(lines: list[bytes]) -> list[Event]:
    """A reference parser that follows the standard, one whole line at a time."""
    events = []
    name = ""
    data = []
    event_id = None

    for line in lines:
        if line == b"":
            if data:
                events.append(Event(name or "message", "\n".join(data), event_id))
            name = ""
            data = []
            event_id = None
            continue

        field, _, text = line.decode().partition(":")
        text = text[1:] if text.startswith(" ") else text
        if field == "data":
            data.append(text)
        elif field == "event":
            name = text
        elif field == "id":
            event_id = text
    return events


@given(st.lists(st.tuples(LINES, LINE_ENDINGS)), st.data())
def test_parsed_events_do_not_depend_on_chunking(lines: list[tuple[bytes, bytes]], data: st.DataObject) -> None:
    # A CR before an empty line that ends with LF would be one line end, not two.
    if data.draw(st.booleans()):
        lines = [(line, b"\n" if end == b"\r" else end) for line, end in lines]
    else:
        lines = [(line, b"\r") for line, _ in lines]

    whole = b"".join(line + end for line, end in lines)
    cuts = sorted(data.draw(st.lists(st.integers(0, len(whole)), max_size=8)))
    chunks = [whole[start:stop] for start, stop in zip([0, *cuts], [*cuts, len(whole)], strict=True)]

    expected = reference_parse([line for line, _ in lines])
    assert parse_chunks([whole]) == expected
    assert parse_chunks(chunks) == expected
    assert parse_chunks([whole[i : i + 1] for i in range(len(whole))]) == expected


def test_event_stream_of_a_node_is_parsed() -> None:
    text = b': from revision 3 on\n\nevent: put\ndata: {"key":"a"}\n\nid: 3\nevent: delete\ndata: {"key":"b"}\n\n'
    assert parse_chunks([text]) == [Event("put", '{"key":"a"}', None), Event("delete", '{"key":"b"}', "3")]


@pytest.mark.parametrize(
    "text", [b"data: " + b"x" * 200, b"data: x\n" * 200, b"x" * 200], ids=["long line", "many lines", "long field name"]
)
def test_endless_event_is_refused(text: bytes) -> None:
    parser = Parser(bytes_max=100)
    with pytest.raises(ValueError, match="longer"):
        parser.feed(text)


def test_invalid_utf8_is_refused() -> None:
    with pytest.raises(UnicodeDecodeError):
        Parser().feed(b"data: \xff\n\n")
