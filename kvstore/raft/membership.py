"""Membership changes, one at a time (dissertation 4), and the configuration that is in effect on this member.

M1  A configuration is effective as soon as it is appended, committed or not. If its entry is truncated, the one
    before it is effective again: it is looked up in the log or, if the log has none, in the snapshot.
M2  At most one voter is added or removed at a time, so that any two majorities of neighbouring configurations
    overlap.
M3  A change may begin only when the previous change is committed and the leader has committed an entry of its own term
    (dissertation 4.1, as corrected in 2015).
M4  A new member begins as a learner: it gets the log, but counts in no quorum until it has caught up and can serve.
    So adding a member never makes the cluster less available.
M5  A member is identified by its name and by the identity of its data directory. The leader records that identity when
    the member first answers a request that was sent after it joined. From then on, a node with the same name but
    another data directory is refused. An open connection is not enough: it may be left over from a former member with
    the same name whose host failed without closing it. A node that has missed a replacement accepts the new directory,
    which may be the leader. It cannot get that directory's vote, because its log lacks the committed removal.
    When it learns of the replacement, it closes its connections to the former directory.
M6  A node with an empty data directory votes only in the first election of a new cluster, and only after every other
    founder has reported that it has no log either (first_election.py).
M7  A node votes and campaigns only while its configuration lists its own data directory. A joining node replays old
    configurations, in which its name may belong to a former member whose votes and entries it lacks. The first
    configuration has no identities, and lists only the directories that founded the cluster. A learner is promoted
    only after it has stored its registration, so it can vote even if it has not received its promotion.

Unmodified PySyncObj enforces neither M2 nor M3: its check for a change in progress is dead code, and changes take
effect only when they are applied (reproduced as fact 14 in jepsen-like/regressions).
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgpack

from kvstore.model.membership import Configuration, Member
from kvstore.raft import assertions, rules
from kvstore.raft.context import Context
from kvstore.raft.interfaces import Objection, ProposalCallback
from kvstore.raft.proposals import PendingProposals
from kvstore.storage.entry import CONFIGURATION, LogEntry

# A learner is promoted only while it lacks at most this many entries.
PROMOTION_LAG_ENTRIES_MAX: Final = 256


def encode_configuration(configuration: Configuration) -> bytes:
    """Encode `configuration` as a log entry's command."""
    packed: bytes = msgpack.packb(configuration.as_wire())
    return CONFIGURATION + packed


def decode_configuration(command: bytes) -> Configuration:
    """Decode the command of a configuration entry. Raises ValueError if it is malformed."""
    try:
        wire = msgpack.unpackb(command[1:], strict_map_key=True)
    except (ValueError, msgpack.UnpackException) as error:
        raise ValueError(f"not a configuration: {error}") from error
    return Configuration.from_wire(wire)


def latest_configuration(entries: Sequence[LogEntry], below: Configuration, up_to: int | None = None) -> Configuration:
    """The latest configuration in `entries`, or the fallback `below` if they contain none (M1).

    If `up_to` is given, entries with a higher index are ignored.
    """
    for entry in reversed(entries):
        if up_to is not None and entry.index > up_to:
            continue
        if entry.command.startswith(CONFIGURATION):
            return decode_configuration(entry.command)
    return below


def find_objection(
    present: Configuration, members: tuple[Member, ...], *, commit_index: int, own_term_committed: bool
) -> Objection | None:
    """The reason why the membership cannot change from `present` to `members` now, or None if it can.

    A change may add or remove at most one voter (M2). The previous change and an entry of the leader's own term must
    both be committed (M3).
    """
    if not own_term_committed:
        # An earlier leader's uncommitted change could still win, and differ from this one by two voters.
        return Objection("the leader has not committed an entry of its own term yet", temporary=True)
    if present.index > commit_index:
        # For a member that has received neither, two changes in a row are one change of two voters.
        return Objection("another membership change is in progress; only one at a time is allowed", temporary=True)

    voters = {member.name for member in members if member.voter}
    if not voters:
        return Objection("a cluster needs at least one voter", temporary=False)
    if len(voters ^ set(present.voters)) > 1:
        # The old and the new voters could have disjoint majorities, and each elect a leader.
        return Objection("only one voter can be added or removed at a time", temporary=False)
    return None


