"""The first election of a new cluster: when a node with an empty directory may vote (rule M6 of `membership`).

A founder with an empty directory cannot tell whether the cluster is new, or whether it has lost its disk,
with its votes and acknowledged entries. If two of three members lost their disks, restarted with their old flags and
voted, they would found a second, empty cluster although the third still has the log.

So a node whose directory is empty neither votes nor campaigns until

- every other founder has reported, in a handshake since this start, that it has no log either: then none of
  them holds a committed entry, and they may found the cluster; or
- a leader has reached it: then the cluster was founded without this directory. The node records that durably. Like
  any joining node, it takes part in elections once its log lists its directory (M7).

A node that has a log, or has voted before, does not wait. Two cases are undecidable. If all founders have lost
their disks, they look like a new cluster. And an unreachable member may or may not have a log; with `incomplete`, an
operator asserts that the unreachable members have no log. A member counts as unreachable if no handshake with it has
taken place within `UNREACHABLE_AFTER_S`. Any other member must still report that it has no log, even if it fails later.
That includes one that refuses this node, as a member with a log does when it knows another directory under this name.
"""

import math
from collections.abc import Callable
from typing import Final

from kvstore.raft.context import Context
from kvstore.transport.interfaces import Peer

# Long enough for several attempts to connect, in either direction.
UNREACHABLE_AFTER_S: Final = 2.0


class FirstElection:
    """Keeps a node with an empty directory from voting until all other founders have reported an empty log.

    `record_join` durably marks the directory as one that has joined an existing cluster. `founds` is false if it has
    that mark already, or was restored from a backup.
    """

    def __init__(self, context: Context, record_join: Callable[[], None], *, founds: bool, incomplete: bool) -> None:
        journal = context.journal
        self._context = context
        self._record_join = record_join
        self._incomplete = incomplete

        # A founder's new directory has only the initial no-op and the first configuration, both at index 1.
        is_empty = journal.last_index == 1 and journal.term == 0 and journal.configuration.index == 1
        self._missing = set(journal.configuration.voters) - {context.name} if is_empty else set()
        """The founders that have not reported an empty log yet."""
        self._founds = founds  # until `join`
        self._may_have_logs: set[str] = set()  # members that were reachable, and have not reported an empty log
        self._skips_unreachable_from_s = math.inf  # never, unless `incomplete`

    def start(self) -> None:
        """Begin the time in which the other members can connect."""
        if self._incomplete:
            self._skips_unreachable_from_s = self._context.now_s + UNREACHABLE_AFTER_S

    @property
    def is_founder(self) -> bool:
        """Whether this node and all other founders started with empty data directories, as a new cluster.

        If so, no other directory has had its name. Otherwise it may be a member that has lost its disk, and with it
        its votes and acknowledged entries.
        """
        return self._founds and not self.waits_for

    @property
    def is_undecided(self) -> bool:
        """Whether it is still open if this node founds the cluster or joins it."""
        # With `incomplete`, a node takes part in the first election, and so gets a term, although members are missing.
        return bool(self._missing) and self._context.journal.term == 0

    @property
    def must_wait(self) -> bool:
        """Whether this node may not vote yet."""
        return bool(self.waits_for)

    @property
    def waits_for(self) -> tuple[str, ...]:
        """The members that keep this node from voting: they may have a log, or have not connected yet."""
        if not self.is_undecided:
            return ()
        skips_unreachable = self._context.now_s >= self._skips_unreachable_from_s
        return tuple(sorted(self._may_have_logs if skips_unreachable else self._missing))

    def on_handshake(self, peer: Peer) -> bool:
        """Record whether `peer` has a log. Returns True if this node had to wait until now, and may now vote."""
        had_to_wait = self.must_wait
        if peer.has_log:
            self._record_log(peer)
        else:
            self._missing.discard(peer.name)
            self._may_have_logs.discard(peer.name)
        return had_to_wait and not self.must_wait

    def on_incoming(self, peer: Peer) -> None:
        """Record the log of a `peer` that has dialed this node, which may be unable to dial back."""
        if peer.has_log:
            self._record_log(peer)

    def on_refusal(self, name: str) -> None:
        """Record that `name` is reachable, although its handshake has failed."""
        if name in self._missing:
            self._may_have_logs.add(name)

    def _record_log(self, peer: Peer) -> None:
        # The log of a member that was added later counts too. A node that only waits to join does not: no applied
        # entry lists its directory, so it reports no position.
        is_registered = peer.identity_position != (0, 0)
        if self.is_undecided and (peer.name in self._missing or is_registered):
            self._may_have_logs.add(peer.name)

    def join(self) -> None:
        """Become a joining node for good, because the cluster already has a leader. Raises StorageFull."""
        self._record_join()
        self._context.has_joined = True
        self._founds = False
        self._missing.clear()
