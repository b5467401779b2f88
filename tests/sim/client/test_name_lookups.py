"""A slow or failing name server delays the client as little as possible."""

import asyncio
import socket

import pytest

from kvstore.client._http.resolver import Resolver
from tests.support.virtual_time import now, on_virtual_time


def resolver_with(*lookups):
    """Each lookup is its duration, and its address or error."""
    remaining = list(lookups)

    async def getaddrinfo(*_arguments, **_options):
        duration_s, result = remaining.pop(0)
        await asyncio.sleep(duration_s)
        if isinstance(result, Exception):
            raise result
        return [result]

    asyncio.get_running_loop().getaddrinfo = getaddrinfo
    return Resolver("host", 80)


@on_virtual_time
async def test_last_known_address_is_used_until_a_slow_lookup_ends():
    resolver = resolver_with((0, "old"), (5, "new"), (5, "newer"))
    await resolver.resolve()
    assert await asyncio.gather(resolver.resolve(), resolver.resolve()) == [["old"], ["old"]]
    assert now() < 0.1

    await asyncio.sleep(5)
    assert await resolver.resolve() == ["new"]
    await resolver.close()
    assert len(asyncio.all_tasks()) == 1


@on_virtual_time
async def test_later_lookup_overtakes_one_that_hangs():
    resolver = resolver_with((5, "outdated"), (0, "current"), (5, "current"))
    first = asyncio.create_task(resolver.resolve())
    await asyncio.sleep(0.3)
    assert await resolver.resolve() == await first == ["current"]
    assert now() < 0.4

    await asyncio.sleep(5)
    assert await resolver.resolve() == ["current"]
    await resolver.close()


@on_virtual_time
async def test_address_outlasts_a_failed_name_server_but_not_the_removal_of_its_name():
    resolver = resolver_with(
        (0, "old"), (0, socket.gaierror(socket.EAI_AGAIN, "try again")), (0, socket.gaierror(socket.EAI_NONAME, "gone"))
    )
    assert await resolver.resolve() == await resolver.resolve() == ["old"]
    with pytest.raises(socket.gaierror, match="gone"):
        await resolver.resolve()
