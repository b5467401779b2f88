"""The table of commands: the source of the dispatch, of COMMAND, and of docs/reference/redis-commands.md.

May import the parts that `kvstore.redis` lists below it, and the layers below that package.
"""

from typing import Final

from kvstore.redis.command import Command
from kvstore.redis.commands import (
    bitmaps,
    connection,
    databases,
    groups,
    hashes,
    keys,
    lists,
    pubsub,
    scripts,
    sentinel,
    server,
    sets,
    sorted_sets,
    streams,
    strings,
    transactions,
)

COMMANDS: Final[tuple[Command, ...]] = (
    *strings.COMMANDS,
    *bitmaps.COMMANDS,
    *keys.COMMANDS,
    *databases.COMMANDS,
    *lists.COMMANDS,
    *hashes.COMMANDS,
    *sets.COMMANDS,
    *sorted_sets.COMMANDS,
    *transactions.COMMANDS,
    *scripts.COMMANDS,
    *pubsub.COMMANDS,
    *streams.COMMANDS,
    *groups.COMMANDS,
    *connection.LEVEL_COMMANDS,
    *connection.COMMANDS,
    *server.COMMANDS,
    *sentinel.COMMANDS,
)

BY_NAME: Final = {
    spelt: command for command in COMMANDS for spelt in (command.name.encode(), command.name.lower().encode())
}
"""The commands by their names in upper and in lower case. `find` also takes mixed case."""


def find(name: bytes) -> Command | None:
    """The command called `name`, in any case."""
    return BY_NAME.get(name) or BY_NAME.get(name.upper())
