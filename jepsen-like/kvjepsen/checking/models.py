"""Sequential models of one key: pure step functions from a state and a call to the next state.

A call is an operation reduced to its effect and its result. A key is a register that is initially absent; `append`
concatenates a string to its value. If the history has revisions or versions, the state includes them:
- A write acknowledged at revision r is ordered after every mutation below r and before every mutation above r.
- A read that returns (value, r) saw exactly that mutation, so it can reveal the revision of a write with unknown
  outcome.
- Each mutation adds 1 to the key's version; an absent key has version 0.
If no response contains a mutation's revision, it is only known to be above the previous revision.
"""

from collections.abc import Callable, Sequence
from typing import Any, ClassVar, Final, NamedTuple

from kvjepsen.records import ABSENT, NEVER, UNMET, Operation, comparable
from kvstore.errors import LocalError

READ: Final = 0
WRITE: Final = 1  # writing None is a delete
CAS: Final = 2
APPEND: Final = 3
FAILED_CAS: Final = 4  # a cas that failed because the key had another value
FAILED_CONDITION: Final = 5  # a write that failed: the key did not have the expected revision

# Returned by a step function if the call is illegal in that state.
ILLEGAL: Final = object()

State = Any
Step = Callable[[State, "Call"], State]


class UnknownOperation(LocalError):
    """The history has an operation that the model does not support."""

    exit_code: ClassVar[int] = 7


class Call(NamedTuple):
    """An operation in the form that the model uses. It lasts from the history index `invoked` to `ended`.

    `i` identifies the operation. `value` is what it reads or writes. `old` is the value that a cas expects, and
    `condition` the revision that a conditional write expects.

    A `required` call certainly took effect. Any other call is optional: it may take effect at any time after `invoked`,
    or never.
    """

    i: int
    invoked: int
    ended: int
    required: bool
    kind: int
    value: Any = None
    old: Any = None
    revision: int | None = None
    version: int | None = None
    condition: int | None = None

    @property
    def is_read_only(self) -> bool:
        """Whether the call is read-only: a read, or a conditional write that failed."""
        return self.kind in (READ, FAILED_CAS, FAILED_CONDITION)

    @property
    def is_blind_write(self) -> bool:
        """Whether the call is an unconditional write, which is legal whatever the key's value is."""
        return self.kind == WRITE and self.condition is None


class VersionedState(NamedTuple):
    """The model's state of a key in a history with revisions.

    If `exact` is false, the key's true revision is unknown: it is above `revision`, and not in `excluded_revisions`.
    `version` is None if the history has no versions.
    """

    value: Any = None
    revision: int = 0
    exact: bool = True
    version: int | None = None
    excluded_revisions: frozenset[int] = frozenset()


class Model(NamedTuple):
    """A model's name and the operations that it supports."""

    name: str
    functions: frozenset[str]

    def knows(self, operation: Operation) -> bool:
        """Whether the model describes `operation`. It appends only to strings, not to lists."""
        if operation.f == "append" and not isinstance(operation.value, str):
            return False
        return operation.f in self.functions


MODELS: Final = {
    "register": Model("register", frozenset({"read", "write", "cas", "delete"})),
    "kv": Model("kv", frozenset({"read", "write", "cas", "delete", "append"})),
}


def to_calls(operations: Sequence[Operation], model: Model) -> list[Call]:
    """Convert one key's operations to calls, dropping those without effect or result. Raises UnknownOperation."""
    calls = []
    for operation in operations:
        if operation.f not in model.functions:
            raise UnknownOperation(f"operation {operation.i} is {operation.f!r}: model {model.name} does not know it")
        if operation.linearizable:
            call = _to_call(operation)
            if call is not None:
                calls.append(call)
    return calls


def initial_state_and_step(calls: Sequence[Call]) -> tuple[State, Step]:
    """Return a key's initial state and step function: `step_versioned` if any call has a revision or version."""
    if any(call.version is not None for call in calls):
        return VersionedState(version=0), step_versioned
    if any(call.revision is not None or call.condition is not None for call in calls):
        return VersionedState(), step_versioned
    return None, step_register


def step_register(value: State, call: Call) -> State:
    """Step function for a key without revisions. The state is the value, or None if the key is absent."""
    kind = call.kind
    if kind == READ:
        return value if value == call.value else ILLEGAL
    if kind == WRITE:
        return call.value
    if kind == CAS:
        return call.value if value == call.old else ILLEGAL
    if kind == FAILED_CAS:
        return value if value != call.old else ILLEGAL
    assert kind == APPEND, "conditions on revisions need a state that has them"
    return _append(value, call.value)


