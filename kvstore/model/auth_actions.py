"""The changes of users, roles and signing keys. The log holds one as `(OP_AUTH, number, fields)`.

No action holds a password: a password record holds a salt and a hash (`kvstore.auth.passwords`). It is a secret
nevertheless, and so is a signing key: neither may appear in a log or a message (`kvstore.model.commands.redact_op`).

To add an action, define a struct with a new tag here, and add it to `Action`. Give it a new level in
`operations.required_level`, and a case in `kvstore.state.auth`.
"""

from typing import Annotated, Final, final, get_args

from msgspec import Meta, ValidationError, msgpack

from kvstore.errors import BadRequest
from kvstore.limits import KEY_BYTES_MAX, PASSWORD_RECORD_BYTES_MAX, SIGNING_KEY_BYTES
from kvstore.model import auth
from kvstore.model.fields import Count, Fields, Flag, Positive, Tagged

_Name = Annotated[str, Meta(pattern=rf"\A{auth.NAME.pattern}\Z")]
_PasswordRecord = Annotated[bytes, Meta(max_length=PASSWORD_RECORD_BYTES_MAX)]
_SigningKey = Annotated[bytes, Meta(min_length=SIGNING_KEY_BYTES, max_length=SIGNING_KEY_BYTES)]


@final
class Enable(Tagged, frozen=True, tag=auth.AUTH_ENABLE):
    """Enables auth. `root_record` is empty if root has a password already."""

    signing_key: _SigningKey
    root_record: _PasswordRecord


@final
class Disable(Tagged, frozen=True, tag=auth.AUTH_DISABLE):
    """Disables auth."""


class _OnUser(Tagged, frozen=True):
    user: _Name


@final
class AddUser(_OnUser, frozen=True, tag=auth.USER_ADD):
    """Adds a user. `record` is empty for one that authenticates by other means."""

    record: _PasswordRecord


@final
class DeleteUser(_OnUser, frozen=True, tag=auth.USER_DELETE):
    """Deletes a user."""


@final
class SetPassword(_OnUser, frozen=True, tag=auth.USER_PASSWORD):
    """Replaces a user's password. An empty `record` removes it."""

    record: _PasswordRecord


@final
class RotatePassword(_OnUser, frozen=True, tag=auth.USER_ROTATE):
    """Like `SetPassword`, but the old password stays valid until `until_ms`, in Unix time.

    `grace_ms` is the duration that the client requested. Entries of old releases lack it.
    """

    record: _PasswordRecord
    until_ms: Positive
    grace_ms: Count = 0


@final
class GrantRole(_OnUser, frozen=True, tag=auth.USER_GRANT):
    """Gives a user a role."""

    role: _Name


@final
class RevokeRole(_OnUser, frozen=True, tag=auth.USER_REVOKE):
    """Takes a role from a user."""

    role: _Name


class _OnRole(Tagged, frozen=True):
    role: _Name


@final
class AddRole(_OnRole, frozen=True, tag=auth.ROLE_ADD):
    """Adds a role without permissions."""


@final
class DeleteRole(_OnRole, frozen=True, tag=auth.ROLE_DELETE):
    """Deletes a role, and takes it from its users."""


class _OnPermission(_OnRole, frozen=True):
    verbs: Annotated[int, Meta(gt=0, le=auth.ALL_VERBS | auth.NARROW_VERBS)]
    start: Annotated[bytes, Meta(max_length=KEY_BYTES_MAX)]
    end: Annotated[bytes, Meta(max_length=KEY_BYTES_MAX + 1)] | None

    def __post_init__(self) -> None:
        auth.check_range(self.start, self.end)


@final
class GrantPermission(_OnPermission, frozen=True, tag=auth.ROLE_GRANT):
    """Allows a role the `verbs` on a range."""


@final
class RevokePermission(_OnPermission, frozen=True, tag=auth.ROLE_REVOKE):
    """Removes `verbs` that were granted on exactly this range."""


@final
class AddSigningKey(Tagged, frozen=True, tag=auth.KEY_ADD):
    """Adds the key that signs new tokens. The newest of the others is kept, unless `alone` is set."""

    signing_key: _SigningKey
    alone: Flag


Action = (
    Enable
    | Disable
    | AddUser
    | DeleteUser
    | SetPassword
    | RotatePassword
    | GrantRole
    | RevokeRole
    | AddRole
    | DeleteRole
    | GrantPermission
    | RevokePermission
    | AddSigningKey
)

NUMBERS: Final = frozenset(kind.__struct_config__.tag for kind in get_args(Action))
_DECODER: Final[msgpack.Decoder[Action]] = msgpack.Decoder(Action)


class PasswordChange(Fields, frozen=True):
    """Lets a node check that a retry asks for the same password as the first attempt.

    The request's digest cannot show that, because each attempt has its own salt. So this is stored with the result
    under the idempotency key. `grace_ms` is 0 if the log entry has none.
    """

    record: bytes
    grace_ms: int = 0


def password_change(action: Action | None) -> PasswordChange | None:
    """What `action` does to a password; None if it is of a kind that sets none."""
    match action:
        case Enable():
            return PasswordChange(action.root_record)
        case AddUser() | SetPassword():
            return PasswordChange(action.record)
        case RotatePassword():
            return PasswordChange(action.record, action.grace_ms)
        case _:
            return None


def requested_fields(action: Action) -> list[object]:
    """The fields that are equal in every attempt of a request. Salts, signing keys and times are chosen by its node,
    and `grace_ms` is absent if an old release has stored the first attempt.
    """
    varying = ("record", "root_record", "signing_key", "until_ms", "grace_ms")
    return [getattr(action, name) for name in action.__struct_fields__ if name not in varying]


def parse(number: int, fields: tuple[object, ...]) -> Action | None:
    """The action with this number and these fields; None if it is malformed, or unknown to this version."""
    try:
        return _DECODER.decode(msgpack.encode((number, *fields)))
    except ValidationError, BadRequest, OverflowError, UnicodeEncodeError:
        return None
