"""Translates the model's requests to the HTTP API, and its responses back. The Python client would hide retries."""

import json
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple
from urllib.parse import quote, urlencode

from kvjepsen.checking.replay import model
from kvjepsen.checking.replay.model import Request, Response, Row
from kvjepsen.records import Outcome
from kvjepsen.workloads.model.values import key_bytes, key_text, value_bytes, value_text
from kvstore.client import transport
from kvstore.client.transport import Reply

_JSON: Final = "application/json"
_KEY_MEMBERS: Final = ("key", "prefix", "start", "end")
_PLAIN_RESULTS: Final = ("version", "deleted", "count", "more", "succeeded")
_RANGE_OPTIONS: Final = ("revision", "limit", "reverse", "keys_only", "count_only", "cursor")

# These errors are responses that the model must predict. It predicts the last three only for requests that earn them.
_JUDGED_ERRORS: Final = frozenset(
    {
        "precondition_failed",
        "key_not_found",
        "lease_not_found",
        "bad_request",
        "idempotency_conflict",
        "wrong_type",
        "divergence",
    }
)


class Answer(NamedTuple):
    """How an attempt has ended. `fields` are those of its line in the history; its `value` is the model's response.

    `cursor` leads to the next page of a range. `oldest_revision` is the start of the history, after a 410.
    """

    outcome: Outcome
    fields: dict[str, Any]
    cursor: str | None = None
    oldest_revision: int = 0

    @property
    def response(self) -> Response | None:
        """The response, if it depends on the keys."""
        return self.fields.get("value")


def no_response(request: Request, error: str, *, is_sent: bool) -> Answer:
    """The answer of an attempt that got none."""
    return Answer("info" if is_sent and not model.is_read(request) else "fail", {"error": error, "value": None})


# -- requests


def encode(request: Request, level: str, timeout_s: float) -> transport.Request:
    """The HTTP request for `request`. Its member `name` has the header that names it."""
    headers = {"Accept": _JSON, **request.get("name", {})}
    query: dict[str, Any] = {"level": level}
    body = None

    match request["call"]:
        case "put":
            method, path = "PUT", _key_path(request)
            query |= {"lease": request.get("lease"), "ttl_seconds": request.get("ttl_s")}
            headers |= _condition_headers(request)
            body = value_bytes(request["value"])
        case "delete":
            method, path = "DELETE", _key_path(request)
            headers |= _condition_headers(request)
        case "get":
            method, path = "GET", _key_path(request)
            query |= {name: request.get(name) for name in ("revision", "min_revision")}
            headers |= _read_headers(request)
        case "range":
            method, path = "GET", "/v1/kv"
            query |= _span_parameters(request) | {name: request.get(name) for name in _RANGE_OPTIONS}
        case "delete_range":
            method, path = "DELETE", "/v1/kv"
            query |= _span_parameters(request) | {name: request.get(name) for name in ("dry_run", "strings_only")}
        case "txn":
            method, path = "POST", "/v1/txn"
            body = json.dumps(_transaction(request)).encode()
        case _:
            method, path, body = _lease_route(request)
            query = {}

    if method == "POST":
        headers["Content-Type"] = _JSON
    return transport.Request(method, path, _query(query, timeout_s), headers, body, write=not model.is_read(request))


def encode_batch(requests: Sequence[Request], level: str, timeout_s: float) -> transport.Request:
    """One HTTP request for puts, deletes and plain gets."""
    ops = []
    for request in requests:
        op = {"op": request["call"], **_base64_members(request)}
        if (condition := request.get("if")) is not None:
            op |= {"if_revision": condition} if isinstance(condition, int) else {f"if_{condition}": True}
        options = {
            "lease": request.get("lease"),
            "ttl_seconds": request.get("ttl_s"),
            "idempotency_key": request.get("name", {}).get("Idempotency-Key"),
        }
        ops.append(op | {name: option for name, option in options.items() if option is not None})

    query = _query({"level": level}, timeout_s)
    body = json.dumps({"ops": ops}).encode()
    return transport.Request("POST", "/v1/batch", query, {"Content-Type": _JSON}, body, write=True)


