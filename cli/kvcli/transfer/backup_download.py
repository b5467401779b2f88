"""Downloads a backup for `kv snapshot save`, and reports its progress on a terminal."""

import asyncio
import itertools
from typing import TYPE_CHECKING, Final

from kvcli import output
from kvcli.display.progress import human_bytes
from kvcli.transfer.output_files import Target
from kvstore import limits
from kvstore.errors import LocalError
from kvstore.util import file_calls
from kvstore.util.tasks import Tasks

if TYPE_CHECKING:
    from kvstore.client import AsyncClient, LevelName

_REPORT_S: Final = 5


class TruncatedBackup(LocalError):
    """A streamed backup ended early."""

    exit_code = 4


class BackupDownload:
    """Writes a backup to `target`. It is the file that `AsyncClient.backup` gets."""

    def __init__(self, target: Target) -> None:
        self._file = target.file
        self._is_stream = target.path is None
        # See `kvstore.storage.large_file`.
        self._syncs_in_steps = target.path is not None and not file_calls.is_on_fuse(target.path)
        self._size = 0
        self._unsynced_bytes = 0
        self._has_reported = False

    async def run(self, client: AsyncClient, level: LevelName) -> None:
        """Download the backup. A quick one prints nothing."""
        async with Tasks("backup progress") as tasks:
            if output.shows_progress():
                tasks.start(self._report_progress())
            await client.backup(self, level=level)
        self._file.flush()

        if self._has_reported and not self._is_stream:
            output.message(f"verifying {human_bytes(self._size)}")

    async def _report_progress(self) -> None:
        for seconds in itertools.count(_REPORT_S, _REPORT_S):
            await asyncio.sleep(_REPORT_S)
            state = f"received {human_bytes(self._size)}" if self._size else "waiting for a node's snapshot"
            output.message(f"{state}, {seconds} s")
            self._has_reported = True

    def write(self, data: bytes) -> None:
        """Append `data`. A file is synced in steps, because one large sync would stall a node on the same disk."""
        self._file.write(data)
        self._size += len(data)
        self._unsynced_bytes += len(data)

        if self._unsynced_bytes >= limits.SNAPSHOT_UNSYNCED_BYTES_MAX and self._syncs_in_steps:
            self._file.flush()
            file_calls.sync_data(self._file.fileno())
            self._unsynced_bytes = 0

    def seek(self, offset: int) -> None:
        """Rewind for an attempt at another node. A stream that has begun raises TruncatedBackup."""
        if not self._is_stream:
            self._file.seek(offset)
        elif self._size:
            raise TruncatedBackup("the node failed during the backup, and the output is incomplete. Try again.")
        self._size = offset

    def truncate(self) -> None:
        """Drop what an earlier attempt has written."""
        if not self._is_stream:
            self._file.truncate()
