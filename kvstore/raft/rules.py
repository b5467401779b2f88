"""The gate: rules that check and correct the messages of the PySyncObj engine. Pure functions, no state, no I/O.

PySyncObj owns role, term, vote, log, indices and elections. Every message and reply, and the election deadline, pass
these rules on the way into and out of it. Each rule says what it requires, where Raft says so ("Raft" is Ongaro and
Ousterhout 2014, "dissertation" Ongaro 2014), and what the engine alone would do: the facts are numbered, and shown on
the stock library, in jepsen-like/regressions.

R1  Truncate only on conflict (Raft 5.3, receiver rules 3 and 4). Fact 3.
    A follower drops entries only where one of them differs in term from the leader's. What already matches is stripped
    before the engine sees the message. Alone, the engine drops everything after prevLogIndex, applied entries too.
R2  Commit no further than what was matched (Raft 5.3, receiver rule 5, "index of last new entry"). Facts 3 and 4.
    Alone, the engine commits up to the end of its log, which may hold entries that this leader never sent.
R3  A rejection says where to try next, by term (Raft 5.3, end; etcd calls it findConflictByTerm).
R4  A reply belongs to a term and to a message (Raft 5.1). Alone, the engine's replies carry neither, so that a late one
    counts for entries that it never saw. Fact 4.
R5  Votes are a set of the ids of current voters. Alone, the engine counts replies, even a non-member's twice (fact 5).
R6  A vote may be given again to the same candidate in the same term (Raft 5.2): its first answer may have been lost.
R7  While a leader's message has arrived within the minimum election timeout, vote requests are ignored, unless that
    leader requested the election itself (dissertation 4.2.3).
R8  Before campaigning, a candidate asks whether it would win (pre-vote, dissertation 9.6): no term is raised in vain.
    Fact 5.
R9  A message of an older term is answered with the present term (Raft 5.1), so that its sender steps down at once.
    The answer has no message number: its receiver may lead the present term by now, and must not take it for the
    rejection of something that it has sent in this term (R4).
R10 A leader without responses from a majority within one election timeout steps down (check-quorum, dissertation 6.2).
    Fact 5.
R11 A read is confirmed by a majority that answered a round which began after the read arrived, and only once the leader
    has committed an entry of its own term (ReadIndex, dissertation 6.4). Fact 5.
R12 What is committed here is in the log of every later leader (Leader Completeness, Raft 5.4.3), unless a disk has
    forgotten what it had acknowledged: a data directory restored from an older copy. So a follower relies on it
    only once the leader's log was seen to be the same up to the follower's commit index. Until then it reports no
    leader, and where the two differ it stops. Alone, the engine overwrites what was applied.
R13 A leader commits what a majority of the voters has on its disk, its own included, and only up to an entry of its own
    term (Raft 5.3 and 5.4.2). Alone, the engine counts its own copy before it is synced.
R14 A node's own stall is not the silence of a peer. A follower reads what has arrived before it gives up its leader,
    and a leader does not count the time in which it sent no heartbeat.
R15 Bulk data between a leader and its follower carries keepalives of the term in which it was sent, and its arrival
    counts as contact for R7, R8 and R10. It never counts for reads, staleness or changes of members. A former leader
    sends no keepalives, so its traffic prevents no election. A node that is busy in a long turn sends them too.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

LogEntry = tuple[bytes, int, int]


class Accept(NamedTuple):
    """An accepted append. The engine gets `prev_*` and `entries`, and the reply reports `matched`.

    `commit` is the leader's commit index, capped at `matched` (R2).
    """

    prev_index: int
    prev_term: int
    entries: list[LogEntry]
    matched: int
    commit: int


class Reject(NamedTuple):
    """A rejected append. (`hint_index`, `hint_term`) is where the leader should try next (R3)."""

    hint_index: int
    hint_term: int


def term_at(log: Sequence[LogEntry], index: int) -> int | None:
    """The term of the entry at `index`, or None if the log does not hold it."""
    offset = index - log[0][1]
    return log[offset][2] if 0 <= offset < len(log) else None


def last_at_or_below_term(log: Sequence[LogEntry], index: int, term: int) -> tuple[int, int]:
    """(index, term) of the last entry up to `index` whose term is at most `term`, else of the first entry (R3)."""
    offset = min(index - log[0][1], len(log) - 1)
    while offset > 0 and log[offset][2] > term:
        offset -= 1
    return log[max(offset, 0)][1], log[max(offset, 0)][2]


def normalise_append(
    log: Sequence[LogEntry],
    commit: int,
    prev_index: int,
    prev_term: int,
    entries: Sequence[tuple[int, bytes]],
    leader_commit: int,
) -> Accept | Reject:
    """Rewrite AppendEntries so that the engine truncates only conflicts and commits only matched entries (R1 to R3).

    `entries` are (term, command) from `prev_index + 1` on. What lies at or below `commit` is committed, so it is the
    same in the log of every later leader (Leader Completeness) and needs no comparison; it may be compacted away here.
    """
    first, last = log[0][1], log[-1][1]
    matched = prev_index + len(entries)
    if prev_index < commit:
        entries = entries[commit - prev_index :]
        prev_index, prev_term = commit, log[commit - first][2]
        matched = max(matched, commit)
    elif prev_index > last or log[prev_index - first][2] != prev_term:
        return Reject(*last_at_or_below_term(log, min(prev_index, last), prev_term))
    same = 0
    for term, _ in entries:
        offset = prev_index + 1 + same - first
        if offset >= len(log) or log[offset][2] != term:
            break
        same += 1
    new = [(command, prev_index + 1 + same + k, term) for k, (term, command) in enumerate(entries[same:])]
    if new:
        before = log[prev_index + same - first]
    else:
        before = log[-1]  # nothing is new: the engine must not drop what follows, so it is given the end of its own log
    return Accept(before[1], before[2], new, matched, min(leader_commit, matched))


def find_divergence(
    log: Sequence[LogEntry], commit: int, prev_index: int, prev_term: int, entries: Sequence[tuple[int, bytes]] = ()
) -> int | None:
    """The first index at which a leader's log is known to differ from the entries committed here, or None (R12).

    Terms never fall along a log. So conflicts are also detected where there is no entry to compare: in the compacted
    prefix, and after the commit index.
    """
    first = log[0][1]
    near = entries[: max(commit - prev_index, 0)]
    for index, term in enumerate((prev_term, *(term for term, _ in near)), prev_index):
        here = log[min(max(index, first), commit) - first][2]
        if term > here if index < first else term < here if index > commit else term != here:
            return index
    return None


def next_after_reject(log: Sequence[LogEntry], match: int, hint_index: int, hint_term: int) -> int:
    """The leader's next index for a follower that rejected an append with this hint (R3); always above `match`.

    A result at or below the log's first index means that the follower needs a snapshot. It is never
    below 2: every log begins with the same entry 1, and entries before it do not exist.
    """
    index, term = last_at_or_below_term(log, hint_index, hint_term)
    if term > hint_term:
        index -= 1
    return max(match, min(index, hint_index), 1) + 1


def committed(log: Sequence[LogEntry], commit: int, term: int, held: Sequence[int]) -> int:
    """The new commit index for the leader of `term`; never below `commit` (R13).

    `held` has each voter's durable log index, the leader's first if it votes.
    """
    index = sorted(held)[(len(held) - 1) // 2]
    return index if index > commit and term_at(log, index) == term else commit


def log_is_current(own: tuple[int, int], other: tuple[int, int]) -> bool:
    """Whether a log whose last (term, index) is `other` is at least as up to date as `own` (Raft 5.4.1)."""
    return other >= own


def is_majority(names: Collection[str], voters: Collection[str]) -> bool:
    """Whether `names` includes more than half of `voters`. Non-voters do not count (R5)."""
    return 2 * len(set(names) & set(voters)) > len(voters)


def majority_confirmation_time(confirmed_s: Sequence[float], voters: int) -> float:
    """The latest time T such that a majority of `voters` has confirmed the leader at or after T.

    `confirmed_s` has the time of each voter's last confirmation.
    """
    latest = sorted(confirmed_s, reverse=True)
    needed = voters // 2 + 1
    return latest[needed - 1] if len(latest) >= needed else float("-inf")


def considers_vote_request(*, transfer: bool, leads: bool, since_leader_s: float, election_s_min: float) -> bool:
    """Whether to consider a vote or pre-vote request: only for a transfer, or without a live leader (R7)."""
    return transfer or not (leads or since_leader_s < election_s_min)


def grants_pre_vote(term: int, candidate_term: int, own_log: tuple[int, int], other_log: tuple[int, int]) -> bool:
    """Whether this node would vote for the candidate in `candidate_term` (R8). The answer is not binding."""
    return candidate_term > term and log_is_current(own_log, other_log)


def repeats_vote(term: int, voted_for: str | None, candidate: str, candidate_term: int) -> bool:
    """Whether this node has already voted for `candidate` in this term (R6)."""
    return candidate_term == term and voted_for == candidate


def may_read(commit_term: int | None, term: int) -> bool:
    """Whether the leader has committed an entry of its own term, which ReadIndex requires (R11)."""
    return commit_term == term
