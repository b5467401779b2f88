"""The `pacing` argument of a client, with which tests run its retries on virtual time."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from kvstore.util.clock import SystemClock


class Pacing(NamedTuple):
    """The retry loop's clock (the one that nodes use), sleep and random numbers."""

    now: Callable[[], float] = SystemClock().monotonic
    sleep: Callable[[float], Awaitable[None]] = asyncio.sleep
    uniform: Callable[[float, float], float] = random.uniform
