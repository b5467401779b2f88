"""Mutants that only an unusual request reveals. The simulator's random requests must detect each."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from unittest import mock

from kvstore.http import auth
from kvstore.model import commands
from kvstore.model.auth import check_name
from kvstore.model.results import WRONG_TYPE
from kvstore.node.admission import gate
from kvstore.state import machine
from kvstore.state.retries import applied_hints


def refusal_as_result() -> AbstractContextManager[object]:
    """A refused put that is repeated under its name at level ONE gets the refusal as the result of its hint."""
    return mock.patch.object(applied_hints, "_HINT_RESULT_STATUSES", applied_hints._HINT_RESULT_STATUSES | {WRONG_TYPE})


@contextmanager
def unchecked_proposals() -> Iterator[None]:
    """A handler accepts a name with a line end, the leader appends it unchecked, and no member can apply it."""

    def allow_line_end(name: str, what: str) -> str:
        check_name(name.removesuffix("\n"), what)
        return name

    with (
        mock.patch.object(auth, "check_name", allow_line_end),
        mock.patch.object(gate, "check", commands.decode),
        mock.patch.object(machine, "InvalidOperation", ()),  # `except ()` catches nothing
    ):
        yield


REQUEST_MUTANTS: dict[str, Callable[[], AbstractContextManager[object]]] = {
    "refusal-as-result": refusal_as_result,
    "unchecked-proposals": unchecked_proposals,
}
