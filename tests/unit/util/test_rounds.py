"""Requests share rounds, and rounds overlap up to a bound."""

import asyncio

from kvstore.util.rounds import ROUNDS_IN_FLIGHT_MAX, Rounds


async def test_rounds_overlap_up_to_the_bound_and_take_no_later_request():
    begun = []
    answered = asyncio.Event()

    async def run_round(requests):
        begun.append(requests)
        await answered.wait()

    rounds = Rounds("test", asyncio.get_running_loop(), run_round)
    for turn in range(ROUNDS_IN_FLIGHT_MAX + 2):
        rounds.add(turn)
        rounds.add(turn)
        await asyncio.sleep(0)
    assert begun == [[turn, turn] for turn in range(ROUNDS_IN_FLIGHT_MAX)]

    answered.set()
    await asyncio.sleep(0)
    assert begun[ROUNDS_IN_FLIGHT_MAX:] == [[ROUNDS_IN_FLIGHT_MAX] * 2 + [ROUNDS_IN_FLIGHT_MAX + 1] * 2]
