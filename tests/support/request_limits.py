"""Checks of the memory that requests use, and of refusals."""

import gc
import tracemalloc
from contextlib import contextmanager

from kvstore.errors import Overloaded
from kvstore.node.store import NO_ACKS


@contextmanager
def memory_grows_by_at_most(size: int):
    """Assert that the block retains at most `size` bytes.

    The cycle collector is off meanwhile, since it is triggered by the number of objects and not by their size.
    """
    gc.collect()
    gc.disable()
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[0] <= size
    finally:
        tracemalloc.stop()
        gc.enable()


def refuse_all(pending, ops, level, at) -> None:
    pending.count = len(ops)
    pending.on_result([Overloaded("full")] * len(ops), 0, NO_ACKS)
