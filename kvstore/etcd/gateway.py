"""The JSON gateway: etcd's API over plain HTTP.

Requests are read leniently: names in snake or camel case, numbers as text or not, enums by name or number. Unknown
members are ignored, and no Content-Type is needed.

Responses have one strict form, because clients compare texts: names as in the .proto files, 64-bit numbers as text,
bytes in base64, and what is zero, false or empty is left out. Every call's response is a JSON object, an error's too.
"""

import json
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import ExitStack
from functools import cache
from typing import Any, Final, NamedTuple

import msgspec
from google.protobuf import json_format
from google.protobuf.message import Message

from kvstore import limits
from kvstore.etcd import probes
from kvstore.etcd.errors import TOO_MANY_REQUESTS, Code, EtcdError
from kvstore.etcd.events import EventFormat, EventsResponse
from kvstore.etcd.maintenance import CLUSTER_VERSION, VERSION
from kvstore.etcd.methods import METHODS, Method
from kvstore.etcd.metrics import EtcdMetrics
from kvstore.etcd.proto.rpc_pb2 import RangeRequest, RangeResponse, WatchResponse
from kvstore.etcd.service import Call, Parts
from kvstore.etcd.services import Services
from kvstore.http.answer import JSON
from kvstore.util import slices
from kvstore.util.memory_budget import Account

_ROUTES: Final[dict[str, dict[str, tuple[str, ...]]]] = {
    "etcdserverpb.KV": {
        "Range": ("kv/range",),
        "Put": ("kv/put",),
        "DeleteRange": ("kv/deleterange",),
        "Txn": ("kv/txn",),
        "Compact": ("kv/compaction",),
    },
    "etcdserverpb.Watch": {"Watch": ("watch",)},
    "etcdserverpb.Lease": {
        "LeaseGrant": ("lease/grant",),
        "LeaseRevoke": ("lease/revoke", "kv/lease/revoke"),
        "LeaseKeepAlive": ("lease/keepalive",),
        "LeaseTimeToLive": ("lease/timetolive", "kv/lease/timetolive"),
        "LeaseLeases": ("lease/leases", "kv/lease/leases"),
    },
    "etcdserverpb.Cluster": {
        "MemberAdd": ("cluster/member/add",),
        "MemberRemove": ("cluster/member/remove",),
        "MemberUpdate": ("cluster/member/update",),
        "MemberList": ("cluster/member/list",),
        "MemberPromote": ("cluster/member/promote",),
    },
    "etcdserverpb.Maintenance": {
        "Alarm": ("maintenance/alarm",),
        "Status": ("maintenance/status",),
        "Defragment": ("maintenance/defragment",),
        "HashKV": ("maintenance/hash",),
        "Snapshot": ("maintenance/snapshot",),
        "MoveLeader": ("maintenance/transfer-leadership",),
        "Downgrade": ("maintenance/downgrade",),
    },
    "etcdserverpb.Auth": {
        "AuthEnable": ("auth/enable",),
        "AuthDisable": ("auth/disable",),
        "AuthStatus": ("auth/status",),
        "Authenticate": ("auth/authenticate",),
        "UserAdd": ("auth/user/add",),
        "UserGet": ("auth/user/get",),
        "UserList": ("auth/user/list",),
        "UserDelete": ("auth/user/delete",),
        "UserChangePassword": ("auth/user/changepw",),
        "UserGrantRole": ("auth/user/grant",),
        "UserRevokeRole": ("auth/user/revoke",),
        "RoleAdd": ("auth/role/add",),
        "RoleGet": ("auth/role/get",),
        "RoleList": ("auth/role/list",),
        "RoleDelete": ("auth/role/delete",),
        "RoleGrantPermission": ("auth/role/grant",),
        "RoleRevokePermission": ("auth/role/revoke",),
    },
    "v3lockpb.Lock": {"Lock": ("lock/lock",), "Unlock": ("lock/unlock",)},
    "v3electionpb.Election": {
        "Campaign": ("election/campaign",),
        "Proclaim": ("election/proclaim",),
        "Leader": ("election/leader",),
        "Observe": ("election/observe",),
        "Resign": ("election/resign",),
    },
}
ROUTES: Final[dict[str, Method]] = {
    f"/v3/{path}": METHODS[f"/{service}/{name}"]
    for service, methods in _ROUTES.items()
    for name, paths in methods.items()
    for path in paths
}
"""The method that a POST to each path calls."""

