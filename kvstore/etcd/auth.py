"""The service Auth. Users and roles are the store's.

etcd's READ is `read` and `watch` here, its WRITE `write`, `delete` and `lease`. A role with other permissions is shown
as far as etcd can express them, and can be changed only with `kv role`: a client that sees part of it must not change
it. etcd's role `root` may do everything, and is created when it is first granted; the user `root` needs no role here.
"""

from typing import Any, Final

from kvstore.auth.authenticator import signing_key
from kvstore.errors import AuthNotFound, AuthRefused, Unauthenticated
from kvstore.etcd.errors import (
    AUTH_FAILED,
    AUTH_NOT_ENABLED,
    PERMISSION_NOT_GIVEN,
    PERMISSION_NOT_GRANTED,
    ROLE_EMPTY,
    ROLE_EXISTS,
    ROLE_NOT_FOUND,
    ROLE_NOT_GRANTED,
    ROOT_MISSING,
    USER_EMPTY,
    USER_EXISTS,
    USER_NOT_FOUND,
    Code,
    EtcdError,
    Status,
    unimplemented,
)
from kvstore.etcd.proto.auth_pb2 import Permission
from kvstore.etcd.proto.rpc_pb2 import (
    AuthDisableRequest,
    AuthDisableResponse,
    AuthEnableRequest,
    AuthEnableResponse,
    AuthenticateRequest,
    AuthenticateResponse,
    AuthRoleAddRequest,
    AuthRoleAddResponse,
    AuthRoleDeleteRequest,
    AuthRoleDeleteResponse,
    AuthRoleGetRequest,
    AuthRoleGetResponse,
    AuthRoleGrantPermissionRequest,
    AuthRoleGrantPermissionResponse,
    AuthRoleListRequest,
    AuthRoleListResponse,
    AuthRoleRevokePermissionRequest,
    AuthRoleRevokePermissionResponse,
    AuthStatusRequest,
    AuthStatusResponse,
    AuthUserAddRequest,
    AuthUserAddResponse,
    AuthUserChangePasswordRequest,
    AuthUserChangePasswordResponse,
    AuthUserDeleteRequest,
    AuthUserDeleteResponse,
    AuthUserGetRequest,
    AuthUserGetResponse,
    AuthUserGrantRoleRequest,
    AuthUserGrantRoleResponse,
    AuthUserListRequest,
    AuthUserListResponse,
    AuthUserRevokeRoleRequest,
    AuthUserRevokeRoleResponse,
)
from kvstore.etcd.records import Span, span
from kvstore.etcd.service import Call, Service
from kvstore.model import commands
from kvstore.model.auth import (
    ALL_VERBS,
    AUTH_DISABLE,
    AUTH_ENABLE,
    DELETE,
    LEASE,
    READ,
    ROLE_ADD,
    ROLE_DELETE,
    ROLE_GRANT,
    ROLE_REVOKE,
    ROOT,
    USER_ADD,
    USER_DELETE,
    USER_GRANT,
    USER_PASSWORD,
    USER_REVOKE,
    WATCH,
    WRITE,
    check_name,
    check_range,
)
from kvstore.model.primitives import successor
from kvstore.node import queries
from kvstore.state.auth import Auth

_VERBS: Final = {
    Permission.READ: READ | WATCH,
    Permission.WRITE: WRITE | DELETE | LEASE,
    Permission.READWRITE: READ | WATCH | WRITE | DELETE | LEASE,
}
_TYPES: Final = {verbs: kind for kind, verbs in _VERBS.items()}
_EVERY_KEY: Final[Span] = (b"", None)


