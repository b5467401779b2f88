"""Schemathesis hooks for rules that the OpenAPI document cannot express. Loaded by Schemathesis, not by a test.

OpenAPI cannot say which parameters go together, so most requests generated as valid would be refused before they reach
the store. In such requests, one of two mutually exclusive parameters is removed.
"""

import os
import re
from typing import Any

import jsonschema_rs
import msgspec
import schemathesis
from schemathesis import GenerationMode
from schemathesis.core.parameters import ParameterLocation

from kvstore import limits

MSGPACK = "application/msgpack"
# In its coverage phase, Schemathesis 4.32 puts an invalid value of each header with a pattern into every request. It
# also reuses one idempotency key, so the second request with that key is a conflict.
HEADERS_TESTED_SEPARATELY = ("If-Match", "KV-Session", "KV-Stamp", "Last-Event-ID", "Idempotency-Key")
MUTUALLY_EXCLUSIVE = {
    "prefix": ("start", "end", "key"),
    "revision": ("min_revision", "max_staleness_ms"),
    "count_only": ("limit", "cursor"),
    "cursor": ("revision",),
    "lease": ("ttl_seconds",),
}
# Set by fuzzing.py for a real cluster: the longest timeout that a request may ask for. New members then get an address
# without a listener, so that no unrelated host is dialed. Existing members, whose names Schemathesis learns from
# responses, are never removed.
TIMEOUT_MS_MAX = int(os.environ.get("API_FUZZ_TIMEOUT_MS", "0"))
UNREACHABLE_PEER = "127.0.0.1:1"
LONG_POLL_MS = 100


@schemathesis.serializer(MSGPACK)
def encode_msgpack(context: Any, value: Any) -> bytes:
    try:
        return msgspec.msgpack.encode(value)
    except OverflowError:  # the integer is too large for msgpack; JSON is sent instead, and must be refused
        return msgspec.json.encode(value)


@schemathesis.deserializer(MSGPACK)
def decode_msgpack(context: Any, response: Any) -> Any:
    return msgspec.msgpack.decode(response.content)


@schemathesis.check
def problem_is_documented(context: Any, response: Any, case: Any) -> None:
    """The code and outcome of an error are among those that `x-properties` gives for its route and status."""
    document = case.operation.schema.raw_schema
    operation = document["paths"][case.path].get(response.request.method.lower(), {})
    reference = operation.get("responses", {}).get(str(response.status_code), {}).get("$ref")
    if reference is None:
        return

    for media in document["components"]["responses"][reference.rpartition("/")[2]].get("content", {}).values():
        assert jsonschema_rs.is_valid({"properties": media["x-properties"]}, response.json()), response.text


@schemathesis.hook
def before_call(context: Any, case: Any, kwargs: dict[str, Any]) -> None:
    phase = case.meta.phase
    if phase.name.name == "COVERAGE" and phase.data.parameter_location is not ParameterLocation.HEADER:
        for name in HEADERS_TESTED_SEPARATELY:
            case.headers.pop(name, None)

    for name, value in list(case.headers.items()):
        if not isinstance(value, (str, bytes)):  # a number from a response, which the stateful phase sends back
            case.headers[name] = str(value)

    if case.meta.generation.mode is GenerationMode.POSITIVE:
        drop_conflicting_parameters(case.query, case.headers)
        drop_conflicting_fields(case.body)

    if case.path == "/v1/watch":  # an endless stream: read for this long, and expect the headers by then
        kwargs["timeout"] = 2.0 if TIMEOUT_MS_MAX else 0.2
    shorten_wait(case.query, "wait_ms", limits.STREAM_WAIT_MS_MAX, LONG_POLL_MS)
    shorten_wait(case.body, "wait_seconds", limits.STREAM_WAIT_MS_MAX / 1_000, LONG_POLL_MS / 1_000)
    if TIMEOUT_MS_MAX:
        protect_cluster(case)


def shorten_wait(fields: Any, name: str, valid_max: float, short: float) -> None:
    """Shorten a long poll, which could outlast Schemathesis's request timeout. An invalid value is left as it is."""
    if isinstance(fields, dict) and type(wait := fields.get(name)) in (int, float) and short < wait <= valid_max:
        fields[name] = short


def protect_cluster(case: Any) -> None:
    """Cap the request's timeout, and keep it from removing real members or adding reachable ones."""
    if "timeout_ms" in {parameter.name for parameter in case.operation.query}:
        timeout_ms = case.query.get("timeout_ms", TIMEOUT_MS_MAX)
        case.query["timeout_ms"] = (
            TIMEOUT_MS_MAX if type(timeout_ms) is int and 0 < timeout_ms <= 600_000 else timeout_ms
        )
    if case.path == "/v1/cluster/members/{name}" and re.fullmatch("n[0-9]+", str(case.path_parameters.get("name"))):
        case.path_parameters["name"] = "nobody"
    if case.path == "/v1/cluster/members" and isinstance(case.body, dict) and isinstance(case.body.get("peer"), str):
        case.body["peer"] = re.sub(r"^.*:[0-9]{1,5}$", UNREACHABLE_PEER, case.body["peer"], flags=re.DOTALL)


def drop_conflicting_parameters(query: dict[str, Any], headers: Any) -> None:
    for name, others in MUTUALLY_EXCLUSIVE.items():
        if query.get(name):
            for other in others:
                query.pop(other, None)
    if query.get("level") == "one":
        query.pop("lease", None)
        query.pop("ttl_seconds", None)
        for name in ("If-Match", "If-None-Match", "KV-Session"):
            headers.pop(name, None)
    else:
        query.pop("max_staleness_ms", None)
    if "If-Match" in headers:
        headers.pop("If-None-Match", None)
    if "KV-Session" in headers:
        headers.pop("Idempotency-Key", None)


def drop_conflicting_fields(part: Any) -> None:
    if isinstance(part, list):
        for each in part:
            drop_conflicting_fields(each)
    elif isinstance(part, dict):
        for each in part.values():
            drop_conflicting_fields(each)
        for name in [name for name in part if f"{name}_base64" in part]:
            del part[f"{name}_base64"]
        if "prefix" in part or "prefix_base64" in part:
            for name in ("start", "end", "start_base64", "end_base64"):
                part.pop(name, None)
        if part.get("prefix") == "":  # the schema allows it, because only deletes and grants refuse it
            part["prefix"] = "a"
