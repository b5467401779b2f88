"""Power loss on one node, several or all: unsynced data is lost. The victims are paused (SIGSTOP) so that they
acknowledge nothing more. With held disks (kvjepsen.held_disk), it is then enough to kill them.

Otherwise SIGKILL loses nothing that was written. So before the load starts, each node's data directory is moved onto a
file system in a disk image. The victims' images are copied, and they are killed and restarted on the copies.
"""

import asyncio
import os
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from kvcluster.privileged import DiskImage, copy_tree
from kvjepsen.checking.probes import SURVIVAL
from kvjepsen.nemesis.fault import READY_S_MAX, Fault, FaultContext, Injection
from kvjepsen.nemesis.survival import LastWrites
from kvjepsen.run.capabilities import Requirement
from kvjepsen.run.observer import gather_all, in_thread
from kvstore.util.plurals import plural

_IMAGE_BYTES: Final = 256 << 20
_ALL_NODES_PROBABILITY: Final = 0.6
_SYNC_MS: Final = (5, 25)  # so that some sync is always under way


class PowerLoss(Fault):
    """Simulates a power loss, in which nodes lose their unsynced data.

    It targets all nodes the first time and usually later, because survivors would hide a missing sync.
    """

    name = "power"
    title = "power loss: unsynced data is gone, for one node, some, or all"
    needs = frozenset({Requirement.PROCESSES, Requirement.UNSYNCED})
    nodes_min = 1
    kills_together = True
    probes = (SURVIVAL,)

    def __init__(self) -> None:
        self._images: dict[str, _DiskImagePower] = {}
        self._is_first = True

    @asynccontextmanager
    async def prepare(self, context: FaultContext) -> AsyncIterator[None]:
        self._images = {} if context.held_disks else {name: _DiskImagePower(context, name) for name in context.names}
        self._is_first = True
        try:
            await gather_all(image.set_up() for image in self._images.values())
            await in_thread(context.cluster.wait_ready, context.names, READY_S_MAX)
            yield
        finally:
            await gather_all(image.tear_down() for image in self._images.values())

    @asynccontextmanager
    async def inject(self, context: FaultContext) -> AsyncIterator[Injection]:
        hits_all = self._is_first or context.rng.random() < _ALL_NODES_PROBABILITY
        self._is_first = False
        targets = context.names if hits_all else context.random_minority()
        injection = Injection(targets, "simulated disks" if context.held_disks else "", duration_s=0.0)
        yield injection

        if context.has_fault_agent:
            await context.send_command(targets, slow_sync_ms=list(_SYNC_MS))
        writes = LastWrites(context, targets, ("one", "quorum", "all"))
        async with writes.writing():
            await asyncio.gather(*(in_thread(context.cluster.pause, name) for name in targets))

        if context.held_disks:
            await context.kill_at_once(targets)
        else:
            await gather_all(self._images[name].cut_power() for name in targets)
        await writes.restart_cut_off(targets)
        injection.effects.append(f"{plural(len(targets), 'node')} restarted on synced data only")


class _DiskImagePower:
    """Power control for a node whose data directory is on a disk image."""

    def __init__(self, context: FaultContext, name: str) -> None:
        self._context = context
        self._name = name
        self._data = context.cluster.topology.data_dir(name)
        home = context.cluster.topology.home(name)
        self._original_data = home / "data.aside"
        self._image: DiskImage = DiskImage(home / "disk.1", _IMAGE_BYTES)
        self._spare_image = home / "disk.2"
        self._mounted = False

    async def set_up(self) -> None:
        """Move the data directory onto an image."""
        await in_thread(self._context.cluster.stop, self._name)
        await in_thread(self._move_onto_image)
        await in_thread(self._context.cluster.start, self._name)

    def _move_onto_image(self) -> None:
        self._image.make()
        self._data.rename(self._original_data)
        self._data.mkdir(mode=0o700)
        self._mount(self._image)
        copy_durably(self._original_data, self._data)

    def _mount(self, image: DiskImage) -> None:
        image.mount(self._data)
        self._image = image
        self._mounted = True

    def _unmount(self) -> None:
        self._image.unmount(self._data)
        self._mounted = False

    async def cut_power(self) -> None:
        """Copy the paused node's image, kill the node, and mount the copy in its place."""
        old_image = self._image
        new_image = await in_thread(old_image.copy, self._spare_image)
        await in_thread(self._context.cluster.kill, self._name)
        await in_thread(self._unmount)
        await in_thread(old_image.remove)
        await in_thread(self._mount, new_image)
        self._spare_image = old_image.path

    async def tear_down(self) -> None:
        """Copy the image's contents back to a plain directory. The node stays stopped."""
        await in_thread(self._context.cluster.stop, self._name)
        await in_thread(self._move_off_image)

    def _move_off_image(self) -> None:
        if self._mounted:
            plain_copy = self._data.with_name("data.back")
            plain_copy.mkdir(mode=0o700)
            copy_tree(self._data, plain_copy)
            self._unmount()
            self._data.rmdir()
            plain_copy.rename(self._data)
            shutil.rmtree(self._original_data)
        elif self._original_data.exists():
            _restore(self._original_data, self._data)
        self._image.remove()
        self._spare_image.unlink(missing_ok=True)


def copy_durably(source: Path, target: Path) -> None:
    """Copy a node's files and sync them. A power loss would otherwise undo what the node had synced in `source`."""
    copy_tree(source, target)
    for path in (target, *target.rglob("*")):
        fd = os.open(path, os.O_RDONLY)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)


def _restore(original: Path, data: Path) -> None:
    """Restore the original data directory after an incomplete move onto the image."""
    if data.exists():
        shutil.rmtree(data)
    original.rename(data)
