"""The nemesis `overload`: it runs heavy but legal operations (`kvjepsen.overload`), which must not destabilize nodes.

While an operation runs, the nemesis keeps a lease alive, and a bystander sends small requests. What goes wrong is
recorded for `kvjepsen.checking.stability`.
"""

import asyncio
import re
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec

from kvcluster import faults
from kvjepsen.checking.stability import EXCESS_MEMORY, EXITED, FAILED_OPERATION, LOST_LEASE, OVERLOAD, STARVED
from kvjepsen.nemesis.fault import Fault, FaultContext, Injection
from kvjepsen.overload import OPERATIONS, Operation, Target
from kvjepsen.overload.bystander import Bystander
from kvjepsen.overload.operation import Job
from kvjepsen.run.capabilities import Requirement
from kvjepsen.run.observer import in_thread
from kvstore.errors import KvError, LocalError
from kvstore.util.tasks import Tasks

# These operations have caused elections before, so even a short run sends them.
_FIRST_OPERATIONS: Final = ("http-watch-fanout", "redis-hash", "http-large-values", "etcd-watch-resume")
_LEADER_PROBABILITY: Final = 0.75
_LARGEST_SIZE_PROBABILITY: Final = 0.25

_LEASE_TTL_S: Final = 3.0
_RENEW_EVERY_S: Final = 0.5


class Overload(Fault):
    """Sends one heavy but legal operation to a node, instead of injecting a fault.

    First, every operation whose protocol the nodes serve is sent once at its typical size. Later operations are drawn
    at random, and some have their maximum size.
    """

    name = OVERLOAD
    needs = Fault.needs | {Requirement.LINUX}
    title = "clients send heavy but legal requests, which must cause no election"
    nodes_min = 1
    conflicts = ("bank", "model")  # it compacts the history that they read

    @asynccontextmanager
    async def prepare(self, context: FaultContext) -> AsyncIterator[None]:
        context.overloads = _upcoming_operations(context)
        yield

    @asynccontextmanager
    async def inject(self, context: FaultContext) -> AsyncIterator[Injection]:
        operation, size = next(context.overloads)
        at_leader = operation.name in _FIRST_OPERATIONS or context.rng.random() < _LEADER_PROBABILITY
        if at_leader:
            node = context.cluster.topology.node(await context.leader_or_random_node())
        else:
            node = context.cluster.topology.node(context.random_node())
        injection = Injection([node.name], f"{operation.name} {size:,}", duration_s=0.0)
        yield injection  # so that the history records the operation before it starts

        async with AsyncExitStack() as stack:
            if operation.link_mbit and context.links:
                stack.push_async_callback(in_thread, faults.heal, context.cluster.topology)
                await in_thread(faults.throttle, context.cluster.topology, None, operation.link_mbit)
            stack.enter_context(Tasks("overload")).start(_keep_lease_alive(context, node.name))
            target = Target(node.http, node.redis, node.etcd, context.access)
            bystander = Bystander(target, operation.wait_s_max)
            await stack.enter_async_context(bystander.watching())
            served, message = await _run_in_subprocess(
                Job(operation.name, size, target, may_be_refused=context.memory_mib > 0)
            )

        injection.effects += [message, f"the bystander waited up to {bystander.longest_s:.1f} s"]
        for problem in bystander.problems:
            context.observe(node.name, {STARVED: problem})
        if not served:
            context.observe(node.name, {FAILED_OPERATION: message})
        for name in context.names:
            if context.cluster.state(name) == "dead":
                context.observe(name, {"role": None, EXITED: True})
                await in_thread(context.cluster.start, name)
        if context.memory_mib:
            _check_memory(context, injection)


def _check_memory(context: FaultContext, injection: Injection) -> None:
    """Record each node whose peak memory has exceeded the run's limit."""
    peaks = {name: _peak_mib(process.pid) for name in context.names if (process := context.cluster.process(name))}
    injection.effects.append(f"peak so far {max(peaks.values(), default=0):,} MiB")
    for name, peak in peaks.items():
        if peak > context.memory_mib:
            context.observe(name, {EXCESS_MEMORY: peak})


def _peak_mib(pid: int) -> int:
    """The kernel's record of the highest resident memory of a process; 0 if it has ended."""
    with suppress(FileNotFoundError, ProcessLookupError):
        if peak := re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text()):
            return int(peak[1]) // 1024  # from KiB
    return 0


def _upcoming_operations(context: FaultContext) -> Iterator[tuple[Operation, int]]:
    node = context.cluster.topology.nodes[0]
    served = {"http": node.http, "redis": node.redis, "etcd": node.etcd}
    others = [name for name in OPERATIONS if name not in _FIRST_OPERATIONS]
    names = (*_FIRST_OPERATIONS, *context.rng.sample(others, len(others)))
    operations = [OPERATIONS[name] for name in names if served[OPERATIONS[name].protocol]]

    for operation in operations:
        yield operation, operation.size
    while True:
        for operation in context.rng.sample(operations, len(operations)):
            yield operation, operation.size_max if context.rng.random() < _LARGEST_SIZE_PROBABILITY else operation.size


async def _run_in_subprocess(job: Job) -> tuple[bool, str]:
    """Run the operation in a subprocess. Return whether it succeeded, and the last line of its output."""
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "kvjepsen.overload", stdin=pipe, stdout=pipe, stderr=pipe
    )
    try:
        output, errors = await process.communicate(msgspec.json.encode(job))
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    *_, last_line = (output or errors).decode(errors="replace").strip().split("\n")
    return process.returncode == 0, last_line


async def _keep_lease_alive(context: FaultContext, name: str) -> None:
    """Keeps a lease alive at the node `name` until it is cancelled, as the holder of a lock does."""
    now = asyncio.get_running_loop().time
    async with context.access.client([context.cluster.topology.node(name).http], timeout_s=_LEASE_TTL_S) as client:
        lease: int | None = None
        while True:
            with suppress(KvError, LocalError):
                if lease is None:
                    lease = await client.grant(_LEASE_TTL_S)
                elif (await client.keep_alive([lease])).gone:
                    context.observe(name, {LOST_LEASE: lease})
                    lease = None

            began = now()
            await asyncio.sleep(_RENEW_EVERY_S)
            if now() - began > _LEASE_TTL_S / 2:
                lease = None  # the harness itself has stalled, so a loss would prove nothing
