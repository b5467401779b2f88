"""Enables auth at the first start of a cluster, for the setting `auth_required`.

Until that is applied, each node's `Authenticator` admits no client. Only the leader writes, and only after a
linearizable read: a node that is catching up must not enable auth again after an administrator has disabled it.
"""

import asyncio
import secrets
from collections.abc import Callable, Sequence
from typing import Final

import structlog

from kvstore import limits
from kvstore.auth.authenticator import Authenticator, awaits_auth, signing_key
from kvstore.config import ConfigError
from kvstore.errors import KvError
from kvstore.model import commands
from kvstore.model.auth import AUTH_ENABLE, ROOT, USER_ADD
from kvstore.node import queries
from kvstore.util.text_files import NotText, first_line

log = structlog.get_logger("kvstore.auth")

_POLL_S: Final = 0.05
_RETRY_S: Final = 1.0
_TIMEOUT_S: Final = limits.TIMEOUT_MS_DEFAULT / 1000


def read_root_password(path: str) -> str | None:
    """The password in the file `root_password_file`; None without one. Raises ConfigError."""
    if not path:
        return None
    try:
        with open(path, "rb") as file:
            password = first_line(file.read(limits.TOKEN_CHARS_MAX))
    except OSError as error:
        raise ConfigError(f"root_password_file: {path}: {error.strerror or error}") from None
    except NotText as error:
        raise ConfigError(f"root_password_file: {path} {error}") from None

    shortest = limits.PASSWORD_BYTES_MIN
    longest = limits.PASSWORD_BYTES_MAX
    if not shortest <= len(password.encode()) <= longest:
        raise ConfigError(f"root_password_file: {path}: a password must have {shortest} to {longest} bytes")
    return password


async def cluster_awaits_auth(gate: Authenticator) -> bool:
    """Whether auth has never been enabled. A node that is catching up cannot tell, so this waits for a leader."""
    while awaits_auth(gate.store.auth):
        try:
            return awaits_auth(await gate.store.view(queries.users_and_roles(), timeout_s=_TIMEOUT_S))
        except KvError:
            await asyncio.sleep(_RETRY_S)
    return False


async def enable_auth(
    gate: Authenticator, leads: Callable[[], bool], password: str | None, users: Sequence[str]
) -> None:
    """Returns once auth has been enabled, by this node or another. `password` is root's; `users` are created first."""
    while awaits_auth(gate.store.auth):
        try:
            if leads():
                await _enable(gate, password, users)
        except KvError as error:
            log.warning("auth_not_enabled_yet", error=str(error))
            await asyncio.sleep(_RETRY_S)
        await asyncio.sleep(_POLL_S)


async def _enable(gate: Authenticator, password: str | None, users: Sequence[str]) -> None:
    store = gate.store
    auth = await store.view(queries.users_and_roles(), timeout_s=_TIMEOUT_S)
    if not awaits_auth(auth):
        return

    if password is None and not (ROOT in auth.users and auth.users[ROOT].password):
        password = secrets.token_urlsafe()  # root must have one; it logs in by certificate, and can set another
    for user in sorted(set(users) - auth.users.keys()):
        await store.write(commands.auth(USER_ADD, user, b""), timeout_s=_TIMEOUT_S)
    record = b"" if password is None else await gate.passwords.hash_password(password)
    await store.write(commands.auth(AUTH_ENABLE, signing_key(), record), timeout_s=_TIMEOUT_S)
    log.info("auth_enabled")
