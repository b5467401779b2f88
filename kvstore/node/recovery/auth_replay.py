"""How far a restarted node must replay its log before it may authorize a request."""

from kvstore.model import commands
from kvstore.node.base.directory import DataDirectory
from kvstore.storage.entry import REGULAR_ENTRY


def last_auth_change(opened: DataDirectory) -> tuple[int, int] | None:
    """(term, index) of the last entry after the snapshot that changes users, roles or signing keys, if there is one.

    Entries beyond the stored commit index count too. That index is written lazily, so the node may have applied them.
    """
    entries = opened.journal.log.entries_after(opened.machine.applied_index)
    changes = (
        (term, index)
        for command, index, term in entries
        if command[:1] == REGULAR_ENTRY and commands.changes_auth(command[1:])
    )
    return max(changes, default=None)
