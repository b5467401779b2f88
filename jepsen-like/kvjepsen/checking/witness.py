"""Finds a witness: a small set of one key's calls that has no linearization.

A witness is self-contained: it has no linearization whatever the outcomes of the other calls. So while searching, every
other call is loosened: a mutation may take effect at any time or never, and a read-only call is dropped.

1. Cut the history to its failing prefix. Events after the point where the search got stuck prove nothing.
2. Grow the witness, starting with the call that completed at that point. While the witness has a linearization, put
   the other calls back into it one by one, and add the first that does not fit. If many calls are identical, such
   linearizations are hard to find; the witness then starts with all mutations.
3. Shrink the witness: loosen every call without which it still fails.

If the history fails only because of version counts, every mutation stays in the witness and only reads are dropped.
"""

import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from kvjepsen import limits
from kvjepsen.checking.models import IMPOSSIBLE, Call, State, Step, cut, loosened, stepper
from kvjepsen.checking.search import Outcome, search
from kvjepsen.checking.verdict import Verdict

# A smaller witness is not worth a long search: if a trial times out, its calls stay in the witness.
_TRIAL_S_MAX: Final = 1.0


def witness(
    calls: Sequence[Call],
    reached: int,
    *,
    seconds_max: float = limits.WITNESS_S_MAX,
    clock: Callable[[], float] = time.monotonic,
) -> list[Call]:
    """Return a witness, in invocation order. `reached` comes from the Outcome of the failed search."""
    until = clock() + seconds_max

    def trial(trying: Sequence[Call]) -> Outcome:
        left = min(_TRIAL_S_MAX, until - clock())
        return search(trying, seconds_max=left, clock=clock) if left > 0 else Outcome(Verdict.UNKNOWN)

    def fails(trying: Sequence[Call]) -> bool:
        return trial(trying).verdict is Verdict.INVALID

    prefix = cut(calls, reached)
    known = prefix if fails(prefix) else list(calls)
    needed = {call.i for call in known if call.required}
    uncounted = [call._replace(version=None) for call in known]
    if fails(uncounted):
        known = uncounted
        mutations = {call.i for call in known if call.required and not call.observes}
        needed = _grow(known, reached, set(), trial) or _grow(known, reached, mutations, trial) or needed
    kept = _shrink(known, needed, fails)
    return sorted((call for call in known if call.i in kept), key=lambda call: call.invoked)


def _loosen_others(calls: Iterable[Call], needed: set[int]) -> list[Call]:
    """Return the calls, with those not in `needed` loosened, or dropped if they are read-only."""
    return [call if call.i in needed or not call.required else loosened(call) for call in calls if _kept(call, needed)]


def _kept(call: Call, needed: set[int]) -> bool:
    return call.i in needed or not call.observes


def _grow(
    calls: Sequence[Call], reached: int, begin: set[int], trial: Callable[[Sequence[Call]], Outcome]
) -> set[int] | None:
    """Grow `begin` into a small, not necessarily minimal, failing set. Return None if none is found in time."""
    real = {call.i: call for call in calls}
    needed = begin | {call.i for call in calls if call.required and call.ended == reached}
    first, step = stepper(calls)
    while True:
        outcome = trial(_loosen_others(calls, needed))
        if outcome.verdict is not Verdict.VALID:
            return needed if outcome.verdict is Verdict.INVALID else None
        order = [real[call.i] for call in outcome.order]
        rest = [call for call in calls if call.required and call not in order]
        misfit = _broken(order, needed, first, step) or _misfit(order, rest, first, step)
        if misfit is None:
            return None
        needed.add(misfit.i)


def _broken(order: list[Call], needed: set[int], first: State, step: Step) -> Call | None:
    """Return a loosened call whose position in `order` contradicts its real timing or result, or None."""
    state, suspect = first, None
    latest = -1
    for call in order:
        if call.i not in needed and call.required:
            suspect = call
            if call.ended < latest:
                return call
        state = step(state, call)
        if state is IMPOSSIBLE:
            return suspect
        latest = max(latest, call.invoked)
    return None


def _misfit(order: list[Call], rest: Sequence[Call], first: State, step: Step) -> Call | None:
    """Insert the calls of `rest` into `order` one by one, and return the first that fits nowhere."""
    states = [first]
    for call in order:
        states.append(step(states[-1], call))
    for call in sorted(rest, key=lambda call: call.invoked):
        for place in _places(order, call):
            new_states = _behind(order, states, place, call, step)
            if new_states is not None:
                order.insert(place, call)
                states[place + 1 : place + len(new_states)] = new_states
                break
        else:
            return call
    return None


def _places(order: Sequence[Call], call: Call) -> range:
    """Return the positions in `order` that real time allows for `call`, last first."""
    low, high = 0, len(order)
    for place, other in enumerate(order):
        if other.ended < call.invoked:
            low = place + 1
        if other.invoked > call.ended:
            high = place
            break
    return range(high, low - 1, -1)


def _behind(order: Sequence[Call], states: Sequence[State], place: int, call: Call, step: Step) -> list[State] | None:
    """Return the states that result from inserting `call` at `place`, or None if that makes a call illegal.

    The list stops where the states rejoin the old ones. Its first state is new; the others replace as many old states.
    """
    state = step(states[place], call)
    new_states = [state]
    for at in range(place, len(order) + 1):
        if state is IMPOSSIBLE:
            return None
        if state == states[at] or at == len(order):
            return new_states
        state = step(state, order[at])
        new_states.append(state)
    return new_states


def _shrink(calls: Sequence[Call], needed: set[int], fails: Callable[[Sequence[Call]], bool]) -> set[int]:
    """Shrink a failing set by removing halves, then quarters, down to single calls, earliest first."""
    counted = any(call.version is not None for call in calls)
    size = max(1, len(needed) // 2)
    while True:
        candidates = sorted(call.i for call in calls if call.i in needed and (call.observes or not counted))
        before = len(needed)
        for start in range(0, len(candidates), size):
            fewer = needed - set(candidates[start : start + size])
            if len(fewer) < len(needed) and fails(_loosen_others(calls, fewer)):
                needed = fewer
        if size == 1 and len(needed) == before:
            return needed
        size = max(1, size // 2)
