"""Mutants of rule R11, which decides what confirms a read index."""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import cycle
from typing import Any, Final
from unittest import mock

from kvjepsen.mutants import Mutant, Patch
from kvstore.node.base.calls import Calls, Method
from kvstore.node.peer_api import ReadInTermRequest
from kvstore.raft import rules
from kvstore.raft.reads import ReadRounds


def outdated_read_requests() -> Patch:
    """Some requests for a read index look as if they had been delayed since an election or a replacement.

    A correct leader confirms those by a round. This triggers the bugs `read-in-any-term` and `read-of-any-directory`.
    """
    original = Calls.call
    outdated = cycle((None, "term", None, "identity"))

    async def call(self: Calls, peer: str, method: Method[Any, Any], request: Any, *more: Any, **options: Any) -> Any:
        if isinstance(request, ReadInTermRequest):
            match next(outdated):
                case "term":
                    request = ReadInTermRequest(request.identity, request.term - 1)
                case "identity":
                    request = ReadInTermRequest("replaced", request.term)
        return await original(self, peer, method, request, *more, **options)

    return mock.patch.object(Calls, "call", call)


@contextmanager
def read_in_any_term() -> Iterator[None]:
    """A follower's request confirms the leader although it names another term."""
    original = ReadRounds.read_index_confirmed_by

    def confirmed_by(self: ReadRounds, peer: str, identity: str, _term: int) -> int | None:
        return original(self, peer, identity, self._term)

    with mock.patch.object(ReadRounds, "read_index_confirmed_by", confirmed_by), outdated_read_requests():
        yield


@contextmanager
def read_of_any_directory() -> Iterator[None]:
    """The request of a replaced member confirms the leader in place of its successor."""
    original = ReadRounds.read_index_confirmed_by

    def confirmed_by(self: ReadRounds, peer: str, identity: str, term: int) -> int | None:
        member = self._context.journal.configuration.member(peer)
        return original(self, peer, identity if member is None else member.identity, term)

    with mock.patch.object(ReadRounds, "read_index_confirmed_by", confirmed_by), outdated_read_requests():
        yield


def _with_majority_rule(is_majority: Any) -> Patch:
    original = ReadRounds.read_index_confirmed_by

    def confirmed_by(self: ReadRounds, peer: str, identity: str, term: int) -> int | None:
        with mock.patch.object(rules, "is_majority", is_majority):
            return original(self, peer, identity, term)

    return mock.patch.object(ReadRounds, "read_index_confirmed_by", confirmed_by)


def read_confirmed_by_learner() -> Patch:
    """A learner's request counts toward the majority."""
    return _with_majority_rule(lambda names, voters: 2 * len(names) > len(voters))


def read_confirmed_by_two() -> Patch:
    """The leader and one voter count as a majority of any number of voters."""
    return _with_majority_rule(lambda names, voters: set(names) <= set(voters))


def read_confirmed_by_earlier_round() -> Patch:
    """A reply also confirms the rounds that began after its own."""
    original = ReadRounds.on_reply
    return mock.patch.object(ReadRounds, "on_reply", lambda self, peer, _number: original(self, peer, self.round))


READ_MUTANTS: Final[dict[str, Mutant]] = {
    "read-in-any-term": read_in_any_term,
    "read-of-any-directory": read_of_any_directory,
    "read-confirmed-by-learner": read_confirmed_by_learner,
    "read-confirmed-by-two": read_confirmed_by_two,
    "read-confirmed-by-earlier-round": read_confirmed_by_earlier_round,
}
