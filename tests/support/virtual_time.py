"""Coroutine tests on virtual time."""

import asyncio
import functools

from kvstore.testing.loop import SimLoop, VirtualTime


def on_virtual_time(test):
    """Decorator: run a coroutine test on a simulated loop whose clock starts at 0."""

    @functools.wraps(test)
    def run(*args, **kwargs):
        loop = SimLoop(VirtualTime())
        try:
            loop.run_until_complete(test(*args, **kwargs))
        finally:
            loop.kill()

    return run


def now():
    return asyncio.get_running_loop().time()


async def settle():
    """Let everything run that needs no time."""
    await asyncio.sleep(1e-9)


async def started(coroutine):
    """A task that has run until it has to wait."""
    task = asyncio.ensure_future(coroutine)
    await settle()
    return task
