"""Histories: the requests of clients and their responses, in order of occurrence (docs/reference/history-format.md).

A history is written as one line per event, and read as operations: an invocation and its completion, paired by process.
This module opens no files; `formats.py` does. An operation's outcome is one of:

    ok      it took effect between `i` and `ended`
    fail    it did not take effect; some errors reveal the key's state (`UNMET`, `ABSENT`)
    info    unknown: it may take effect at any time after `i`, or never. Its `ended` is NEVER

An `info` may be followed by an `ok` or `fail` line of the same process, if the outcome was learned later from a
receipt. `answered` is then the first of the two lines, and `ended` the second.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, BinaryIO, Final, Literal, NamedTuple

import msgspec

from kvjepsen import limits

Event = Literal["invoke", "ok", "fail", "info"]
Outcome = Literal["ok", "fail", "info"]

ANY_NODE: Final = "any"
"""The node of a client that moves between nodes. The receipt of a write at ONE replaces it with the write's holder."""

NEMESIS: Final = "nemesis"  # the process of the lines that record faults
OBSERVER: Final = "observer"  # the process of the lines that record the nodes' states
FINAL: Final = "final"  # the client that reads every key at the end

# Later than every line: the completion time of an operation with unknown outcome.
NEVER: Final = 1 << 62

# Errors of a `fail` that are observations: the condition did not hold, the key was absent, the lease had ended.
UNMET: Final = "precondition_failed"
ABSENT: Final = "key_not_found"
GONE: Final = "lease_gone"

PENDING: Final = "pending"  # the error of the `info` with which a write at ONE is acknowledged
SUPERSEDED: Final = "superseded"  # the error of the `fail` with which such a write ends if a newer one has won


class Line(msgspec.Struct, forbid_unknown_fields=True):
    """One line of a history file (docs/reference/history-format.md).

    `i` is the line's index, and `f` its operation, such as "read". In an `invoke` line, `revision` is the revision that
    the request is conditional on. `required` and `acked` are those of the response to a write, if it has them.
    """

    i: int
    t_ns: int
    process: int | str
    type: Event
    f: str
    client: str | None = None
    node: str | None = None
    key: str | None = None
    key_base64: bytes | None = None
    value: Any = None
    version: int | None = None
    revision: int | None = None
    level: str | None = None
    error: str | None = None
    max_staleness_ms: int | None = None
    required: int | None = None
    acked: int | None = None


@dataclass(slots=True, eq=False)
class Operation:
    """An invocation and its outcome. Times are nanoseconds on one monotonic clock, or None if the format has none.

    `i`, `answered` and `ended` are line indices, so they order events. `value` is the argument ([old, new] for a cas)
    and `shown` is the result. `asked_revision` is a write's condition or a read's min_revision.
    """

    i: int
    t_ns: int | None
    process: int | str
    f: str
    key: str | None = None
    value: Any = None
    client: str | None = None
    node: str | None = None
    level: str | None = None
    asked_revision: int | None = None
    max_staleness_ms: int | None = None
    outcome: Outcome = "info"
    shown: Any = None
    revision: int | None = None
    version: int | None = None
    error: str | None = None
    answered: int = NEVER
    answered_ns: int | None = None
    ended: int = NEVER
    ended_ns: int | None = None
    required: int | None = None
    acked: int | None = None

    @property
    def session(self) -> int | str:
        """The name of the operation's session: its client, or its process number if the history names no client."""
        return self.process if self.client is None else self.client

    @property
    def linearizable(self) -> bool:
        """Whether the operation must be linearizable. Only reads at level ONE are exempt.

        A write at level ONE is included, with an unknown outcome until its receipt is read.
        """
        return self.f != "read" or self.level != "one"

    @property
    def took_effect(self) -> bool:
        """Whether the operation certainly took effect: it was acknowledged, or it is a write with a known revision."""
        if self.outcome == "info":
            return self.f != "read" and self.revision is not None
        return self.outcome == "ok"


class FaultEvent(NamedTuple):
    """An action of the nemesis."""

    i: int
    t_ns: int | None
    f: str
    node: str | None
    value: Any


class Observation(NamedTuple):
    """A node's self-reported state. `view` has some of term, role, commit_index and digest {"index", "value"}."""

    i: int
    t_ns: int | None
    node: str
    view: dict[str, Any]


@dataclass(slots=True)
class History:
    """A recorded run: its operations in invocation order, its faults, and the observed states of its nodes."""

    operations: list[Operation] = field(default_factory=list)
    faults: list[FaultEvent] = field(default_factory=list)
    observations: list[Observation] = field(default_factory=list)

    def by_key(self) -> dict[str | None, list[Operation]]:
        """Group the operations by key, with keys in order of first appearance."""
        keys: dict[str | None, list[Operation]] = {}
        for operation in self.operations:
            keys.setdefault(operation.key, []).append(operation)
        return keys

    def select(self, keep: Callable[[Operation], bool]) -> History:
        """Return the history with only the operations that `keep` accepts, such as those of one workload."""
        return History([op for op in self.operations if keep(op)], self.faults, self.observations)

    def final_reads(self) -> list[Operation]:
        """Return the successful reads of client `final`, which runs after all faults are healed."""
        return [op for op in self.operations if op.client == FINAL and op.f == "read" and op.outcome == "ok"]


