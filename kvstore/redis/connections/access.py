"""Redis commands in the terms of `kvstore.service`: the permissions that each needs, and its entry in the audit log."""

from collections.abc import Sequence
from typing import Any, Final

from kvstore.errors import KvError, Unauthenticated
from kvstore.model import permissions
from kvstore.model.auth import VERBS
from kvstore.model.permissions import Need
from kvstore.redis.command import Command, Session
from kvstore.redis.commands.transactions import database_after
from kvstore.redis.transactions.script_keys import ScriptKeys
from kvstore.redis.wire.error_replies import CommandError, code_of, error_reply, is_refusal
from kvstore.redis.wire.replies import Error, Reply, error
from kvstore.service import Service

# The permissions that a command needs while auth is enabled (`Command.needs`).
#
# open            nothing: AUTH itself, and what ends a connection
# known           to be authenticated
# read, write, delete, consume, publish, or several of them
#                 on each of its keys
# keys            read on all keys that its pattern can match, or that it counts
# channels        subscribe on its channels; for keyspace channels, the permission to watch their keys
# database        delete on all keys of the selected database
# each            what was queued was checked, and is checked again when it is executed (EXEC)
#
# The last four are checked by the command itself (`Client.permit`).
BY_ITSELF: Final = frozenset(("open", "known", "keys", "channels", "database", "each"))


def need_of(command: Command, arguments: Sequence[bytes]) -> Need:
    """The permissions that are checked before `command` starts. A row without any is refused to everyone."""
    if command.name == "CLIENT" and len(arguments) > 1 and arguments[1].upper() == b"LIST":
        return permissions.admin
    if command.name == "PUBLISH":
        return permissions.publish(arguments[1])
    if command.needs in BY_ITSELF:
        return permissions.any_user

    needs = command.needs_of(arguments)
    if needs == "known":
        return permissions.any_user
    verbs = [VERBS[word] for word in needs.split()]
    if not verbs:
        return permissions.never
    return permissions.all_of(
        *(permissions.on_key(verb, key) for key in command.keys_of(list(arguments)) for verb in verbs)
    )


# The kind of a command in the audit log, by the last word of its `needs`. As over HTTP, a consumer's changes of its
# group are writes.
_KINDS: Final = {
    "read": "read",
    "keys": "read",
    "channels": "watch",
    "write": "write",
    "publish": "write",
    "consume": "write",
    "delete": "delete",
    "database": "delete",
}
_NOAUTH: Final = error("NOAUTH", "Authentication required.")


class Access:
    """Authorizes the commands of one connection with its `Login`, and audits them."""

    __slots__ = ("_login", "_scripts", "_service", "_session")

    def __init__(self, service: Service, session: Session) -> None:
        self._service = service
        self._session = session
        self._login = session.login
        # The scripts of the current command or transaction, by the identity of their list of arguments.
        self._scripts: dict[int, ScriptKeys] = {}

    def permit(self, need: Need) -> None:
        """Raises CommandError unless the client has the permission."""
        try:
            self._login.check(need)
        except KvError as refused:
            reply = self._refusal(refused)
            prefix, _, message = reply.partition(b" ")
            raise CommandError(message.decode(), prefix.decode(), reply.cause) from None

    def _refusal(self, refused: KvError) -> Error:
        if not isinstance(refused, Unauthenticated):
            return error_reply(refused, read=True)
        return _NOAUTH if self._login.caller is None else error("NOAUTH", refused.detail)

    def script_keys(self, arguments: list[bytes]) -> ScriptKeys | None:
        """Where the script with these arguments records its keys until `audit`; None without an audit log."""
        return self._scripts.setdefault(id(arguments), ScriptKeys()) if self._service.audited else None

    def audit(self, command: Command | None, arguments: list[bytes], reply: Reply, database: int | None = None) -> None:
        """Write the command and its outcome to the audit log, if there is one."""
        if not self._service.audited or command is None:
            return
        kind = _KINDS.get(command.needs.rpartition(" ")[2])
        script = self._scripts.pop(id(arguments), None)
        if not self._service.audits(kind, refused=is_refusal(reply) or (script is not None and script.refused > 0)):
            return

        session = self._session
        keys = command.keys_and_channels(arguments)
        if database is None:
            database = session.database if session.queue is None else session.queued_database
        details: dict[str, Any] = {
            "level": (session.write_level if command.writes else session.read_level)._value_,  # `value` is a call
            "code": code_of(reply) if type(reply) is Error else None,
            "connection": session.id,
            "database": None if command.name == "FLUSHALL" else database,
        }
        if script is not None:
            keys, total = script.listed(keys)
            if total > len(keys):
                details["keys_total"] = total
            if script.refused:
                details["refused"] = script.refused
        self._service.audit(self._login.caller, self._login.address, kind, command.name, keys, details)

    def audit_transaction(self, queued: Sequence[tuple[Command, list[bytes]]], reply: Reply, database: int) -> None:
        """Audit each command of a transaction that began in `database`. If EXEC has failed, all get its error: their
        outcome may be unknown.
        """
        if not self._service.audited:
            return

        replies: list[Reply] = []  # none if WATCH has aborted the transaction
        if type(reply) is list:
            replies = reply
        elif type(reply) is Error:
            replies = [reply] * len(queued)

        for (command, arguments), command_reply in zip(queued, replies, strict=False):
            self.audit(command, arguments, command_reply, database)
            database = database_after(command, arguments, database)
        self._scripts.clear()  # of an aborted transaction
