"""Transactions: comparisons choose one of two lists of steps, which is executed atomically at one revision.

```python
from kvstore.client.txn import Get, Put, exists, value

done = await client.txn(
    compare=[value(b"state") == b"open", ~exists(b"owner")],
    then=[Put(b"owner", b"me"), Get(b"state")],
    otherwise=[Get(b"owner")],
)
done.succeeded, done.results
```

Comparisons and reads see the state before the transaction, whatever their position. An absent key has version,
revisions and lease 0, and every comparison of its value fails. Two steps of a list may touch the same key only if both
read it. Transactions can be nested one level deep.
"""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

from kvstore.client.arguments import (
    Duration,
    HasId,
    InvalidArgument,
    lease_number,
    refuse_empty_bounds,
    revision_number,
    seconds,
)
from kvstore.client.data import Data, as_bytes
from kvstore.client.events import Event, event_ids, fields_json
from kvstore.client.results import foreign, key_json, record_from_json, text_json
from kvstore.model.records import Record

Target = Literal["value", "version", "create_revision", "mod_revision", "lease", "exists"]
Relation = Literal["=", "!=", "<", ">"]

_NOT_A_BOOL: Final = (
    "Only a transaction evaluates a comparison: 'and', 'or', 'not' and 'a < b < c' cannot. "
    "If several must hold, pass a list: txn([first, second], ...)."
)


class Comparison(NamedTuple):
    """A condition on one key. `to` is text or bytes for the value, a bool for existence, and otherwise a number."""

    target: Target
    key: Data
    relation: Relation
    to: Data | int

    def __bool__(self) -> bool:
        raise TypeError(_NOT_A_BOOL)

    def __invert__(self) -> Comparison:
        """The negation, for `exists` only: for an absent key a comparison of values and its opposite both fail."""
        if self.target != "exists":
            raise TypeError("only exists() can be negated with ~")
        return self._replace(to=not self.to)

    def to_json(self) -> dict[str, Any]:
        """The shape of the API."""
        to = {"to": self.to} if isinstance(self.to, int) else text_json("to", self.to)
        return {**key_json(self.key), "target": self.target, "relation": self.relation, **to}


class Unchanged(NamedTuple):
    """A condition on many keys: see `unchanged`."""

    since: int
    keys: Sequence[bytes]
    prefix: bytes | None
    patterns: Sequence[bytes]
    except_keys: Sequence[bytes]

    def __bool__(self) -> bool:
        raise TypeError(_NOT_A_BOOL)

    def to_json(self) -> dict[str, Any]:
        """The shape of the API."""
        document: dict[str, Any] = {"since": self.since}
        if self.prefix is not None:
            document |= text_json("prefix", self.prefix)
        for name, items in (("keys", self.keys), ("patterns", self.patterns), ("except_keys", self.except_keys)):
            for item in items:
                ((member, text),) = text_json(name, item).items()
                document.setdefault(member, []).append(text)
        return document


Condition = Comparison | Unchanged


class _Operand:
    """The left side of a comparison."""

    __slots__ = ("_key", "_target")
    __hash__ = None  # type: ignore[assignment]  # == makes comparisons here

    def __init__(self, target: Target, key: Data) -> None:
        self._target = target
        self._key = as_bytes("key", key)

    def _compared(self, relation: Relation, to: Any) -> Comparison:
        if self._target == "value":
            to = as_bytes("value", to)
        elif type(to) is not int:
            raise TypeError(f"{self._target} is compared to int, not to {type(to).__name__}")
        return Comparison(self._target, self._key, relation, to)

    def __eq__(self, to: Any) -> Comparison:  # type: ignore[override]
        return self._compared("=", to)

    def __ne__(self, to: Any) -> Comparison:  # type: ignore[override]
        return self._compared("!=", to)

    def __lt__(self, to: Any) -> Comparison:
        return self._compared("<", to)

    def __gt__(self, to: Any) -> Comparison:
        return self._compared(">", to)


def value(key: Data) -> _Operand:
    """The value of `key`, to be compared to text or bytes."""
    return _Operand("value", key)


def version(key: Data) -> _Operand:
    """How often `key` was written since it was created."""
    return _Operand("version", key)


def create_revision(key: Data) -> _Operand:
    """The revision at which `key` was created."""
    return _Operand("create_revision", key)


def mod_revision(key: Data) -> _Operand:
    """The revision at which `key` was written last."""
    return _Operand("mod_revision", key)


def lease(key: Data) -> _Operand:
    """The id of the lease that `key` is attached to, 0 for none."""
    return _Operand("lease", key)


def exists(key: Data) -> Comparison:
    """The key exists; `~exists(key)`: it does not."""
    return Comparison("exists", as_bytes("key", key), "=", True)


