"""The Raft library PySyncObj, which holds a node's term, vote and role. All use of the library is in this module.

As published, the library runs its own thread, sockets and files, and replies before anything is synced. kvstore must
decide itself when a message may leave. So `Core`, a subclass of SyncObj, gives the library a clock, a log and a network
that do no I/O.

The library makes these decisions of Raft. All others are kvstore's own (`rules`).

- **To campaign:** the node begins the next term, and votes for itself (`campaign_if_due`).
- **To vote:** for one candidate in a term, and only if that candidate's last entry has a later term than this node's,
  or the same term and at least the same index (`vote`).
- **To lead,** with the votes of a majority (`count_vote`).
- **To follow** a new leader, and to replace the entries that conflict with its log (`follow`, `replace_tail`).

A method such as `Core.vote` or `Core.replace_tail` builds the message that the library expects, delivers it, and
returns what the library has decided. The library's messages never leave this module.

This needs some of the library's private names, which are listed at the end. A test checks that they still exist, and
explains what to do if a new version changes them.
"""

import random
from collections.abc import Callable, Collection, Sequence
from operator import attrgetter
from typing import Any, Final, NamedTuple, Protocol

from pysyncobj import syncobj
from pysyncobj.node import Node
from pysyncobj.syncobj import SyncObj, SyncObjConf
from pysyncobj.transport import Transport

from kvstore.storage.entry import EntryId, LogEntry

FOLLOWER: Final = 0
CANDIDATE: Final = 1
LEADER: Final = 2
ROLE_NAMES: Final = ("follower", "candidate", "leader")


class EngineFault(Exception):
    """A Raft invariant was violated. The node stops rather than continue in an unknown state."""


class _Sent(NamedTuple):
    """A message that PySyncObj has addressed to `peer`."""

    peer: str
    message: dict[str, Any]


def _library_attribute(name: str) -> Any:
    """A read-only property that exposes PySyncObj's private attribute `name`."""
    return property(attrgetter(name))


def _redirect_to(name: str) -> Any:
    """A property that makes PySyncObj read and write `Core`'s attribute `name` in place of a private attribute."""

    def put(core: Core, value: Any) -> None:
        setattr(core, name, value)

    return property(attrgetter(name), put)


