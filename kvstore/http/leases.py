"""Handlers of leases, and streams that keep them alive."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import suppress
from functools import partial
from typing import Annotated, ClassVar, Final

import msgspec
from aiohttp import web
from msgspec import Meta, UnsetType

from kvstore import limits
from kvstore.errors import BadRequest, Forbidden, KvError, LeaseNotFound, Unauthenticated
from kvstore.http import parse
from kvstore.http.answer import (
    JSON,
    NDJSON,
    NO_PROXY_BUFFERING,
    Answer,
    StreamAnswer,
    content_type,
    encode,
    encode_elements,
    problem,
    text_or_bytes,
)
from kvstore.http.operations import (
    BODY_ERRORS,
    IDEMPOTENCY_HEADERS,
    IDEMPOTENT_WRITE_ERRORS,
    READ_ERRORS,
    STAMPED,
    WRITE_ERRORS,
    Operation,
    Response,
    each_line,
    stamped,
    structured,
)
from kvstore.http.parse import Number
from kvstore.http.request import (
    Request,
    Services,
    idempotency_token_of,
    media_type,
    read_body_as,
    stamp_header,
    structured_answer,
    structured_offer,
)
from kvstore.model import commands, permissions
from kvstore.node import queries
from kvstore.service.guards import GuardedLines
from kvstore.util.memory_budget import Account

Seconds = Annotated[float, Meta(ge=limits.LEASE_TTL_MS_MIN / 1000, le=limits.LEASE_TTL_MS_MAX / 1000)]


class GrantBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of `POST /v1/leases`."""

    ttl_seconds: Seconds


class LeaseBody(msgspec.Struct):
    """A lease."""

    id: int
    ttl_seconds: float


class LeaseKey(msgspec.Struct):
    """A key that is attached to a lease."""

    EITHER: ClassVar[tuple[str, ...]] = ("key",)

    key: str | UnsetType
    key_base64: bytes | UnsetType


class LeaseViewBody(msgspec.Struct):
    """A lease, its remaining time, and the keys that are attached to it."""

    id: int
    ttl_seconds: float
    remaining_seconds: float
    keys: list[LeaseKey]


class LeasesBody(msgspec.Struct):
    """The ids of all leases."""

    leases: list[int]


class RevokedBody(msgspec.Struct):
    """A lease that was revoked, and how many keys were deleted with it."""

    id: int
    deleted: int


GRANT: Final = Operation(
    parse.TIMEOUT,
    {201: stamped(LeaseBody, "The new lease.")},
    (*IDEMPOTENT_WRITE_ERRORS, *BODY_ERRORS),
    headers=IDEMPOTENCY_HEADERS,
    body=structured(GrantBody),
)


async def grant(services: Services, request: Request, raw_key: str, query: str) -> Answer:
    """A new lease. It ends with its keys unless it is kept alive within `ttl_seconds`."""
    timeout_s = parse.timeout_option(query)
    idempotency_token = idempotency_token_of(request)
    body, took_s = await read_body_as(services, request, GrantBody, timeout_s=timeout_s)
    ttl_ms = round(body.ttl_seconds * 1000)
    granted = await services.store.write(commands.grant(ttl_ms, idempotency_token), timeout_s=timeout_s - took_s)
    return structured_answer(services, request, 201, LeaseBody(id=granted.result.revision, ttl_seconds=ttl_ms / 1000))


_LEASE: Final = Number("id", 1, limits.REVISION_MAX, "The lease.")

KEEP_ALIVE: Final = Operation(
    parse.TIMEOUT,
    {200: stamped(LeaseBody, "The lease is renewed for its whole time to live.")},
    (*WRITE_ERRORS, LeaseNotFound),
    path_parameter=_LEASE,
)


async def keep_alive(services: Services, request: Request, raw_key: str, query: str) -> Answer:
    """Renews a lease for its whole time to live, counted from the response."""
    timeout_s = parse.timeout_option(query)
    lease = parse.number_of(raw_key, "lease")
    (ttl_ms,) = await services.store.keep_alive([lease], timeout_s=timeout_s)
    if not ttl_ms:
        raise LeaseNotFound("the lease does not exist: it has expired, was revoked, or was never granted")
    return structured_answer(services, request, 200, LeaseBody(lease, ttl_ms / 1000))