_BETA_PREFIX: Final = "/v3beta/"

_STATUS: Final = {
    Code.OK: 200,
    Code.CANCELLED: 408,
    Code.INVALID_ARGUMENT: 400,
    Code.DEADLINE_EXCEEDED: 504,
    Code.NOT_FOUND: 404,
    Code.ALREADY_EXISTS: 409,
    Code.PERMISSION_DENIED: 403,
    Code.RESOURCE_EXHAUSTED: 429,
    Code.FAILED_PRECONDITION: 400,
    Code.ABORTED: 409,
    Code.OUT_OF_RANGE: 400,
    Code.UNIMPLEMENTED: 501,
    Code.UNAVAILABLE: 503,
    Code.UNAUTHENTICATED: 401,
}

_MESSAGE_ITEMS: Final = 8  # making JSON of a small message costs about this many items of `kvstore.util.slices`
_SMALL_BYTES_MAX: Final = 1_024  # a larger message is converted field by field

_encode: Final = msgspec.json.Encoder().encode


class Reply(NamedTuple):
    """An HTTP response: its status and body, or the chunks of a possibly endless body."""

    status: int
    body: bytes
    parts: AsyncGenerator[bytes] | None = None
    content_type: str = JSON


def refusal(error: EtcdError, status: int | None = None) -> Reply:
    """The response for `error`."""
    error.__traceback__ = None  # see `kvstore.etcd.errors.of_error`
    document = {"error": error.text, "code": int(error.code), "message": error.text}
    return Reply(_STATUS.get(error.code, 500) if status is None else status, _encode(document))


class Gateway:
    """Answers JSON requests once their bodies are complete."""

    def __init__(self, services: Services, metrics: EtcdMetrics) -> None:
        self._services = services
        self._metrics = metrics

    def methods(self, path: str) -> tuple[str, ...]:
        """The methods of HTTP that a path takes; none if there is no such path."""
        if path in ("/version", "/health", "/metrics") or path in probes.CHECKS:
            return "GET", "HEAD"
        return ("POST",) if _current_path(path) in ROUTES else ()

    async def get(self, path: str, query: str, call: Call, accept: str) -> Reply:
        """The response to a GET of one of the paths that take it. Raises EtcdError, Unauthenticated."""
        if path == "/metrics":
            if self._services.gate.metrics_private:
                self._services.caller(call)  # raises unless the client is authenticated
            body, content_type = await self._metrics.exposition(accept)
            return Reply(200, body, content_type=content_type)
        if path == "/version":
            return Reply(200, _encode({"etcdserver": VERSION, "etcdcluster": CLUSTER_VERSION}))

        unready_reason = self._services.gate.not_ready()
        if path in probes.CHECKS:
            return Reply(*probes.report(path, query, unready_reason), content_type="text/plain; charset=utf-8")

        # Only /health is left.
        if unready_reason is not None:
            return Reply(503, _encode({"health": "false", "reason": unready_reason}))
        return Reply(200, _encode({"health": "true", "reason": ""}))

    def is_long_lived(self, path: str) -> bool:
        """Whether a POST to `path` has no time limit, and is cancelled when its client disconnects."""
        method = ROUTES.get(_current_path(path))
        return method is not None and (method.waits or method.server_streams)

    async def post(self, path: str, body: bytes, call: Call) -> Reply:
        """The answer to a POST to one of the paths that take it."""
        method = ROUTES[_current_path(path)]
        try:
            requests = [_parse_request(method, document) for document in _documents(body)]
            if not requests:  # an empty body is a request without any field
                requests = [method.request()]
            if method.request is RangeRequest:
                return await self._range(method, requests[0], call)
            if not method.server_streams:
                response = await self._services.unary(method, requests[0], call)
                return Reply(200, _encode(await _document(response)))
        except EtcdError as error:
            return refusal(error)

        incoming: Any = _as_async(requests) if method.client_streams else requests[0]
        answers = self._services.stream(method, incoming, call)
        # The first answer is awaited here, so that an early error can still decide the HTTP status.
        try:
            first = await anext(answers, None)
        except EtcdError as error:
            return Reply(_STATUS.get(error.code, 500), _error_line(error))
        return Reply(200, body=b"", parts=_lines(first, answers))

    async def _range(self, method: Method, request: Message, call: Call) -> Reply:
        """The pages of a large range are charged to the memory budget until they are sent. Raises EtcdError."""
        with ExitStack() as stack:
            account = stack.enter_context(self._services.node.budget.account("responses"))

            def hold(size: int) -> None:
                account.touch()
                account.add(size)

            pages = Parts(hold)
            call.parts = pages
            account.evict = pages.evict
            last_page = await self._services.unary(method, request, call)
            answer = await _document(last_page)
            if account.closed:  # the budget has evicted it
                raise EtcdError(*TOO_MANY_REQUESTS)

            if not pages.size:
                return Reply(200, _encode(answer))

            # The account must outlive this call. Taking the first, empty chunk enters the generator's `with account`.
            chunks = _chunked_range(pages, answer, account)
            await anext(chunks)  # from here on, the generator closes the account
            stack.pop_all()
            return Reply(200, body=b"", parts=chunks)


