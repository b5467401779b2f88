"""An election between logs that differ, which a random partition hardly ever brings about."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

from kvcluster import faults
from kvjepsen.checking.probes import SURVIVAL
from kvjepsen.nemesis.fault import FILLER_KEY, READY_S_MAX, Fault, FaultContext, Injection
from kvjepsen.nemesis.survival import LastWrites
from kvjepsen.run.capabilities import Requirement
from kvjepsen.run.observer import in_thread
from kvstore.errors import KvError, LocalError

_TAIL_WRITES: Final = 100
_TAIL_S: Final = 0.3  # a leader steps down after that long without its followers
_PRE_VOTE_S: Final = 0.6  # longer than an election timeout, and than the pause between two dials
_DELIVERY_S: Final = 0.1
_PRE_VOTES_MAX: Final = 8
_TERM: Final = "kv_raft_term"
_LAST_INDEX: Final = "kv_raft_last_index"


class StaleCandidate(Fault):
    """Lets a deposed leader campaign with the current term and the longest log, which lacks committed writes.

    Only the term of its last entry then tells the voters that they must refuse.
    """

    name = "stale-candidate"
    title = "a deposed leader with a long uncommitted tail learns the new term, and campaigns before it drops that tail"
    needs = frozenset({Requirement.PROCESSES, Requirement.LINKS})
    nodes_min = 3
    probes = (SURVIVAL,)

    @asynccontextmanager
    async def inject(self, context: FaultContext) -> AsyncIterator[Injection]:
        target = await context.leader_or_random_node()
        injection = Injection([target], duration_s=0.0, cut_links=context.links_of([target]))
        yield injection

        topology = context.cluster.topology
        writes = LastWrites(context, context.others(target)[:1], ("quorum",))
        try:
            with context.pausing_load():  # or the log of the others would soon be the longer one
                await _append_tail(context, target)
                async with writes.writing():
                    leader = await context.leader()

                # These make a majority only together with the target.
                voters = [name for name in context.others(target) if name != leader][: len(context.names) // 2]
                await in_thread(faults.reset, topology, context.links_of(sorted({*context.names} - {*voters})))
                if await _teach_term(context, target, voters):
                    lead = await context.metric(target, _LAST_INDEX) - await context.metric(voters[0], _LAST_INDEX)
                    injection.effects.append(f"{target} campaigned in the new term, {lead:+.0f} entries ahead")

                await in_thread(faults.heal, topology, [(target, voter) for voter in voters])
                async with context.client_of(voters, READY_S_MAX) as client:
                    await context.insist(lambda: client.put(FILLER_KEY, b""))  # it waits for the election
        finally:
            await in_thread(faults.heal, topology)
        await writes.check_healed()


async def _append_tail(context: FaultContext, leader: str) -> None:
    """Cut off `leader`, and make it append many entries that no other node receives."""
    key = f"{context.new_prefix()}key"
    links = context.links_of([leader])

    async with context.client_of([leader], _TAIL_S, sessions=False) as client:

        async def put(number: int) -> None:
            await asyncio.sleep(number * _TAIL_S / _TAIL_WRITES)  # writes that arrive together would share an entry
            with suppress(KvError, LocalError):
                await client.put(key, b"dropped")

        await in_thread(faults.stall, context.cluster.topology, links)  # it would notice a reset, and refuse writes
        await asyncio.gather(*map(put, range(_TAIL_WRITES)))
    await in_thread(faults.reset, context.cluster.topology, links)


async def _teach_term(context: FaultContext, target: str, voters: list[str]) -> bool:
    """Let `voters` refuse a pre-vote of `target`, which tells it their term. Return whether that has worked.

    The links are open in one direction at a time, so no voter gets the pre-vote of `target` that would elect it.
    """
    topology = context.cluster.topology
    outgoing = [(target, voter) for voter in voters]
    incoming = [(voter, target) for voter in voters]
    term = await context.metric(voters[0], _TERM)

    for _ in range(_PRE_VOTES_MAX):
        await in_thread(faults.stall, topology, incoming)
        await in_thread(faults.heal, topology, outgoing)
        await asyncio.sleep(_PRE_VOTE_S)

        await in_thread(faults.reset, topology, outgoing)
        await in_thread(faults.heal, topology, incoming)
        await asyncio.sleep(_DELIVERY_S)
        if await context.metric(target, _TERM) >= term:
            return True
    return False
