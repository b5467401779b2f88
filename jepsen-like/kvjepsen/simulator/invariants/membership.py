"""The rules of membership.

- M1: The configuration in effect is the last one in the log, compacted entries included. That of a snapshot is the last
  one up to its index. A leader replicates to exactly these members.
- M2: A change adds or removes at most one voter.
- M3: A leader appends a change only after it has committed the previous one, and an entry of its own term.
- M4: A new member is a learner.
- M5: A member is registered with a data directory of its name, and keeps it.
- M6: A node with an empty log votes only if its directory is a founder's first, and all founders have started.
- M7: A node votes and campaigns only while it is listed with its own directory. Only a voter campaigns. A learner is
  promoted only after it has stored its registration.
"""

from collections.abc import Mapping
from typing import Any

from kvjepsen.simulator.invariants.observer import Observer
from kvstore.model.membership import Configuration, Member
from kvstore.node.base.directory import DataDirectory
from kvstore.raft.membership import decode_configuration
from kvstore.storage.entry import CONFIGURATION
from kvstore.testing.cluster import SimCluster, SimProcess

Configurations = dict[tuple[int, int], Configuration]
"""The configuration as of each entry that any log has held, by (index, term). Log matching makes it unique."""


class MembershipRules(Observer):
    """Checks the rules above. All processes of a cluster share `configurations` and `founding_identities`."""

    def __init__(
        self,
        cluster: SimCluster,
        process: SimProcess,
        opened: DataDirectory,
        configurations: Configurations,
        founding_identities: set[str],
    ) -> None:
        super().__init__(cluster, process, opened)
        self._configurations = configurations
        if not configurations:  # the first process is a founder
            self._record_first_log(opened.initial)
        self._first_index, _term = min(configurations)

        # A founder's first directory may return on another host, after its own was wiped.
        if self.node.name in cluster.first_names and self.node.name not in cluster.wiped:
            founding_identities.add(self.identity)
        self._has_founded = self.identity in founding_identities

        self._check_snapshot()
        self.on_change()

    def _record_first_log(self, initial: Configuration) -> None:
        """Take the log with which the run begins as it is. It is empty, unless an earlier release has written it."""
        configuration = initial
        self._configurations[self.journal.log[0].id] = configuration
        for entry in self.journal.log[1:]:
            if entry.command.startswith(CONFIGURATION):
                configuration = decode_configuration(entry.command)
            self._configurations[entry.id] = configuration

    def on_event(self, event: str, about: Mapping[str, Any]) -> None:
        if event in ("snapshot_taken", "snapshot_installed"):
            self._check_snapshot()
        elif event in ("pre_vote", "election", "vote_granted"):
            self._check_right_to_vote(campaigns=event != "vote_granted")

    def on_change(self) -> None:
        in_effect = self.journal.configuration
        self._compare("uses", in_effect, self._configuration_at(self.journal.last_index))

        leadership = self.engine.leadership
        if leadership is not None:
            own = {self.node.name}
            replicates_to_members = leadership.progress.keys() == {*in_effect.names} - own
            counts_voters = {*leadership.peers} == {*in_effect.voters} - own
            if not (replicates_to_members and counts_voters):
                self.fail("M1", f"replicates to {[*leadership.progress]} and counts {leadership.peers} in {in_effect}")

    def _check_snapshot(self) -> None:
        info = self.snapshots.latest()
        if info is not None and info.index > self._first_index:
            expected = self._configurations[info.index, info.term]
            self._compare(f"has a snapshot up to entry {info.index} with", info.configuration, expected)

    def _compare(self, verb: str, actual: Configuration, expected: Configuration) -> None:
        # Before the first change, each node has the members from its own settings.
        if actual != expected and max(actual.index, expected.index) > self._first_index:
            self.fail("M1", f"{verb} {actual} instead of {expected}")

    def _configuration_at(self, index: int) -> Configuration:
        """The configuration as of an entry of this log. A change that no log has held before is checked."""
        log = self.journal.log
        # Go back to the last entry whose configuration is known, and then forward through the new entries.
        known_index = index
        while (configuration := self._configurations.get((known_index, log.term_at(known_index) or 0))) is None:
            if known_index == log.first_index:
                return self.journal.configuration  # an empty directory that joins a restored cluster
            known_index -= 1

        for new_index in range(known_index + 1, index + 1):
            entry = log[new_index - log.first_index]
            if entry.command.startswith(CONFIGURATION):
                changed = decode_configuration(entry.command)
                self._check_change(configuration, changed, entry.term)
                configuration = changed
            self._configurations[new_index, entry.term] = configuration
        return configuration

    def _check_change(self, before: Configuration, after: Configuration, term: int) -> None:
        if len({*before.voters} ^ {*after.voters}) > 1:
            self.fail("M2", f"changes the voters from {before.voters} to {after.voters}")

        commit_index = self.journal.commit_index
        if commit_index < before.index:
            self.fail("M3", f"appends the change {after.index} before it has committed the change {before.index}")
        if self.journal.log.term_at(commit_index) != term:
            self.fail("M3", f"appends the change {after.index} before it has committed an entry of its term {term}")

        for member in after.members:
            former = before.member(member.name)
            if member != former:
                self._check_member(former, member)

    def _check_member(self, before: Member | None, after: Member) -> None:
        if before is None:
            if after.voter:
                self.fail("M4", f"adds {after.name} as a voter")
            return

        monitors = (*self.cluster.monitors.values(), *self.cluster.lost_disks)
        journals = [
            monitor.journal
            for monitor in monitors
            if (monitor.member_name, monitor.identity) == (after.name, after.identity)
        ]
        may_register = not before.identity and journals  # only once, and with a directory of its name
        if after.identity != before.identity and not may_register:
            self.fail("M5", f"registers {after} in place of {before}")

        if after.voter and not before.voter:
            durable = ((journal.durable_index, journal.log.term_at(journal.durable_index) or 0) for journal in journals)
            stored = (self._configurations[entry] for entry in durable if entry in self._configurations)
            identities = (member.identity for configuration in stored for member in configuration.members)
            if after.identity not in identities:
                self.fail("M7", f"promotes {after.name}, which has not stored its registration")

    def _check_right_to_vote(self, *, campaigns: bool) -> None:
        cluster = self.cluster
        name = self.node.name
        has_founded = self._has_founded
        is_log_empty = self.journal.last_index == 1  # every log begins with a no-op
        have_founders_started = all(map(cluster.starts.get, cluster.first_names))
        if is_log_empty and not (has_founded and have_founders_started):
            self.fail("M6", "takes part in an election with an empty data directory")

        own = self.journal.configuration.member(name)
        # A founder is listed without an identity until it has registered.
        is_listed = own is not None and (own.identity == self.identity or (has_founded and not own.identity))
        if not is_listed or (campaigns and name not in self.journal.configuration.voters):
            self.fail("M7", f"takes part in an election with the directory {self.identity}, and is listed as {own}")
