"""The audit entry of an HTTP request: its route, keys and outcome. Never a value or a secret."""

import re
from contextlib import suppress
from typing import Any, Final

import msgspec

from kvstore.auth import Caller
from kvstore.errors import KvError
from kvstore.http import parse
from kvstore.http.answer import Answer
from kvstore.http.request import TRACEPARENT, KeyCall, Request
from kvstore.http.routes import ITEM_PATH, Route
from kvstore.model.auth import NAMES
from kvstore.net.listener import client_address
from kvstore.service import Service
from kvstore.util.request_context import traceparent

_REVISION_HEADER: Final = re.compile(rb"KV-Revision: (\d{1,19})\r\n")
_REVISION_FIELD: Final = re.compile(rb'"(?:auth_)?revision":(\d{1,19})')
_SEARCHED_BYTES: Final = 400  # the revision is near the start of a structured body
_LOGGED_PARAMETERS: Final = ("key", "prefix", "start", "end")
_LOGGED_CHARS_MAX: Final = 256


class _Problem(msgspec.Struct):
    code: str
    outcome: str | None
    detail: str


def kind_of(route: Route) -> str | None:
    """The audit kind of a route; None for one that is open to all or changes nothing of interest."""
    if route.path.startswith("/v1/auth"):
        return "auth"
    if route.permission.verb is not None:
        return NAMES[route.permission.verb]
    return "write" if route.permission.of in ("each", "consumer", "group") else None


def audit(service: Service, route: Route, request: Request, answer: Answer, caller: Caller | None) -> None:
    """Writes the entry of a request that has been answered, or whose stream begins, if the audit log takes it."""
    for_audit = answer.for_audit or {}
    kind = kind_of(route)
    refused = answer.status in (401, 403) or "outdated" in for_audit or bool(for_audit.get("refused"))
    if not service.audits(kind, refused=refused):
        return

    details: dict[str, Any] = {
        "level": answer.level or None,
        "status": answer.status,
        "code": None,
        "outcome": None,
        "revision": _revision(answer),
        "request_id": answer.request_id.decode(),
    }
    if parent := traceparent(request.headers.get(TRACEPARENT)):
        details["traceparent"] = parent

    if answer.status >= 400:
        with suppress(msgspec.DecodeError):
            problem = msgspec.json.decode(answer.body, type=_Problem)
            details |= {"code": problem.code, "outcome": problem.outcome}
            if refused:
                details["detail"] = problem.detail
    elif not route.read:
        details["outcome"] = "pending" if answer.status == 202 else "committed"
    if for_audit.get("refused"):
        details["refused"] = len(for_audit["refused"])

    if route.path == ITEM_PATH:
        keys = _key_in_path(route, request)
    else:
        keys = list(for_audit.get("keys", ()))
        details |= _arguments(route, request)
    service.audit(caller, client_address(request.transport), kind, f"{request.method} {route.path}", keys, details)


def _key_in_path(route: Route, request: Request) -> list[bytes]:
    """The key, or nothing if it is invalid."""
    try:
        if isinstance(request, KeyCall):
            return [request.key_bytes()]
        path, _ = parse.split_target(request.raw_path)
        return [parse.key_of(route.argument_in(path))]
    except KvError:
        return []


def _arguments(route: Route, request: Request) -> dict[str, str]:
    """The name in the path, and the query parameters that name keys."""
    path, query = parse.split_target(request.raw_path)
    arguments = {}
    if argument := route.argument_in(path):
        arguments["name"] = argument[:_LOGGED_CHARS_MAX]
    with suppress(KvError):
        parameters = route.operation.query.parse(query)
        for name in _LOGGED_PARAMETERS:
            if name in parameters:
                arguments[name] = parameters[name][:_LOGGED_CHARS_MAX].decode("utf-8", "backslashreplace")
    return arguments


def _revision(answer: Answer) -> int | None:
    match = _REVISION_HEADER.search(answer.headers)
    if match is None and answer.status < 300:
        match = _REVISION_FIELD.search(answer.body[:_SEARCHED_BYTES])
    return None if match is None else int(match[1])
