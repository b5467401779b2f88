"""The request context: valid request ids and trace parents, from a client and from another node."""

import asyncio

import pytest

from kvstore.client.transport import traced, with_trace_context
from kvstore.node.base.calls import Calls
from kvstore.node.base.request_timeouts import RequestTimeouts
from kvstore.node.peer_api import DRAIN, EMPTY
from kvstore.transport.framing import FrameDecoder, decode_message, encode_message
from kvstore.transport.messages import Call, TracedCall
from kvstore.util.request_context import REQUEST, RequestContext, context_from_peer, current_context, traceparent

TRACEPARENT = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"


def test_only_well_formed_traceparent_is_accepted() -> None:
    assert traceparent(TRACEPARENT) == TRACEPARENT
    for invalid in (
        None,
        "",
        TRACEPARENT.upper(),
        TRACEPARENT + "-x",
        "ff" + TRACEPARENT[2:],
        f"00-{'0' * 32}-00f067aa0ba902b7-01",
        f"00-4bf92f3577b34da6a3ce929d0e0e4736-{'0' * 16}-01",
        TRACEPARENT + "\n",
    ):
        assert traceparent(invalid) == ""


def test_trace_headers_are_sent_only_inside_the_with_block() -> None:
    assert with_trace_context({"A": "b"}) == {"A": "b"}
    with traced(request_id="order-7", traceparent=TRACEPARENT):
        assert with_trace_context({"A": "b"}) == {"A": "b", "X-Request-Id": "order-7", "traceparent": TRACEPARENT}
        with traced(traceparent=TRACEPARENT):
            assert with_trace_context({}) == {"traceparent": TRACEPARENT}
        assert with_trace_context({})["X-Request-Id"] == "order-7"
    assert with_trace_context({}) == {}

    for invalid in ({"request_id": "has space"}, {"request_id": "x" * 129}, {"traceparent": TRACEPARENT[1:]}):
        with pytest.raises(ValueError, match="looks like|has 1 to 128"), traced(**invalid):
            pass


def test_request_context_is_validated_on_access() -> None:
    assert current_context() is None
    before = REQUEST.set(("r-1", "not one"))
    try:
        assert current_context() == RequestContext("r-1", "")
        assert RequestContext("r-1", "").log_fields() == {"request_id": "r-1"}
    finally:
        REQUEST.reset(before)


def test_invalid_context_from_a_peer_is_dropped() -> None:
    assert context_from_peer("r-1", TRACEPARENT) == RequestContext("r-1", TRACEPARENT)
    assert context_from_peer("r-1", "") == RequestContext("r-1")
    for request_id, parent in (("", ""), ("two words", ""), ("line\nline", ""), ("r-1", "00-junk")):
        assert context_from_peer(request_id, parent) is None


def test_traced_call_round_trips_and_counts_as_a_call_message() -> None:
    message = TracedCall(7, "write", [b"a", 1], "r-1", TRACEPARENT)
    assert isinstance(message, Call)

    decoder = FrameDecoder()
    decoder.feed(encode_message(message))
    payload = decoder.next_payload()
    assert payload is not None
    assert decode_message(payload) == message


async def test_call_of_a_peer_is_served_in_the_context_of_its_request() -> None:
    async def handler(_peer, _request):
        seen.set_result(current_context())
        return EMPTY

    loop = asyncio.get_running_loop()
    seen = loop.create_future()
    calls = Calls(loop, RequestTimeouts(loop), lambda _peer, _message: True, first_id=1)
    calls.serve(DRAIN, handler)

    calls.on_message("n2", TracedCall(1, DRAIN.name, [], "order-7", TRACEPARENT))
    assert await seen == RequestContext("order-7", TRACEPARENT)
