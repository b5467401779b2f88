"""The description of a route for `/openapi.json`: its types, and the parts that many routes share. The `Operation` of a
route stands above its handler, and the route table names both.

Nothing is written twice: parameters come from the Query that parses them, bodies from their structs, codes and statuses
from the error classes, and the summary from the handler's docstring.
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgspec

from kvstore import errors, limits
from kvstore.errors import KvError
from kvstore.http import parse
from kvstore.http.answer import JSON, MSGPACK
from kvstore.http.parse import Parameter, Query

Schema = dict[str, Any]
REF: Final = "#/components/schemas/{name}"

Shape = type[msgspec.Struct] | Schema
"""A struct, or a literal schema."""


class Header(NamedTuple):
    """A header. `always`: every response has it. No request header is required."""

    name: str
    description: str
    schema: Schema
    always: bool = False


class Response(NamedTuple):
    """A successful response."""

    description: str
    content: Mapping[str, Shape]
    headers: tuple[Header, ...] = ()


class Operation(NamedTuple):
    """What a route takes and returns. `errors`: in addition to ANY_ERRORS."""

    query: Query
    answers: Mapping[int, Response]
    errors: tuple[type[KvError], ...] = ()
    path_parameter: Parameter | None = None
    headers: tuple[Header, ...] = ()
    body: Mapping[str, Shape] | None = None


# -- schemas and bodies

WHOLE: Final[Schema] = {"type": "integer", "minimum": 0}
TEXT: Final[Schema] = {"type": "string"}
BYTES: Final[Schema] = {"type": "string", "format": "binary"}


def ref(struct: type[msgspec.Struct]) -> Schema:
    """A reference to the schema of `struct`."""
    return {"$ref": REF.format(name=struct.__name__)}


def matching(pattern: str, *examples: str) -> Schema:
    """Text that matches `pattern` in full."""
    return {"type": "string", "pattern": f"^(?:{pattern})$"} | ({"examples": [*examples]} if examples else {})


def constraint(schema: Schema) -> Schema:
    """Keywords that require `schema`. Unlike allOf or anyOf, client generators do not derive new types from them."""
    return {"if": schema, "else": False}


def each_line(struct: type[msgspec.Struct]) -> Schema:
    """A stream of lines. OpenAPI 3.1 cannot describe streams, so this describes one line."""
    return {"type": "string", "contentMediaType": JSON, "contentSchema": ref(struct)}


def structured(shape: Shape) -> Mapping[str, Shape]:
    """As JSON, or as msgpack."""
    return {JSON: shape, MSGPACK: shape}


def stamped(shape: Shape, description: str) -> Response:
    """A response made by `kvstore.http.request.structured_answer`."""
    return Response(description, structured(shape), (STAMPED,))


# -- headers

REQUEST_ID: Final = Header(
    "X-Request-Id", "The request's id: the client's if it is valid, otherwise a new one.", TEXT, True
)
STAMP: Final = Header(
    "KV-Stamp",
    "The highest known stamp; later writes get a higher one.",
    matching(parse.STAMP.pattern, "1795472243071.0.n1.0"),
)
STAMPED: Final = STAMP._replace(always=True)
_PENDING: Final = Header(
    "KV-Pending",
    "The stamps of the client's writes at level one, the last of each node. The response lists those still pending.",
    matching(parse.PENDING_STAMPS.pattern, "1795472243071.0.n1.1000000000007"),
)
ORDER_HEADERS: Final = (STAMP, _PENDING)
"""What orders a request after its client's earlier ones."""
RETRY_AFTER: Final = Header("Retry-After", "Seconds to wait before a retry.", WHOLE)
WWW_AUTHENTICATE: Final = Header("WWW-Authenticate", "The authentication scheme: Bearer.", TEXT)
REVISION: Final = Header("KV-Revision", "The revision of the write, or of the state that answered.", WHOLE, True)
APPLIED_INDEX: Final = Header("KV-Applied-Index", "The last log index applied to the state that answered.", WHOLE, True)

_IDEMPOTENCY_KEY: Final = Header(
    "Idempotency-Key",
    "Identifies a write, so that it can be retried safely.",
    {"type": "string", "minLength": 1, "maxLength": limits.IDEMPOTENCY_KEY_BYTES_MAX, "examples": ["order-66"]},
)
_SESSION: Final = Header(
    "KV-Session",
    "SESSION/SEQUENCE/FLOOR: identifies a write within a session.",
    matching(parse.SESSION.pattern, "41/7/6"),
)
IDEMPOTENCY_HEADERS: Final = (*ORDER_HEADERS, _IDEMPOTENCY_KEY, _SESSION)
"""The headers of a write that can be repeated."""

# -- errors

ANY_ERRORS: Final[tuple[type[KvError], ...]] = (
    errors.BadRequest,
    errors.KeyTooLong,
    errors.Overloaded,
    errors.InternalError,
)
# Of every route that needs credentials.
CLOSED_ERRORS: Final[tuple[type[KvError], ...]] = (
    errors.Unauthenticated,
    errors.Forbidden,
    errors.NoLeader,
    errors.AuthChanged,
)
READ_ERRORS: Final = (
    errors.NoQuorum,
    errors.NoLeader,
    errors.MembersUnreachable,
    errors.NotAVoter,
    errors.DeadlineExceeded,
)
WRITE_ERRORS: Final = (*READ_ERRORS, errors.Discarded, errors.StorageFull, errors.UpgradeIncomplete)
IDEMPOTENT_WRITE_ERRORS: Final = (*WRITE_ERRORS, errors.IdempotencyConflict, errors.IdempotencyExpired)
BODY_ERRORS: Final = (errors.TooLarge,)