def step_versioned(state: VersionedState, call: Call) -> State:
    """Step function for a key with revisions."""
    kind = call.kind
    if kind == READ:
        return _step_read(state, call)
    if kind == FAILED_CAS:
        return state if state.value != call.old else ILLEGAL
    if kind == FAILED_CONDITION:
        return _step_failed_condition(state, call.condition or 0)

    if kind == CAS and state.value != call.old:
        return ILLEGAL
    if call.condition is not None and not _condition_can_hold(state, call.condition):
        return ILLEGAL

    value = _append(state.value, call.value) if kind == APPEND else call.value
    version = None
    if state.version is not None:
        version = 0 if value is None else state.version + 1
    if call.version is not None and call.version != version:
        return ILLEGAL

    previous_revision = state.revision
    if call.condition is not None and not state.exact:
        previous_revision = max(call.condition, state.revision)  # the condition held, which reveals the revision
    if call.revision is None:
        return VersionedState(value, previous_revision, exact=False, version=version)
    if call.revision <= previous_revision:
        return ILLEGAL
    return VersionedState(value, call.revision, exact=True, version=version)


def _step_read(state: VersionedState, call: Call) -> State:
    if state.value != call.value:
        return ILLEGAL
    # A store may omit the version of an absent key, or report it as 0.
    if call.version is not None and call.value is not None and call.version != state.version:
        return ILLEGAL

    if call.revision is None or call.value is None:
        return state
    if state.exact:
        return state if call.revision == state.revision else ILLEGAL
    if call.revision <= state.revision or call.revision in state.excluded_revisions:
        return ILLEGAL
    return VersionedState(state.value, call.revision, exact=True, version=state.version)  # now the revision is known


def _step_failed_condition(state: VersionedState, condition: int) -> State:
    """A condition failed. If the key's revision is unknown, that rules out one revision."""
    if not _condition_can_hold(state, condition):
        return state
    if state.exact or condition == 0:
        return ILLEGAL  # the condition certainly holds, so it cannot have failed
    return state._replace(excluded_revisions=state.excluded_revisions | {condition})


def _condition_can_hold(state: VersionedState, condition: int) -> bool:
    """Whether the revision condition can hold in this state. Condition 0 requires the key to be absent."""
    if condition == 0:
        return state.value is None
    if state.value is None:
        return False
    if state.exact:
        return condition == state.revision
    return condition > state.revision and condition not in state.excluded_revisions


def _append(value: Any, suffix: str) -> Any:
    if not suffix:
        return value  # an absent key stays absent
    return (value or "") + suffix


def _to_call(op: Operation) -> Call | None:
    position = (op.i, op.i, op.ended)  # `i`, `invoked` and `ended` of the call
    if op.outcome == "fail":
        return _failed_to_call(op)
    if op.f == "read":
        if op.outcome != "ok":
            return None
        value = comparable(op.shown)
        return Call(*position, required=True, kind=READ, value=value, revision=op.revision, version=op.version)

    if op.f == "delete":
        # The version of a deleted key is 0, or not reported.
        return Call(*position, op.took_effect, WRITE, revision=op.revision, condition=op.asked_revision)
    if op.f == "write":
        return _mutation_call(op, WRITE, comparable(op.value))
    if op.f == "cas":
        old, new = op.value
        return _mutation_call(op, CAS, comparable(new), old=comparable(old))
    if not isinstance(op.value, str):
        raise UnknownOperation(f"operation {op.i} appends what is not a string")
    return _mutation_call(op, APPEND, op.value)


def _mutation_call(op: Operation, kind: int, value: Any, old: Any = None) -> Call:
    return Call(
        i=op.i,
        invoked=op.i,
        ended=op.ended,
        required=op.took_effect,
        kind=kind,
        value=value,
        old=old,
        revision=op.revision,
        version=op.version,
        condition=op.asked_revision,
    )


def _failed_to_call(op: Operation) -> Call | None:
    """Convert a failed operation to a read-only call if its error reveals the key's state. Otherwise return None."""
    position = (op.i, op.i, op.ended)
    if op.error == ABSENT:
        return Call(*position, required=True, kind=READ, value=None)
    if op.error != UNMET:
        return None
    if op.asked_revision is not None:
        return Call(*position, required=True, kind=FAILED_CONDITION, condition=op.asked_revision)
    if op.f == "cas":
        return Call(*position, required=True, kind=FAILED_CAS, old=comparable(op.value[0]))
    return None


def history_prefix(calls: Sequence[Call], moment: int) -> list[Call]:
    """Return the history's prefix up to `moment`. Mutations still pending then get an unknown outcome."""
    prefix = []
    for call in calls:
        if call.invoked <= moment:
            if call.ended <= moment:
                prefix.append(call)
            elif not call.is_read_only:
                prefix.append(with_unknown_outcome(call))
    return prefix


def with_unknown_outcome(call: Call) -> Call:
    """Return a copy of the mutation whose outcome, completion time, revision and version are all unknown."""
    return call._replace(ended=NEVER, required=False, revision=None, version=None)
