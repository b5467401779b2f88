"""How long a change to a service takes to reach 200 agents with 10 instances each, on three nodes.

    python -m tests.bench.fleet [--agents 200] [--changes 200]

The agents run in this process, each with its own connections. First single instances enter maintenance, one at a
time; then half of all instances do so at once. Saving the registry to disk and garbage collection are disabled: real
hosts would do them in parallel, but here they would delay all agents.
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


async def start_agent(number: int, endpoints: list[str], directory: Path) -> tuple[AsyncClient, Agent]:
    """Starts an agent and registers its instances."""
    first = number % len(endpoints)
    client = AsyncClient(endpoints[first:] + endpoints[:first])
    agent = Agent(client, directory / str(number), name=f"host-{number}", address="127.0.0.1")
    await agent.start()
    for port in range(1, INSTANCES + 1):
        await agent.register(ServiceInstance(f"s{port}-{number}", f"s{port}", "127.0.0.1", port, created_at_ms=0))
    return client, agent


def count_healthy(agent: Agent) -> int:
    """The number of healthy instances of all services, in this agent's registry."""
    return sum(len(agent.registry.service(name).healthy) for name in agent.registry.names())


async def propagation_times(agents: list[Agent], expected: Callable[[Agent], bool], every_s: float = 0) -> list[float]:
    """For each agent, the milliseconds until `expected` is true.

    The condition is checked at most every `every_s` seconds.
    """
    started = time.perf_counter()

    async def wait_until_expected(agent: Agent) -> float:
        while not expected(agent):
            await agent.registry.wait("", agent.registry.index, 60)
            await asyncio.sleep(every_s)
        return 1000 * (time.perf_counter() - started)

    return await asyncio.gather(*map(wait_until_expected, agents))


def print_percentiles(title: str, times: list[float]) -> None:
    """Prints the median, the 99th percentile and the maximum."""
    ordered = sorted(times)
    p99 = ordered[min(len(ordered) - 1, int(0.99 * len(ordered)))]
    print(
        f"{title}: p50 {statistics.median(ordered):.0f} ms, p99 {p99:.0f} ms, longest {ordered[-1]:.0f} ms", flush=True
    )


async def measure(endpoints: list[str], directory: Path, count: int, changes: int) -> None:
    clients_and_agents = [await start_agent(number, endpoints, directory) for number in range(count)]
    agents = [agent for _, agent in clients_and_agents]
    await propagation_times(agents, lambda agent: count_healthy(agent) == count * INSTANCES, every_s=1)
    print(f"{count} agents, {count * INSTANCES:,} instances", flush=True)

    gc.disable()
    times_ms: list[float] = []
    for number in range(changes):
        agent = agents[number % count]
        instance = f"s1-{number % count}"
        reason = "" if agent.instances[0].maintenance else "measured"
        waiting = asyncio.create_task(
            propagation_times(
                agents, lambda each, want=count - bool(reason): len(each.registry.service("s1").healthy) == want
            )
        )
        await asyncio.sleep(0)
        await agent.maintain(instance, reason)
        times_ms += await waiting

        if reason:
            await agent.maintain(instance, "")
            await propagation_times(agents, lambda each: len(each.registry.service("s1").healthy) == count)
        await asyncio.sleep(0.05)
    print_percentiles("one change, to every agent", times_ms)

    half = INSTANCES // 2
    waiting = asyncio.create_task(
        propagation_times(agents, lambda each: count_healthy(each) == count * (INSTANCES - half), every_s=0.1)
    )
    await asyncio.gather(*(agent.maintain(each.id, "measured") for agent in agents for each in agent.instances[:half]))
    print_percentiles(f"{count * half:,} at once, until an agent has all of them", await waiting)

    for client, agent in clients_and_agents:
        await agent.stop()
        await client.close()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.fleet", description=__doc__)
    parser.add_argument("--agents", type=int, default=200)
    parser.add_argument("--changes", type=int, default=200)
    options = parser.parse_args()

    fleet_agent._SAVE_REGISTRY_INTERVAL_S = 3_600.0
    with tempfile.TemporaryDirectory() as directory:
        cluster = bring_up(Path(directory) / "store", nodes=3)
        try:
            asyncio.run(measure(cluster.endpoints, Path(directory), options.agents, options.changes))
        finally:
            purge(cluster)


if __name__ == "__main__":
    main()
