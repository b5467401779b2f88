"""Users, roles and signing keys, replicated with everything else.

AU1. The auth revision rises by one with every change of users, roles or keys, and never otherwise. It is not a store
     revision.
AU2. An operation carries the auth revision at which a node checked its user's permissions. It is applied only at that
     revision; after any change, the node checks again. So once a revocation is committed, it holds for all later
     entries, whichever node checked them and however far that node lagged.
AU3. While auth is enabled, a client's operation is refused unless it carries an auth revision.
AU4. A retry of an applied write (same session sequence or idempotency key) still gets its stored result: it was
     authorized then, and its caller must learn that it took effect.
AU5. `root` may do everything. It cannot be deleted, nor lose its password, while auth is enabled.
AU6. A user's `since` is the auth revision of the user's creation or last password change. Tokens carry this value, so
     changing the password or re-creating the user invalidates older tokens. After a rotation, the old password and
     its tokens stay valid until a stated time, which each node compares with its own clock.
AU7. The newest signing key signs new tokens. Tokens signed with the previous key remain valid.
"""

from collections.abc import Iterator, Mapping
from hashlib import blake2b
from typing import Any, Final, NamedTuple, assert_never

import msgpack

from kvstore.model import auth_actions as actions
from kvstore.model.auth import KEY_ADD, ROLE_ADD, ROLE_GRANT, ROOT, USER_ADD, USER_ROTATE, Permission, Rights
from kvstore.model.results import APPLIED, AUTH_NOT_FOUND, AUTH_REFUSED, OpResult
from kvstore.model.settings import auth_bound
from kvstore.util.shrinkage import shrink

_USER_ROW: Final = 0
_ROLE_ROW: Final = 1
_SIGNING_KEY_ROW: Final = 2

NO_RIGHTS: Final = Rights()
_ALL_RIGHTS: Final = Rights(everything=True)
_SIGNING_KEYS_KEPT: Final = 2
# The memory of a user, role or permission, and of a user's role, without their names and keys.
_ROW_BYTES: Final = 200
_USER_ROLE_BYTES: Final = 64

KeyRange = tuple[bytes, bytes | None]


class OldPassword(NamedTuple):
    """A user's `password` and `since` before a rotation. They are valid until `until_ms`, in Unix time."""

    password: bytes
    since: int
    until_ms: int


class User(NamedTuple):
    """A user. `password` is a salted hash (`kvstore.auth.passwords`), empty if there is none.

    `since` is the auth revision of the user's creation or last password change. A token is valid only if it carries the
    same value.
    """

    password: bytes
    since: int
    roles: tuple[str, ...]
    old: OldPassword | None = None

    def old_password_at(self, now_s: float) -> OldPassword | None:
        """The old password, if it is still valid."""
        return self.old if self.old is not None and now_s * 1000 < self.old.until_ms else None


class _Refused(Exception):
    def __init__(self, status: int, why: str) -> None:
        super().__init__(why)
        self.result = OpResult(status, revision=0, version=0, detail=why.encode())  # `apply` fills in the revision