GET_LEASE: Final = Operation(
    parse.TIMEOUT, {200: stamped(LeaseViewBody, "The lease.")}, (*READ_ERRORS, LeaseNotFound), path_parameter=_LEASE
)


async def get_lease(services: Services, request: Request, raw_key: str, query: str) -> Answer:
    """A lease, its remaining time, and its keys."""
    timeout_s = parse.timeout_option(query)
    answer = await services.store.lease(parse.number_of(raw_key, "lease"), timeout_s=timeout_s)
    keys = await encode_elements(
        services.budget,
        lambda key: LeaseKey(*text_or_bytes(key)),
        answer.keys,
        structured_offer(request),
        size=len,
        repeatable=True,
    )
    return structured_answer(
        services, request, 200, LeaseViewBody(answer.id, answer.ttl_ms / 1000, answer.left_ms / 1000, keys)
    )


GET_LEASES: Final = Operation(parse.TIMEOUT, {200: stamped(LeasesBody, "Their ids.")}, READ_ERRORS)


async def get_leases(services: Services, request: Request, raw_key: str, query: str) -> Answer:
    """The ids of all leases."""
    timeout_s = parse.timeout_option(query)
    ids = await services.store.view(queries.leases(), timeout_s=timeout_s)
    return structured_answer(services, request, 200, LeasesBody(ids))


REVOKE: Final = Operation(
    parse.TIMEOUT,
    {200: stamped(RevokedBody, "The lease is revoked, and its keys are deleted.")},
    (*IDEMPOTENT_WRITE_ERRORS, LeaseNotFound),
    path_parameter=_LEASE,
    headers=IDEMPOTENCY_HEADERS,
)


async def revoke(services: Services, request: Request, raw_key: str, query: str) -> Answer:
    """Ends a lease now; its keys are deleted."""
    timeout_s = parse.timeout_option(query)
    lease = parse.number_of(raw_key, "lease")
    revoked = await services.store.write(commands.revoke(lease, idempotency_token_of(request)), timeout_s=timeout_s)
    return structured_answer(services, request, 200, RevokedBody(lease, revoked.result.keys_deleted))


# Renewing many leases at once, by one body or by a stream of lines.
#
# In a stream, each request line is a body of its own and gets one response line, so a client that renews thousands of
# leases all day sends no further heads. An error fails only its line. The stream ends at a malformed line, and at once
# when the caller loses the permission.

# Short lines of a keepalive stream that have arrived together share a round trip, up to this size.
_SHARED_LINES_BYTES_MAX: Final = 2 << 10

_Id = Annotated[int, Meta(ge=1, le=limits.REVISION_MAX)]


class KeepAliveBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of `POST /v1/leases/keepalive`, or a line of it."""

    ids: Annotated[list[_Id], Meta(max_length=limits.LEASES_KEPT_ALIVE_MAX)]


class KeptAliveBody(msgspec.Struct):
    """The leases that were renewed, and those that no longer exist."""

    leases: list[LeaseBody]
    gone: list[int]


KEEP_MANY_ALIVE: Final = Operation(
    parse.TIMEOUT,
    {
        200: Response(
            "The renewed leases and the missing ones; or one line for each line of the request.",
            {**structured(KeptAliveBody), NDJSON: each_line(KeptAliveBody)},
            (STAMPED,),
        )
    },
    (*WRITE_ERRORS, *BODY_ERRORS),
    body={**structured(KeepAliveBody), NDJSON: each_line(KeepAliveBody)},
)


async def keep_many_alive(services: Services, request: Request, raw_key: str, query: str) -> Answer:
    """Renews many leases at once. The body may also be a stream of such lines."""
    timeout_s = parse.timeout_option(query)
    if media_type(request) == NDJSON:
        headers = content_type(NDJSON) + NO_PROXY_BUFFERING + stamp_header(services)
        stop = partial(services.waiting.lost, request.protocol)  # ends the wait for the next line
        guard = GuardedLines(services.gate, services.caller, permissions.lease, stop)
        return StreamAnswer(200, headers, _answers(services, request, timeout_s, guard), close=guard.close)

    body, took_s = await read_body_as(
        services, request, KeepAliveBody, timeout_s=timeout_s, bytes_max=limits.LEASES_BODY_BYTES_MAX
    )
    (answer,) = await _kept_alive(services, [body], timeout_s - took_s)
    return structured_answer(services, request, 200, answer)


async def _kept_alive(services: Services, bodies: list[KeepAliveBody], timeout_s: float) -> list[KeptAliveBody]:
    """Renew the leases of all `bodies` together, and return the answer to each."""
    ids = [lease for body in bodies for lease in body.ids]
    renewed_for_ms = await services.store.keep_alive(ids, timeout_s=timeout_s)  # 0 for a lease that is gone
    ttls_ms = dict(zip(ids, renewed_for_ms, strict=True))

    answers = []
    for body in bodies:
        renewed = [LeaseBody(lease, ttls_ms[lease] / 1000) for lease in body.ids if ttls_ms[lease]]
        gone = [lease for lease in body.ids if not ttls_ms[lease]]
        answers.append(KeptAliveBody(renewed, gone))
    return answers


async def _answers(
    services: Services, request: Request, timeout_s: float, guard: GuardedLines
) -> AsyncGenerator[bytes]:
    """The response lines of a keepalive stream."""
    lines = _Lines(request)
    while True:
        with services.budget.account("requests") as account:
            try:
                guard.check()
                line = await services.waiting.client(request, lines.next(account))
                guard.check()  # the permission may have been lost during the wait
                if line is None:
                    return
                body = msgspec.json.decode(line, type=KeepAliveBody)
            except (KvError, msgspec.DecodeError, UnicodeDecodeError) as exc:
                error = exc if isinstance(exc, KvError) else BadRequest(f"a line is malformed: {exc}")
                yield _error_line(error)
                return

            bodies = [body, *lines.take_waiting(_SHARED_LINES_BYTES_MAX - len(line))]
            try:
                answers = await _kept_alive(services, bodies, timeout_s)
                yield b"".join(encode(answer, JSON) + b"\n" for answer in answers)
            except (Unauthenticated, Forbidden) as ended:
                yield _error_line(ended)
                return
            except KvError as exc:
                yield _error_line(exc) * len(bodies)  # each request line gets its response line


def _error_line(error: KvError) -> bytes:
    """The problem document for `error`. It needs no request id, which is in the head of the response."""
    return problem(error, request_id="", read=False, level=None).body + b"\n"


class _Lines:
    """The lines of a body, one after the other."""

    def __init__(self, request: Request) -> None:
        self._request = request
        self._content = request.content
        self._rest = b""  # what has been read, but not taken yet

    def take_waiting(self, bytes_max: int) -> list[KeepAliveBody]:
        """Takes and decodes the complete lines that have been read already, within the next `bytes_max` bytes.

        It stops at a malformed line, which is left to `next`.
        """
        waiting = self._rest[: max(bytes_max, 0)]
        *complete, _incomplete = waiting.split(b"\n")
        bodies = []
        taken_bytes = 0
        with suppress(msgspec.DecodeError, UnicodeDecodeError):
            for line in complete:
                bodies.append(msgspec.json.decode(line, type=KeepAliveBody))
                taken_bytes += len(line) + len(b"\n")

        self._rest = self._rest[taken_bytes:]
        return bodies

    async def next(self, account: Account) -> bytes | None:
        """The next line that is not empty; None at the end, where an incomplete line is dropped. Its memory is counted
        in `account`. Raises KvError for a line that is too long or too slow.
        """
        while True:
            line, newline, rest = self._rest.partition(b"\n")
            if newline:
                self._rest = rest
                if line.strip():
                    return line
                continue

            if len(line) > limits.LEASES_BODY_BYTES_MAX:
                raise BadRequest(f"a line is longer than {limits.LEASES_BODY_BYTES_MAX} bytes")
            part = await self._read_part()
            if not part:
                return None
            account.reserve(len(part))
            self._rest += part

    async def _read_part(self) -> bytes:
        """More of the body; empty if it has ended or broken off. Raises BadRequest after a long silence."""
        try:
            async with asyncio.timeout(limits.KEEPALIVE_SILENCE_S_MAX):
                return await self._content.readany()
        except TimeoutError:
            raise BadRequest(f"no line arrived within {limits.KEEPALIVE_SILENCE_S_MAX:g} s") from None
        except web.RequestPayloadError, OSError:
            return b""
        except RuntimeError:  # aiohttp raises this for a read after the client has disconnected
            if self._request.transport is not None:
                raise
            return b""
