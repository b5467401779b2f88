"""The writes at level ONE in a random request. Reads at ONE on its node may show them before they are in the log."""

import json
from base64 import b64decode
from contextlib import suppress
from typing import Any

from kvjepsen.checking.responses import Write, key_of
from kvjepsen.simulator.odd_requests import HttpRequest, Pipeline
from kvstore.model.primitives import database_prefix


def writes_at_one(request: HttpRequest | Pipeline) -> list[Write]:
    """The writes at level ONE that `request` asks for, whether or not the node accepts them."""
    if not isinstance(request, HttpRequest):
        return _in_pipeline(request)

    level = "one" if "level=one" in request.target else None
    match request.route, level:
        case "PUT /v1/kv/{key}", "one":
            return [(key_of(request.target), request.body)]
        case "DELETE /v1/kv/{key}", "one":
            return [(key_of(request.target), None)]
        case "POST /v1/batch", _:
            return _in_batch(json.loads(request.body)["ops"], level)
    return []


def _in_batch(ops: list[dict[str, Any]], default_level: str | None) -> list[Write]:
    writes = []
    for op in ops:
        if op["op"] == "get" or (op.get("level") or default_level) != "one":
            continue
        with suppress(KeyError, ValueError):  # a malformed operation writes nothing
            value = _bytes_of(op, "value") if op["op"] == "put" else None
            writes.append((_bytes_of(op, "key"), value))
    return writes


def _bytes_of(op: dict[str, Any], field: str) -> bytes:
    return str(op[field]).encode() if field in op else b64decode(op[f"{field}_base64"])


def _in_pipeline(pipeline: Pipeline) -> list[Write]:
    """A pipeline has at most one command at level ONE: its last."""
    if (b"KV.LEVEL", b"one") not in pipeline:
        return []

    prefix = database_prefix(1 if (b"SELECT", b"1") in pipeline else 0)
    match pipeline[-1]:
        case (b"DEL" | b"UNLINK", *keys):
            return [(prefix + key, None) for key in keys]
        case (b"SET", key, value, *_) | (b"SETEX" | b"PSETEX", key, _, value):
            return [(prefix + key, value)]
    return []