class Core(SyncObj):
    """PySyncObj, reduced to elections and the follower's side of replication. `Leadership` is the leader's side.

    `now_s` is the time in monotonic seconds; the caller sets it at the start of each Raft step.
    """

    role: int = _library_attribute("_SyncObj__raftState")
    """FOLLOWER, CANDIDATE or LEADER."""

    term: int = _library_attribute("_SyncObj__raftCurrentTerm")
    """Current term."""

    voted_for: str | None = _library_attribute("_SyncObj__votedForNodeId")
    """Vote in the current term."""

    commit_index: int
    """Highest index known to be committed."""

    applied_index: int
    """Highest index applied."""

    # Python prefixes the private names of the class SyncObj with `_SyncObj`.
    _SyncObj__raftCommitIndex = _redirect_to("commit_index")
    _SyncObj__raftLastApplied = _redirect_to("applied_index")

    election_deadline: float = _library_attribute("_SyncObj__raftElectionDeadline")
    """When a follower or candidate campaigns, in monotonic seconds."""

    def __init__(
        self,
        *,
        name: str,
        store: LogStore,
        rng: random.Random,
        heartbeat_s: float,
        election_s_min: float,
        election_s_max: float,
        applied_index: int,
        commit_index: int,
    ) -> None:
        self.now_s = 0.0
        self._store = store
        self._rng = rng
        self._elected = False  # the library has won an election; `_call_library` makes it the leader afterwards
        self._election_s = (election_s_min, election_s_max)
        self._peers: dict[str, _Peer] = {}
        self._outbox = _Outbox()

        conf = SyncObjConf(
            autoTick=False,
            appendEntriesPeriod=heartbeat_s,
            raftMinTimeout=election_s_min,
            raftMaxTimeout=election_s_max,
            connectionTimeout=max(3.5, 2 * election_s_max),  # no socket uses it, but the library checks its value
            dynamicMembershipChange=False,
            useFork=False,
        )
        super().__init__(_Peer(name), [], conf, transport=self._outbox)

        # Replace what the library has set up with the recovered state.
        self._poller = _NoPoller()
        self._SyncObj__raftLog = _LibraryLog(store)
        self._SyncObj__raftCurrentTerm = store.term
        self._SyncObj__votedForNodeId = store.voted_for
        self.commit_index = commit_index
        self.applied_index = applied_index
        self._SyncObj__needLoadDumpFile = False

    # -- elections

    def campaign_if_due(self) -> list[str]:
        """Start an election if its timeout has expired. Returns the voters whose votes the caller must request."""
        if self.role == LEADER:
            return []
        requests = self._call_library(self._onTick, 0.0, may_send="request_vote")  # a tick that waits 0 s for sockets
        return [request.peer for request in requests]

    def vote(self, candidate: str, term: int, last_entry: EntryId) -> bool:
        """Decide the vote request of a candidate whose log ends with `last_entry`. Returns whether it is granted.

        A node grants one vote in each term, so that a term has one leader at most. It refuses a candidate with an older
        log than its own, which might lack committed entries (Raft 5.4.1).
        """
        request = {
            "type": "request_vote",
            "term": term,
            "last_log_index": last_entry.index,
            "last_log_term": last_entry.term,
        }
        replies = self._deliver(candidate, request, may_send="response_vote")
        return bool(replies)  # PySyncObj refuses by staying silent

    def count_vote(self, voter: str, term: int) -> None:
        """Count a vote, and become leader if it completes a majority. The caller passes each voter once (R5)."""
        self._deliver(voter, {"type": "response_vote", "term": term})

    # -- following a leader

    def follow(self, leader: str, term: int) -> None:
        """Become a follower of `leader` in `term`, and reset the election timeout."""
        # PySyncObj does both for an append without a position, which leaves the log unchanged.
        self._deliver(leader, {"type": "append_entries", "term": term, "commit_index": 0})

    def replace_tail(
        self, leader: str, term: int, *, after: EntryId, entries: Sequence[LogEntry], commit_index: int
    ) -> bool:
        """Follow `leader`, and replace the log beyond the entry `after` with `entries`.

        Returns False, with the log unchanged, if the log does not hold that entry. PySyncObj truncates even without a
        conflict, so the arguments must come from `rules.normalise_append` (R1, R2).
        """
        request = {
            "type": "append_entries",
            "term": term,
            "commit_index": commit_index,
            "prevLogIdx": after.index,
            "prevLogTerm": after.term,
            "entries": entries,
        }
        replies = self._deliver(leader, request, may_send="next_node_idx")
        return any(reply.message["success"] for reply in replies)

    def follows(self, peer: str, term: int) -> bool:
        """Whether `term` is the current term and this node is a follower of `peer` in it."""
        if self.role != FOLLOWER or term != self.term:
            return False
        leader = self._SyncObj__raftLeader
        return leader is not None and leader.id == peer

    def extend(self, entries: Sequence[LogEntry], commit_index: int) -> None:
        """Append the current leader's `entries` to the end of the log, advance the commit index and reset the timeout.

        This is a fast path that bypasses PySyncObj. The entries must directly follow the last entry of the log.
        """
        for command, index, term in entries:
            self._store.append(command, index, term)
        if commit_index > self.commit_index:
            self.commit_index = commit_index
            self._store.set_commit(commit_index)
        self.postpone_election()

    # -- members and roles

    def knows(self, peer: str) -> bool:
        """Whether `peer` is registered with PySyncObj, by `set_members` or `add_unknown_peer`."""
        return peer in self._peers

    def add_unknown_peer(self, peer: str) -> None:
        """Register a peer that has sent a message but is not a member according to this node's log.

        The log may be out of date (Raft 6). The peer may be a leader or a candidate, but it counts in no quorum.
        """
        self._peers[peer] = _Peer(peer)

    def set_members(self, voters: Collection[str], learners: Collection[str]) -> None:
        """Tell PySyncObj who the other members are. Learners become its read-only nodes, which do not vote."""
        names = {*voters, *learners}
        for removed in self._peers.keys() - names:
            del self._peers[removed]
        for added in sorted(names - self._peers.keys()):
            self._peers[added] = _Peer(added)
        self._SyncObj__otherNodes = {self._peers[name] for name in voters}
        self._SyncObj__readonlyNodes = {self._peers[name] for name in learners}

    def step_down(self, term: int) -> None:
        """Become a follower in `term`, with no known leader. `term` must be at least the current term (Raft 5.1)."""
        if term > self.term:
            self._SyncObj__setCurrentTerm(term, None)
        self.resign()
        self.postpone_election()

    def resign(self) -> None:
        """Become a follower without changing the term."""
        self._SyncObj__setState(FOLLOWER)
        self._SyncObj__raftLeader = None

    # -- the leader, and when to campaign

    @property
    def leader(self) -> str | None:
        """The name of the current term's leader, or None if it is unknown."""
        node = self._SyncObj__raftLeader
        return None if node is None else node.id

    def forget_leader(self) -> None:
        """Clear the known leader, which has been silent for too long."""
        self._SyncObj__raftLeader = None

    def postpone_election(self) -> None:
        """Reset the election timeout to a new random duration."""
        self._SyncObj__raftElectionDeadline = self.now_s + self._SyncObj__generateRaftTimeout()

    def hasten_election(self, within_s: float) -> None:
        """Start the next election at a random time within `within_s` seconds, unless it is already due sooner."""
        soon = self.now_s + self._rng.uniform(0.0, within_s)
        self._SyncObj__raftElectionDeadline = min(self._SyncObj__raftElectionDeadline, soon)

    def expire_election_timeout(self) -> None:
        """Expire the election timeout, so that `campaign_if_due` starts an election."""
        self._SyncObj__raftElectionDeadline = self.now_s - 1.0  # any time in the past
        self._SyncObj__transferInProgress = False

    # -- calls into the library

    def _deliver(self, peer: str, message: dict[str, Any], *, may_send: str | None = None) -> list[_Sent]:
        return self._call_library(self._SyncObj__onMessageReceived, self._peers[peer], message, may_send=may_send)

    def _call_library(self, call: Callable[..., None], *arguments: Any, may_send: str | None) -> list[_Sent]:
        """Call PySyncObj, and return the messages that it has sent, which must be of the type `may_send`."""
        global _now_s
        _now_s = self.now_s
        call(*arguments)

        if self._elected:
            self._elected = False
            super()._SyncObj__onBecomeLeader()
        return self._outbox.take(may_send)

    # -- replaced methods of the library
    #
    # Checking messages (`rules`) cannot correct these defects. A "fact" is reproduced in jepsen-like/regressions.
    #
    # __applyLogEntries     an exception while applying was retried at every tick; applying had no bound (fact 15)
    # __onBecomeLeader      ran the library's leader in the same tick, which counts its own copy of an entry before
    #                       that is synced; `Leadership` takes its place
    # __sendAppendEntries   nothing bounded the bytes in flight; batches that cannot be read back; pickle (facts 6, 13)
    # __tryLogCompaction    forked with threads, renamed without fsync, rewrote the journal in place (facts 2, 7, 12)
    # __doApplyCommand      unpickled what the log held (fact 6)
    # __loadDumpFile        unpickled too; accepted a corrupt snapshot; moved a follower backwards (facts 6, 7, 10, 11)
    # __generateRaftTimeout took its randomness from the process
    # __connectedToAnyone   allowed an election only with a connection on its own list; a pre-vote proves more (R8)

    def _SyncObj__generateRaftTimeout(self) -> float:  # noqa: N802
        return self._rng.uniform(*self._election_s)

    def _SyncObj__connectedToAnyone(self) -> bool:  # noqa: N802
        return True

    def _SyncObj__applyLogEntries(self) -> bool:  # noqa: N802
        return False

    def _SyncObj__onBecomeLeader(self) -> None:  # noqa: N802
        self._elected = True

    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802
        pass

    def _SyncObj__tryLogCompaction(self) -> None:  # noqa: N802
        pass

    def _SyncObj__doApplyCommand(self, command: bytes) -> None:  # noqa: N802
        raise AssertionError("PySyncObj must not apply commands by itself")

    def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:  # noqa: N802, N803
        raise AssertionError("PySyncObj must not load snapshots by itself")

    def _checkCommandsToApply(self) -> None:  # noqa: N802
        pass  # proposals do not go through the library's queue


