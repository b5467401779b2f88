"""How long a change of a service takes to reach every agent: 200 agents, 10 instances each, three nodes, one machine.

    python -m tests.bench.fleet [--agents 200] [--changes 200]

The agents are real ones, in one process beside the nodes, each with its own connections. First one instance after the
other goes into maintenance, or out of it; then half of all instances do so at once. What 200 hosts do each for itself,
and one process would do for all of them in one go, is put off: a copy of the registry on the disk, garbage collection.
"""

import argparse
import asyncio
import gc
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from kvcluster.lifecycle import bring_up, purge
from kvfleet.registry import agent as fleet_agent
from kvfleet.registry.agent import Agent
from kvfleet.registry.rows import ServiceInstance
from kvstore.client import AsyncClient

INSTANCES = 10


async def begin(number: int, endpoints: list[str], directory: Path) -> tuple[AsyncClient, Agent]:
    """An agent with its instances."""
    client = AsyncClient(endpoints[number % len(endpoints) :] + endpoints[: number % len(endpoints)])
    agent = Agent(client, directory / str(number), name=f"host-{number}", address="127.0.0.1")
    await agent.begin()
    for port in range(1, INSTANCES + 1):
        await agent.register(ServiceInstance(f"s{port}-{number}", f"s{port}", "127.0.0.1", port, 0))
    return client, agent


def healthy(agent: Agent) -> int:
    """Over all services, as this agent knows them."""
    return sum(len(agent.registry.service(name).healthy) for name in agent.registry.names())


async def reach(agents: list[Agent], expected: Callable[[Agent], bool], every_s: float = 0) -> list[float]:
    """How long it takes until each agent sees what is expected, in milliseconds; looked at no more often than that."""
    began = time.perf_counter()

    async def see(agent: Agent) -> float:
        while not expected(agent):
            await agent.registry.wait("", agent.registry.index, 60)
            await asyncio.sleep(every_s)
        return 1000 * (time.perf_counter() - began)

    return await asyncio.gather(*map(see, agents))


def told(what: str, times: list[float]) -> None:
    """A line with the median, the 99th percentile and the longest."""
    ordered = sorted(times)
    p99 = ordered[min(len(ordered) - 1, int(0.99 * len(ordered)))]
    print(
        f"{what}: p50 {statistics.median(ordered):.0f} ms, p99 {p99:.0f} ms, longest {ordered[-1]:.0f} ms", flush=True
    )


async def measure(endpoints: list[str], directory: Path, count: int, changes: int) -> None:
    """See above."""
    made = [await begin(number, endpoints, directory) for number in range(count)]
    agents = [agent for _, agent in made]
    await reach(agents, lambda agent: healthy(agent) == count * INSTANCES, 1)
    print(f"{count} agents, {count * INSTANCES:,} instances", flush=True)
    gc.disable()
    times: list[float] = []
    for number in range(changes):
        agent, instance = agents[number % count], f"s1-{number % count}"
        reason = "" if agent.instances[0].maintenance else "measured"
        waiting = asyncio.create_task(
            reach(agents, lambda each, want=count - bool(reason): len(each.registry.service("s1").healthy) == want)
        )
        await asyncio.sleep(0)
        await agent.maintain(instance, reason)
        times += await waiting
        if reason:
            await agent.maintain(instance, "")
            await reach(agents, lambda each: len(each.registry.service("s1").healthy) == count)
        await asyncio.sleep(0.05)
    told("one change, to every agent", times)
    half = INSTANCES // 2
    waiting = asyncio.create_task(reach(agents, lambda each: healthy(each) == count * (INSTANCES - half), 0.1))
    await asyncio.gather(*(agent.maintain(each.id, "measured") for agent in agents for each in agent.instances[:half]))
    told(f"{count * half:,} at once, until an agent knows all", await waiting)
    for client, agent in made:
        await agent.end()
        await client.close()


def main() -> None:
    """See above."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.fleet", description=__doc__)
    parser.add_argument("--agents", type=int, default=200)
    parser.add_argument("--changes", type=int, default=200)
    given = parser.parse_args()
    fleet_agent._SAVE_REGISTRY_S = 3_600.0
    with tempfile.TemporaryDirectory() as directory:
        cluster = bring_up(Path(directory) / "store", 3)
        try:
            asyncio.run(measure(cluster.endpoints, Path(directory), given.agents, given.changes))
        finally:
            purge(cluster)


if __name__ == "__main__":
    main()