def unchanged(
    since: int,
    keys: Iterable[Data] = (),
    prefix: Data | None = None,
    patterns: Iterable[Data] = (),
    except_keys: Iterable[Data] = (),
) -> Unchanged:
    """None of `keys`, and no string with `prefix`, was created, changed or deleted after the revision `since`.

    Under the prefix, locks and the `except_keys` do not count. With `patterns` such as `*.yaml`, only keys whose rest
    matches one do. A transaction takes one such condition, and a nested one takes none.
    """
    if since is None:
        raise TypeError("'since' must be a revision, not None")
    revision_number("since", since)
    prefix = None if prefix is None else as_bytes("prefix", prefix)
    return Unchanged(
        since,
        _all_bytes("keys", keys),
        prefix,
        _all_bytes("patterns", patterns),
        _all_bytes("except_keys", except_keys),
    )


def _all_bytes(name: str, items: Iterable[Data]) -> list[bytes]:
    """`items` as a list. A single text is one item, and not a list of characters."""
    return [as_bytes(name, item) for item in ([items] if isinstance(items, str | bytes) else items)]


class Put(NamedTuple):
    """Write a value. The key then expires with `lease`, after `ttl`, as before with `keep_lease`, or never.

    `ttl` sets a deadline, and makes no lease.
    """

    key: Data
    value: Data
    lease: int | HasId = 0
    keep_lease: bool = False
    ttl: Duration | None = None


class Get(NamedTuple):
    """Read a key, as it was before the transaction."""

    key: Data


class Delete(NamedTuple):
    """Delete a string. An absent key is not an error, but a collection or a stream raises WrongType."""

    key: Data


class DeleteRange(NamedTuple):
    r"""Delete the keys with `prefix`, or those from `start` up to but excluding `end`. An empty prefix or bound is
    refused: all keys are `start="\0"`. So is a range with collections or streams, unless `strings_only` leaves them.
    """

    prefix: Data | None = None
    start: Data | None = None
    end: Data | None = None
    strings_only: bool = False


class Range(NamedTuple):
    """Read a range, as it was before the transaction. `limit` 0: all of it."""

    prefix: Data | None = None
    start: Data | None = None
    end: Data | None = None
    limit: int = 0
    reverse: bool = False


class Append(NamedTuple):
    """Append an event to a stream, atomically with the rest of the transaction."""

    stream: str
    fields: Mapping[str, Data]


class Acknowledge(NamedTuple):
    """Acknowledge events for a group. If one of them is not pending, the whole transaction fails."""

    stream: str
    group: str
    ids: Event | str | Sequence[Event | str]


class Txn(NamedTuple):
    """A nested transaction."""

    compare: Sequence[Comparison] = ()
    then: Sequence[Step] = ()
    otherwise: Sequence[Step] = ()


Step = Put | Get | Delete | DeleteRange | Range | Append | Acknowledge | Txn


class PutDone(NamedTuple):
    """The result of a Put: the key's new version."""

    key: bytes
    version: int


class GetDone(NamedTuple):
    """The result of a Get; `record` is None for an absent key."""

    key: bytes
    record: Record | None


class DeleteDone(NamedTuple):
    """The result of a Delete or DeleteRange: the number of deleted keys."""

    deleted: int


@dataclass(frozen=True, slots=True)
class RangeDone:
    """The result of a Range. `count` keys are in it; `more` says that the limit left some out."""

    count: int
    more: bool
    records: list[tuple[bytes, Record]]


class AppendDone(NamedTuple):
    """The result of an Append: the id of the event."""

    id: str


class AcknowledgeDone(NamedTuple):
    """The result of an Acknowledge: the number of events."""

    events: int


class TxnDone(NamedTuple):
    """The result of a nested Txn: which list was executed, and the results of its steps."""

    succeeded: bool
    results: list[StepDone]

    def __bool__(self) -> bool:
        return self.succeeded


StepDone = PutDone | GetDone | DeleteDone | RangeDone | AppendDone | AcknowledgeDone | TxnDone


class TxnResult(NamedTuple):
    """A transaction that was executed at `revision`. `results` are those of `then` if it `succeeded`, else those of
    `otherwise`. It is true if it succeeded.
    """

    succeeded: bool
    revision: int
    results: list[StepDone]

    def __bool__(self) -> bool:
        return self.succeeded

    @property
    def gets(self) -> list[GetDone]:
        """The results of the Get steps, in order. Unlike `results` they need no `isinstance` for a type checker."""
        return [result for result in self.results if isinstance(result, GetDone)]

    @property
    def puts(self) -> list[PutDone]:
        """The results of the Put steps, in order."""
        return [result for result in self.results if isinstance(result, PutDone)]

    @property
    def ranges(self) -> list[RangeDone]:
        """The results of the Range steps, in order."""
        return [result for result in self.results if isinstance(result, RangeDone)]


_NAMES: Final = {
    Put: "put",
    Get: "get",
    Delete: "delete",
    DeleteRange: "delete_range",
    Range: "range",
    Append: "append",
    Acknowledge: "acknowledge",
    Txn: "txn",
}


