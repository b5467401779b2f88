"""Consecutive reads of one connection share one wait for the cluster, instead of a round trip each.

A read index covers every read that has arrived before it is requested. So the first read of a pipeline waits for the
keys of all that follow it in the queue. They then run one by one as usual, on a state that can only get newer.

Any other command ends the series: a read must see the writes before it, and the level or the database may change.
"""

from collections import deque
from collections.abc import Iterable
from itertools import islice
from typing import Final

from kvstore import limits
from kvstore.model.primitives import Level
from kvstore.redis.command import Client, Command
from kvstore.redis.commands import BY_NAME, find
from kvstore.redis.connections.access import need_of
from kvstore.redis.wire.error_replies import CommandError

# The arguments of all commands together. So few need no slices.
_ARGUMENTS_MAX: Final = 1_024


def _reads_named_keys(command: Command) -> bool:
    has_keys = command.keys_in is not None or command.keys[0] > 0
    return has_keys and "readonly" in command.flags and "blocking" not in command.flags


def _keys_read_by(client: Client, request: list[bytes]) -> list[bytes] | None:
    """The keys of a queued request, with their prefix; None unless it is a valid read that the client may make."""
    command = BY_NAME.get(request[0]) or find(request[0])
    if command is None or not _reads_named_keys(command) or not command.fits(len(request)):
        return None

    arguments = request.copy()
    try:
        command.add_key_prefix(arguments, client.session.prefix)
        if client.services.authenticator.enabled and not client.session.login.allows(need_of(command, arguments)):
            return None
    except CommandError:
        return None
    return command.keys_of(arguments)


class PipelinedReads:
    """Looks ahead in `queue`, the requests of one connection that have not begun."""

    def __init__(self, queue: Iterable[object]) -> None:
        self._queue = queue
        self.covered: deque[list[bytes]] = deque()
        """The requests at the head of the queue for which the state is fresh enough."""

    def take(self, request: list[bytes]) -> bool:
        """Whether `request`, which has just left the queue, needs no wait of its own."""
        return bool(self.covered) and self.covered.popleft() is request

    async def wait_together(self, client: Client, command: Command, arguments: list[bytes]) -> None:
        """If `command` is a read and others follow it, wait until the keys of all are fresh. Raises KvError.

        After an error, the next read tries again.
        """
        session = client.session
        if session.is_fresh or session.read_level is Level.ONE or not _reads_named_keys(command):
            return

        following, keys = self._queued_reads(client)
        if following:
            await client.services.executor.ensure_fresh(session, [*command.keys_of(arguments), *keys])
            self.covered.extend(following)

    def _queued_reads(self, client: Client) -> tuple[list[list[bytes]], list[bytes]]:
        """The reads at the head of the queue, and their keys."""
        reads = []
        all_keys: list[bytes] = []
        room = _ARGUMENTS_MAX
        for request in islice(self._queue, limits.REDIS_RUN_COMMANDS_MAX - 1):  # one has left it already
            if type(request) is not list or len(request) > room:
                break
            keys = _keys_read_by(client, request)
            if keys is None:
                break
            reads.append(request)
            all_keys += keys
            room -= len(request)
        return reads, all_keys
