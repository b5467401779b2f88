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
    """Follows a list of steps as a script appends to it.

    A *target* is a step that takes the elements of later ones. Steps are immutable, and copying a target for each
    element would take quadratic time. So its elements are collected here, until `complete`.
    """

    def __init__(self) -> None:
        self._elements_at: dict[int, list[Any]] = {}  # by the position of their target
        self._target_of: dict[bytes, int] = {}  # for each key, the position of its last step, if that is a target
        self._next_position = 0  # of the first step that has not been examined

    def absorb(self, batch: Sequence[Step]) -> bool:
        """Try to merge the last step of `batch` into the previous step on its key. If True, the caller removes it.

        Only for a step that has succeeded in a draft, and whose result no reply needs any more.
        """
        last = len(batch) - 1
        self._close_targets(batch[self._next_position : last])
        self._next_position = last
        step = batch[last]
        if not is_mergeable(step):
            return False

        target = self._target_of.get(step.name)
        if target is not None and _without_elements(batch[target]) == _without_elements(step):
            elements = self._elements_at[target]
            if len(elements) + len(step.elements) <= limits.REDIS_ARGUMENTS_MAX:
                elements += step.elements
                return True

        # The step stays, and becomes the target for its key.
        self._target_of[step.name] = last
        self._elements_at[last] = list(step.elements)
        self._next_position = last + 1
        return False

    def _close_targets(self, unmerged: Sequence[Step]) -> None:
        """Later elements must not move ahead of these steps, so the earlier steps on their keys take no more."""
        for step in unmerged:
            for name in step.names:
                self._target_of.pop(name, None)

    def complete(self, batch: Sequence[Step]) -> list[Step]:
        """The steps of `batch`, each with all of its elements."""
        completed = list(batch)
        for position, elements in self._elements_at.items():
            completed[position] = replace(batch[position], elements=tuple(elements))
        return completed


def _without_elements(step: Step) -> Step:
    return replace(step, elements=())
