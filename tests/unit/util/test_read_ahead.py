"""Batches of the items that have arrived while their consumer was busy."""

import asyncio
from contextlib import aclosing
from itertools import count

import pytest

from kvstore.util.read_ahead import in_batches


async def test_an_error_follows_the_items_before_it():
    async def items():
        for number in range(5):
            yield number
        raise ValueError("malformed")

    batches = in_batches(items(), 3)
    assert [await anext(batches), await anext(batches)] == [[0, 1, 2], [3, 4]]
    with pytest.raises(ValueError, match="malformed"):
        await anext(batches)


async def test_reading_pauses_at_the_bound_and_ends_with_the_consumer():
    numbers = count()

    async def items():
        for number in numbers:
            yield number

    tasks_before = asyncio.all_tasks()
    async with aclosing(items()) as source, aclosing(in_batches(source, 3)) as batches:
        await anext(batches)
        for _ in range(10):
            await asyncio.sleep(0)
        assert next(numbers) == 3 + 3 + 1  # the batch that was taken, a full one behind it, and one item that waits
    assert asyncio.all_tasks() == tasks_before
