"""Users and roles and their permissions.

A role grants verbs on key ranges, and a user has the permissions of all its roles.

A permission is `(verbs, start, end)`: a verb bit mask, on the keys from `start` up to `end` (exclusive; None: no upper
bound).

    read    see a key's value, or that it exists
    write   put a key; change its value
    delete  remove a key
    watch   receive its changes
    lease   grant, keep alive, list and end leases, and attach keys to them
    admin   users, roles, members, settings, compaction, backups: everything not tied to a key

Parts of `write` and `watch` can be granted alone, as *narrow* verbs:

    publish    of `write`: send messages to the Redis channel of that name
    subscribe  of `watch`: receive them
    consume    of `watch`: receive a key's changes and, with `read`, a stream's events through a consumer group

Removing or resetting a consumer group, and creating a stream for one, need `watch` itself, and `read`.

The operations that change users and roles are in `kvstore.model.auth_actions`; their numbers are here.
"""

import re
from bisect import bisect_right
from collections.abc import Iterable, Mapping
from typing import Any, Final

from kvstore.errors import BadRequest
from kvstore.limits import AUTH_NAME_CHARS_MAX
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
"""The verbs that together allow everything."""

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
        # For each verb, the starts and ends of the ranges on which it, or the verb that includes it, is granted.
        self._spans = {verb: _merged_ranges(granted, verb | PART_OF.get(verb, 0)) for verb in VERBS.values()}

    def on_key(self, verb: int, key: bytes) -> bool:
        """Whether `verb` is allowed on `key`."""
        if self.everything:
            return True

        starts, ends = self._spans[verb]
        position = bisect_right(starts, key) - 1
        if position < 0:
            return False
        end = ends[position]
        return end is None or key < end

    def on_range(self, verb: int, start: bytes, end: bytes | None) -> bool:
        """Whether `verb` is allowed on every possible key from `start` up to `end`."""
        if self.everything:
            return True

        starts, ends = self._spans[verb]
        position = bisect_right(starts, start) - 1
        if position < 0:
            return False
        allowed_end = ends[position]
        return allowed_end is None or (end is not None and start < allowed_end and end <= allowed_end)

    def anywhere(self, verb: int) -> bool:
        """Whether `verb` is allowed on at least one key. This is the check for operations that name no key."""
        if self.everything:
            return True
        starts, _ = self._spans[verb]
        return bool(starts)


def _merged_ranges(permissions: list[Permission], verbs: int) -> tuple[list[bytes], list[bytes | None]]:
    """Starts and ends of the ranges with any of `verbs`, sorted and merged."""
    granted = [(mask, start, end) for mask, start, end in permissions if mask & verbs]

    starts: list[bytes] = []
    ends: list[bytes | None] = []
    for _, start, end in sorted(granted, key=_range_start):
        if ends:
            last_end = ends[-1]
            if last_end is None:
                break  # the last range covers all that follow
            if start <= last_end:
                ends[-1] = None if end is None else max(last_end, end)
                continue

        starts.append(start)
        ends.append(end)
    return (starts, ends) if starts else _NO_RANGES


def _range_start(permission: Permission) -> bytes:
    _, start, _ = permission
    return start


def single_key_range(key: bytes) -> tuple[bytes, bytes | None]:
    """The range that holds `key` alone."""
    return key, successor(key)


# The numbers of the actions in the log.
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


def check_name(name: str, what: str) -> str:
    """Return `name` if it is valid. Otherwise raise BadRequest, which says `what` it names: "user" or "role"."""
    if not is_name(name):
        raise BadRequest(f"invalid {what} name: it must have 1 to {AUTH_NAME_CHARS_MAX} of A-Z a-z 0-9 _ . @ + -")
    return name


def check_range(start: bytes, end: bytes | None) -> None:
    """Raise BadRequest unless a permission can have this range."""
    if end is not None and end <= start:
        raise BadRequest("the end is not above the start, so the range is empty")