class AuthService(Service):
    """The Auth service. Refusals use etcd's error messages."""

    async def authenticate(self, request: AuthenticateRequest, call: Call) -> AuthenticateResponse:
        """A token for a password. It expires only when unused: some clients never log in again."""
        # The client may be here because another node has just enabled auth or replaced the signing key.
        await self.gate.catch_up()
        try:
            token, _ = await self.gate.login(request.name, request.password, call.address, call.left_s, sliding=True)
        except AuthRefused:
            raise EtcdError(*AUTH_NOT_ENABLED) from None
        except Unauthenticated:
            raise EtcdError(*AUTH_FAILED) from None
        return AuthenticateResponse(header=self.header(), token=token)

    async def auth_status(self, request: AuthStatusRequest, call: Call) -> AuthStatusResponse:
        """Whether authentication is enabled."""
        self.caller(call)  # refuses invalid credentials
        auth = self.gate.store.auth
        return AuthStatusResponse(header=self.header(), enabled=auth.enabled, authRevision=auth.revision)

    async def auth_enable(self, request: AuthEnableRequest, call: Call) -> AuthEnableResponse:
        """Enables authentication. Idempotent."""
        auth = await self._auth(call)
        if not auth.enabled:
            no_new_password = b""  # root must have one already
            await self._change(call, AUTH_ENABLE, signing_key(), no_new_password, refused=ROOT_MISSING)
        return AuthEnableResponse(header=self.header())

    async def auth_disable(self, request: AuthDisableRequest, call: Call) -> AuthDisableResponse:
        """Disables authentication. Idempotent."""
        auth = await self._auth(call)
        if auth.enabled:
            await self._change(call, AUTH_DISABLE)
        return AuthDisableResponse(header=self.header())

    # -- users

    async def user_add(self, request: AuthUserAddRequest, call: Call) -> AuthUserAddResponse:
        """A new user."""
        _check_user(request.name)
        password = None if request.options.no_password else request.password
        record = await self._record(call, request.name, password, request.hashedPassword)
        await self._change(call, USER_ADD, request.name, record, refused=USER_EXISTS)
        return AuthUserAddResponse(header=self.header())

    async def user_get(self, request: AuthUserGetRequest, call: Call) -> AuthUserGetResponse:
        """The roles of a user."""
        auth = await self._auth(call)
        user = auth.users.get(request.name)
        if user is None:
            raise EtcdError(*USER_NOT_FOUND)
        # The user root needs no role here, but is shown with the role root, as in etcd.
        roles = {*user.roles, ROOT} if request.name == ROOT else user.roles
        return AuthUserGetResponse(header=self.header(), roles=sorted(roles))

    async def user_list(self, request: AuthUserListRequest, call: Call) -> AuthUserListResponse:
        """All users."""
        return AuthUserListResponse(header=self.header(), users=sorted((await self._auth(call)).users))

    async def user_delete(self, request: AuthUserDeleteRequest, call: Call) -> AuthUserDeleteResponse:
        """Removes a user."""
        _check_user(request.name)
        await self._change(call, USER_DELETE, request.name, missing=USER_NOT_FOUND)
        return AuthUserDeleteResponse(header=self.header())

    async def user_change_password(
        self, request: AuthUserChangePasswordRequest, call: Call
    ) -> AuthUserChangePasswordResponse:
        """Change a user's password, which invalidates the tokens issued for the old one."""
        _check_user(request.name)
        record = await self._record(call, request.name, request.password, request.hashedPassword)
        await self._change(call, USER_PASSWORD, request.name, record, missing=USER_NOT_FOUND)
        return AuthUserChangePasswordResponse(header=self.header())

    async def user_grant_role(self, request: AuthUserGrantRoleRequest, call: Call) -> AuthUserGrantRoleResponse:
        """Gives a user a role."""
        _check_user(request.user)
        _check_role(request.role)
        auth = await self._auth(call)
        if request.user not in auth.users:
            raise EtcdError(*USER_NOT_FOUND)

        if request.role == ROOT:
            if request.user == ROOT:
                return AuthUserGrantRoleResponse(header=self.header())
            if ROOT not in auth.roles:
                await self._change(call, ROLE_ADD, ROOT)
                await self._change(call, ROLE_GRANT, ROOT, ALL_VERBS, *_EVERY_KEY)

        await self._change(call, USER_GRANT, request.user, request.role, missing=ROLE_NOT_FOUND)
        return AuthUserGrantRoleResponse(header=self.header())

    async def user_revoke_role(self, request: AuthUserRevokeRoleRequest, call: Call) -> AuthUserRevokeRoleResponse:
        """Takes a role from a user."""
        _check_user(request.name)
        _check_role(request.role)
        auth = await self._auth(call)
        missing = ROLE_NOT_GRANTED if request.name in auth.users else USER_NOT_FOUND
        await self._change(call, USER_REVOKE, request.name, request.role, missing=missing)
        return AuthUserRevokeRoleResponse(header=self.header())

    # -- roles

    async def role_add(self, request: AuthRoleAddRequest, call: Call) -> AuthRoleAddResponse:
        """Add a role. It has no permissions, unless it is `root`."""
        _check_role(request.name)
        await self._change(call, ROLE_ADD, request.name, refused=ROLE_EXISTS)
        if request.name == ROOT:
            await self._change(call, ROLE_GRANT, ROOT, ALL_VERBS, *_EVERY_KEY)
        return AuthRoleAddResponse(header=self.header())

    async def role_get(self, request: AuthRoleGetRequest, call: Call) -> AuthRoleGetResponse:
        """The permissions of a role, as far as etcd can express them."""
        auth = await self._auth(call)
        if request.role not in auth.roles:
            raise EtcdError(*ROLE_NOT_FOUND)
        permissions = [_to_permission(verbs, (start, end)) for verbs, start, end in auth.permissions(request.role)]
        return AuthRoleGetResponse(
            header=self.header(), perm=[permission for permission in permissions if permission is not None]
        )

    async def role_list(self, request: AuthRoleListRequest, call: Call) -> AuthRoleListResponse:
        """All roles."""
        return AuthRoleListResponse(header=self.header(), roles=sorted((await self._auth(call)).roles))

    async def role_delete(self, request: AuthRoleDeleteRequest, call: Call) -> AuthRoleDeleteResponse:
        """Delete a role and revoke it from all users."""
        _check_role(request.role)
        await self._change(call, ROLE_DELETE, request.role, missing=ROLE_NOT_FOUND)
        return AuthRoleDeleteResponse(header=self.header())

    async def role_grant_permission(
        self, request: AuthRoleGrantPermissionRequest, call: Call
    ) -> AuthRoleGrantPermissionResponse:
        """Gives a role a permission; one that it has on the same range is replaced."""
        verbs = _VERBS.get(request.perm.permType)
        if verbs is None or not request.HasField("perm"):
            raise EtcdError(*PERMISSION_NOT_GIVEN)
        key_range = _range(request.perm.key, request.perm.range_end)
        check_range(*key_range)

        if request.name == ROOT:
            auth = await self._auth(call)
            if auth.roles.get(ROOT, {}).get(_EVERY_KEY) == ALL_VERBS:  # the role may do everything already
                return AuthRoleGrantPermissionResponse(header=self.header())

        old_verbs = await self._verbs_on(call, request.name, key_range)
        await self._change(call, ROLE_GRANT, request.name, verbs, *key_range)
        # The store's grant only adds verbs, while etcd's replaces them.
        dropped_verbs = old_verbs & ~verbs
        if dropped_verbs:
            await self._change(call, ROLE_REVOKE, request.name, dropped_verbs, *key_range)
        return AuthRoleGrantPermissionResponse(header=self.header())

    async def role_revoke_permission(
        self, request: AuthRoleRevokePermissionRequest, call: Call
    ) -> AuthRoleRevokePermissionResponse:
        """Revoke a role's permission on exactly this range."""
        key_range = _range(request.key, request.range_end)
        old_verbs = await self._verbs_on(call, request.role, key_range)
        if not old_verbs:
            raise EtcdError(*PERMISSION_NOT_GRANTED)
        await self._change(call, ROLE_REVOKE, request.role, old_verbs, *key_range)
        return AuthRoleRevokePermissionResponse(header=self.header())

    async def _verbs_on(self, call: Call, role: str, key_range: Span) -> int:
        """The verbs of a role on exactly `key_range`; 0 for none. Raises EtcdError if etcd cannot express the role."""
        _check_role(role)
        auth = await self._auth(call)
        verbs_by_range = auth.roles.get(role)
        if verbs_by_range is None:
            raise EtcdError(*ROLE_NOT_FOUND)
        if any(verbs not in _TYPES for verbs in verbs_by_range.values()):
            text = f"etcdserver: {role} has permissions that etcd's API cannot express: change it with kv role"
            raise EtcdError(Code.FAILED_PRECONDITION, text)
        return verbs_by_range.get(key_range, 0)

    # -- helpers

    async def _auth(self, call: Call) -> Auth:
        """The current users and roles."""
        return await self.store(call).view(queries.users_and_roles(), timeout_s=call.left_s)

    async def _record(self, call: Call, user: str, password: str | None, hashed: str) -> bytes:
        """The form in which the store keeps a password."""
        if hashed:
            raise unimplemented("passwords that are hashed already")
        return await self.gate.new_record(self.caller(call), user, password or None, call.address)

    async def _change(
        self, call: Call, action: int, *arguments: Any, refused: Status | None = None, missing: Status | None = None
    ) -> None:
        """Applies a change of users or roles. Raises KvError, EtcdError.

        `refused` and `missing`, if given, are etcd's errors to raise in place of AuthRefused and AuthNotFound.
        """
        try:
            await self.store(call).write_and_catch_up(commands.auth(action, *arguments), timeout_s=call.left_s)
        except AuthRefused:
            if refused is None:
                raise
            raise EtcdError(*refused) from None
        except AuthNotFound:
            if missing is None:
                raise
            raise EtcdError(*missing) from None


def _check_user(name: str) -> None:
    if not name:
        raise EtcdError(*USER_EMPTY)
    check_name(name, "user")


def _check_role(name: str) -> None:
    if not name:
        raise EtcdError(*ROLE_EMPTY)
    check_name(name, "role")


def _range(key: bytes, range_end: bytes) -> Span:
    """The key range of a permission. The lowest key is \\0 in etcd, and the empty key here."""
    start, end = span(key or b"\0", range_end)
    return _EVERY_KEY if (start, end) == (b"\0", None) else (start, end)


def _to_permission(verbs: int, key_range: Span) -> Permission | None:
    """The widest etcd permission that `verbs` cover; None if they cover none."""
    start, end = key_range
    widest_first = (Permission.READWRITE, Permission.READ, Permission.WRITE)
    covered = [kind for kind in widest_first if (verbs & _VERBS[kind]) == _VERBS[kind]]
    if not covered:
        return None

    if end is None:
        range_end = b"\0"  # no upper bound
    elif end == successor(start):
        range_end = b""  # a single key
    else:
        range_end = end
    return Permission(permType=covered[0], key=start or b"\0", range_end=range_end)
