"""Merges the steps of a script's loop: many RPUSH to one list become one step with many elements. Pure."""

from collections.abc import Sequence
from typing import Any, Final

from kvstore import limits
from kvstore.model import steps
from kvstore.model.steps import Step

_ELEMENTS_AT: Final = {steps.PUSH: 3, steps.HASH_SET: 2, steps.SET_ADD: 2, steps.SCORE: 2, steps.REMOVE: 3}
"""The field with the elements, for each action where two steps equal one with the elements of both."""


def is_mergeable(step: Step) -> bool:
    """Whether `step` only adds or removes the elements that it names, unconditionally."""
    return step[0] in _ELEMENTS_AT and (step[0] in (steps.SET_ADD, steps.REMOVE) or not step[-1])


class MergedSteps:
    """The elements that were moved into earlier steps of one growing list."""

    def __init__(self) -> None:
        self._elements: dict[int, list[Any]] = {}
        self._open: dict[bytes, int] = {}  # for each name, its last step if that can take more elements
        self._seen = 0

    def absorb(self, listed: Sequence[Step]) -> bool:
        """Move the elements of the last step into the previous step on its name, if they are alike; the caller then
        removes it. Only for a step that has succeeded in a draft, and whose result no reply needs any more.
        """
        last = len(listed) - 1
        for other in listed[self._seen : last]:
            for name in other[1]:
                self._open.pop(name, None)
        self._seen = last
        step = listed[last]
        if not is_mergeable(step):
            return False
        at, position = _ELEMENTS_AT[step[0]], self._open.get(step[1][0])
        if position is not None and listed[position][:at] == step[:at]:
            elements = self._elements[position]
            if len(elements) + len(step[at]) <= limits.REDIS_ARGUMENTS_MAX:
                elements += step[at]
                return True
        self._open[step[1][0]], self._elements[last], self._seen = last, list(step[at]), last + 1
        return False

    def complete(self, listed: Sequence[Step]) -> list[Step]:
        """The steps, each with all of its elements."""
        completed = list(listed)
        for position, elements in self._elements.items():
            step = listed[position]
            at = _ELEMENTS_AT[step[0]]
            completed[position] = (*step[:at], tuple(elements), *step[at + 1 :])
        return completed