def encode_watch(watch: Request, timeout_s: float) -> transport.Request:
    """The HTTP request for a watch. One that `resumes` gives its start as a browser does."""
    query = _span_parameters(watch) | {"previous": watch.get("previous"), "from": watch.get("from")}
    headers = {}
    if watch.get("resumes") and "from" in watch:
        del query["from"]
        headers["Last-Event-ID"] = str(watch["from"] - 1)
    return transport.Request("GET", "/v1/watch", _query(query, timeout_s), headers, None, write=False)


def encode_new_session(timeout_s: float) -> transport.Request:
    """The HTTP request that opens a session."""
    return transport.Request("POST", "/v1/sessions", _query({}, timeout_s), {}, b"", write=True)


def _query(parameters: dict[str, Any], timeout_s: float) -> str:
    given = {name: value for name, value in parameters.items() if value is not None}
    return urlencode(given | {"timeout_ms": round(timeout_s * 1_000)}, quote_via=quote)


def _key_path(request: Request) -> str:
    return f"/v1/kv/{quote(key_bytes(request['key']))}"


def _span_parameters(request: Request) -> dict[str, Any]:
    return {name: key_bytes(request[name]) for name in _KEY_MEMBERS if name in request}


def _condition_headers(request: Request) -> dict[str, str]:
    match request.get("if"):
        case None:
            return {}
        case "absent":
            return {"If-None-Match": "*"}
        case "exists":
            return {"If-Match": "*"}
        case revision:
            return {"If-Match": f'"{revision}"'}


def _read_headers(request: Request) -> dict[str, str]:
    names = {"if_match": "If-Match", "if_none_match": "If-None-Match"}
    conditions = {header: f'"{request[name]}"' for name, header in names.items() if name in request}
    return conditions | ({"Accept": "application/octet-stream"} if request.get("raw") else {})


def _lease_route(request: Request) -> tuple[str, str, bytes | None]:
    if request["call"] == "grant":
        return "POST", "/v1/leases", json.dumps({"ttl_seconds": request["ttl_s"]}).encode()
    if "among" in request:
        return "POST", "/v1/leases/keepalive", json.dumps({"ids": request["among"]}).encode()

    path = f"/v1/leases/{request['lease']}"
    if request["call"] == "keepalive":
        return "POST", f"{path}/keepalive", b""
    return "DELETE" if request["call"] == "revoke" else "GET", path, None


def _base64_members(step: Request) -> dict[str, str]:
    members = _span_parameters(step) | ({"value": value_bytes(step["value"])} if "value" in step else {})
    return {f"{name}_base64": b64encode(data).decode() for name, data in members.items()}


def _transaction(transaction: Request) -> dict[str, Any]:
    return {
        **({"unchanged": _unchanged(transaction["unchanged"])} if "unchanged" in transaction else {}),
        "compare": [_comparison(*comparison) for comparison in transaction["compare"]],
        "then": [_step(step) for step in transaction["then"]],
        "else": [_step(step) for step in transaction["else"]],
    }


def _unchanged(unchanged: Request) -> dict[str, Any]:
    keys = {
        f"{name}_base64": [b64encode(key_bytes(key)).decode() for key in unchanged.get(name, ())]
        for name in ("keys", "except_keys")
    }
    plain = {"since": unchanged["since"], "patterns": unchanged.get("patterns", [])}
    return {**plain, **keys, **_base64_members(unchanged)}


def _comparison(key: str, target: str, relation: str, operand: Any) -> dict[str, Any]:
    to = {"to_base64": b64encode(value_bytes(operand)).decode()} if target == "value" else {"to": operand}
    return {**_base64_members({"key": key}), "target": target, "relation": relation, **to}


def _step(step: Request) -> dict[str, Any]:
    if step["op"] == "txn":
        return {"op": "txn", **_transaction(step)}
    return _base64_members(step) | {name: step[name] for name in step if name not in (*_KEY_MEMBERS, "value")}


# -- responses


def decode(request: Request, reply: Reply) -> Answer:
    """What `reply` says about `request`."""
    if reply.status >= 400:
        return _decode_problem(request, problem_of(reply), reply.headers)
    if request["call"] == "get":
        return _decode_get(request, reply)
    return _decode_document(request, json.loads(reply.body))


