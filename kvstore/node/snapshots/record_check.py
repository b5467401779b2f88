"""Verifies the hashes of the records that a node has loaded at its start, while it serves.

The snapshot's checksums, which reveal damage on disk, were verified before. A record's hash also reveals a change in
memory before the snapshot was written. Computing all hashes takes several times as long as loading the records.
"""

import asyncio
from typing import Final

from kvstore.errors import CorruptData
from kvstore.state.machine import MachineOwner
from kvstore.storage.journal_format import CORRUPTION_ADVICE

RECORD_CHECK_KEYS_MAX: Final = 500  # whose hashes are verified in one slice, after a start
RECORD_CHECK_BYTES_MAX: Final = 1 << 20
RECORD_CHECK_PAUSE_S: Final = 0.005


async def verify_records(state: MachineOwner, snapshot_path: str) -> None:
    """Hash all records, in slices with pauses between them. Raises CorruptData."""
    after = None
    while True:
        page, _, after = state.machine.range(
            b"", None, after=after, limit=RECORD_CHECK_KEYS_MAX, bytes_max=RECORD_CHECK_BYTES_MAX
        )
        for key, record in page:
            if not state.machine.matches_hash(key):
                problem = f"a key that was written at revision {record.mod_revision} does not match its hash"
                raise CorruptData(snapshot_path, 0, problem, CORRUPTION_ADVICE)
        if after is None:
            return
        await asyncio.sleep(RECORD_CHECK_PAUSE_S)
