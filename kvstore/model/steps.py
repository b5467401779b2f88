"""Atomic batches: the log operation that changes lists, hashes, sets and sorted sets, together with strings and
streams.

    (OP_ATOMIC_BATCH, guards, steps [, token])

AB1. If a guard does not hold, nothing is applied, and the result's version is 0. Otherwise it is 1.
AB2. Steps are applied in order, and each sees the earlier ones. A step that fails changes nothing and reports its
     error; the others are still applied, as between MULTI and EXEC.
AB3. A name holds a string, a collection or a stream. If a string and a stream share a name, steps act on the string.
AB4. All changes of strings take one revision. Collections take none and have no history.

Steps only write. Reads are evaluated by the node that received the command, and become guards.

    guard   (name, revision of the string's last change, collections' version, stream's mark)    see `state.steps`
    step    (action, names, *arguments)

    action          names            arguments                          value
    PUT             name             value, ttl_ms (0: none, -1: keep)  1
    REPLACE         name             as PUT; also replaces a stream     1
    DELETE          name                                                1 if it existed
    EXPIRE          name             ttl_ms (0: none), condition        1 if it was set
    RENAME          source, target   only if absent                     1 if it was renamed
    STRING_INCREMENT  name           amount, only if present            new value; None if it is not present
    PUSH            name             left, elements, only if present    new length
    POP             names            type, left, count, hold_ms         (name, elements, hand-out) or None
    MOVE            source, target   from left, to left                 element or None
    LIST_REMOVE     name             count, element                     number removed
    LIST_SET        name             index, element                     1
    LIST_INSERT     name             before, pivot, element             new length; 0: no list; -1: no pivot
    LIST_TRIM       name             start, stop                        number removed
    HASH_SET        name             (field, value, ...), only new      number added
    HASH_INCREMENT  name             field, amount                      new value
    SET_ADD         name             members                            number added
    SCORE           name             (member, score, ...), flags        (added, updated, last score or None)
    REMOVE          name             type, members                      number removed
    REMOVE_RANKS    name             start, stop                        number removed
    REMOVE_SCORES   name             low, open, high, open              number removed
    STREAM          name             action, arguments                  OpResult of OP_STREAM
    CONSUME         name             action, arguments                  OpResult of OP_CONSUME
    PUBLISH         channel          message                            0
    RELEASE                          hand-outs                          number released
    RETURN                           hand-outs                          number returned

The result's detail has (error, value) for each step. The elements of a sorted set are (member, score, ...).

AB5. POP with `hold_ms` keeps the popped elements until their delivery is confirmed. This is a hand-out; its id is that
     of a lease of `hold_ms`. RELEASE forgets the hand-out: the client has received it. RETURN, or the end of the lease,
     puts the elements back where they came from. Deleting the name discards its hand-outs.
AB6. A batch that would take too much work (`kvstore.state.work`) is refused with TOO_LARGE, and nothing is applied.
AB7. `ttl_ms` becomes a deadline (`kvstore.state.expiry_deadlines`); before feature level 8, a lease.
"""

import math
from collections.abc import Callable, Sequence
from operator import call, countOf
from typing import Any, Final

import msgpack

from kvstore.limits import ATOMIC_BATCH_STEPS_MAX, KEY_BYTES_MAX, KEY_TTL_MS_MAX, VALUE_BYTES_MAX
from kvstore.model import features, streams
from kvstore.model.packing import pack

LIST: Final = 1
HASH: Final = 2
SET: Final = 3
SORTED_SET: Final = 4
STRING: Final = 5
EVENTS: Final = 6
"""The type of a stream."""

PUT: Final = 0
DELETE: Final = 1
EXPIRE: Final = 2
RENAME: Final = 3
PUSH: Final = 4
POP: Final = 5
MOVE: Final = 6
LIST_REMOVE: Final = 7
LIST_SET: Final = 8
LIST_INSERT: Final = 9
LIST_TRIM: Final = 10
HASH_SET: Final = 11
HASH_INCREMENT: Final = 12
SET_ADD: Final = 13
SCORE: Final = 14  # set scores in a sorted set (ZADD)
REMOVE: Final = 15
REMOVE_RANKS: Final = 16
REMOVE_SCORES: Final = 17
STREAM: Final = 18
CONSUME: Final = 19
PUBLISH: Final = 20
RELEASE: Final = 21  # confirm the delivery of popped elements
RETURN: Final = 22  # put popped elements back
STRING_INCREMENT: Final = 23
REPLACE: Final = 24

