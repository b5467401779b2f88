"""Merges the steps of a script's loop: many RPUSH to one list become one step with many elements. Pure."""

from collections.abc import Sequence
from typing import Any, TypeGuard

from msgspec.structs import replace

from kvstore import limits
from kvstore.model import steps
from kvstore.model.steps import Step

_Mergeable = steps.Push | steps.HashSet | steps.SetAdd | steps.Score | steps.Remove
"""The kinds of which two steps can equal one with the elements of both."""


def is_mergeable(step: Step) -> TypeGuard[_Mergeable]:
    """Whether `step` only adds or removes the elements that it names, unconditionally."""
    if type(step) is steps.Push:
        return not step.only_if_present
    if type(step) is steps.HashSet:
        return not step.only_new
    if type(step) is steps.Score:
        return not step.flags
    return type(step) is steps.SetAdd or type(step) is steps.Remove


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
            for name in other.names:
                self._open.pop(name, None)
        self._seen = last
        step = listed[last]
        if not is_mergeable(step):
            return False
        position = self._open.get(step.name)
        if position is not None and _without_elements(listed[position]) == _without_elements(step):
            elements = self._elements[position]
            if len(elements) + len(step.elements) <= limits.REDIS_ARGUMENTS_MAX:
                elements += step.elements
                return True
        self._open[step.name], self._elements[last], self._seen = last, list(step.elements), last + 1
        return False

    def complete(self, listed: Sequence[Step]) -> list[Step]:
        """The steps, each with all of its elements."""
        completed = list(listed)
        for position, elements in self._elements.items():
            completed[position] = replace(listed[position], elements=tuple(elements))
        return completed


def _without_elements(step: Step) -> Step:
    return replace(step, elements=())