def decode_batch(requests: Sequence[Request], reply: Reply) -> list[Answer]:
    """What `reply` says about each request of a batch."""
    if reply.status >= 400:
        return [decode(request, reply) for request in requests]

    results = zip(requests, json.loads(reply.body)["results"], strict=True)
    return [
        _decode_problem(request, result, {}) if "code" in result else _decode_document(request, result)
        for request, result in results
    ]


def problem_of(reply: Reply) -> dict[str, Any]:
    """The problem document of an error. A proxy's error has none, and leaves the outcome unknown."""
    if "problem+json" not in reply.headers.get("Content-Type", ""):
        return {"code": f"status {reply.status}", "outcome": "unknown"}
    problem: dict[str, Any] = json.loads(reply.body)
    return problem


def row_of(record: Mapping[str, Any] | None) -> Row | None:
    """The row for a record of the API. Its value is None if only keys were requested."""
    if record is None:
        return None
    value = value_text(b64decode(record["value_base64"])) if "value_base64" in record else None
    return [value, *(record[name] for name in model.FIELDS[1:])]


def key_of(record: Mapping[str, Any]) -> str:
    """The key of a record of the API."""
    return key_text(record["key"].encode() if "key" in record else b64decode(record["key_base64"]))


def _decode_problem(request: Request, problem: dict[str, Any], headers: Mapping[str, str]) -> Answer:
    code = problem["code"]
    oldest_revision = problem.get("revision", 0) if code == "compacted" else 0
    if code in _JUDGED_ERRORS or 0 < oldest_revision <= request.get("revision", 0):  # it refuses what it has kept
        response = {"error": code}
        if code == "precondition_failed" and request["call"] != "get":
            response["mod_revision"] = problem.get("revision")
        revision = int(headers["KV-Revision"]) if request["call"] == "get" and "KV-Revision" in headers else None
        return Answer("fail", {"error": code, "value": response, "revision": revision})

    if problem["outcome"] == "committed":
        return Answer("ok", {"error": code, "value": None})
    answer = no_response(request, code, is_sent=problem["outcome"] != "not_applied")
    return answer._replace(oldest_revision=oldest_revision)


def _decode_get(request: Request, reply: Reply) -> Answer:
    headers = reply.headers
    response: Response = {"etag": int(headers["ETag"].strip('"')), "version": int(headers["KV-Version"])}
    if reply.status != 304:
        is_raw = request.get("raw")
        response |= {"value": value_text(reply.body)} if is_raw else {"record": row_of(json.loads(reply.body))}
    return Answer("ok", {"value": response, "revision": int(headers["KV-Revision"])})


def _decode_document(request: Request, document: dict[str, Any]) -> Answer:
    if request.get("lease") in document.get("gone", ()):
        return Answer("fail", {"error": model.LEASE_GONE["error"], "value": model.LEASE_GONE})

    match request["call"]:
        case "get":  # in a batch
            response = {"etag": document["mod_revision"], "version": document["version"], "record": row_of(document)}
        case "range":
            response = _result(document | {"more": document["cursor"] is not None})
        case "grant":
            response = {"lease": document["id"], "ttl_s": document["ttl_seconds"]}
        case "keepalive":
            ttls_s = {renewed["id"]: renewed["ttl_seconds"] for renewed in document.get("leases", [document])}
            response = {"ttl_s": ttls_s.get(request["lease"])}
        case "lease":
            times = {"ttl_s": document["ttl_seconds"], "remaining_s": document["remaining_seconds"]}
            response = {"keys": sorted(map(key_of, document["keys"])), **times}
        case _:
            response = _result(document)

    numbers = {name: document.get(name) for name in ("revision", "required", "acked")}
    return Answer("ok", {"value": response, **numbers}, document.get("cursor"))


def _result(document: dict[str, Any]) -> Response:
    """The model's form of the result of a write, a range, or a step of a transaction."""
    result: Response = {name: document[name] for name in _PLAIN_RESULTS if name in document}
    if "record" in document:
        result["record"] = row_of(document["record"])
    if "records" in document:
        result["records"] = [[key_of(record), row_of(record)] for record in document["records"]]
    if "results" in document:
        result["results"] = [_result(inner) for inner in document["results"]]
    return result
