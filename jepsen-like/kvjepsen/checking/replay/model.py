"""What a request does to the keys, and how the store responds, according to docs/reference/http-api.md.

Requests and responses are JSON objects, as a history holds them. Keys and values are text that sorts like their bytes.
Besides `n`, its number, and `call`, a request has these members, unless they are unset:

    put            key, value, if ("absent", "exists" or a mod_revision), lease, ttl_s
    delete         key, if
    delete_range   a span (prefix, or start and end), dry_run, strings_only
    txn            compare, then, else; lease, if any of its puts names one. Its steps have `op` in place of `call`.
                   unchanged: since, keys, prefix, patterns, except_keys.
                   A put may have ttl_seconds, and `append` has a stream
    get            key, revision, min_revision, raw, if_match, if_none_match
    range          a span, revision, limit, reverse, keys_only, count_only, after (the last key of the page before)
    grant          ttl_s
    keepalive      lease, among (a list of leases with it, to renew in one request)
    revoke, lease  lease. The latter reads it

A request with `refusal` must get that error, whatever the state. One with `stream` was drawn once that stream existed.
"""

from collections.abc import Iterator
from operator import eq, gt, lt, ne
from typing import Any, Final, NamedTuple

Request = dict[str, Any]
Response = dict[str, Any]
Row = list[Any]
"""A key's record. `FIELDS` names its elements."""
State = dict[str, Row]
Changes = dict[str, Row | None]
"""The new record of each key that one revision changes; None for a delete."""

FIELDS: Final = ("value", "create_revision", "mod_revision", "version", "lease")
VALUE, CREATE_REVISION, MOD_REVISION, VERSION, LEASE = range(len(FIELDS))

LEASE_GONE: Final[Response] = {"error": "lease_not_found"}
_ABSENT: Final[Response] = {"error": "key_not_found"}
_WRONG_TYPE: Final[Response] = {"error": "wrong_type"}
_RELATIONS: Final = {"=": eq, "!=": ne, "<": lt, ">": gt}


class Prediction(NamedTuple):
    """A request's changes and response. `needs_lease`: it got them because its lease exists."""

    changes: Changes
    response: Response
    needs_lease: bool = False


def execute(
    request: Request, state: State, revision: int, own_lease: int = 0, *, is_unchanged: bool = True
) -> Prediction:
    """The outcome of `request` in `state`, if its lease exists. Its changes get `revision`.

    `own_lease` is the id that the store has chosen for the lease of a put with a time to live. `is_unchanged` is
    the outcome of a transaction's `unchanged`, which depends on earlier states.
    """
    if "refusal" in request:
        return Prediction({}, {"error": request["refusal"]})
    if request["call"] in ("delete", "delete_range") and _leaves_stream(request, state, request.get("stream")):
        return Prediction({}, _WRONG_TYPE)

    match request["call"]:
        case "put" | "delete":
            return _write_key(request, state, revision, own_lease)
        case "delete_range":
            keys = _keys_in(request, state)
            return Prediction({} if request.get("dry_run") else dict.fromkeys(keys), {"deleted": len(keys)})
        case "txn":
            transaction = _Transaction(state, revision, request.get("stream"))
            response = transaction.run(request, is_unchanged=is_unchanged)
            if transaction.leaves_stream:
                return Prediction({}, _WRONG_TYPE)
            return Prediction(transaction.changes, response, transaction.needs_lease)
        case "get":
            return Prediction({}, _get(request, state.get(request["key"])))
        case "range":
            return Prediction({}, _range(request, state))
        case "revoke":
            keys = attached_keys(request["lease"], state)
            return Prediction(dict.fromkeys(keys), {"deleted": len(keys)}, needs_lease=True)
        case "lease":
            return Prediction({}, {"keys": attached_keys(request["lease"], state)}, needs_lease=True)
        case "keepalive":
            return Prediction({}, {}, needs_lease=True)
        case "grant":
            return Prediction({}, {})
    raise ValueError(f"there is no call {request['call']!r}")


def is_read(request: Request) -> bool:
    """Whether `request` is sure to change nothing."""
    return request["call"] in ("get", "range", "lease") or bool(request.get("dry_run"))


def puts(request: Request) -> Iterator[Request]:
    """The request or step itself if it is a put, and the puts in its branches."""
    if "value" in request:
        yield request
    for step in (*request.get("then", ()), *request.get("else", ())):
        yield from puts(step)


def covers(span: dict[str, Any], key: str) -> bool:
    """Whether `key` is among those that a request, a step or a watch names."""
    if "key" in span:
        return bool(key == span["key"])
    if "prefix" in span:
        return key.startswith(span["prefix"])
    return bool(span["start"] <= key < span["end"])


