"""No level is served without the nodes that it needs."""

from contextlib import closing
from functools import partial
from typing import Final

from kvjepsen.simulator.guards.scene import KEY, TIMEOUT_S, UNREACHABLE, Request, Scene, write
from kvstore.model import commands, steps, txn_steps
from kvstore.model.primitives import Level, prefix_end
from kvstore.model.transactions import transaction
from kvstore.testing.cluster import SimNode

_STALENESS_S: Final = 0.1


def _requests_at(level: Level) -> dict[str, Request]:
    return {
        "a get": partial(SimNode.get, key=KEY, level=level, timeout_s=TIMEOUT_S),
        "a get of an absent key": partial(SimNode.get, key=KEY + b"/absent", level=level, timeout_s=TIMEOUT_S),
        "a put": write(commands.put(KEY, b""), level),
        "a transaction": write(transaction((), [txn_steps.Put(KEY, b"", 0)], ()), level),
        "a batch": write(commands.atomic_batch((), [steps.Put((KEY,), b"", 0)]), level),
    }


def all_without_a_voter(scene: Scene) -> None:
    """Level ALL needs every voter, before and after the others have noticed its failure."""
    scene.require(scene.followers)
    failed = scene.rng.choice(scene.voters)
    failure = scene.rng.choice(UNREACHABLE)
    scene.fail(failed, failure)

    hosts = [name for name in (scene.leader, *scene.followers) if name != failed][:2]
    for pause_s in (0.0, TIMEOUT_S):
        scene.cluster.run_for(pause_s)
        scene.demand_refusal(f"its level is all, and {failed} {failure}", _requests_at(Level.ALL), hosts)


def quorum_in_a_minority(scene: Scene) -> None:
    """Half of the voters, or fewer, serve nothing that needs the present state, even if they have the leader."""
    scene.require(scene.followers)
    lease = scene.commit(commands.grant(1_000)).revision
    candidates = [scene.leader, *scene.followers] if scene.rng.random() < 0.7 else scene.followers
    minority = candidates[: len(scene.voters) // 2]
    scene.cut_off(minority)

    async def watch(node: SimNode) -> None:
        with closing(await node.watch(KEY, prefix=False, start=None, timeout_s=TIMEOUT_S)):
            pass

    async def back_up(node: SimNode) -> None:
        with closing(await node.backup(level=Level.QUORUM, timeout_s=TIMEOUT_S)):
            pass

    page = partial(SimNode.range, start=KEY, end=prefix_end(KEY), limit=10)
    requests: dict[str, Request] = {
        **_requests_at(Level.QUORUM),
        "a range": partial(page, level=Level.QUORUM, timeout_s=TIMEOUT_S),
        "a transaction that only reads": write(transaction((), [txn_steps.Get(KEY)], ())),
        "a keepalive": lambda node: node.keep_alive([lease], timeout_s=TIMEOUT_S),
        "the time of a lease": lambda node: node.remaining_ms([lease], timeout_s=TIMEOUT_S),
        "a watch from now on": watch,
        "a backup": back_up,
    }
    why = f"only {', '.join(minority)} can be reached"
    scene.demand_refusal(why, requests, minority)

    scene.cluster.run_for(2 * _STALENESS_S)
    fresh = partial(SimNode.get, key=KEY, level=Level.ONE, max_staleness_s=_STALENESS_S, timeout_s=_STALENESS_S)
    scene.demand_refusal(why, {"a get with a bound on staleness": fresh}, minority)


GUARDS: Final = (all_without_a_voter, quorum_in_a_minority)
