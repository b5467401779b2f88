"""Which endpoint gets the next attempt of a call (rules 6 and 12 of failover.py)."""

from collections.abc import Sequence

from kvstore.client._retry.attempt import Attempt
from kvstore.client.transport import NotSent, node_name
from kvstore.errors import KvError, MembersUnreachable


class Rotation:
    """Visits `count` endpoints in turn. `avoid` is for the next Attempt."""

    def __init__(self, count: int, *, write: bool) -> None:
        self.avoid: frozenset[str] | None = None
        self._count = count
        self._write = write
        self._skipped: set[int] = set()

    def next_after(self, index: int, attempt: Attempt, results: Sequence[object]) -> int:
        """The next endpoint, after `attempt` at the endpoint `index` has had these `results`."""
        for result in results:
            if isinstance(result, NotSent) and self.avoid:
                self._skipped.add(index)  # each further probe would only delay the refusal
            elif isinstance(result, KvError) and result.missing:
                self._on_members_missing(result, attempt)

        if len(self._skipped) == self._count:
            self._skipped.clear()
        following = ((index + step) % self._count for step in range(1, self._count + 1))
        return next(candidate for candidate in following if candidate not in self._skipped)

    def _on_members_missing(self, error: KvError, attempt: Attempt) -> None:
        if lacks_member_for_all(error):
            # A node that is catching up may name itself.
            reporter = "" if attempt.last_reply is None else node_name(attempt.last_reply.headers)
            self.avoid = frozenset(error.missing) - {reporter}
        elif self._write and self.avoid is None:
            self.avoid = frozenset()  # no names: a node that is cut off misses the very members that can serve


def lacks_member_for_all(error: KvError) -> bool:
    """Whether a request at level ALL was refused because of the members that `error` names."""
    return isinstance(error, MembersUnreachable) and error.level == "all" and bool(error.missing)
