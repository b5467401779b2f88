"""A store in memory with auth enabled, for the tests of every protocol."""

from collections.abc import Iterable
from typing import Any

from kvstore.auth import Authenticator, passwords, tokens
from kvstore.auth.tokens import ShortToken
from kvstore.model import commands
from kvstore.model.auth import AUTH_ENABLE, ROLE_ADD, ROLE_GRANT, USER_ADD, USER_GRANT, VERBS
from kvstore.model.primitives import prefix_end
from tests.support.servers.memory_store import MemoryStore

ROOT_PASSWORD = "correct horse battery"
ROOT_PASSWORD_RECORD = passwords.hash_password(ROOT_PASSWORD)
SIGNING_KEY = bytes(range(32))


class Accounts:
    """A store with auth enabled and the keys a/1 and b/1.

    Its users are root, `nobody` (without a role), and one user for each permission on a/, such as `r-read`.
    """

    def __init__(self) -> None:
        self.store = MemoryStore()
        self.gate = Authenticator(self.store)
        self.store.apply(commands.put(b"a/1", b"1"))
        self.store.apply(commands.put(b"b/1", b"theirs"))

        for verb in VERBS:
            self.add_user(f"r-{verb}", verb, [verb], b"a/")
        self.change(USER_ADD, "nobody", b"")
        self.change(AUTH_ENABLE, SIGNING_KEY, ROOT_PASSWORD_RECORD)

    def change(self, action: int, *arguments: Any) -> None:
        op = commands.checked(commands.auth(action, *arguments), self.store.auth.revision)
        assert self.store.apply(op).status == 0

    def add_user(self, user: str, role: str, verbs: Iterable[str], prefix: bytes) -> None:
        self.change(USER_ADD, user, b"")
        self.change(ROLE_ADD, role)
        if mask := sum(VERBS[verb] for verb in verbs):
            self.change(ROLE_GRANT, role, mask, prefix, prefix_end(prefix))
        self.change(USER_GRANT, user, role)

    def token(self, user: str, *, ttl_s: float = 60.0) -> str:
        since = self.store.auth.users[user].since
        return tokens.sign(ShortToken(user, since, self.gate.now_s() + ttl_s), self.store.auth.keys)
