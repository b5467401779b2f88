"""Every case in which the harness accepts what would otherwise be a violation, or avoids provoking one.

Each excuse quotes the sentence of the manual that allows it, and a test finds that sentence on its page. A case that
the manual does not allow is a fault of the store. A checker first finds the violation, and then tries the excuse:

    if is_lost(write) and not Excuse.LOST_DISK.covers(write.node in lost_disks):
        raise Violation(...)
"""

from collections import Counter
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from enum import Enum, unique
from typing import Final

NOT_PROMISED: Final = "concepts/levels.md#what-is-not-promised"
_RECEIPTS: Final = "concepts/level-one.md#receipts"
_ORDER: Final = "concepts/level-one.md#the-order-of-one-client"
_REPEATS: Final = "concepts/levels.md#repeating-a-write"
_ONE: Final = "concepts/level-one.md#exceptions"
_CLOCKS: Final = "concepts/clocks-and-stalls.md#clocks"
_STALLS: Final = "concepts/clocks-and-stalls.md#slow-links-and-stalls"
_LEVELS: Final = "operations/upgrades.md#feature-levels"
_MOVES: Final = "operations/repair.md#move-a-node-to-another-address"
_REMOVAL: Final = "operations/members.md#remove-a-member"
_HEALTH: Final = "operations/health.md"
_EXPIRY: Final = "reference/expiry.md"
_SENTINEL: Final = "guides/redis-failover.md#what-a-node-does"
_AUTH: Final = "operations/auth.md#when-a-change-takes-effect"
_WATCH: Final = "reference/redis.md#transactions"
_POPS: Final = "reference/redis.md#pops"

_uses: Final[set[tuple[str, Hashable]]] = set()  # a process executes one run at a time


