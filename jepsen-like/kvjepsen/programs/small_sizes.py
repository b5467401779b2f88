"""Internal sizes that no setting changes, made so small that a node meets their bounds many times a second."""

import os
from typing import Final

from kvstore import limits
from kvstore.node.base.directory import open_directory

ENV_VARIABLE: Final = "KV_SMALL_SIZES"

SEGMENT_BYTES: Final = 12 << 10
LIMITS: Final = {
    "SEGMENT_BYTES": SEGMENT_BYTES,
    "HINT_SEGMENT_BYTES": SEGMENT_BYTES,
    "HINTS_BATCH_BYTES_MAX": 4 << 10,
    "APPEND_ENTRIES_MAX": 16,
    "SNAPSHOT_CHUNK_BYTES": 32 << 10,
    "WATCH_QUEUE_CHANGES_MAX": 4,
    "WATCH_SLICE_CHANGES_MAX": 16,
}


def install_if_enabled() -> None:
    """Lower the limits of this process, if the environment variable requests it."""
    if os.environ.pop(ENV_VARIABLE, ""):
        vars(limits).update(LIMITS)
        defaults = open_directory.__kwdefaults__  # they were bound at the import
        assert defaults is not None
        defaults["segment_bytes"] = SEGMENT_BYTES
