"""Disconnects subscribers that have lost their permission, also if their channels are quiet.

Each delivery checks the permission too, so no message gets through before a subscriber's turn here.
"""

import asyncio
from collections.abc import Iterable

from kvstore import limits
from kvstore.auth import Authenticator
from kvstore.model import permissions
from kvstore.redis.command import Client
from kvstore.redis.wire.error_replies import CommandError
from kvstore.util import slices
from kvstore.util.tasks import Tasks


class SubscriptionGuard:
    """Checks the subscribers among `clients`, which is a live view of a server's connections."""

    def __init__(self, authenticator: Authenticator, clients: Iterable[Client]) -> None:
        self._authenticator = authenticator
        self._clients = clients
        self._auth_changed = False
        self._tasks = Tasks("subscription guard", essential=True)
        self._task: asyncio.Task[None] | None = None
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(limits.WATCH_PROGRESS_S, self._poll)
        authenticator.add_guard(self)

    def recheck(self) -> None:
        """Users or roles have changed."""
        self._auth_changed = True
        self._start_check()

    def close(self) -> None:
        """End the checks."""
        self._authenticator.remove_guard(self)
        self._timer.cancel()
        self._tasks.cancel()

    def _poll(self) -> None:
        """No event marks the expiry of a token or of an old password."""
        self._timer = self._loop.call_later(limits.WATCH_PROGRESS_S, self._poll)
        self._start_check()

    def _start_check(self) -> None:
        if self._task is not None or not self._authenticator.enabled:
            return
        subscribers = [client for client in self._clients if client.session.subscriptions]
        if subscribers:
            self._task = self._tasks.start(self._check(subscribers, with_permissions=self._auth_changed))
        self._auth_changed = False

    async def _check(self, subscribers: list[Client], *, with_permissions: bool) -> None:
        try:
            for client in subscribers:
                await slices.take()
                try:
                    client.permit(permissions.any_user)
                    if with_permissions:
                        await _check_permissions(client)
                except CommandError as error:
                    client.end(error.reply)
        finally:
            self._task = None
        if self._auth_changed:  # again, during this check
            self._start_check()


async def _check_permissions(client: Client) -> None:
    """Raises CommandError unless the client may still have each of its subscriptions."""
    async for part in slices.split(list(client.session.subscriptions.values())):
        for subscription in part:
            client.permit(subscription.need)