def outcome_of(completion: Line, invoked_level: str | None = None) -> Outcome:
    """The outcome that a line gives the operation which it completes."""
    assert completion.type != "invoke"
    is_write_at_one = completion.f != "read" and "one" in (completion.level, invoked_level)
    if completion.type == "ok" and is_write_at_one and completion.revision is None:
        return "info"  # accepted but not yet in effect: the receipt gives the outcome
    return completion.type


class Pairing:
    """Pairs invocations with completions. `add` raises ValueError for a line that cannot follow the earlier ones."""

    def __init__(self) -> None:
        self.history = History()
        self._open: dict[int | str, Operation] = {}  # by process: its operation that has no definite outcome yet
        self._last_i = -1
        self._last_ns = 0

    def add(self, line: Line, *, timed: bool = True) -> None:
        """Add the next line. With `timed=False`, its t_ns is ignored."""
        if line.i <= self._last_i:
            raise ValueError(f"i is {line.i} after {self._last_i}: it has to rise")
        if timed and line.t_ns < self._last_ns:
            raise ValueError(f"t_ns is {line.t_ns} after {self._last_ns}: time went back")
        self._last_i = line.i
        self._last_ns = line.t_ns

        if line.level:
            line.level = line.level.lower()
        t_ns = line.t_ns if timed else None
        if line.process in (NEMESIS, OBSERVER) and line.type != "info" and line.f in ("read", "write", "cas"):
            raise ValueError(f"the process {line.process!r} is reserved, and cannot {line.f}: give it another name")
        if line.process == NEMESIS:
            self.history.faults.append(FaultEvent(line.i, t_ns, line.f, line.node, line.value))
        elif line.process == OBSERVER:
            self._observe(line, t_ns)
        elif line.type == "invoke":
            self._invoke(line, t_ns)
        else:
            self._complete(line, t_ns)

    def _observe(self, line: Line, t_ns: int | None) -> None:
        if line.node is None or not isinstance(line.value, dict):
            raise ValueError("an observation needs the node and an object as its value")
        self.history.observations.append(Observation(line.i, t_ns, line.node, line.value))

    def _invoke(self, line: Line, t_ns: int | None) -> None:
        previous = self._open.get(line.process)
        if previous is not None and previous.answered == NEVER:
            raise ValueError(
                f"process {line.process!r} invokes again before {previous.f} (i {previous.i}) was answered"
            )
        if line.f == "cas" and not (isinstance(line.value, list) and len(line.value) == 2):
            raise ValueError("the value of a cas is [old, new]")

        operation = Operation(
            line.i,
            t_ns,
            line.process,
            line.f,
            key_of(line),
            line.value,
            line.client,
            line.node,
            line.level,
            asked_revision=line.revision,
            max_staleness_ms=line.max_staleness_ms,
        )
        self._open[line.process] = operation
        self.history.operations.append(operation)

    def _complete(self, line: Line, t_ns: int | None) -> None:
        operation = self._open.get(line.process)
        if operation is None:
            raise ValueError(f"process {line.process!r} has no operation that {line.type!r} could end")
        outcome = outcome_of(line, operation.level)
        was_answered = operation.answered != NEVER
        if was_answered and outcome == "info":
            raise ValueError(f"{operation.f} (i {operation.i}) is of unknown outcome already")
        if line.f != operation.f or key_of(line) not in (None, operation.key):
            raise ValueError(f"it ends {line.f}, but process {line.process!r} invoked {operation.f} (i {operation.i})")

        if not was_answered:
            operation.answered = line.i
            operation.answered_ns = t_ns
            operation.required = line.required
            operation.acked = line.acked
        operation.outcome = outcome
        operation.shown = line.value
        operation.error = line.error
        operation.revision = line.revision
        operation.version = line.version
        operation.node = line.node or operation.node
        operation.client = line.client or operation.client
        operation.level = line.level or operation.level

        # An operation with unknown outcome stays open, because a receipt may still complete it.
        if outcome != "info":
            operation.ended = line.i
            operation.ended_ns = t_ns
            del self._open[line.process]


