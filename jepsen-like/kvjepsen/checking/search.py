"""Searches for a linearization of calls: Wing and Gong's algorithm with Lowe's memoization.

The search is iterative and bounded. A configuration is a set of linearized calls (a bitmask) and the resulting state. A
call is enabled if no call that is still to be linearized completed before its invocation. The history is linearizable
if some path reaches a configuration that contains all required calls. These reductions lose no linearization:

1. No configuration is visited twice. A configuration is also skipped if a visited configuration has the same required
   calls and state, and a subset of its optional calls (those with unknown outcome).
2. An enabled read-only call is linearized at once, since it does not affect other calls.

`linearize` does this for any model. The calls on one key allow more reductions: `CallSpace` has the first, which also
holds for counters, and `search` has all of them, for registers.

3. Identical optional calls are linearized in invocation order. Values that no call observes count as identical.
4. An optional call is linearized only if the next call needs its result, since a write that is overwritten unobserved
   might as well not have happened. Calls whose result no call could need are dropped at the start. This does not apply
   to histories with versions, because the version counts every mutation.
5. Known revisions determine the order of calls.

Throughout, `j` is the index of a required call and `k` that of an optional one. `done` and `used` are the bitmasks of
the required and the optional calls that are linearized. `frontier` lists the required calls that may come next, and
`moment` is the earliest completion among those that remain.
"""

import math
import time
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, Protocol

from kvjepsen import limits
from kvjepsen.checking.models import (
    APPEND,
    CAS,
    FAILED_CAS,
    FAILED_CONDITION,
    ILLEGAL,
    READ,
    Call,
    State,
    Step,
    initial_state_and_step,
)
from kvjepsen.checking.verdict import Verdict
from kvjepsen.records import NEVER

_CLOCK_CHECK_INTERVAL: Final = 512  # the clock is read once in this many configurations
_UNOBSERVED: Final = object()  # stands for every value that no call observes
_NO_CALL: Final = -1


class Interval(Protocol):
    """What the search needs to know of a call; see `kvjepsen.checking.models.Call`."""

    @property
    def invoked(self) -> int: ...
    @property
    def ended(self) -> int: ...
    @property
    def is_read_only(self) -> bool: ...


class SearchResult[C: Interval](NamedTuple):
    """The result of a search for a linearization.

    If the verdict is VALID, `linearization` is a legal order of the calls. If it is INVALID, `reached` is the history
    index of the completion at which the search got stuck.
    """

    verdict: Verdict
    reached: int = NEVER
    states: int = 0
    reason: str = ""
    linearization: tuple[C, ...] = ()


# The path to a configuration: the path to its parent, the read-only calls linearized there (a bitmask), the next call.
# That call is given by its index among the required calls, or by `~index` (a negative number) among the optional ones.
SearchPath = tuple["SearchPath", int, int] | None
Configuration = tuple[int, int, State, SearchPath]  # done, used, the state, and how the search got there


def search(
    calls: Sequence[Call],
    *,
    seconds_max: float = limits.CHECK_KEY_S_MAX,
    states_max: int = limits.CHECK_STATES_PER_KEY_MAX,
    clock: Callable[[], float] = time.monotonic,
) -> SearchResult[Call]:
    """Search for a linearization of one key's calls. The verdict is UNKNOWN if a bound is exceeded."""
    first, step = initial_state_and_step(calls)
    return linearize(_RegisterSpace(calls, step), first, seconds_max=seconds_max, states_max=states_max, clock=clock)


def linearize[C: Interval](
    space: SearchSpace[C],
    first: State,
    *,
    states_max: int,
    seconds_max: float = math.inf,
    clock: Callable[[], float] = time.monotonic,
) -> SearchResult[C]:
    """Search `space` for a linearization from the state `first`. The verdict is UNKNOWN if a bound is exceeded."""
    # For each (done, state), the values of `used` with which it was reached.
    seen: dict[tuple[int, State], list[int]] = {}
    stack: list[Configuration] = [(0, 0, first, None)]  # no call is linearized yet
    deadline = clock() + seconds_max
    reached = 0
    popped = 0
    states = 0

    while stack:
        popped += 1
        if popped % _CLOCK_CHECK_INTERVAL == 0 and clock() > deadline:
            return SearchResult(Verdict.UNKNOWN, states=states, reason=f"not decided within {seconds_max:g} s")
        if states > states_max:
            return SearchResult(Verdict.UNKNOWN, states=states, reason=f"more than {states_max:,} configurations")

        done_before_reads, used, state, path = stack.pop()
        done, frontier, moment = space.advance(done_before_reads, state)
        reads_done = done & ~done_before_reads
        if done == space.all_required:
            return SearchResult(Verdict.VALID, states=states, linearization=space.linearization(path, reads_done))
        reached = max(reached, moment)

        for successor in space.successors((done, used, state, path), reads_done, frontier, moment):
            next_done, next_used, next_state, _ = successor
            visits = seen.setdefault((next_done, next_state), [])
            if not any(visit & ~next_used == 0 for visit in visits):  # no visit used a subset: reduction 1
                visits.append(next_used)
                stack.append(successor)
                states += 1
    return SearchResult(Verdict.INVALID, reached, states)


