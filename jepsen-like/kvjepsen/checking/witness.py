"""Finds a witness: a small set of one key's calls that has no linearization.

A witness is self-contained: it has no linearization whatever the outcomes of the other calls. So while searching, every
other call is loosened: a mutation may take effect at any time or never, and a read-only call is dropped.

1. Cut the history to its failing prefix. Events after the point where the search got stuck prove nothing.
2. Grow the witness, starting with the call that completed at that point. While the witness has a linearization, put
   the other calls back into it one by one, and add the first that does not fit. If many calls are identical, such
   linearizations are hard to find; the witness then starts with all mutations.
3. Shrink the witness: loosen every call without which it still fails.

If the history fails only because of version counts, every mutation stays in the witness and only reads are dropped.

A set of calls, such as `needed`, holds the index `i` of each.
"""

import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from kvjepsen import limits
from kvjepsen.checking.models import (
    ILLEGAL,
    Call,
    State,
    Step,
    history_prefix,
    initial_state_and_step,
    with_unknown_outcome,
)
from kvjepsen.checking.search import SearchResult, search
from kvjepsen.checking.verdict import Verdict

# A smaller witness is not worth a long search: if a search times out, the calls it tested stay in the witness.
_TRIAL_S_MAX: Final = 1.0


def find_witness(
    calls: Sequence[Call],
    reached: int,
    *,
    seconds_max: float = limits.WITNESS_S_MAX,
    clock: Callable[[], float] = time.monotonic,
) -> list[Call]:
    """Return a witness, in invocation order.

    `reached` is the history index at which the search for a linearization got stuck (`SearchResult.reached`).
    """
    deadline = clock() + seconds_max

    def trial(candidate: Sequence[Call]) -> SearchResult[Call]:
        seconds_left = min(_TRIAL_S_MAX, deadline - clock())
        if seconds_left <= 0:
            return SearchResult(Verdict.UNKNOWN)
        return search(candidate, seconds_max=seconds_left, clock=clock)

    def fails(candidate: Sequence[Call]) -> bool:
        return trial(candidate).verdict is Verdict.INVALID

    prefix = history_prefix(calls, reached)
    failing = prefix if fails(prefix) else list(calls)
    needed = {call.i for call in failing if call.required}

    without_versions = [call._replace(version=None) for call in failing]
    if fails(without_versions):
        failing = without_versions
        mutations = {call.i for call in failing if call.required and not call.is_read_only}
        # Grow the witness from nothing, or else from all mutations. Failing that, it keeps every required call.
        needed = (
            _grow_witness(failing, reached, set(), trial) or _grow_witness(failing, reached, mutations, trial) or needed
        )

    witness = _shrink_witness(failing, needed, fails)
    return sorted((call for call in failing if call.i in witness), key=lambda call: call.invoked)


def _loosen_others(calls: Iterable[Call], needed: set[int]) -> list[Call]:
    """Return the calls, but keep the results only of those in `needed`.

    Every other mutation gets an unknown outcome, and every other read-only call is dropped.
    """
    loosened = []
    for call in calls:
        if call.i in needed:
            loosened.append(call)
        elif not call.is_read_only:
            loosened.append(with_unknown_outcome(call) if call.required else call)
    return loosened


def _grow_witness(
    calls: Sequence[Call], reached: int, initial: set[int], trial: Callable[[Sequence[Call]], SearchResult[Call]]
) -> set[int] | None:
    """Add calls to the set `initial` until it has no linearization, and return it. Return None on a timeout.

    The result is small, but not necessarily minimal.
    """
    originals = {call.i: call for call in calls}
    needed = initial | {call.i for call in calls if call.required and call.ended == reached}
    initial_state, step = initial_state_and_step(calls)
    while True:
        outcome = trial(_loosen_others(calls, needed))
        if outcome.verdict is Verdict.INVALID:
            return needed
        if outcome.verdict is not Verdict.VALID:
            return None

        order = [originals[call.i] for call in outcome.linearization]
        rest = [call for call in calls if call.required and call not in order]
        conflicting = _first_contradicted_call(order, needed, initial_state, step)
        if conflicting is None:
            conflicting = _first_uninsertable_call(order, rest, initial_state, step)
        if conflicting is None:
            return None
        needed.add(conflicting.i)


def _first_contradicted_call(order: list[Call], needed: set[int], initial_state: State, step: Step) -> Call | None:
    """Return a call outside `needed` whose place in `order` contradicts its recorded timing or result, or None."""
    state = initial_state
    suspect = None  # the latest loosened call, which is blamed for an illegal step
    last_invocation = -1
    for call in order:
        if call.i not in needed and call.required:
            suspect = call
            if call.ended < last_invocation:
                return call
        state = step(state, call)
        if state is ILLEGAL:
            return suspect
        last_invocation = max(last_invocation, call.invoked)
    return None


def _first_uninsertable_call(order: list[Call], rest: Sequence[Call], initial_state: State, step: Step) -> Call | None:
    """Insert the calls of `rest` into `order` one by one, and return the first that fits nowhere."""
    states = [initial_state]  # states[n] is the state before order[n]
    for call in order:
        states.append(step(states[-1], call))

    for call in sorted(rest, key=lambda call: call.invoked):
        for position in _allowed_positions(order, call):
            new_states = _states_after_insert(order, states, position, call, step)
            if new_states is not None:
                order.insert(position, call)
                # The slice is one shorter than `new_states`, so `states` grows by one, as `order` has.
                states[position + 1 : position + len(new_states)] = new_states
                break
        else:
            return call
    return None


def _allowed_positions(order: Sequence[Call], call: Call) -> range:
    """Return the positions in `order` that real time allows for `call`, last first."""
    low = 0
    high = len(order)
    for position, other in enumerate(order):
        if other.ended < call.invoked:
            low = position + 1
        if other.invoked > call.ended:
            high = position
            break
    return range(high, low - 1, -1)


def _states_after_insert(
    order: Sequence[Call], states: Sequence[State], position: int, call: Call, step: Step
) -> list[State] | None:
    """Return the model states after inserting `call` into `order` at `position`, or None if a call becomes illegal.

    The list starts with the state after `call`, followed by the new state after each later call in `order`. It ends
    early once a new state equals the corresponding item of `states`, because all later states are then unchanged.
    """
    state = step(states[position], call)
    new_states = [state]
    for index in range(position, len(order) + 1):
        if state is ILLEGAL:
            return None
        if state == states[index] or index == len(order):
            return new_states
        state = step(state, order[index])
        new_states.append(state)
    return new_states


def _shrink_witness(calls: Sequence[Call], needed: set[int], fails: Callable[[Sequence[Call]], bool]) -> set[int]:
    """Shrink a set of calls that has no linearization, keeping that property.

    Tries to remove halves of the set, then quarters, and finally single calls.
    """
    has_versions = any(call.version is not None for call in calls)
    chunk_size = max(1, len(needed) // 2)
    while True:
        # Versions count every mutation, so with them only read-only calls may be removed.
        candidates = sorted(call.i for call in calls if call.i in needed and (call.is_read_only or not has_versions))
        size_before = len(needed)
        for start in range(0, len(candidates), chunk_size):
            fewer = needed - set(candidates[start : start + chunk_size])
            if len(fewer) < len(needed) and fails(_loosen_others(calls, fewer)):
                needed = fewer

        if chunk_size == 1 and len(needed) == size_before:
            return needed
        chunk_size = max(1, chunk_size // 2)
