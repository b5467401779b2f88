"""OpenTelemetry: a span for each request of a client, with its retries, in applications that use that API.

The API is never imported here. An application that traces has imported it, and any other pays nothing. Spans hold
neither keys nor values.
"""

import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any, Final

from kvstore import __version__
from kvstore.errors import KvError, LocalError, NotFound, PreconditionFailed
from kvstore.util.request_context import REQUEST

UNTRACED: Final = ContextVar("kvstore_untraced", default=False)
"""Set in the task that renews a lease: its spans would go on for hours in the trace that took the lease."""

_NO_SPAN: Final = nullcontext()
_RANGE_OPERATIONS: Final = {"GET": "range", "DELETE": "delete_range"}


def span(method: str, path: str) -> AbstractContextManager[None]:
    """The span of a request. Keepalives get none."""
    trace = sys.modules.get("opentelemetry.trace")
    if trace is None or not hasattr(trace, "get_tracer") or UNTRACED.get() or path == "/v1/leases/keepalive":
        return _NO_SPAN
    return _span(trace, _operation(method, path))


def _operation(method: str, path: str) -> str:
    """The name of a span: "put" for PUT /v1/kv/a, "range" for GET /v1/kv, "POST leases" for POST /v1/leases."""
    resource, *argument = path.removeprefix("/v1").removeprefix("/").split("/", 1)
    if resource == "kv":
        return method.lower() if argument else _RANGE_OPERATIONS[method]
    return resource if resource in ("txn", "batch") else f"{method} {resource}"


@contextmanager
def _span(trace: Any, operation: str) -> Iterator[None]:
    with trace.get_tracer("kvstore.client", __version__).start_as_current_span(
        f"kvstore {operation}",
        kind=trace.SpanKind.CLIENT,
        attributes={"db.system.name": "kvstore", "db.operation.name": operation},
        record_exception=False,  # its message may name the key
        set_status_on_exception=False,
    ) as current_span:
        request_id, parent = REQUEST.get() or ("", "")
        if not parent and (context := current_span.get_span_context()).is_valid:
            parent = f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags:02x}"

        reset_token = REQUEST.set((request_id, parent))
        try:
            yield
        except NotFound, PreconditionFailed:
            raise  # ordinary results
        except (KvError, LocalError) as error:
            current_span.set_status(trace.StatusCode.ERROR)
            current_span.set_attribute("error.type", type(error).__name__)
            if isinstance(error, KvError) and error.outcome is not None:
                current_span.set_attribute("kvstore.outcome", error.outcome)
            raise
        finally:
            REQUEST.reset(reset_token)
