"""Users and roles: their permissions, and the operations that change them.

A role grants verbs on key ranges, and a user has the permissions of all its roles.

A permission is `(verbs, start, end)`: a verb bit mask, on the keys from `start` up to `end` (exclusive; None: no upper
bound).

    read    see a key's value, or that it exists
    write   put a key; change its value
    delete  remove a key
    watch   receive its changes
    lease   grant, keep alive, list and end leases, and attach keys to them
    admin   users, roles, members, settings, compaction, backups: everything not tied to a key

From feature level 9 on, parts of `write` and `watch` can be granted alone, as *narrow* verbs:

    publish    of `write`: send messages to the Redis channel of that name
    subscribe  of `watch`: receive them
    consume    of `watch`: receive a key's changes and, with `read`, a stream's events through a consumer group

What only `watch` itself allows, with `read`, is to remove and reset consumer groups, and to create a stream for one.

An operation on users, roles or signing keys is `(OP_AUTH, action, arguments)`. The actions and their arguments:

    AUTH_ENABLE    (signing key, root's password record | b"")     b"": root has one already
    AUTH_DISABLE   ()
    USER_ADD       (user, password record | b"")                   b"": the user is known by other means only
    USER_DELETE    (user,)
    USER_PASSWORD  (user, password record | b"")
    USER_ROTATE    (user, password record, time)                   the old one is valid until then (ms since 1970)
    USER_GRANT     (user, role)
    USER_REVOKE    (user, role)
    ROLE_ADD       (role,)
    ROLE_DELETE    (role,)
    ROLE_GRANT     (role, verbs, start, end | None)
    ROLE_REVOKE    (role, verbs, start, end | None)                of exactly this range
    KEY_ADD        (signing key, 1 to forget all others, 0 to keep the newest of them)

No operation holds a password: a password record holds a salt and a hash (`kvstore.auth.passwords`). It is a secret
nevertheless, and so is a signing key: neither may appear in a log or a message (`kvstore.model.commands.redact_op`).
"""

import re
from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from kvstore.limits import AUTH_NAME_CHARS_MAX, KEY_BYTES_MAX, PASSWORD_RECORD_BYTES_MAX, SIGNING_KEY_BYTES
from kvstore.model.primitives import successor

READ: Final = 1
WRITE: Final = 2
DELETE: Final = 4
WATCH: Final = 8
LEASE: Final = 16
ADMIN: Final = 32
PUBLISH: Final = 64
SUBSCRIBE: Final = 128
CONSUME: Final = 256

VERBS: Final[Mapping[str, int]] = {
    "read": READ,
    "write": WRITE,
    "delete": DELETE,
    "watch": WATCH,
    "lease": LEASE,
    "admin": ADMIN,
    "publish": PUBLISH,
    "subscribe": SUBSCRIBE,
    "consume": CONSUME,
}
NAMES: Final[Mapping[int, str]] = {verb: name for name, verb in VERBS.items()}
PART_OF: Final[Mapping[int, int]] = {PUBLISH: WRITE, SUBSCRIBE: WATCH, CONSUME: WATCH}
"""For each narrow verb, the verb that includes it."""
NARROW_VERBS: Final = sum(PART_OF)
ALL_VERBS: Final = sum(VERBS.values()) - NARROW_VERBS
"""The verbs that together allow everything, at every feature level."""

Permission = tuple[int, bytes, bytes | None]

_NO_RANGES: Final[tuple[list[bytes], list[bytes | None]]] = ([], [])


def verb_names(verbs: int) -> list[str]:
    """The names of the verbs (read, write, ...) in the bit mask `verbs`, in the order of VERBS."""
    return [name for name, verb in VERBS.items() if verbs & verb]


class Rights:
    """A user's permissions. Adjacent ranges are merged, so two permissions may cover a request together."""

    __slots__ = ("_spans", "everything")

    def __init__(self, permissions: Iterable[Permission] = (), *, everything: bool = False) -> None:
        self.everything = everything
        granted = list(permissions)
        self._spans = {verb: _merged_ranges(granted, verb | PART_OF.get(verb, 0)) for verb in VERBS.values()}

    def on_key(self, verb: int, key: bytes) -> bool:
        """Whether `verb` is allowed on `key`."""
        if self.everything:
            return True
        starts, ends = self._spans[verb]
        place = bisect_right(starts, key) - 1
        if place < 0:
            return False
        end = ends[place]
        return end is None or key < end

    def on_range(self, verb: int, start: bytes, end: bytes | None) -> bool:
        """Whether `verb` is allowed on every possible key from `start` up to `end`."""
        if self.everything:
            return True
        starts, ends = self._spans[verb]
        place = bisect_right(starts, start) - 1
        if place < 0:
            return False
        last = ends[place]
        return last is None or (end is not None and start < last and end <= last)

    def anywhere(self, verb: int) -> bool:
        """Whether `verb` is allowed on at least one key. This is the check for operations that name no key."""
        return self.everything or bool(self._spans[verb][0])


