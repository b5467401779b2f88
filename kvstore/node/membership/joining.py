"""What a joining node does until a leader reaches it. Real and simulated nodes share this code."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Final

import structlog

from kvstore.config import ServerConfig
from kvstore.errors import KvError, LocalError
from kvstore.model.results import ClusterView
from kvstore.node.base.directory import Bootstrap, bootstrap_of, first_configuration, has_identity
from kvstore.raft.node import RaftNode
from kvstore.storage.disk import Disk

log = structlog.get_logger()

POLL_EVERY_S: Final = 0.5

FetchCluster = Callable[[list[str]], Awaitable[ClusterView]]
"""Returns the status of the cluster from the first of these endpoints that responds."""


def must_join(config: ServerConfig, disk: Disk) -> bool:
    """Whether a start needs `fetch_bootstrap`. An initialized data directory knows its cluster."""
    return bool(config.join) and not has_identity(disk, config.data_dir)


async def fetch_bootstrap(
    config: ServerConfig, fetch_cluster: FetchCluster, rng: random.Random | None = None
) -> Bootstrap:
    """Fetch the id and the members of the cluster to join. With `rng`, the endpoints are tried in random order."""
    alone = bootstrap_of(config)
    if not config.join:
        return alone

    endpoints = config.join.split(",")
    if rng is not None:
        rng.shuffle(endpoints)  # the first may be so outdated that its members lack the leader
    view = await fetch_cluster(endpoints)
    others = {member.name: member.peer for member in view.members if member.name != config.name}
    return alone._replace(members=alone.members | others, joins=view.cluster_id)


async def poll_members(engine: RaftNode, join: str, fetch: Callable[[], Awaitable[Bootstrap]]) -> None:
    """Fetch the members from `join` until the log names them: they may change before this node is added."""
    while engine.configuration.index == 0:
        await asyncio.sleep(POLL_EVERY_S)
        try:
            bootstrap = await fetch()
        except (KvError, LocalError, OSError) as error:  # each fetch reads the token file again
            log.warning("join_waits", join=join, error=str(error))
            continue
        if bootstrap.joins is None:
            return  # it was restarted without `join`, and these settings describe a new cluster
        engine.learn_members(first_configuration(bootstrap))