@unique
class Excuse(Enum):
    """What is accepted, the sentence that allows it, and the section of the manual that has the sentence."""

    # Level ONE
    LOST_DISK = "write at one lost with its disk", "is lost with its node's disk until it is handed off", _ONE
    NO_TOMBSTONE = "write at one after a forgotten delete", "follow a deletion that is no longer remembered", _ONE
    EXPIRED_NAME = "named write repeated after its window", "takes effect once within ten minutes", _REPEATS
    EXPIRED_RECEIPT = "receipt expired", "its result is no longer kept", _RECEIPTS
    WRONG_CLOCKS = "writes reordered by wrong clocks", "beyond the allowed drift can reverse the order", _ONE
    STEP_BACK = "lower stamp after a clock step", "stamps that now lie in the future count as written at", _CLOCKS
    LATE_COPY = "writes reordered by an abandoned copy", "abandoned copy can undo the writes in between", _ONE
    UNREACHABLE_HOLDER = "unreachable pending write overtaken", "the request proceeds without the pending write", _ORDER
    FULL_DISKS = "pending write overtaken on full disks", "because the disks of a majority are full", _ORDER

    # Copied data directories
    ROLLBACK = "writes lost after a disk copy", "acknowledged writes can be lost"
    DIVERGED_READ = "read at one on a diverged node", "members can diverge"
    DIVERGED_MEMBER = "member diverged after a disk copy", "members can diverge"
    TWO_LEADERS = "two leaders after a disk copy", "a term can have two leaders"
    RENUMBERED = "receipt changed after a disk copy", "has to renumber its writes", _ORDER
    COPY_LOAD = "checks left out because of a disk copy", "putting back an older copy, breaks Raft's assumptions"

    # Members
    SECOND_CLUSTER = "empty restart of a founder left out", "they found a second cluster"
    LATE_FOUNDER = "gray fault left out until a late founder can vote", "cannot vote until a leader has registered it"
    SINGLE_MOVE = "move delayed until other changes end", "Move the next node once `kv member list` shows", _MOVES
    UNNOTICED_REMOVAL = "removed node could reach no member", "until it reaches a member that knows", _ONE
    FAILED_REMOVAL = "level one left out after a failed removal", "the member resumes after 30 s", _REMOVAL

    # Feature levels
    UNKNOWN_HOLD = (
        "hold of an absent founder ignored",
        "It does not wait for a member that has never connected",
        _LEVELS,
    )

    # Expiry
    EXTENDED_LEASE = "lease ended late", "A lease gets extra time where its holder could not renew it", _EXPIRY
    NO_COMMITS = "key expired late in an outage", "While the cluster commits writes, a due key is deleted", _EXPIRY
    DOWNTIME = "key expired late after a downtime", "less 2.1 s for the drift between clocks", _EXPIRY
    SHORT_DOWNTIME = "key expired late by wrong clocks", "less downtime is subtracted, and keys expire late", _EXPIRY
    STALLED_MESSAGE = "deadline delayed", "An election delays deadlines by the time that one message takes", _EXPIRY
    EARLY_EXPIRY = "key expired early by a majority's clocks", "older keys expire early by as much", _EXPIRY

    # Liveness
    FAULT_UNDER_LOAD = "instability during a fault", "can cause an election, end a lease, and delay or fail requests"
    BLOCKED_PROCESS = "blocked node stayed silent", "Such a node answers nothing, like a frozen one", _HEALTH
    BRIEFLY_FRESH = "node ready between failed reads", "It is ready again as soon as its state is fresh", _HEALTH
    OVERDUE_SYNC = "serving node not ready", "the node is unavailable if a majority has healthy disks", _HEALTH
    LOADED_LEADER = "lagging leader left out on slow links", "so load causes no election", _HEALTH
    REMOVED_NODE = "READONLY from a removed node", "it refuses every request, also at level `one`", _HEALTH
    SLOW_ELECTION = "failover delayed by slow disks", "A failover that needs such a disk takes a few syncs", _STALLS

    # Random requests
    FAILED_BACKUP = "500 for a backup on a failing disk", "a fault of the server", "reference/http-api.md#errors"
    AUTH_UNKNOWN = "permissions unchecked before a node's first login", "no credentials until it catches up", _AUTH
    OLD_ROLE = "revoked role used at level one on a lagging node", "keeps the permissions that it last knew", _AUTH

    # Redis
    LISTING = "KEYS or SCAN not checked as atomic", "`SCAN` and `KEYS` are not atomic"
    OWN_MASTER = "follower named itself as the master", "If it knows no such address, it names itself", _SENTINEL
    FORGOTTEN_DELETE = "few tombstones left out with WATCH", "a dropped tombstone can count too", _WATCH
    UNCHANGED_KEY = "EXEC aborted without a change", "Other writes that change nothing may count", _WATCH
    POPPED_TWICE = "job taken again after a fault", "**an element can be popped twice**", _POPS
    RETURNED_POP = "pop checked only in a transaction", "Otherwise the element returns to its place", _POPS
    RESET_WORKER = (
        "job lost with a worker that reset its connection",
        "resets the connection after the reply has left",
        _POPS,
    )

    def __init__(self, label: str, sentence: str, section: str = NOT_PROMISED) -> None:
        self.label = label
        self.sentence = sentence
        self.section = section

    def use(self, case: Hashable = None) -> None:
        """Count one use. Those with the same `case` count once in a run."""
        _uses.add((self.name.lower(), object() if case is None else case))

    def covers(self, condition: object, case: Hashable = None) -> bool:
        """Return whether `condition` holds, and count one use if so."""
        if condition:
            self.use(case)
        return bool(condition)


SKIPS: Final = frozenset(
    {
        Excuse.COPY_LOAD,
        Excuse.SECOND_CLUSTER,
        Excuse.LATE_FOUNDER,
        Excuse.SINGLE_MOVE,
        Excuse.FAILED_REMOVAL,
        Excuse.LOADED_LEADER,
        Excuse.AUTH_UNKNOWN,
        Excuse.LISTING,
        Excuse.FORGOTTEN_DELETE,
        Excuse.RETURNED_POP,
    }
)
"""The excuses that leave out a check, a fault or some load. The others accept something that has happened."""


@contextmanager
def counting_excuses(counts: dict[str, int]) -> Iterator[None]:
    """Store in `counts` how often each excuse was used during the block, under its name in lower case."""
    _uses.clear()
    try:
        yield
    finally:
        counts.update(Counter(name for name, _ in _uses))
        _uses.clear()
