"""What happens when members of a restored cluster and of its predecessor meet. Both would accept the same clients.

They refuse each other's handshakes, but exchange a `Lineage`. The restored cluster also dials `fence_peers`, because
its predecessor may not know any of its addresses.

1. A member of a restored cluster raises an alarm while it is in contact with a member of an older cluster.
2. It names the clusters that it replaces (`fence_tokens`), but only while it can serve, which takes a majority. A
   backup cannot name them: it may be restored twice, or as a rehearsal.
3. A node whose cluster token is named over mutual TLS fences itself. It records that in an empty file,
   `fenced-by-CLUSTER`, and changes nothing else in its directory.
4. `lift_fence` renames the file to `unfenced-from-CLUSTER`. That cluster can never fence the node again.
"""

import asyncio
import hashlib
import math
import os
from collections.abc import Awaitable, Callable
from typing import Final

import structlog

from kvstore import limits
from kvstore.config import Address, ServerConfig
from kvstore.model.lineage import BACKUP_REVISION, began_ms, is_restore_pending
from kvstore.node.base.alarms import FORMER_MEMBER, Alarm
from kvstore.node.node import Node
from kvstore.storage.disk import Disk
from kvstore.transport.framing import Lineage
from kvstore.util.tasks import Tasks

# How often a restored cluster dials its former members, and how long after the last contact their alarm ends.
FENCE_CHECK_S: Final = 1.0
FORMER_MEMBER_SILENCE_S: Final = 5.0

log = structlog.get_logger()

_FENCED_PREFIX: Final = "fenced-by-"
_LIFTED_PREFIX: Final = "unfenced-from-"

Probe = Callable[[str, Address], Awaitable[None]]


def token_digest(cluster_token: str) -> str:
    """The name of a cluster in `fence_tokens`. It does not reveal the token."""
    return hashlib.blake2b(cluster_token.encode(), digest_size=16, person=b"kvstore fence").hexdigest()


def lift_fence(disk: Disk, directory: str) -> list[str]:
    """Lift the fence of a data directory, which may be in use. Returns the ids of the clusters that had fenced it."""
    clusters = sorted(_clusters(disk, directory, _FENCED_PREFIX))
    for cluster in clusters:
        disk.rename(
            os.path.join(directory, _FENCED_PREFIX + cluster), os.path.join(directory, _LIFTED_PREFIX + cluster)
        )
    disk.sync_dir(directory)
    return clusters


def _clusters(disk: Disk, directory: str, prefix: str) -> set[str]:
    return {name.removeprefix(prefix) for name in disk.list(directory) if name.startswith(prefix)}


class LineageGuard:
    """Implements `kvstore.transport.interfaces.OtherClusters`. Create it before the node serves."""

    def __init__(self, node: Node, cluster_id: str, config: ServerConfig, disk: Disk) -> None:
        self._loop = asyncio.get_running_loop()
        self._node = node
        self._cluster_id = cluster_id
        self._disk = disk
        self._directory = config.data_dir

        self._own_digest = token_digest(config.cluster_token) if config.cluster_token else None
        # Two clusters with the same token would fence each other.
        self._replaces = tuple(digest for digest in config.fence_tokens if digest != self._own_digest)
        self._former_peers = config.fence_peers
        self._last_contact_s: dict[str, float] = {}

        self._lifted = _clusters(disk, self._directory, _LIFTED_PREFIX)
        self._fenced_by = _clusters(disk, self._directory, _FENCED_PREFIX)
        self._update_fence()

    def lineage(self) -> Lineage:
        """See OtherClusters."""
        settings = self._node.machine.settings
        has_begun = self._node.engine.has_log and not is_restore_pending(settings)
        replaces = self._replaces if self._serves_after_restore() else ()
        return Lineage(self._cluster_id, began_ms(settings) if has_begun else None, replaces, bool(self._fenced_by))

    def on_contact(self, name: str, theirs: Lineage, *, authenticated: bool) -> None:
        """See OtherClusters."""
        if theirs.cluster_id == self._cluster_id:
            return

        if authenticated and self._own_digest in theirs.replaces:
            if theirs.cluster_id not in self._fenced_by | self._lifted:
                self._fenced_by.add(theirs.cluster_id)
                self._update_fence()
        elif self._serves_after_restore() and self._is_predecessor(theirs):
            self._raise_alarm(name, fenced=theirs.fenced)

    async def run(self, probe: Probe) -> None:
        """Look for former members, clear the alarms of those that are gone, and notice a lifted fence. Never ends."""
        with Tasks("fencing", essential=True) as tasks:
            for name, address in self._former_peers:
                tasks.start(self._keep_probing(probe, name, address))
            while True:
                await asyncio.sleep(FENCE_CHECK_S)
                self._clear_old_alarms()
                if self._fenced_by:
                    self._update_fence()

    # -- in the restored cluster

    def _serves_after_restore(self) -> bool:
        return BACKUP_REVISION in self._node.machine.settings and self._node.ready() is None

    def _is_predecessor(self, theirs: Lineage) -> bool:
        restored_ms = self._node.machine.contents.restored_ms or math.inf  # until its first entry is applied here
        return theirs.fenced or (theirs.began_ms is not None and theirs.began_ms < restored_ms)

    async def _keep_probing(self, probe: Probe, name: str, address: Address) -> None:
        while True:
            is_reused = any(member.peer == str(address) for member in self._node.engine.configuration.members)
            if self._serves_after_restore() and not is_reused:
                await probe(name, address)
            await asyncio.sleep(FENCE_CHECK_S)

    def _raise_alarm(self, name: str, *, fenced: bool) -> None:
        if name in self._last_contact_s or len(self._last_contact_s) < limits.MEMBERS_MAX:
            self._last_contact_s[name] = self._loop.time()
            state = "it is fenced" if fenced else "it is not fenced, and may accept writes that this cluster never sees"
            detail = f"{name} still runs as a member of a cluster from before the restore; {state}"
            self._node.alarms.set(Alarm(FORMER_MEMBER, name, detail))

    def _clear_old_alarms(self) -> None:
        since_s = self._loop.time() - FORMER_MEMBER_SILENCE_S
        self._last_contact_s = {name: at_s for name, at_s in self._last_contact_s.items() if at_s > since_s}
        self._node.alarms.clear_except(FORMER_MEMBER, self._last_contact_s)

    # -- in its predecessor

    def _update_fence(self) -> None:
        """Bring the files and the node's fence up to date. The fence also holds if the disk fails."""
        disk = self._disk
        directory = self._directory
        try:
            self._lifted = _clusters(disk, directory, _LIFTED_PREFIX)
            self._fenced_by -= self._lifted
            for cluster in self._fenced_by - _clusters(disk, directory, _FENCED_PREFIX):
                disk.open(os.path.join(directory, _FENCED_PREFIX + cluster), create=True).close()
                disk.sync_dir(directory)
        except OSError as error:
            log.error("fence_not_stored", problem=str(error))

        successors = " and ".join(sorted(self._fenced_by))
        detail = f"{self._node.name} is fenced, because the restored cluster {successors} has replaced its cluster"
        self._node.fence.set_replaced(detail if successors else None)