def _merged_ranges(permissions: list[Permission], verbs: int) -> tuple[list[bytes], list[bytes | None]]:
    """Starts and ends of the ranges with any of `verbs`, sorted and merged."""
    starts: list[bytes] = []
    ends: list[bytes | None] = []
    for _, start, end in sorted((each for each in permissions if each[0] & verbs), key=_range_start):
        if ends:
            last = ends[-1]
            if last is None:
                break
            if start <= last:
                ends[-1] = None if end is None else max(last, end)
                continue
        starts.append(start)
        ends.append(end)
    return (starts, ends) if starts else _NO_RANGES


def _range_start(permission: Permission) -> bytes:
    return permission[1]


def single_key_range(key: bytes) -> tuple[bytes, bytes | None]:
    """The range that holds `key` alone."""
    return key, successor(key)


AUTH_ENABLE: Final = 0
AUTH_DISABLE: Final = 1
USER_ADD: Final = 2
USER_DELETE: Final = 3
USER_PASSWORD: Final = 4
USER_GRANT: Final = 5
USER_REVOKE: Final = 6
ROLE_ADD: Final = 7
ROLE_DELETE: Final = 8
ROLE_GRANT: Final = 9
ROLE_REVOKE: Final = 10
KEY_ADD: Final = 11
USER_ROTATE: Final = 12

ROOT: Final = "root"

NAME: Final = re.compile(rf"[A-Za-z0-9_][A-Za-z0-9_.@+-]{{0,{AUTH_NAME_CHARS_MAX - 1}}}")


def is_name(text: Any) -> bool:
    """Whether `text` is a valid name for a user or role."""
    return type(text) is str and NAME.fullmatch(text) is not None


def is_well_formed_auth(action: Any, arguments: Any) -> bool:
    """Whether `action` and `arguments` form an OP_AUTH operation that this version can apply."""
    fits = _VALIDATORS.get(action) if type(action) is int else None
    if fits is None or type(arguments) is not tuple:
        return False
    try:
        return fits(*arguments)
    except TypeError:
        return False


def has_narrow_verbs(action: int, arguments: tuple[Any, ...]) -> bool:
    """Whether a well-formed OP_AUTH operation grants or revokes a narrow verb."""
    return action in (ROLE_GRANT, ROLE_REVOKE) and bool(arguments[1] & NARROW_VERBS)


def _is_password_record(record: Any) -> bool:
    return type(record) is bytes and len(record) <= PASSWORD_RECORD_BYTES_MAX


def _is_secret(secret: Any) -> bool:
    return type(secret) is bytes and len(secret) == SIGNING_KEY_BYTES


def _is_permission(role: Any, verbs: Any, start: Any, end: Any) -> bool:
    return (
        is_name(role)
        and type(verbs) is int
        and 0 < verbs <= ALL_VERBS | NARROW_VERBS
        and type(start) is bytes
        and len(start) <= KEY_BYTES_MAX
        and (end is None or (type(end) is bytes and start < end and len(end) <= KEY_BYTES_MAX + 1))
    )


_VALIDATORS: Final[dict[int, Callable[..., bool]]] = {
    AUTH_ENABLE: lambda secret, record: _is_secret(secret) and _is_password_record(record),
    AUTH_DISABLE: lambda: True,
    USER_ADD: lambda user, record: is_name(user) and _is_password_record(record),
    USER_DELETE: lambda user: is_name(user),
    USER_PASSWORD: lambda user, record: is_name(user) and _is_password_record(record),
    USER_ROTATE: lambda user, record, ms: is_name(user) and _is_password_record(record) and type(ms) is int and ms > 0,
    USER_GRANT: lambda user, role: is_name(user) and is_name(role),
    USER_REVOKE: lambda user, role: is_name(user) and is_name(role),
    ROLE_ADD: lambda role: is_name(role),
    ROLE_DELETE: lambda role: is_name(role),
    ROLE_GRANT: _is_permission,
    ROLE_REVOKE: _is_permission,
    KEY_ADD: lambda secret, alone: _is_secret(secret) and alone in (0, 1) and type(alone) is int,
}
