"""Fills the file system at the given path with a kvstore journal, and prints the results as JSON."""

import json
import os
import sys

from kvstore.errors import StorageFull
from kvstore.storage.disk import OsDisk
from kvstore.storage.journal import Journal

SEGMENT_BYTES = 64 << 10
COMMAND = b"\0" + b"v" * 1_000


def main(directory: str) -> None:
    """Append until the disk is full, then read, restart, and free space."""
    path = os.path.join(directory, "journal")
    journal = Journal.open(OsDisk(), path, segment_bytes=SEGMENT_BYTES)
    acknowledged = 1
    refused = 1
    while refused < 10:
        index = journal.last_index + 1
        journal.append(COMMAND, index, term=1)
        try:
            journal.sync()
            acknowledged = index
        except StorageFull:
            refused += 1

    journal.truncate(acknowledged + 1)
    journal.set_term(2, "a")
    journal.sync(reserve=True)
    term_with_reserve = journal.durable_term == 2
    journal.close()

    reopened = Journal.open(OsDisk(), path, segment_bytes=SEGMENT_BYTES)
    results = {
        "acknowledged": acknowledged,
        "readable": all(command == COMMAND for command, _, _ in reopened.entries[1:]),
        "last_after_restart": reopened.entries[-1].index,
        "term_with_reserve": term_with_reserve,
    }
    print(json.dumps(results))
    reopened.close()


if __name__ == "__main__":
    main(sys.argv[1])
