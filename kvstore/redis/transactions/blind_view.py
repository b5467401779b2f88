"""A view for commands that only write. Nothing reads their changes back, so it keeps no draft and no guards. Pure."""

from collections.abc import Callable, Sequence
from typing import NoReturn

from kvstore.model.steps import Step
from kvstore.redis.transactions.view import Deferred, Put, View
from kvstore.redis.wire.replies import Reply


class NotBlind(Exception):
    """The command reads a key, so it needs an ordinary `View`."""


class BlindView(View):
    """Appends every change to `steps` at once, in order. A read raises NotBlind."""

    def defer(self, added: Sequence[Step], shape: Callable[..., Reply] = lambda value: value) -> Deferred:
        first = len(self.steps)
        self.steps += added
        return Deferred(range(first, len(self.steps)), shape)

    def _add(self, step: Step) -> None:
        self.steps.append(step)

    def _write(self, key: bytes, put: Put | None) -> None:
        self.steps.append(self._as_step(key, put))

    def _record(self, key: bytes) -> NoReturn:
        raise NotBlind
