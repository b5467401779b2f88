"""Replaces what the servers take from their process, so that a seed gives one trace: random numbers,
counters, the cache of scripts and the process that runs Lua. All nodes of a run share that cache.
"""

import asyncio
import itertools
import random
import secrets
import sys
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from types import ModuleType, SimpleNamespace
from unittest import mock

from kvjepsen.simulator.checks.logged_errors import failing_on_logged_exceptions
from kvjepsen.simulator.redis import lua
from kvstore.auth import passwords
from kvstore.redis import command
from kvstore.redis.commands import scripts
from kvstore.redis.lua import child
from kvstore.testing import SimCluster


@cache
def _imports() -> list[tuple[ModuleType, str]]:
    """Each module of the servers, with each of its global names that `deterministic` replaces."""
    sources = (random, secrets)
    return [
        (module, name)
        for path, module in sys.modules.items()
        if path.startswith(("kvstore.redis.", "kvstore.auth.", "kvstore.service."))
        for name, value in vars(module).items()
        if any(value is source for source in sources)
    ]


@contextmanager
def deterministic(cluster: SimCluster) -> Iterator[None]:
    """Within the block, the Redis servers depend on nothing but `cluster` and its seed."""
    rng = random.Random(f"{cluster.seed} redis servers")
    keys = random.Random(f"{cluster.seed} keys")
    replacements = {
        "random": rng,
        "secrets": SimpleNamespace(
            randbits=rng.getrandbits,
            randbelow=rng.randrange,
            token_bytes=keys.randbytes,
            token_hex=lambda size: keys.randbytes(size).hex(),
        ),
    }
    no_cpu_timer = SimpleNamespace(ITIMER_PROF=0, setitimer=lambda *_: None, getitimer=lambda _: (0.0, 0.0))

    with failing_on_logged_exceptions(cluster), ExitStack() as stack:
        for module, name in _imports():
            stack.enter_context(mock.patch.object(module, name, replacements[name]))
        stack.enter_context(mock.patch.object(command, "_IDS", itertools.count(1)))
        stack.enter_context(mock.patch.object(scripts, "_cache", OrderedDict()))
        stack.enter_context(mock.patch.object(child, "signal", no_cpu_timer))
        stack.enter_context(mock.patch.object(asyncio, "create_subprocess_exec", lua.start_process))
        stack.enter_context(mock.patch.object(passwords, "_LOG2_N", 4))  # cheap hashes
        stack.enter_context(mock.patch.object(passwords, "_UNKNOWN_USER", passwords.hash_password("of no user")))
        yield