# -- what the library gets in place of its clock, network and journal

_now_s = 0.0


def _library_clock() -> float:
    """The time that PySyncObj sees in place of the system clock. `Core` sets it before each call into PySyncObj."""
    return _now_s


syncobj.monotonicTime = _library_clock
syncobj.PIPE_NOTIFIER_ENABLED = False


class _Peer(Node):
    """A PySyncObj node whose hash is the same in every process, so that sets of nodes iterate in a fixed order."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self._hash = int.from_bytes(name.encode(), "big") % ((1 << 61) - 1)  # the modulus of CPython's own hashes

    def __hash__(self) -> int:
        return self._hash


class _NoPoller:
    """A poller that does nothing. PySyncObj polls its sockets after each tick, but has no sockets here."""

    def poll(self, _timeout: float) -> None:
        """Return at once, because there are no sockets to poll."""


class _Outbox(Transport):
    """A PySyncObj transport that collects outgoing messages instead of sending them."""

    ready = True

    def __init__(self) -> None:
        super().__init__(None, None, [])
        self._sent: list[_Sent] = []

    def send(self, node: Node, message: dict[str, Any]) -> bool:
        self._sent.append(_Sent(node.id, message))
        return True

    def take(self, expected_type: str | None) -> list[_Sent]:
        """Remove and return the collected messages. Raises EngineFault if one is not of the expected type."""
        sent = self._sent
        self._sent = []
        for _, message in sent:
            if message["type"] != expected_type:
                raise EngineFault(f"unexpected message from PySyncObj: {message['type']}")
        return sent

    def tryGetReady(self) -> None:  # noqa: N802 - the library's name
        """Do nothing: this transport is always ready."""

    def destroy(self) -> None:
        """Do nothing: this transport has no sockets to close."""

    def addNode(self, node: Node) -> None:  # noqa: N802 - the library's name
        """No-op: the owner of the Core manages connections."""

    def dropNode(self, node: Node) -> None:  # noqa: N802 - the library's name
        """No-op: the owner of the Core manages connections."""


class LogStore(Protocol):
    """The storage for PySyncObj's log, term and vote. `kvstore.storage.journal.Journal` implements it."""

    entries: list[LogEntry]

    @property
    def term(self) -> int:
        """Current term."""

    @property
    def voted_for(self) -> str | None:
        """The candidate that this node voted for in the current term, or None."""

    @property
    def commit_index(self) -> int:
        """Highest index known to be committed."""

    def append(self, command: bytes, index: int, term: int) -> None:
        """Append an entry to the log."""

    def truncate(self, index: int) -> None:
        """Drop entries from `index` on."""

    def set_term(self, term: int, voted_for: str | None) -> None:
        """Record the current term and this node's vote in it."""

    def set_commit(self, index: int) -> None:
        """Record the commit index; it becomes durable with a later sync."""