class Recorder:
    """Records a history as it happens, giving each line its index `i` and its time.

    Call `invoke` before sending a request, and `ok`, `fail` or `info` after the response. There is a single writer, so
    the order of lines is the real-time order of events. `on_line` is called with each line.
    """

    def __init__(
        self,
        sink: BinaryIO,
        clock_ns: Callable[[], int] = time.monotonic_ns,
        on_line: Callable[[Line], None] = lambda line: None,
    ) -> None:
        self._on_line = on_line
        self._sink = sink
        self._clock_ns = clock_ns
        self._next_i = 0

    def invoke(self, process: int | str, f: str, *, key: str | None = None, value: Any = None, **fields: Any) -> Line:
        """Record an invocation. `fields` are other fields of Line. Pass the result to `ok`, `fail` or `info`."""
        return self._write("invoke", process, f, key=key, value=value, **fields)

    def ok(self, invoked: Line, **fields: Any) -> Line:
        """Record that the operation took effect. `fields` may set value, revision, version and node."""
        return self._record_completion("ok", invoked, **fields)

    def fail(self, invoked: Line, error: str, **fields: Any) -> Line:
        """Record that the operation did not take effect."""
        return self._record_completion("fail", invoked, error=error, **fields)

    def info(self, invoked: Line, error: str | None = None, **fields: Any) -> Line:
        """Record that the outcome is unknown. The client must continue as a new process."""
        return self._record_completion("info", invoked, error=error, **fields)

    def fault(self, f: str, value: Any = None, node: str | None = None) -> Line:
        """Record an action of the nemesis."""
        return self._write("info", NEMESIS, f, value=value, node=node)

    def observe(self, node: str, view: dict[str, Any]) -> Line:
        """Record a node's self-reported state."""
        return self._write("info", OBSERVER, "view", value=view, node=node)

    def _record_completion(self, event: Event, invoked: Line, **fields: Any) -> Line:
        """Write a line that repeats the fields of its invocation, except for those in `fields`."""
        inherited: dict[str, Any] = {
            "key": invoked.key,
            "client": invoked.client,
            "level": invoked.level,
            "node": invoked.node,
        }
        if invoked.f != "read":
            inherited["value"] = invoked.value
        return self._write(event, invoked.process, invoked.f, **(inherited | fields))

    def _write(self, event: Event, process: int | str, f: str, **fields: Any) -> Line:
        line = Line(self._next_i, self._clock_ns(), process, event, f, **fields)
        self._sink.write(encode(line))
        self._next_i += 1
        self._on_line(line)
        return line


def encode(line: Line) -> bytes:
    """Encode a line as JSON, with null for unset fields. Raises ValueError if it is too long."""
    fields: dict[str, Any] = {}
    for name in _ENCODED_FIELDS:
        if name == "key":
            fields |= _key_field(key_of(line))
        else:
            fields[name] = getattr(line, name)
    for name in _OPTIONAL_FIELDS:
        if (value := getattr(line, name)) is not None:
            fields[name] = value

    data = msgspec.json.encode(fields) + b"\n"
    if len(data) > limits.HISTORY_LINE_BYTES_MAX:
        raise ValueError(f"a line of {len(data):,} bytes; at most {limits.HISTORY_LINE_BYTES_MAX:,} are allowed")
    return data


def _key_field(key: str | None) -> dict[str, Any]:
    """The field `key`, or `key_base64` for a key that is not UTF-8."""
    if key is not None and not key.isascii():
        raw = key.encode("utf-8", "surrogateescape")
        try:
            raw.decode()
        except UnicodeDecodeError:
            return {"key_base64": raw}  # msgspec encodes bytes as base64
    return {"key": key}


def key_of(line: Line) -> str | None:
    """Return the key as text, with non-UTF-8 bytes escaped as surrogates."""
    if line.key_base64 is not None:
        return line.key_base64.decode("utf-8", "surrogateescape")
    return line.key


def comparable(value: Any) -> Any:
    """Return a hashable form of a JSON value for comparisons. Unlike in Python, true and 1 then differ."""
    if value is None or type(value) is str or type(value) is int:
        return value
    return msgspec.json.encode(value, order="sorted")


_ENCODED_FIELDS: Final = (
    "i",
    "t_ns",
    "process",
    "client",
    "node",
    "type",
    "f",
    "key",
    "value",
    "version",
    "revision",
    "level",
    "error",
)
_OPTIONAL_FIELDS: Final = ("max_staleness_ms", "required", "acked")  # left out if they are unset


# Operations in words: requests and responses as tables and reports show them.


def requested(op: Operation, value: Callable[[Any], str]) -> str:
    """Describe the client's request. `value` formats a value."""
    if op.f == "cas":
        request = f"cas {value(op.value[0])} to {value(op.value[1])}"
    else:
        request = op.f if op.value is None else f"{op.f} {value(op.value)}"
    condition = "" if op.asked_revision is None else f" if at revision {op.asked_revision}"
    return request + condition


def answered(op: Operation, value: Callable[[Any], str]) -> str:
    """Describe the response that the client received. `value` formats a value."""
    at_revision = "" if op.revision is None else f" at revision {op.revision}"
    if op.outcome == "ok":
        result = value(op.shown) if op.f == "read" else "ok"
        return result + at_revision
    if op.outcome == "fail":
        return f"failed: {op.error}" if op.error else "failed"
    return f"unknown: {op.error}" if op.error else "unknown"