def _current_path(path: str) -> str:
    """`path`, with /v3/ in place of the older /v3beta/."""
    return path.replace(_BETA_PREFIX, "/v3/", 1) if path.startswith(_BETA_PREFIX) else path


def _documents(body: bytes) -> Iterator[Any]:
    """The concatenated JSON documents of a body. Raises EtcdError."""
    try:
        text = body.decode().strip()
        position = 0
        decoder = json.JSONDecoder()
        while position < len(text):
            document, position = decoder.raw_decode(text, position)
            yield document
            while position < len(text) and text[position].isspace():
                position += 1
    except (ValueError, RecursionError) as error:
        raise EtcdError(Code.INVALID_ARGUMENT, f"the body is not valid JSON: {error}") from None


def _parse_request(method: Method, document: Any) -> Message:
    try:
        request = method.request()
        _check_enums(request.DESCRIPTOR, document)
        return json_format.ParseDict(document, request, ignore_unknown_fields=True)
    except (json_format.ParseError, ValueError, OverflowError, TypeError, AttributeError, RecursionError) as error:
        raise EtcdError(Code.INVALID_ARGUMENT, f"the body is not a valid request for {method.short}: {error}") from None


def _check_enums(descriptor: Any, document: object) -> None:
    """Raises ValueError for an enum that etcd refuses too.

    `ParseDict` would turn it into another value: it cuts a number to 32 bits, and takes an unknown name for 0.
    """
    if not isinstance(document, dict):
        return

    fields = _enum_and_message_fields(descriptor)
    for name, member in document.items():
        field = fields.get(name)
        if field is None:
            continue
        values = member if isinstance(member, list) else [member]
        for value in values:
            if field.message_type is not None:
                _check_enums(field.message_type, value)
            elif value is not None:
                is_known_name = value in field.enum_type.values_by_name
                if not is_known_name and not _is_int32(value):
                    raise ValueError(f"{value!r:.40} is not a value of {field.name}")


@cache
def _enum_and_message_fields(descriptor: Any) -> dict[str, Any]:
    fields = [field for field in descriptor.fields if field.enum_type or field.message_type]
    return {name: field for field in fields for name in (field.name, field.json_name)}


