"""Clients that stay open between the commands of `kv shell`: one event loop, and one client per combination of
endpoints and credentials. Outside the shell, each command opens and closes its own client.
"""

from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from kvcli.connection.credentials import Credentials

if TYPE_CHECKING:
    import asyncio

    from kvcli.connection.settings import Settings
    from kvstore.client import AsyncClient


_CLIENTS_MAX = 8
_current_pool: ClientPool | None = None


class ClientPool:
    """Open clients, on `runner`'s loop. At most _CLIENTS_MAX: the oldest one is closed for a new one."""

    def __init__(self, runner: asyncio.Runner) -> None:
        self.runner = runner
        self._clients: dict[tuple[Any, ...], AsyncClient] = {}

    def run[T](
        self, settings: Settings, credentials: Credentials, action: Callable[[AsyncClient], Coroutine[Any, Any, T]]
    ) -> T:
        """Run `action`. Ctrl-C raises KeyboardInterrupt and leaves the client open."""
        return self.runner.run(self._run_with_client(settings, credentials, action))

    async def _run_with_client[T](
        self, settings: Settings, credentials: Credentials, action: Callable[[AsyncClient], Coroutine[Any, Any, T]]
    ) -> T:
        key = (settings.endpoints, settings.timeout_s, settings.tls, *credentials)
        client = self._clients.get(key)
        if client is None:
            if len(self._clients) >= _CLIENTS_MAX:
                oldest = next(iter(self._clients))
                await self._clients.pop(oldest).close()
            client = settings.client(credentials=credentials)
            self._clients[key] = client
        return await action(client)

    async def _close(self) -> None:
        for client in self._clients.values():
            await client.close()
        self._clients.clear()

    def close(self) -> None:
        """Close all clients."""
        self.runner.run(self._close())


def current_pool() -> ClientPool | None:
    """The clients of the running shell, if any."""
    return _current_pool


@contextmanager
def pooled_clients() -> Iterator[ClientPool]:
    """Make the commands in the block share clients that stay open until it ends."""
    import asyncio

    global _current_pool
    with asyncio.Runner() as runner:
        pool = ClientPool(runner)
        _current_pool = pool
        try:
            yield pool
        finally:
            _current_pool = None
            pool.close()