class _LibraryLog:
    """Adapts a `LogStore` to the journal interface that PySyncObj expects."""

    def __init__(self, store: LogStore) -> None:
        self._store = store

    def add(self, command: bytes, idx: int, term: int) -> None:
        self._store.append(command, idx, term)

    def __getitem__(self, item: Any) -> Any:
        return self._store.entries[item]

    def __len__(self) -> int:
        return len(self._store.entries)

    def deleteEntriesFrom(self, offset: int) -> None:  # noqa: N802 - the library's name
        self._store.truncate(self._store.entries[0].index + offset)

    def setCurrentTerm(self, term: int, voted_for: str | None) -> None:  # noqa: N802 - the library's name
        self._store.set_term(term, voted_for)

    def setRaftCommitIndex(self, index: int) -> None:  # noqa: N802 - the library's name
        self._store.set_commit(index)

    def onOneSecondTimer(self) -> None:  # noqa: N802 - the library's name
        """Do nothing: `RaftNode` decides when the journal is written, so no periodic flush is needed."""

    def _destroy(self) -> None:
        """Do nothing: the code that opened the journal also closes it."""


# -- the private names that this module uses

PRIVATE_NAMES: Final = (
    "__raftState", "__raftCurrentTerm", "__votedForNodeId", "__raftLeader", "__raftElectionDeadline", "__raftLog",
    "__raftCommitIndex", "__raftLastApplied", "__transferInProgress", "__needLoadDumpFile", "__otherNodes",
    "__readonlyNodes",
)  # fmt: skip
PRIVATE_METHODS: Final = (
    "__applyLogEntries", "__sendAppendEntries", "__tryLogCompaction", "__doApplyCommand", "__loadDumpFile",
    "__generateRaftTimeout", "__onBecomeLeader", "__onMessageReceived", "__connectedToAnyone", "__setCurrentTerm",
    "__setState",
)  # fmt: skip