PUTS: Final = (PUT, REPLACE)

KEEP_TTL: Final = -1

# Conditions of EXPIRE.
ALWAYS: Final = 0
IF_PERSISTENT: Final = 1
IF_VOLATILE: Final = 2

# Flags of SCORE.
ONLY_NEW: Final = 1
ONLY_EXISTING: Final = 2
ONLY_GREATER: Final = 4
ONLY_LESS: Final = 8
INCREMENT: Final = 16

# Errors of a step.
NO_ERROR: Final = 0
WRONG_KIND: Final = 1
NO_SUCH_KEY: Final = 2
OUT_OF_RANGE: Final = 3
NOT_AN_INTEGER: Final = 4
OVERFLOW: Final = 5
NOT_A_NUMBER: Final = 6
COLLECTION_FULL: Final = 7
RESULT_TOO_LARGE: Final = 8
NOT_A_COUNTER: Final = 9

Step = tuple[Any, ...]
Guard = tuple[bytes, int, int, bytes]  # a precondition of a batch: one key is unchanged
StepResult = tuple[int, Any]
"""(error, value)"""

_FREEING_ACTIONS: Final = frozenset(
    {DELETE, POP, LIST_REMOVE, LIST_TRIM, REMOVE, REMOVE_RANKS, REMOVE_SCORES, RELEASE, RETURN}
)
_RESULT_ESTIMATE_BYTES: Final = 65 << 10
_INT64_RANGE: Final = range(-(1 << 63), 1 << 63)


def pack_results(results: Sequence[StepResult]) -> bytes:
    """The results of the steps, as `OpResult.detail`."""
    return pack(results)


def unpack_results(detail: bytes) -> tuple[StepResult, ...]:
    """The inverse of `pack_results`."""
    results: tuple[StepResult, ...] = msgpack.unpackb(detail, use_list=False)
    return results


def ttl_ms_of(step: Step) -> int:
    """The time to live that `step` sets; 0 if it sets none."""
    ttl_ms: int = step[3] if step[0] in PUTS else step[2] if step[0] == EXPIRE else 0
    return max(ttl_ms, 0)


def with_ttl_at_least(step: Step, ttl_ms: int) -> Step:
    """`step` with its time to live raised to `ttl_ms`, if it sets a shorter one."""
    if not 0 < ttl_ms_of(step) < ttl_ms:
        return step
    return (*step[:3], ttl_ms) if step[0] in PUTS else (*step[:2], ttl_ms, step[3])


def feature_level(steps: Sequence[Step]) -> int:
    """The feature level that a batch of these steps needs."""
    actions = {step[0] for step in steps}
    if REPLACE in actions:
        return features.PUTS_OF_ANY_TYPE
    return features.COUNTERS if STRING_INCREMENT in actions else features.COLLECTIONS


def frees_room(steps: Sequence[Step]) -> bool:
    """Whether the steps may be applied while the store is full."""
    return all(
        step[0] in _FREEING_ACTIONS or (step[0] == STREAM and step[2] in streams.FREEING_ACTIONS) for step in steps
    )


def result_bytes(steps: Sequence[Step]) -> int:
    """The bytes to reserve for the results of `steps` when they are queued.

    The reservation limits how many batches are forwarded together, so that their results fit into one network frame.
    """
    return _RESULT_ESTIMATE_BYTES if any(step[0] in (POP, MOVE, CONSUME) for step in steps) else 0


def is_well_formed(guards: Any, steps: Any) -> bool:
    """Whether this build can apply the batch. Applying a batch that passes never raises."""
    return type(guards) is type(steps) is tuple and all(map(_is_guard, guards)) and all(map(_is_step, steps))


def within_limits(guards: Sequence[Guard], steps: Sequence[Step]) -> bool:
    """Whether a well-formed batch is within the limits that nodes enforce before they propose it."""
    return max(len(guards), len(steps)) <= ATOMIC_BATCH_STEPS_MAX and all(map(_step_within_limits, steps))


