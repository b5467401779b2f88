"""Trace context: the caller's request id and `traceparent`, sent with every request.

    with traced(request_id="order-7", traceparent=span.traceparent):
        await client.put(b"orders/7", b"paid")

It applies to the calls inside the block, in the same task or thread, retries included, with both clients.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from kvstore.util.request_context import REQUEST, REQUEST_ID, current_context
from kvstore.util.request_context import traceparent as valid_traceparent


@contextmanager
def traced(*, request_id: str = "", traceparent: str = "") -> Iterator[None]:
    """Sends this request id and this parent (W3C Trace Context, version 00) with the calls inside the block. Raises
    ValueError for a value that a node would not accept.
    """
    if request_id and REQUEST_ID.fullmatch(request_id) is None:
        raise ValueError("a request id has 1 to 128 letters, digits, or some of ._~:/+=@-")
    if traceparent and not valid_traceparent(traceparent):
        raise ValueError("a traceparent looks like 00-<32 hexadecimal digits>-<16 of them>-<2 of them>, in lower case")
    reset_token = REQUEST.set((request_id, traceparent))
    try:
        yield
    finally:
        REQUEST.reset(reset_token)


def with_trace_context(headers: Mapping[str, str]) -> Mapping[str, str]:
    """`headers`, with the caller's trace context added."""
    context = current_context()
    if context is None:
        return headers
    added = {"X-Request-Id": context.request_id} if context.request_id else {}
    if context.traceparent:
        added["traceparent"] = context.traceparent
    return {**headers, **added}
