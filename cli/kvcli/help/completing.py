"""Shell completion of keys, members, names and files.

It runs while the user types, so it is bounded by COMPLETE_S_MAX and COMPLETE_WORDS_MAX, never prompts, and returns
nothing on errors.
"""

import os
from collections.abc import Callable, Coroutine, Iterable
from itertools import islice
from typing import TYPE_CHECKING, Any

import click

from kvcli import limits
from kvcli.options import settings

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

    from kvstore.client import AsyncClient

Complete = Callable[[click.Context, click.Parameter, str], "list[CompletionItem]"]


def _from_cluster(query: Callable[[AsyncClient, str], Coroutine[Any, Any, Iterable[str]]]) -> Complete:
    """A completer for click that offers the words that `query` reads from the cluster."""

    def complete(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        import asyncio

        async def fetch_words() -> Iterable[str]:
            new_client = options.client(timeout_s=limits.COMPLETE_S_MAX, credentials=credentials, sessions=False)
            async with asyncio.timeout(limits.COMPLETE_S_MAX), new_client as client:
                return await query(client, incomplete)

        try:
            with ctx.scope(cleanup=False):
                options = settings()
                credentials = options.known_credentials
                return _items(asyncio.run(fetch_words()), incomplete)
        except Exception:
            return []

    return complete


def _items(words: Iterable[str], incomplete: str) -> list[CompletionItem]:
    from click.shell_completion import CompletionItem

    # An unprintable word cannot be typed, and a line break in it would begin another completion.
    fitting = (word for word in words if word.startswith(incomplete) and word.isprintable())
    return [CompletionItem(word) for word in islice(fitting, limits.COMPLETE_WORDS_MAX)]


async def _keys(client: AsyncClient, incomplete: str) -> list[str]:
    page = await client.range(prefix=os.fsencode(incomplete), limit=limits.COMPLETE_WORDS_MAX, level="one")
    return [os.fsdecode(key) for key, _ in page.records]


async def _members(client: AsyncClient, _incomplete: str) -> list[str]:
    return [member.name for member in (await client.cluster()).members]


async def _replicated(client: AsyncClient, _incomplete: str) -> list[str]:
    return list((await client.settings())["settings"])


async def _leases(client: AsyncClient, _incomplete: str) -> list[str]:
    return [str(lease_id) for lease_id in await client.leases()]


async def _users(client: AsyncClient, _incomplete: str) -> list[str]:
    return [str(user["name"]) for user in await client.users()]


async def _roles(client: AsyncClient, _incomplete: str) -> list[str]:
    return [str(role["name"]) for role in await client.roles()]


keys = _from_cluster(_keys)
members = _from_cluster(_members)
replicated = _from_cluster(_replicated)
leases = _from_cluster(_leases)
users = _from_cluster(_users)
roles = _from_cluster(_roles)


def nodes(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
    """Nodes of the cluster in a directory."""
    from kvcluster.folders import local_folder
    from kvcluster.topology import Topology

    try:
        names = Topology.load(ctx.params.get("directory") or local_folder()).names
    except Exception:
        return []
    return _items(["leader", *names], incomplete)


def files(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
    """File names, completed by the shell."""
    from click.shell_completion import CompletionItem

    return [CompletionItem(incomplete, type="file")]


def directories(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
    """Directory names, completed by the shell."""
    from click.shell_completion import CompletionItem

    return [CompletionItem(incomplete, type="dir")]


def words(*known: str) -> Complete:
    """Complete from a fixed list."""
    return lambda ctx, param, incomplete: _items(known, incomplete)
