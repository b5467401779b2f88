"""How a new cluster takes over the contents of a backup, or of a member that has lost its majority.

N1. Revisions continue far above any that the old cluster can have reached, so that they never go backwards for its
    clients. The history is compacted, so that a watch or a read of it fails with Compacted.
N2. The id counters skip ahead too, so a lease or session that the old cluster issued after the backup never belongs
    to another client here.
N3. Everything else stays: records, tombstones, stamps, leases, deadlines, sessions, idempotency keys, and the marks
    and results of level ONE writes. Retries get the same results. The receipt of a missing write says "lost": its
    sequence is above the mark, or its epoch is neither kept nor older than those that are. The time since the backup
    counts as downtime (rule D5 of `expiry_deadlines`).
N4. Users and roles stay, but signing keys do not, so tokens of one cluster are invalid in the other. With
    `without_auth`, auth is disabled in the new cluster; this restores access after root's password is lost.
"""

from typing import Final

from kvstore.state.changes import History
from kvstore.state.contents import Contents

REVISIONS_SKIPPED: Final = 1_000_000_000


def reset_for_new_cluster(contents: Contents, *, without_auth: bool = False) -> None:
    """Prepare restored `contents` for a new cluster.

    Advances the revision and the counters of lease and session ids by REVISIONS_SKIPPED, and drops the history and the
    signing keys. `without_auth` also disables auth.
    """
    contents.revision += REVISIONS_SKIPPED
    contents.history = History()
    contents.history.compacted = contents.revision
    contents.leases.next_id += REVISIONS_SKIPPED
    contents.sessions.next_number += REVISIONS_SKIPPED
    contents.deadlines.resumed_term = 0  # the new cluster has terms of its own
    contents.auth.reset_for_new_cluster(without_auth=without_auth)
