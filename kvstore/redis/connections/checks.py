"""What is checked before a command runs or is queued: its name, arguments and permissions, and the session's state."""

from typing import Final

from kvstore import limits
from kvstore.model import permissions
from kvstore.model.primitives import Level, database_prefix
from kvstore.redis.command import Client, Command
from kvstore.redis.commands.databases import check_flush
from kvstore.redis.commands.scripts import link_queued_script
from kvstore.redis.commands.sentinel import SENTINEL_PORT_COMMANDS
from kvstore.redis.commands.unsupported import UNSUPPORTED
from kvstore.redis.connections.access import need_of
from kvstore.redis.wire.error_replies import CommandError, too_large, wrong_number

# What is not queued between MULTI and EXEC.
CONTROL: Final = frozenset(("EXEC", "DISCARD", "MULTI", "WATCH", "QUIT", "RESET"))


def check_command(client: Client, command: Command | None, arguments: list[bytes]) -> None:
    """Raises CommandError if the command is refused before it runs or is queued. Gives keys their database's
    prefix.
    """
    session = client.session
    if client.services.authenticator.enabled and (command is None or command.needs != "open"):
        client.permit(permissions.any_user)

    if command is None:
        raise _unknown(arguments)
    if not command.fits(len(arguments)):
        if command.name != "EXEC":
            raise wrong_number(command.name.lower())
        session.end_transaction()
        raise CommandError(
            "Transaction discarded because of: wrong number of arguments for 'exec' command", "EXECABORT"
        )

    if session.on_sentinel_port and command.name not in SENTINEL_PORT_COMMANDS:
        raise CommandError(f"unknown command '{command.name}' on the Sentinel port; send it to the Redis port")
    if session.listens_only and not command.subscribed:
        raise CommandError(
            f"Can't execute '{command.name.lower()}': only (P)SUBSCRIBE / (P)UNSUBSCRIBE / PING / QUIT / RESET are "
            "allowed in this context"
        )

    if session.queue is None:
        command.add_key_prefix(arguments, session.prefix)
    else:
        command.add_key_prefix(arguments, database_prefix(session.queued_database))
        if command.group == "scripting" and not session.aborted:
            link_queued_script(session, command, arguments)  # first, because its permissions depend on the script
    if client.services.authenticator.enabled and command.needs != "open":
        client.permit(need_of(command, arguments))
    if command.needs == "database":
        check_flush(client, command, session.database if session.queue is None else session.queued_database)

    will_be_queued = session.queue is not None and command.name not in CONTROL
    if session.write_level is Level.ONE and command.writes and (will_be_queued or not command.at_one):
        refused = "a write in a transaction" if will_be_queued else command.name
        raise CommandError(
            f"{refused} needs a majority: the only writes at level one are SET, SETEX, PSETEX, DEL and UNLINK; "
            "send KV.LEVEL quorum first",
            "LEVELONE",
        )
    if will_be_queued:
        if not command.in_transactions:
            raise CommandError(f"{command.name} is not supported between MULTI and EXEC")
        if len(session.queue or ()) >= limits.REDIS_QUEUED_COMMANDS_MAX:
            raise too_large(f"a transaction may have at most {limits.REDIS_QUEUED_COMMANDS_MAX:,} commands")
        if session.queued_bytes + sum(map(len, arguments)) > limits.REDIS_COMMAND_BYTES_MAX:
            raise too_large(f"a transaction may have at most {limits.REDIS_COMMAND_BYTES_MAX:,} bytes")


def _unknown(arguments: list[bytes]) -> CommandError:
    name = arguments[0][:128].decode("ascii", "backslashreplace")
    reason = UNSUPPORTED.get(name.upper())
    if reason is not None:
        return CommandError(f"{name.upper()} is not supported: {reason}")
    quoted = " ".join(f"'{argument[:128].decode('ascii', 'backslashreplace')}'" for argument in arguments[1:4])
    return CommandError(f"unknown command '{name}', with args beginning with: {quoted}")