def with_identities(present: Configuration, known: Mapping[str, str]) -> tuple[Member, ...]:
    """The members of `present`, with missing data directory identities filled in from `known`, by member name (M5)."""
    return tuple(
        member if member.identity else member._replace(identity=known.get(member.name, ""))
        for member in present.members
    )


def with_addresses(present: Configuration, found: Mapping[str, str]) -> tuple[Member, ...]:
    """The members, with the peer addresses in `found` replacing the configured ones."""
    return tuple(member._replace(peer=found.get(member.name, member.peer)) for member in present.members)


def with_learner(present: Configuration, name: str, peer: str) -> tuple[Member, ...]:
    """The members plus the new member `name`, which starts as a learner (M4)."""
    # The learner has no HTTP address, no vote and no recorded identity yet.
    return tuple(sorted([*present.members, Member(name, peer, "", False, "")]))


def with_promoted_learner(present: Configuration, name: str) -> tuple[Member, ...]:
    """The members, with `name` promoted to voter."""
    return tuple(member._replace(voter=True) if member.name == name else member for member in present.members)


def without_member(present: Configuration, name: str) -> tuple[Member, ...]:
    """The members except `name`."""
    return tuple(member for member in present.members if member.name != name)


class ActiveConfiguration:
    """Keeps the membership configuration that this node uses consistent with its log.

    `changed` is called whenever a new configuration takes effect. `initial` is used until the log or a snapshot
    contains a configuration.
    """

    def __init__(self, context: Context, initial: Configuration, changed: Callable[[], None]) -> None:
        self._context = context
        self._initial = initial
        self._changed = changed

    def apply_to_core(self) -> None:
        """Pass the voters and learners of the current configuration to PySyncObj."""
        others = [member for member in self._context.journal.configuration.members if member.name != self._context.name]
        self._context.core.set_members(
            [member.name for member in others if member.voter], [member.name for member in others if not member.voter]
        )

    def adopt(self, configuration: Configuration) -> None:
        """Make `configuration` the active one, unless it already is."""
        if configuration != self._context.journal.configuration:
            self._context.journal.set_configuration(configuration)
            self.on_configuration_replaced()

    def adopt_if_joining(self, configuration: Configuration) -> None:
        """On a joining node, adopt a member list obtained from the cluster, unless its log has a configuration.

        Members may have been added since the node started. It needs to know them, because it must accept the current
        leader in order to receive the log. The list does not affect any vote.
        """
        if self._context.journal.configuration.index == 0:
            self.adopt(configuration)

    def on_configuration_replaced(self) -> None:
        """Tell PySyncObj and the host that the journal has a new configuration."""
        self.apply_to_core()
        self._changed()

    def recompute(self) -> None:
        """Recompute the configuration from the log, after a configuration entry was appended or truncated (M1)."""
        latest = self.configuration_at(self._context.journal.last_index)
        previous = self.configuration_at(latest.index - 1)
        # Not checked if the previous configuration comes from this node's settings, or was compacted.
        if 1 < previous.index < latest.index:
            assertions.check_configuration_change(previous, latest)
        self.adopt(latest)

    def configuration_at(self, index: int) -> Configuration:
        """The configuration that was in effect at log index `index`, for a snapshot that ends there."""
        entries = self._context.journal.log.configuration_candidates()
        return latest_configuration(entries, self._configuration_before_log(), index)

    def change(
        self, members: tuple[Member, ...], pending: PendingProposals, done: ProposalCallback, *, leads: bool
    ) -> Objection | None:
        """Change the membership to `members` by appending a configuration entry, which takes effect at once.

        Returns None, or the reason why the change is not allowed now (M2, M3).
        """
        core = self._context.core
        journal = self._context.journal
        own_term_committed = leads and rules.has_committed_in_term(
            rules.term_at(journal.entries, core.commit_index), core.term
        )
        objection = find_objection(
            journal.configuration, members, commit_index=core.commit_index, own_term_committed=own_term_committed
        )
        if objection is not None:
            return objection

        index = journal.last_index + 1
        configuration = Configuration(index, tuple(sorted(members)))
        assertions.check_configuration_change(journal.configuration, configuration)
        journal.append(encode_configuration(configuration), index, core.term)
        pending.add(index, core.term, done)
        self.adopt(configuration)
        return None

    def _configuration_before_log(self) -> Configuration:
        info = self._context.snapshots.latest()
        return self._initial if info is None else info.configuration