class SearchSpace[C: Interval]:
    """The calls to linearize, with precomputed ordering constraints.

    `required` and `optional` are sorted by invocation. `before` has, for each required call, a bitmask of the required
    calls that must precede it although they overlap with it.
    """

    def __init__(
        self, required: Sequence[C], optional: Sequence[C], step: Callable[[State, C], State], before: list[int] | None
    ) -> None:
        self._step = step
        self._required = required
        self._optional = optional
        self._before = before
        # For the hot loop: indexing a list is much faster than reading an attribute of a call.
        self._invoked = [call.invoked for call in self._required]
        self._ended = [call.ended for call in self._required]
        self._read_only = [call.is_read_only for call in self._required]
        self.all_required = (1 << len(self._required)) - 1

    def may_take(self, k: int, done: int, used: int) -> bool:
        """Whether the optional call `k` may follow the required calls `done` and the optional calls `used`."""
        return True

    def is_result_needed(self, state: State, used: int, frontier: list[int], moment: int) -> bool:
        """Whether it can help to linearize an optional call that leads to `state`."""
        return True

    def advance(self, done: int, state: State) -> tuple[int, list[int], int]:
        """Linearize every read-only call that may come next and is legal in `state`.

        Return three values: the new bitmask of linearized calls, the calls that may come next, and the earliest
        completion among the remaining calls.
        """
        # This is the hot loop, and locals are faster than attributes.
        required = self._required
        before = self._before
        step = self._step
        invoked = self._invoked
        ended = self._ended
        read_only = self._read_only
        count = len(required)

        while True:
            frontier: list[int] = []
            moment = NEVER
            reads = 0
            first_remaining = (~done & (done + 1)).bit_length() - 1  # the lowest bit that is not set
            for j in range(first_remaining, count):
                if invoked[j] > moment:
                    break  # this call, and all later ones, began after a remaining call had completed
                bit = 1 << j
                if done & bit:
                    continue
                if ended[j] < moment:
                    moment = ended[j]
                if before is not None and before[j] & ~done:
                    continue  # a call that must precede it is not linearized yet
                if read_only[j] and step(state, required[j]) == state:
                    reads |= bit
                else:
                    frontier.append(j)

            if not reads:
                return done, frontier, moment
            done |= reads  # this may enable more calls

    def successors(self, at: Configuration, reads_done: int, frontier: list[int], moment: int) -> list[Configuration]:
        """Return the successor configurations, the most promising last."""
        done, used, state, path = at
        step = self._step
        required = self._required
        successors: list[Configuration] = []

        for k, call in enumerate(self._optional):
            if call.invoked > moment:
                break
            bit = 1 << k
            if used & bit or not self.may_take(k, done, used):
                continue
            after = step(state, call)
            if after is ILLEGAL or after == state:
                continue
            if self.is_result_needed(after, used | bit, frontier, moment):
                successors.append((done, used | bit, after, (path, reads_done, ~k)))  # see `SearchPath` for `~k`

        for j in reversed(frontier):
            after = step(state, required[j])
            if after is not ILLEGAL:
                successors.append((done | (1 << j), used, after, (path, reads_done, j)))
        return successors

    def linearization(self, path: SearchPath, reads_done: int) -> tuple[C, ...]:
        """Reconstruct the linearization from a path."""
        backwards: list[C] = []
        while True:
            backwards += [call for j, call in enumerate(self._required) if reads_done & (1 << j)]
            if path is None:
                return tuple(reversed(backwards))
            path, reads_done, taken = path
            backwards.append(self._required[taken] if taken >= 0 else self._optional[~taken])


class CallSpace(SearchSpace[Call]):
    """The calls on one key, of which identical optional ones are linearized in invocation order: reduction 3."""

    def __init__(self, required: Sequence[Call], optional: Sequence[Call], step: Step) -> None:
        super().__init__(required, optional, step, _order_by_revision(required))
        self._previous_identical = _previous_identical_calls(optional)

    def may_take(self, k: int, done: int, used: int) -> bool:
        previous = self._previous_identical[k]
        return previous == _NO_CALL or bool(used & (1 << previous))


