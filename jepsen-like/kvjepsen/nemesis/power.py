"""Power loss on one node, several or all: unsynced data is lost. Before the load starts, each node's data directory is
moved onto a file system in a disk image. To inject the fault, the victims are paused (SIGSTOP) so that they acknowledge
nothing more, their images are copied, and they are killed and restarted on the copies. A skipped fsync really loses
data here, whereas SIGKILL alone loses nothing that was written.

If images cannot be mounted, the nodes buffer unsynced data in memory (kvjepsen.held_disk), and pausing and killing them
is enough.
"""

import asyncio
import shutil
from collections.abc import AsyncIterator, Awaitable, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from kvcluster.privileged import Image, copy_tree
from kvjepsen.nemesis.fault import READY_S_MAX, Fault, Field, Struck
from kvjepsen.run.capabilities import Need

_IMAGE_BYTES: Final = 256 << 20
_ALL_SHARE: Final = 0.6


class Power(Fault):
    """Usually hits all nodes, because otherwise the others would restore the data that a victim has lost."""

    name = "power"
    title = "power loss: unsynced data is gone, for one node, some, or all"
    needs = frozenset({Need.PROCESSES, Need.UNSYNCED})
    nodes_min = 1

    def __init__(self) -> None:
        self._sockets: dict[str, _Held | _Socket] = {}

    @asynccontextmanager
    async def prepared(self, field: Field) -> AsyncIterator[None]:
        self._sockets = {name: (_Held if field.held_disks else _Socket)(field, name) for name in field.names}
        try:
            await _all(socket.plug_in() for socket in self._sockets.values())
            await field.blocking(field.cluster.wait_ready, field.names, READY_S_MAX)
            yield
        finally:
            await _all(socket.unplug() for socket in self._sockets.values())

    @asynccontextmanager
    async def strike(self, field: Field) -> AsyncIterator[Struck]:
        victims = field.names if field.rng.random() < _ALL_SHARE else field.minority()
        struck = Struck(victims, "disks that hold back" if field.held_disks else "", held_s=0.0)
        yield struck
        await asyncio.gather(*(field.blocking(field.cluster.pause, name) for name in victims))
        lost = await asyncio.gather(*(self._sockets[name].cut() for name in victims))
        struck.effects.append(f"{sum(lost)} nodes started on what had been synced")


class _Held:
    """Power control for a node that uses kvjepsen.held_disk, and so loses unsynced data when it is killed."""

    def __init__(self, field: Field, name: str) -> None:
        self._field = field
        self._name = name

    async def plug_in(self) -> None:
        """Nothing to set up."""

    async def cut(self) -> int:
        """Kill the paused node and restart it on its synced data. Return 1, the number of nodes restarted."""
        await self._field.blocking(self._field.cluster.kill, self._name)
        await self._field.blocking(self._field.cluster.start, self._name)
        return 1

    async def unplug(self) -> None:
        """Nothing to clean up."""


class _Socket:
    """Power control for a node whose data directory is on a disk image."""

    def __init__(self, field: Field, name: str) -> None:
        self._field = field
        self._name = name
        self._data = field.cluster.topology.data_dir(name)
        home = field.cluster.topology.home(name)
        self._aside = home / "data.aside"
        self._image: Image = Image(home / "disk.1", _IMAGE_BYTES)
        self._other = home / "disk.2"
        self._mounted = False

    async def plug_in(self) -> None:
        """Move the data directory onto an image."""
        await self._field.blocking(self._field.cluster.stop, self._name)
        await self._field.blocking(self._move_in)
        await self._field.blocking(self._field.cluster.start, self._name)

    def _move_in(self) -> None:
        self._image.make()
        self._data.rename(self._aside)
        self._data.mkdir(mode=0o700)
        self._mount(self._image)
        copy_tree(self._aside, self._data)

    def _mount(self, image: Image) -> None:
        image.mount(self._data)
        self._image, self._mounted = image, True

    def _unmount(self) -> None:
        self._image.unmount(self._data)
        self._mounted = False

    async def cut(self) -> int:
        """Copy the paused node's image, kill the node, and restart it on the copy. Return 1, the number restarted."""
        before = self._image
        copied = await self._field.blocking(before.copy, self._other)
        await self._field.blocking(self._field.cluster.kill, self._name)
        await self._field.blocking(self._unmount)
        await self._field.blocking(before.remove)
        await self._field.blocking(self._mount, copied)
        self._other = before.path
        await self._field.blocking(self._field.cluster.start, self._name)
        return 1

    async def unplug(self) -> None:
        """Copy the image's contents back to a plain directory. The node stays stopped."""
        await self._field.blocking(self._field.cluster.stop, self._name)
        await self._field.blocking(self._move_out)

    def _move_out(self) -> None:
        if self._mounted:
            back = self._data.with_name("data.back")
            back.mkdir(mode=0o700)
            copy_tree(self._data, back)
            self._unmount()
            self._data.rmdir()
            back.rename(self._data)
            shutil.rmtree(self._aside)
        elif self._aside.exists():
            _restore(self._aside, self._data)
        self._image.remove()
        self._other.unlink(missing_ok=True)


def _restore(aside: Path, data: Path) -> None:
    """Restore the original data directory after an incomplete move onto the image."""
    if data.exists():
        shutil.rmtree(data)
    aside.rename(data)


async def _all(works: Iterable[Awaitable[None]]) -> None:
    """Await all of `works`, even if some fail, then raise the first exception."""
    for result in await asyncio.gather(*works, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