def body(
    compare: Condition | Sequence[Condition], then: Step | Sequence[Step], otherwise: Step | Sequence[Step]
) -> bytes:
    """The body of `POST /v1/txn`. Raises InvalidArgument for an item that is not a comparison or a step."""
    return json.dumps(_lists(compare, then, otherwise)).encode()


def _listed(items: Any) -> Sequence[Any]:
    """`items` as a list. A single comparison or step becomes a list of one."""
    if isinstance(items, Iterator):  # the steps are needed twice: for the request and for its result
        raise TypeError("Comparisons and steps must be given as a list, not as a generator. Wrap it in list().")
    is_named_tuple = hasattr(items, "_fields")  # comparisons and steps are, so they are iterable themselves
    if is_named_tuple or not isinstance(items, Iterable):
        return [items]
    return list(items)


def _lists(
    compare: Condition | Sequence[Condition], then: Step | Sequence[Step], otherwise: Step | Sequence[Step]
) -> dict[str, Any]:
    document: dict[str, Any] = {"compare": []}
    for condition in _listed(compare):
        if isinstance(condition, Comparison):
            document["compare"].append(condition.to_json())
        elif not isinstance(condition, Unchanged):
            raise InvalidArgument(
                f"'compare' takes comparisons such as value(key) == \"text\", not {condition!r}; steps go into 'then'"
            )
        elif "unchanged" in document:
            raise InvalidArgument("a transaction takes only one unchanged(), which may list many keys")
        else:
            document["unchanged"] = condition.to_json()

    return document | {
        "then": [step_json(step) for step in _listed(then)],
        "else": [step_json(step) for step in _listed(otherwise)],
    }


def step_json(step: Step) -> dict[str, Any]:
    """The shape of the API."""
    if type(step) not in _NAMES:
        raise InvalidArgument(f"{step!r} is not a step of a transaction; import the steps from kvstore.client.txn")

    document: dict[str, Any] = {"op": _NAMES[type(step)]}
    if isinstance(step, Txn):
        return document | _lists(step.compare, step.then, step.otherwise)
    if isinstance(step, DeleteRange):
        refuse_empty_bounds(prefix=step.prefix, start=step.start, end=step.end)
        if step.strings_only:
            document["strings_only"] = True
    if isinstance(step, (DeleteRange, Range)):
        for name in ("prefix", "start", "end"):
            bound = getattr(step, name)
            if bound is not None:
                document |= text_json(name, bound)
        if isinstance(step, Range):
            document |= {"limit": step.limit, "reverse": step.reverse}
        return document
    if isinstance(step, Append):
        return document | {"stream": step.stream} | fields_json(step.fields)
    if isinstance(step, Acknowledge):
        return document | {"stream": step.stream, "group": step.group, "ids": event_ids("ids", step.ids)}

    document |= key_json(step.key)
    if isinstance(step, Put):
        document |= text_json("value", step.value)
        document |= {"lease": lease_number("lease", step.lease), "keep_lease": step.keep_lease}
        if step.ttl is not None:
            document["ttl_seconds"] = seconds("ttl", step.ttl)
    return document


def parse(document: dict[str, Any], then: Step | Sequence[Step], otherwise: Step | Sequence[Step]) -> TxnResult:
    """The result of a transaction with these lists. Raises InternalError for any other response."""
    try:
        succeeded = bool(document["succeeded"])
        results = _results(document["results"], then if succeeded else otherwise)
        return TxnResult(succeeded, int(document["revision"]), results)
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise foreign(f"not the result of a transaction ({error!r})", read=False) from error


def _results(response: list[dict[str, Any]], steps: Step | Sequence[Step]) -> list[StepDone]:
    return [_result(item, step) for item, step in zip(response, _listed(steps), strict=True)]


def _result(response: dict[str, Any], step: Step) -> StepDone:
    if response["op"] != _NAMES[type(step)]:
        raise ValueError(f"{response['op']!r} is not the result of {step!r}")

    if isinstance(step, Put):
        return PutDone(as_bytes("key", step.key), int(response["version"]))
    if isinstance(step, Get):
        record = None
        if response["record"] is not None:
            _, record = record_from_json(response["record"])
        return GetDone(as_bytes("key", step.key), record)
    if isinstance(step, (Delete, DeleteRange)):
        return DeleteDone(int(response["deleted"]))
    if isinstance(step, Range):
        return RangeDone(
            int(response["count"]), bool(response["more"]), [record_from_json(item) for item in response["records"]]
        )
    if isinstance(step, Append):
        return AppendDone(str(response["id"]))
    if isinstance(step, Acknowledge):
        return AcknowledgeDone(int(response["events"]))

    # What is left is a nested transaction.
    succeeded = bool(response["succeeded"])
    return TxnDone(succeeded, _results(response["results"], step.then if succeeded else step.otherwise))


def parse_steps(document: Any) -> tuple[Sequence[Condition], list[Step], list[Step]]:
    """The three lists of a document in the shape of the API. Raises ValueError for one that does not fit its schema."""
    from kvstore.client._txn_documents import lists_of  # few programs need the schema

    return lists_of(document)
