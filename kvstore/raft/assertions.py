"""Checks of Raft's safety rules that stay on in production. A violation stops the node before it answers.

They restate outcomes of the rules in `rules` and `membership`, without the code that enforces them. The journal adds
its own: terms never decrease, a term has one vote, the log has no gaps, and committed entries are never dropped.
"""

from collections.abc import Set

from kvstore.model.membership import Configuration
from kvstore.raft.context import Context
from kvstore.raft.core import LEADER, EngineFault


def fail(problem: str) -> None:
    """Raise EngineFault. The harness replaces this function, to show that its checkers find a bug by themselves."""
    raise EngineFault(problem)


def check_candidate(context: Context) -> None:
    """This node has begun an election, so it must be a voter that has voted for itself (M4, M7)."""
    if not context.is_electable:
        fail(f"{context.name} campaigns, but its data directory is not a voter of its configuration")
    if (context.journal.term, context.journal.voted_for) != (context.core.term, context.name):
        fail(f"{context.name} campaigns in term {context.core.term} without a record of its own vote")


def check_election(context: Context, votes: Set[str]) -> None:
    """If the `votes` of other members have made this node the leader, they and its own are a majority (R5)."""
    supporters = [name for name in context.voters if name in votes or name == context.name]
    if context.core.role == LEADER and 2 * len(supporters) <= len(context.voters):
        fail(f"{context.name} leads term {context.core.term} with the votes of only {', '.join(supporters)}")


def check_single_leader(context: Context, peer: str, term: int) -> None:
    """`peer` acts as the leader of `term`, so this node must know no other one (Election Safety, Raft 5.2)."""
    leader = context.core.leader
    if term == context.core.term and leader not in (None, peer):
        fail(f"{peer} leads term {term}, and so does {leader}: two leaders in one term")


def check_configuration_change(before: Configuration, after: Configuration) -> None:
    """Successive configurations differ by one voter at most (M2)."""
    if len(set(before.voters) ^ set(after.voters)) > 1:
        fail(f"entry {after.index} changes the voters from {', '.join(before.voters)} to {', '.join(after.voters)}")


def check_log(context: Context, commit_before: int) -> None:
    """The indices are in order after the messages of a step, which began with the commit index `commit_before`."""
    core = context.core
    journal = context.journal
    last = journal.entries[-1]
    commit = core.commit_index

    if commit < commit_before:
        fail(f"the commit index has gone back from {commit_before} to {commit}")
    if not core.applied_index <= commit <= last.index:
        fail(f"entry {core.applied_index} is applied and {commit} committed, of a log that ends at {last.index}")  # R2
    if last.term > core.term:
        fail(f"the log has an entry of term {last.term}, but the current term is {core.term}")
    if journal.configuration.index > last.index:
        fail(f"the configuration of the dropped entry {journal.configuration.index} is still in effect")  # M1


def check_commit(context: Context) -> None:
    """The entry that this leader has just committed is of its own term (R13)."""
    core = context.core
    if context.journal.log.term_at(core.commit_index) != core.term:
        fail(f"the leader of term {core.term} commits entry {core.commit_index}, which is of an earlier term")