class _RegisterSpace(CallSpace):
    """The calls on one register, with the reductions 3 to 5."""

    def __init__(self, calls: Sequence[Call], step: Step) -> None:
        required = sorted((call for call in calls if call.required), key=lambda call: call.invoked)
        self._prune_unobserved = all(call.version is None for call in calls)  # whether reduction 4 applies
        optional = [call for call in calls if not call.required]
        if self._prune_unobserved:
            optional = _useful_calls(optional, required)
        optional = sorted(_merge_unobserved_values(optional, calls), key=lambda call: call.invoked)
        super().__init__(required, optional, step)

    def is_result_needed(self, state: State, used: int, frontier: list[int], moment: int) -> bool:
        """Whether a call that may come next depends on the key's value and is legal in `state`.

        If there is none, linearizing an optional call to reach `state` is pointless.
        """
        if not self._prune_unobserved:
            return True

        step = self._step
        for j in frontier:
            call = self._required[j]
            if not call.is_blind_write and step(state, call) is not ILLEGAL:
                return True
        for k, call in enumerate(self._optional):
            if call.invoked > moment:
                break
            is_used = used & (1 << k)
            if not is_used and not call.is_blind_write and step(state, call) is not ILLEGAL:
                return True
        return False


def _merge_unobserved_values(optional: list[Call], calls: Sequence[Call]) -> list[Call]:
    """Return the optional calls, with every value that no call observes replaced by one placeholder."""
    if any(call.kind == APPEND for call in calls):
        return optional  # a value may be observed as a part of a longer one
    observed: set[object] = {call.value for call in calls if call.kind == READ}
    observed |= {call.old for call in calls if call.kind in (CAS, FAILED_CAS)}
    observed.add(None)  # an absent key has its own version, so None stays distinct
    return [call if call.value in observed else call._replace(value=_UNOBSERVED) for call in optional]


def _useful_calls(optional: list[Call], required: Sequence[Call]) -> list[Call]:
    """Return the optional calls that may matter: those that write a value which a required call depends on.

    The dependence may be indirect, through a chain of other optional calls.
    """
    wanted = _needed_values(required)
    if wanted is None:
        return optional

    useful: list[Call] = []
    remaining = optional
    while True:
        newly_useful = [call for call in remaining if call.kind == APPEND or call.value in wanted]
        if not newly_useful:
            return useful
        newly_wanted = _needed_values(newly_useful)
        if newly_wanted is None:
            return optional
        wanted |= newly_wanted
        useful += newly_useful
        remaining = [call for call in remaining if call not in newly_useful]


def _needed_values(calls: Sequence[Call]) -> set[object] | None:
    """The values that the key must have for `calls` to be legal; None if any value may matter."""
    values: set[object] = set()
    for call in calls:
        expects_revision = bool(call.condition)
        if call.kind in (FAILED_CAS, FAILED_CONDITION, APPEND) or expects_revision:
            return None
        if call.kind == READ:
            values.add(call.value)
        elif call.kind == CAS:
            values.add(call.old)
        elif call.condition == 0:  # the key must be absent
            values.add(None)
    return values


def _order_by_revision(required: Sequence[Call]) -> list[int] | None:
    """For each call, return a bitmask of the calls that precede it by revision; None if no call has a revision."""
    by_revision: dict[int, list[int]] = {}
    for j, call in enumerate(required):
        if call.revision is not None:
            by_revision.setdefault(call.revision, []).append(j)
    if not by_revision:
        return None

    before = [0] * len(required)
    below = 0  # bitmask of the calls with a lower revision
    for revision in sorted(by_revision):
        group = by_revision[revision]
        mutations = sum(1 << j for j in group if not required[j].is_read_only)
        for j in group:
            # A read also follows the mutation that created its revision.
            before[j] = (below | mutations) if required[j].is_read_only else below
        below |= sum(1 << j for j in group)
    return before


def _previous_identical_calls(optional: Sequence[Call]) -> list[int]:
    """For each call, return the index of the previous identical call, or `_NO_CALL`."""
    last_index: dict[tuple[object, ...], int] = {}
    previous = []
    for k, call in enumerate(optional):
        signature = (call.kind, call.value, call.old, call.revision, call.version, call.condition)
        previous.append(last_index.get(signature, _NO_CALL))
        last_index[signature] = k
    return previous
