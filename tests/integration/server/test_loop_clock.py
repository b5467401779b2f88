"""A node in a test's process reads the clock of the test's event loop."""

import asyncio

from tests.support.servers.whole_nodes import configs_of, serving

DAY_S = 86_400


async def test_both_clocks_of_a_node_follow_the_loop(tmp_path):
    loop = asyncio.get_running_loop()
    async with serving(*configs_of(tmp_path, ["n1"])) as (server,):
        clock = server._node.clock
    before_ms = clock.wall_ms()

    loop.advance(DAY_S)

    assert clock.monotonic() == loop.time()
    assert round((clock.wall_ms() - before_ms) / 1000 / DAY_S, 2) == 1
