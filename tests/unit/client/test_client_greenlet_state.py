"""An event loop that runs in one greenlet is invisible to the others."""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor

import greenlet

from kvstore.client._blocking.greenlets import new_event_loop, private_asyncio_state


def asyncio_state():
    loop = asyncio._get_running_loop()
    return loop, loop and asyncio.current_task(), sys.get_asyncgen_hooks()


async def switch_inside_a_task():
    before = asyncio_state()
    greenlet.getcurrent().parent.switch()
    assert asyncio_state() == before


def run_private_loop():
    with private_asyncio_state(), asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(switch_inside_a_task())


def test_each_greenlet_keeps_its_own_loop_and_an_earlier_tracer_sees_every_switch():
    async def interleave_two_loops():
        own_state = asyncio_state()
        targets = []
        greenlet.settrace(lambda _event, origin_and_target: targets.append(origin_and_target[1]))
        main = greenlet.getcurrent()
        first = greenlet.greenlet(run_private_loop)
        second = greenlet.greenlet(run_private_loop)

        for child in [first, second] * 2:
            child.switch()
            assert asyncio_state() == own_state

        assert (first.dead, second.dead) == (True, True)
        assert targets == [first, main, second, main] * 2

    with ThreadPoolExecutor() as threads:  # a tracer stays installed until its thread ends
        threads.submit(asyncio.run, interleave_two_loops()).result()