def _step_within_limits(step: Step) -> bool:
    action, names = step[:2]
    if action in (STREAM, CONSUME):
        return streams.within_bounds(step[2], names[0], step[3], consumes=action == CONSUME)
    if ttl_ms_of(step) > KEY_TTL_MS_MAX:
        return False
    for name in names:
        if len(name) > KEY_BYTES_MAX:
            return False
    for argument in step[2:]:
        for part in argument if type(argument) is tuple else (argument,):
            if type(part) is bytes and len(part) > VALUE_BYTES_MAX:
                return False
    return True


def _is_guard(guard: Any) -> bool:
    return type(guard) is tuple and tuple(map(type, guard)) == (bytes, int, int, bytes)


def _is_step(step: Any) -> bool:
    if type(step) is not tuple or len(step) < 2 or type(step[0]) is not int or step[0] not in _STEP_SIGNATURES:
        return False
    action, names, arguments = step[0], step[1], step[2:]
    count, checks = _STEP_SIGNATURES[action][0], _STEP_SIGNATURES[action][1:]
    if not _are_bytes(names) or not all(names) or not (len(names) == count if count >= 0 else names):
        return False
    if action == STREAM:
        return len(arguments) == 2 and streams.is_well_formed_stream(arguments[0], names[0], arguments[1])
    if action == CONSUME:
        return len(arguments) == 2 and streams.is_well_formed_consume(arguments[0], names[0], arguments[1])
    return len(arguments) == len(checks) and all(map(call, checks, arguments))


def _is_bytes(value: Any) -> bool:
    return type(value) is bytes


def _are_bytes(values: Any) -> bool:
    return type(values) is tuple and countOf(map(type, values), bytes) == len(values)


def _are_pairs(values: Any) -> bool:
    return _are_bytes(values) and len(values) % 2 == 0


def _is_score(score: Any) -> bool:
    return type(score) is float and not math.isnan(score)


def _are_scores(values: Any) -> bool:
    if type(values) is not tuple or len(values) % 2:
        return False
    return _are_bytes(values[::2]) and all(map(_is_score, values[1::2]))


def _one_of(allowed: range | tuple[int, ...]) -> Callable[[Any], bool]:
    return lambda value: type(value) is int and value in allowed


def _are_lease_ids(values: Any) -> bool:
    return type(values) is tuple and all(map(_is_count, values))


_is_flag: Final = _one_of((0, 1))
_is_integer: Final = _one_of(_INT64_RANGE)
_is_count: Final = _one_of(range(1 << 63))

_STEP_SIGNATURES: Final[dict[int, tuple[Any, ...]]] = {
    PUT: (1, _is_bytes, _one_of(range(KEEP_TTL, 1 << 63))),
    REPLACE: (1, _is_bytes, _one_of(range(KEEP_TTL, 1 << 63))),
    DELETE: (1,),
    EXPIRE: (1, _is_count, _one_of((ALWAYS, IF_PERSISTENT, IF_VOLATILE))),
    RENAME: (2, _is_flag),
    STRING_INCREMENT: (1, _is_integer, _is_flag),
    PUSH: (1, _is_flag, _are_bytes, _is_flag),
    POP: (-1, _one_of((LIST, SORTED_SET)), _is_flag, _is_count, _is_count),
    MOVE: (2, _is_flag, _is_flag),
    LIST_REMOVE: (1, _is_integer, _is_bytes),
    LIST_SET: (1, _is_integer, _is_bytes),
    LIST_INSERT: (1, _is_flag, _is_bytes, _is_bytes),
    LIST_TRIM: (1, _is_integer, _is_integer),
    HASH_SET: (1, _are_pairs, _is_flag),
    HASH_INCREMENT: (1, _is_bytes, _is_integer),
    SET_ADD: (1, _are_bytes),
    SCORE: (1, _are_scores, _one_of(range(2 * INCREMENT))),
    REMOVE: (1, _one_of((HASH, SET, SORTED_SET)), _are_bytes),
    REMOVE_RANKS: (1, _is_integer, _is_integer),
    REMOVE_SCORES: (1, _is_score, _is_flag, _is_score, _is_flag),
    STREAM: (1,),
    CONSUME: (1,),
    PUBLISH: (1, _is_bytes),
    RELEASE: (0, _are_lease_ids),
    RETURN: (0, _are_lease_ids),
}
"""For each action: the number of names (-1: at least one), then a check for each argument."""
