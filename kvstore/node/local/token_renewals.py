"""The renewals of sliding tokens, which expire only when they are not used (`kvstore.auth.tokens`).

Reads renew a token too, so renewals are not in the log. Each process has a table of them, and passes on whatever is
new in it: to the other processes of its node, and to the other members (`kvstore.node.gossip.token_gossip`). The latest
expiry wins, so order and repetition do not matter. A lost renewal can only make a token expire earlier.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from typing import Final

TokenId = tuple[int, str, int, int]
"""The payload of a token: signing key, user, password version and first expiry. Without its signature, it is no secret.
"""
Renewal = tuple[TokenId, float]
"""A token, and its new expiry in seconds since 1970."""

TOKENS_MAX: Final = 65_536


class TokenRenewals:
    """The table of one process. Beyond TOKENS_MAX, it drops the token that was renewed longest ago."""

    def __init__(self) -> None:
        self.expiries: OrderedDict[TokenId, float] = OrderedDict()
        """In the order of renewal."""
        self.observers: list[Callable[[Sequence[Renewal]], None]] = []
        """Called with the renewals that have changed the table."""

    def expires_s(self, token: TokenId) -> float:
        """When `token` expires unless it is renewed."""
        _key, _user, _since, first_expiry_s = token
        return self.expiries.get(token, first_expiry_s)

    def merge(self, renewals: Iterable[Renewal]) -> None:
        """Record the renewals that extend the life of their token."""
        extended = [(token, expires_s) for token, expires_s in renewals if expires_s > self.expires_s(token)]
        self.expiries.update(extended)
        for token, _ in extended:
            self.expiries.move_to_end(token)
        while len(self.expiries) > TOKENS_MAX:
            self.expiries.popitem(last=False)

        if extended:
            for observer in self.observers:
                observer(extended)

    def drop_expired(self, now_s: float) -> None:
        """Free the memory of expired tokens. The order of renewal is close enough to that of expiry."""
        while self.expiries and next(iter(self.expiries.values())) <= now_s:
            self.expiries.popitem(last=False)
