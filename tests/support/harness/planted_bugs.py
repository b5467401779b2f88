"""One-line bugs in the store, each for one check of the simulator: a guard that lets a request pass, or a lost race."""

import inspect
import textwrap

from kvstore.node.admission.feature_level import FeatureLevel
from kvstore.node.admission.quota import Quota
from kvstore.node.hinted.local_writes import LocalWrites
from kvstore.node.hinted.retirement import Retirement
from kvstore.node.hinted.voter_status import VoterStatus
from kvstore.node.leases.leases import LeaseKeeper
from kvstore.node.membership import members
from kvstore.node.membership.connections import Connections
from kvstore.node.membership.members import Membership
from kvstore.node.reads.all_reads import ReplicaComparison
from kvstore.raft import membership
from kvstore.state.datatypes.stream_types import Stream
from kvstore.state.effects import changes, operations, transactions
from kvstore.state.retries.sessions import Sessions
from kvstore.transport.connection import Registry


class Bug:
    """Replaces `old` in the source of `function` within a `with` block.

    The function's code is swapped, so tables that hold the function have the bug too.
    """

    def __init__(self, function, old, new):
        self._function = function
        self._code = function.__code__
        self._old = old
        self._new = new

    def __enter__(self):
        function = self._function
        source = textwrap.dedent(inspect.getsource(self._code)).removeprefix("@property")
        assert source.count(self._old) == 1, f"{function.__qualname__} has changed, so its planted bug must change too"

        defined = {}
        exec(source.replace(self._old, self._new), function.__globals__, defined)
        function.__code__ = defined[function.__name__].__code__

    def __exit__(self, *_):
        self._function.__code__ = self._code


UNKNOWN_COUNTS_AS_NONE = Bug(Membership._remove_follower, "if lost_writes != 0:", "if lost_writes:")

# By the name of the guard that must notice it.
OPEN_GUARDS = {
    "ended_lease": [Bug(transactions._Plan._put, "raise _Refused(LEASE_NOT_FOUND)", "step = Put(key, step.value, 0)")],
    "used_name": [Bug(Sessions.look_up_result, "if answer[_DIGEST] == digest else _CONFLICT", "")],
    "missing_revision": [Bug(operations._compact, "compacted < op.revision <=", "op.revision <=")],
    "beyond_level_one": [Bug(LocalWrites._accept, "op.value, op.condition, write_name", "op.value, None, write_name")],
    "full_stream": [Bug(Stream.count_to_drop, "if record >= lowest_needed_id:", "if False:")],
    "full_store": [Bug(Quota._additions, "(part.lease > 0 or", "(part.lease >= 0 or")],
    "full_database": [Bug(Quota.level_one_put_refusal, "if database and", "if not database and")],
    "low_memory": [Bug(Quota.level_one_put_refusal, " or self._low_on_memory()", "")],
    "senseless_changes": [Bug(members._with_learner, "member.peer == peer", "member.http == peer")],
    "all_without_a_voter": [
        Bug(
            ReplicaComparison.verify_key_on_all_voters,
            "await self._drains.drain_all_voters(deadline, read=True)",
            "self._context.engine.configuration.voters",
        ),
        Bug(ReplicaComparison.compare_key, "if missing:", "if False:"),
    ],
    "quorum_in_a_minority": [Bug(LeaseKeeper._query_locally, "index = await", "index = 0 if not renew else await")],
    "removal_of_a_needed_voter": [
        Bug(
            Membership._require_majority_without,
            "len(remaining) - len(missing) <",
            "len(remaining) + 1 - len(missing) <",
        )
    ],
    "transfer_to_a_failed_voter": [Bug(Membership._hand_over, "raise _refusal(", "return _refusal(")],
    "removal_of_an_unreachable_voter": [UNKNOWN_COUNTS_AS_NONE],
    "removal_with_pending_writes": [Bug(Retirement._retire_this_node, "return len(self._hints)", "return 0")],
    "removed_voter": [Bug(VoterStatus.serves_level_one.fget, "self._hints.retired or ", "")],
    "two_changes_at_once": [Bug(membership.find_objection, "if present.index > commit_index:", "if False:")],
    "wiped_voter": [
        Bug(VoterStatus._is_voter_in, "else self._context.engine.is_founder", "else True"),
        Bug(VoterStatus.refusal, "if not waits_for:", "if True:"),
    ],
    "learner_that_falls_behind": [Bug(Membership._promote_a_learner, "1, math.inf)", "1, math.inf, test_disks=False)")],
    "foreign_node": [
        Bug(Registry.objection, "hello.cluster_id != self.hello.cluster_id", "False"),
        Bug(Connections.authorize, "if is_other_founding(own_founding, peer.began_ms):", "if False:"),
    ],
}

KEEPALIVE_OVERTAKES_EXPIRY = Bug(LeaseKeeper._expire, "self._expiring[lease] = future", "pass")
PUT_KEEPS_DEADLINE = Bug(changes.write, "if lease != KEEP_LEASE and not keeps_deadline:", "if False:")
QUORUM_IGNORES_HELD_LEVEL = Bug(
    FeatureLevel.allows, "required_level(op) <= current", "required_level(op) <= current + 1"
)