class Auth:
    """The replicated users, roles and signing keys."""

    __slots__ = ("_digest", "_memory_bytes", "_rights", "enabled", "keys", "revision", "roles", "users")

    def __init__(self) -> None:
        self.enabled = False
        self.revision = 0
        self.users: dict[str, User] = {}
        self.roles: dict[str, dict[KeyRange, int]] = {}  # for each role, the bit mask of its verbs on each range
        self.keys: list[tuple[int, bytes]] = []
        """The signing keys as (number, secret), the newest last."""

        # Caches, which every change clears. None means that a value must be computed again.
        self._digest: int | None = 0
        self._memory_bytes: int | None = 0
        self._rights: dict[str, Rights] = {}

    # -- queries

    @property
    def digest(self) -> int:
        """A 64-bit hash of everything here; 0 if nothing was ever changed. It is computed on demand."""
        if self._digest is None:
            packed = msgpack.packb((self.enabled, self.revision, [*self.rows()]))
            self._digest = int.from_bytes(blake2b(packed, digest_size=8).digest(), "little")
        return self._digest

    @property
    def memory_bytes(self) -> int:
        """The estimated memory of users and roles. It is computed on demand."""
        if self._memory_bytes is None:
            total = 0
            for role, ranges in self.roles.items():
                total += _ROW_BYTES + len(role)
                total += sum(_ROW_BYTES + len(start) + len(end or b"") for start, end in ranges)
            for name, user in self.users.items():
                total += _ROW_BYTES + len(name) + len(user.password)
                total += sum(_USER_ROLE_BYTES + len(role) for role in user.roles)
            self._memory_bytes = total
        return self._memory_bytes

    def rights(self, user: str) -> Rights:
        """What `user` may do now; nothing if there is no such user."""
        account = self.users.get(user)
        if account is None:
            return NO_RIGHTS
        if user == ROOT:
            return _ALL_RIGHTS

        rights = self._rights.get(user)
        if rights is None:
            permissions = (permission for role in account.roles for permission in self.permissions(role))
            rights = Rights(permissions)
            self._rights[user] = rights
        return rights

    def permissions(self, role: str) -> list[Permission]:
        """The permissions of `role`, sorted by range; empty if there is no such role."""

        def by_range(row: tuple[KeyRange, int]) -> tuple[bytes, bool, bytes]:
            (start, end), _ = row
            return start, end is None, end or b""  # a range without an end sorts last

        rows = sorted(self.roles.get(role, {}).items(), key=by_range)
        return [(verbs, start, end) for (start, end), verbs in rows]

    # -- changes. `apply` raises the revision afterwards, so `self.revision + 1` is the revision of the change.

    def apply(self, action: actions.Action, settings: Mapping[str, int]) -> OpResult:
        """Apply a change of users, roles or signing keys.

        The result's `revision` is the auth revision, which counts such changes.
        """
        try:
            changed = self._change(action, settings)
        except _Refused as error:
            return error.result._replace(revision=self.revision)

        if changed:
            self.revision += 1
            self._clear_caches()
        return OpResult(APPLIED, self.revision, int(changed))

    def _change(self, action: actions.Action, settings: Mapping[str, int]) -> bool:
        """Apply `action`, and return whether it has changed anything. Raises _Refused."""
        match action:
            case actions.Enable():
                return self._enable(action.signing_key, action.root_record)
            case actions.Disable():
                return self._disable()
            case actions.AddUser():
                return self._add_user(settings, action.user, action.record)
            case actions.DeleteUser():
                return self._delete_user(action.user)
            case actions.SetPassword():
                return self._set_password(action.user, action.record)
            case actions.RotatePassword():
                return self._rotate_password(action.user, action.record, action.until_ms)
            case actions.GrantRole():
                return self._grant_role_to_user(settings, action.user, action.role)
            case actions.RevokeRole():
                return self._revoke_role_from_user(action.user, action.role)
            case actions.AddRole():
                return self._add_role(settings, action.role)
            case actions.DeleteRole():
                return self._delete_role(action.role)
            case actions.GrantPermission():
                return self._grant_permission(settings, action.role, action.verbs, action.start, action.end)
            case actions.RevokePermission():
                return self._revoke_permission(action.role, action.verbs, action.start, action.end)
            case actions.AddSigningKey():
                return self._add_signing_key(action.signing_key, action.alone)
        assert_never(action)

    def _clear_caches(self) -> None:
        self._rights = {}
        self._digest = None
        self._memory_bytes = None

    def _enable(self, secret: bytes, root_password_hash: bytes) -> bool:
        if self.enabled:
            raise _Refused(AUTH_REFUSED, "auth is enabled already")

        if root_password_hash:
            roles = self.users[ROOT].roles if ROOT in self.users else ()
            self.users[ROOT] = User(root_password_hash, self.revision + 1, roles)
        elif ROOT not in self.users or not self.users[ROOT].password:
            raise _Refused(AUTH_REFUSED, f"there is no user {ROOT} with a password: auth could never be disabled again")
        self.enabled = True
        return self._add_signing_key(secret, alone=True)

    def _disable(self) -> bool:
        changed = self.enabled
        self.enabled = False
        return changed

    def _add_user(self, settings: Mapping[str, int], user: str, password_hash: bytes) -> bool:
        if user in self.users:
            raise _Refused(AUTH_REFUSED, f"there is a user {user} already")
        _check_count_limit(settings, "auth_users_max", len(self.users), "users")
        self.users[user] = User(password_hash, self.revision + 1, ())
        return True

    def _delete_user(self, user: str) -> bool:
        self._user(user)  # raises if there is none
        self._check_not_root(user, "be deleted")
        del self.users[user]
        shrink(self.users)
        return True

    def _set_password(self, user: str, password_hash: bytes) -> bool:
        account = self._user(user)
        if not password_hash:
            self._check_not_root(user, "lose its password")
        self.users[user] = User(password_hash, self.revision + 1, account.roles)
        return True

    def _rotate_password(self, user: str, password_hash: bytes, until_ms: int) -> bool:
        account = self._user(user)
        if password_hash == account.password:  # a repeated rotation only moves the deadline
            old = None if account.old is None else account.old._replace(until_ms=until_ms)
        else:
            old = OldPassword(account.password, account.since, until_ms) if account.password else None
            self._set_password(user, password_hash)
        self.users[user] = self.users[user]._replace(old=old)
        return True

    def _grant_role_to_user(self, settings: Mapping[str, int], user: str, role: str) -> bool:
        account = self._user(user)
        self._role(role)  # raises if there is none
        if role in account.roles:
            return False
        _check_count_limit(settings, "auth_user_roles_max", len(account.roles), "roles of one user")
        self.users[user] = account._replace(roles=tuple(sorted((*account.roles, role))))
        return True

    def _revoke_role_from_user(self, user: str, role: str) -> bool:
        account = self._user(user)
        if role not in account.roles:
            raise _Refused(AUTH_NOT_FOUND, f"{user} does not have the role {role}")
        self.users[user] = account._replace(roles=tuple(name for name in account.roles if name != role))
        return True

    def _add_role(self, settings: Mapping[str, int], role: str) -> bool:
        if role in self.roles:
            raise _Refused(AUTH_REFUSED, f"there is a role {role} already")
        _check_count_limit(settings, "auth_roles_max", len(self.roles), "roles")
        self.roles[role] = {}
        return True

    def _delete_role(self, role: str) -> bool:
        self._role(role)  # raises if there is none
        del self.roles[role]
        shrink(self.roles)
        for user, account in self.users.items():
            if role in account.roles:
                self.users[user] = account._replace(roles=tuple(name for name in account.roles if name != role))
        return True

    def _grant_permission(
        self, settings: Mapping[str, int], role: str, verbs: int, start: bytes, end: bytes | None
    ) -> bool:
        ranges = self._role(role)
        granted = ranges.get((start, end), 0)
        if not granted:
            _check_count_limit(settings, "auth_role_ranges_max", len(ranges), "ranges of one role")
        ranges[start, end] = granted | verbs
        return ranges[start, end] != granted

    def _revoke_permission(self, role: str, verbs: int, start: bytes, end: bytes | None) -> bool:
        ranges = self._role(role)
        granted = ranges.get((start, end), 0)
        if not granted & verbs:
            raise _Refused(AUTH_NOT_FOUND, f"{role} has no such permission on exactly this range")
        if remaining := granted & ~verbs:
            ranges[start, end] = remaining
        else:
            del ranges[start, end]
            shrink(ranges)
        return True

    def _add_signing_key(self, secret: bytes, alone: int) -> bool:
        """Add a signing key (AU7). With `alone`, the earlier keys are dropped, which invalidates their tokens."""
        number = self.revision + 1  # never reused, so a token cannot be attributed to another key
        previous_keys = [] if alone else self.keys
        self.keys = [*previous_keys, (number, secret)][-_SIGNING_KEYS_KEPT:]
        return True

    def _user(self, user: str) -> User:
        """The account of `user`. Raises _Refused if there is none."""
        account = self.users.get(user)
        if account is None:
            raise _Refused(AUTH_NOT_FOUND, f"there is no user {user}")
        return account

    def _role(self, role: str) -> dict[KeyRange, int]:
        """The verbs that `role` has on each range. Raises _Refused if there is no such role."""
        ranges = self.roles.get(role)
        if ranges is None:
            raise _Refused(AUTH_NOT_FOUND, f"there is no role {role}")
        return ranges

    def _check_not_root(self, user: str, what: str) -> None:
        if user == ROOT and self.enabled:
            raise _Refused(AUTH_REFUSED, f"{ROOT} cannot {what} while auth is enabled")

    # -- another cluster, snapshots

    def reset_for_new_cluster(self, *, without_auth: bool) -> None:
        """Drop the signing keys, so that the old cluster's tokens are invalid. `without_auth` also disables auth."""
        if not self.revision:  # auth was never used
            return
        self.keys = []
        if without_auth:
            self.enabled = False
        self.revision += 1
        self._clear_caches()

    def rows(self) -> Iterator[tuple[Any, ...]]:
        """Snapshot rows, in an order that depends only on the content."""
        for name, user in sorted(self.users.items()):
            yield (_USER_ROW, name, user.password, user.since, user.roles, *(user.old or ()))
        for role in sorted(self.roles):
            yield (_ROLE_ROW, role, [*self.permissions(role)])
        for number, secret in self.keys:
            yield (_SIGNING_KEY_ROW, number, secret)

    def add_row(self, row: Any) -> None:
        """Load a snapshot row that `rows` produced. Raises ValueError or TypeError if it is malformed."""
        kind, *rest = row
        if kind == _USER_ROW:
            name, password, since, roles, *old_password_fields = rest
            old = OldPassword(*old_password_fields) if old_password_fields else None
            if old is not None:
                _check_row(_is_valid(USER_ROTATE, name, old.password, old.until_ms) and 0 < old.since < since)
            _check_row(_is_valid(USER_ADD, name, password) and name not in self.users)
            _check_row(type(since) is int and since > 0 and type(roles) is tuple)
            self.users[name] = User(password, since, roles, old)
        elif kind == _ROLE_ROW:
            role, permissions = rest
            _check_row(_is_valid(ROLE_ADD, role) and role not in self.roles)
            for verbs, start, end in permissions:
                _check_row(_is_valid(ROLE_GRANT, role, verbs, start, end))
            self.roles[role] = {(start, end): verbs for verbs, start, end in permissions}
        else:
            number, secret = rest
            _check_row(kind == _SIGNING_KEY_ROW and type(number) is int and number > 0)
            _check_row(_is_valid(KEY_ADD, secret, 0))  # the last field, `alone`, is not stored
            self.keys.append((number, secret))

    def finish_loading(self, *, enabled: bool, revision: int) -> None:
        """Complete the state after the last `add_row`. Raises ValueError if the rows are inconsistent."""
        self.enabled = enabled
        self.revision = revision

        _check_row(all(role in self.roles for user in self.users.values() for role in user.roles))
        _check_row(all(user.since <= revision for user in self.users.values()))
        _check_row(all(number <= revision for number, _ in self.keys) and len(self.keys) <= _SIGNING_KEYS_KEPT)
        _check_row(not enabled or ROOT in self.users)
        self._clear_caches()


def _check_count_limit(settings: Mapping[str, int], name: str, count: int, what: str) -> None:
    if count >= auth_bound(settings, name):
        raise _Refused(AUTH_REFUSED, f"there are {count} {what} already")


def _check_row(holds: bool) -> None:
    if not holds:
        raise ValueError("malformed or inconsistent users, roles or signing keys")


def _is_valid(action: int, *fields: object) -> bool:
    """Whether an operation could have stored these fields."""
    return actions.parse(action, fields) is not None
