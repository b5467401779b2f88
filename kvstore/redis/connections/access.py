"""The permissions that Redis commands need, and their entries in the audit log."""

import asyncio
from collections.abc import Sequence
from typing import Final

from kvstore.errors import Forbidden, KvError, Unauthenticated
from kvstore.model import permissions
from kvstore.model.auth import VERBS, WRITE
from kvstore.model.permissions import Need
from kvstore.redis.command import Command, Services, Session
from kvstore.redis.wire.error_replies import CommandError, error_reply
from kvstore.redis.wire.replies import Error, Reply, error

# The permissions that a command needs while auth is enabled (`Command.needs`).
#
# open            nothing: AUTH itself, and what ends a connection
# known           to be authenticated
# read, write, delete, or several of them
#                 on each of its keys
# keys            read on all keys that its pattern can match, or that it counts
# channels        watch on all keys that its channels or patterns are about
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
        return permissions.on_key(WRITE, arguments[1])
    if command.needs in BY_ITSELF:
        return permissions.any_user
    needs = command.needs if command.needs_for is None else command.needs_for(arguments)
    if needs == "known":
        return permissions.any_user
    verbs = [VERBS[word] for word in needs.split()]
    if not verbs:
        return _never
    return permissions.all_of(
        *(permissions.on_key(verb, key) for key in command.keys_of(list(arguments)) for verb in verbs)
    )


def _never(_: object) -> None:
    raise Forbidden("this command is not allowed while auth is enabled")


# What a command needs, and what kind of thing it is to the audit log then.
_KINDS: Final = {"keys": "read", "channels": "watch", "database": "delete"} | {
    word: word for word in ("read", "write", "delete")
}
_NOAUTH: Final = error("NOAUTH", "Authentication required.")


class Access:
    """Authorizes and audits the commands of one connection."""

    __slots__ = ("_services", "_session", "_transport")

    def __init__(self, services: Services, session: Session, transport: asyncio.Transport) -> None:
        self._services = services
        self._session = session
        self._transport = transport

    def permit(self, need: Need) -> None:
        """Raises CommandError unless the client has the permission."""
        refused = self.refusal(need)
        if refused is not None:
            raise CommandError(refused.partition(b" ")[2].decode(), refused.partition(b" ")[0].decode())

    def refusal(self, need: Need) -> Error | None:
        """The error reply if the client lacks the permission."""
        gate, caller = self._services.gate, self._session.caller
        if not gate.enabled:
            return None
        try:
            if caller is None:
                caller = self._session.caller = gate.caller(None, self._transport.get_extra_info("peercert"))
        except Unauthenticated:
            return _NOAUTH
        except KvError as closed:
            return error_reply(closed, read=True)
        try:
            self._services.layer.store(caller).check(need)
        except Unauthenticated as expired:
            return error("NOAUTH", expired.detail)
        except KvError as forbidden:
            return error_reply(forbidden, read=True)
        return None

    def audit(self, command: Command | None, arguments: list[bytes], reply: Reply) -> None:
        """Write the command and its outcome to the audit log, if there is one."""
        layer = self._services.layer
        if not layer.audited or command is None:
            return
        code = reply.split(b" ", 1)[0].decode("ascii", "replace") if type(reply) is Error else None
        kind = _KINDS.get(command.needs.split()[-1] if command.needs else "")
        if not layer.audits(kind, refused=code in ("NOAUTH", "NOPERM", "WRONGPASS")):
            return
        try:
            keys = command.keys_of(arguments)
        except CommandError:  # it was refused for that
            keys = []
        session = self._session
        level = (session.write_level if command.writes else session.read_level).value
        address = session.address.rpartition(":")[0]
        layer.audit(session.caller, address, kind, command.name, keys, level=level, code=code, connection=session.id)
