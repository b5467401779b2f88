"""Creates consumer groups, also for users who may not create their streams."""

from collections.abc import Awaitable, Callable
from contextlib import suppress

from msgspec.structs import replace

from kvstore.errors import Forbidden, NodeOutdated, StreamNotFound
from kvstore.model import permissions
from kvstore.model.stream_actions import CreateGroup
from kvstore.service.store import Store


async def create_group(
    store: Store, stream: bytes, action: CreateGroup, write: Callable[[CreateGroup], Awaitable[object]]
) -> None:
    """Applies `action` through `write`. Raises KvError.

    Client libraries always request that a missing stream is created. A user who may only consume is refused for that
    only if the stream is in fact missing.
    """
    if action.create_stream:
        try:
            store.check(permissions.manage_groups(stream), count_refusal=False)
        except Forbidden, NodeOutdated:
            with suppress(StreamNotFound):
                await write(replace(action, create_stream=0))
                return
    await write(action)