def attached_keys(lease: int, state: State) -> list[str]:
    """The keys that end with `lease`, in order."""
    return sorted(key for key, row in state.items() if row[LEASE] == lease)


def _keys_in(span: dict[str, Any], state: State) -> list[str]:
    return sorted(key for key in state if covers(span, key))


def _leaves_stream(delete: Request, state: State, stream: str | None) -> bool:
    """Whether a delete is refused because of `stream`. A delete of one name may take a string that shares it."""
    if stream is None or not covers(delete, stream):
        return False
    return stream not in state if "key" in delete else not delete.get("strings_only")


def _new_row(old: Row | None, value: str, revision: int, lease: int) -> Row:
    if old is None:
        return [value, revision, revision, 1, lease]
    return [value, old[CREATE_REVISION], revision, old[VERSION] + 1, lease]


def _write_key(request: Request, state: State, revision: int, own_lease: int) -> Prediction:
    key = request["key"]
    old = state.get(key)
    mod_revision = old[MOD_REVISION] if old else 0
    if request.get("if") not in (None, mod_revision, "exists" if old else "absent"):
        return Prediction({}, {"error": "precondition_failed", "mod_revision": mod_revision})

    if request["call"] == "delete":
        return Prediction({key: None}, {"version": 0}) if old else Prediction({}, _ABSENT)

    lease = own_lease if "ttl_s" in request else request.get("lease", 0)
    row = _new_row(old, request["value"], revision, lease)
    return Prediction({key: row}, {"version": row[VERSION]}, needs_lease="lease" in request)


def _get(request: Request, row: Row | None) -> Response:
    if row is None:
        return _ABSENT
    if request.get("if_match", row[MOD_REVISION]) != row[MOD_REVISION]:
        return {"error": "precondition_failed"}

    headers = {"etag": row[MOD_REVISION], "version": row[VERSION]}
    if request.get("if_none_match") == row[MOD_REVISION]:
        return headers
    return headers | ({"value": row[VALUE]} if request.get("raw") else {"record": row})


def _range(request: Request, state: State) -> Response:
    keys = _keys_in(request, state)
    count = len(keys)
    if request.get("count_only"):
        return {"count": count, "more": False, "records": []}

    if request.get("reverse"):
        keys.reverse()
    if "after" in request:
        follows = lt if request.get("reverse") else gt
        keys = [key for key in keys if follows(key, request["after"])]

    page = keys[: request.get("limit")]
    records = [[key, [None, *state[key][1:]] if request.get("keys_only") else state[key]] for key in page]
    return {"count": count, "more": len(page) < len(keys), "records": records}


class _Transaction:
    """Collects the changes of a transaction. Its comparisons and reads see the state before it."""

    def __init__(self, state: State, revision: int, stream: str | None) -> None:
        self._state = state
        self._stream = stream
        self._revision = revision
        self.changes: Changes = {}
        self.needs_lease = False
        self.leaves_stream = False

    def run(self, transaction: Request, *, is_unchanged: bool = True) -> Response:
        succeeded = is_unchanged and all(self._holds(*comparison) for comparison in transaction["compare"])
        steps = transaction["then" if succeeded else "else"]
        return {"succeeded": succeeded, "results": [self._run_step(step) for step in steps]}

    def _holds(self, key: str, target: str, relation: str, operand: Any) -> bool:
        row = self._state.get(key)
        if target == "exists":
            actual: Any = row is not None
        elif row is not None:
            actual = row[FIELDS.index(target)]
        elif target == "value":
            return False
        else:
            actual = 0
        return bool(_RELATIONS[relation](actual, operand))

    def _run_step(self, step: Request) -> Response:
        match step["op"]:
            case "put":
                return self._put(step)
            case "delete" | "delete_range":
                self.leaves_stream |= _leaves_stream(step, self._state, self._stream)
                keys = _keys_in(step, self._state)
                self.changes |= dict.fromkeys(keys)
                return {"deleted": len(keys)}
            case "get":
                return {"record": self._state.get(step["key"])}
            case "range":
                return _range(step, self._state)
            case "append":
                return {}
        return self.run(step)

    def _put(self, step: Request) -> Response:
        old = self._state.get(step["key"])
        lease = old[LEASE] if old and step.get("keep_lease") else step.get("lease", 0)
        self.needs_lease |= "lease" in step

        row = _new_row(old, step["value"], self._revision, lease)
        self.changes[step["key"]] = row
        return {"version": row[VERSION]}