def _is_int32(value: Any) -> bool:
    """Whether `value` is a whole number of 32 bits, or the text of one."""
    if isinstance(value, bool):
        return False
    try:
        is_whole = int(value) == float(value)
    except ValueError, OverflowError:
        return False
    return is_whole and -(1 << 31) <= int(value) < 1 << 31


def _to_json(message: Message) -> dict[str, Any]:
    document: dict[str, Any] = json_format.MessageToDict(message, preserving_proto_field_name=True)
    return document


async def _document(message: Message) -> dict[str, Any]:
    """`_to_json` in slices. A small message, such as the renewal of a lease, does not wait."""
    if message.ByteSize() <= _SMALL_BYTES_MAX:
        return _to_json(message)

    document: dict[str, Any] = {}
    for field, value in message.ListFields():
        if field.message_type is None:
            # Protobuf converts only messages, so a scalar is put into one of its own.
            only_this_field = type(message)(**{field.name: value})
            document |= _to_json(only_this_field)
        elif isinstance(value, Message):
            document[field.name] = await _document(value)
        else:  # a list of messages
            elements: list[dict[str, Any]] = []
            document[field.name] = elements
            for element in value:
                await slices.take(_MESSAGE_ITEMS, 4 * element.ByteSize())  # the element is copied about four times
                elements.append(await _document(element))
    return document


def _event_json(response: WatchResponse) -> bytes:
    slices.spend(_MESSAGE_ITEMS)
    return _encode(_to_json(response.events[0]))


_EVENTS: Final = EventFormat(_event_json)


async def _as_async(requests: list[Message]) -> AsyncIterator[Message]:
    for request in requests:
        yield request


async def _chunked_range(parts: Parts, end: dict[str, Any], account: Account) -> AsyncGenerator[bytes]:
    """The JSON of a large range: the records in `parts`, then those in `end`, which also has the other fields.

    Once its first, empty chunk is taken, the generator closes `account` however it ends.
    """
    with account:
        yield b""
        # The pieces add up to {"header":{...},"kvs":[...],"count":...}.
        yield b'{"header":' + _encode(end.pop("header")) + b',"kvs":['
        comma = b""
        async for part in parts.taken():
            page = await _document(RangeResponse.FromString(part))
            yield comma + _without_brackets(page.pop("kvs"))
            comma = b","

        last_records = _without_brackets(end.pop("kvs", []))
        if last_records:
            last_records = comma + last_records
        other_fields = _encode(end).removeprefix(b"{")  # they continue the object, and close it
        yield last_records + b"]," + other_fields


def _without_brackets(elements: list[Any]) -> bytes:
    return _encode(elements)[1:-1]


async def _lines(
    first: Message | EventsResponse | None, answers: AsyncGenerator[Message | EventsResponse]
) -> AsyncGenerator[bytes]:
    """One line for each answer, the last one for an error."""
    try:
        answer = first
        while answer is not None:
            if isinstance(answer, EventsResponse):
                async for chunk in slices.chunks(await _events_line(answer), limits.SEND_CHUNK_BYTES):
                    yield chunk
            else:
                yield _encode({"result": _to_json(answer)}) + b"\n"
            answer = await anext(answers, None)
    except EtcdError as error:
        yield _error_line(error)
    finally:
        await answers.aclose()


async def _events_line(response: EventsResponse) -> list[bytes]:
    """The pieces of the line `{"result": {..., "events": [...]}}`, with the fields of the envelope first."""
    first, *others = await response.encoded(_EVENTS)
    envelope = _to_json(WatchResponse.FromString(response.envelope))
    open_envelope = _encode(envelope).removesuffix(b"}")

    pieces = [b'{"result":%b,"events":[' % open_envelope, first]
    for event in others:
        pieces += (b",", event)
    pieces.append(b"]}}\n")
    return pieces


def _error_line(error: EtcdError) -> bytes:
    """The last line of a stream that has failed."""
    status = _STATUS.get(error.code, 500)
    document = {"grpc_code": int(error.code), "http_code": status, "message": error.text}
    return _encode({"error": document}) + b"\n"
