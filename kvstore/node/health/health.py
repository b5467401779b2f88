"""Whether this node can serve, which means that it could answer a quorum read. Everything that reports the node's
health, or moves clients away from it, uses this one answer (`NodeStore.ready`).

Contact with a leader proves nothing: a follower with a full disk still receives every heartbeat. So the evidence is
progress, and it is checked every `HEALTH_CHECK_S`:

1. The applied state is known to be fresh (`kvstore.raft.staleness`). Heartbeats show that, at no further cost.
2. Failing that, the node performs a quorum read, and the read succeeds.

A node that has had no evidence for `UNAVAILABLE_AFTER_S`, which is longer than an election, is unavailable. Checks are
counted instead of seconds, so that a long turn of the node's own event loop does not count against it. It is
unavailable without that delay if it is fenced, if it has no leader and reaches no majority, or if its syncs are overdue
(`kvstore.node.health.overdue_syncs`).

To become available again, as after a start, it needs a fresh state or a read that takes at most half that time. So a
follower whose lag is near the limit does not flap.

After an outage, reads wait at the leader's expiry barrier (`kvstore.node.clocks.expiry_barrier`). A node that has just
started waits with them: it is first ready once a quorum read has succeeded. Later, a closed barrier counts as progress.
Otherwise a load balancer would drop every node, and with them the keepalives, which the barrier lets through.
"""

import asyncio
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Final

import structlog

from kvstore import limits
from kvstore.errors import KvError, Unavailable
from kvstore.model.member_health import LOST_DATA
from kvstore.model.membership import majority
from kvstore.node.base.context import NodeContext
from kvstore.node.health.overdue_syncs import OverdueSyncs
from kvstore.node.membership.connections import ANOTHER_DIRECTORY, UPGRADE_PATHS
from kvstore.node.peer_api import MemberHealth
from kvstore.node.reads.read_index import ReadIndex
from kvstore.raft.context import RaftSettings
from kvstore.raft.node import RaftNode
from kvstore.util import slices
from kvstore.util.shell import shell_line
from kvstore.util.tasks import Tasks

log = structlog.get_logger()

_LISTENER_COST_ITEMS: Final = 4
# A single check may fail only because the event loop has stalled.
_OUTDATED_CHECKS_MIN: Final = 2


class Health:
    """Decides whether the node can serve. `on_check` gets the result of each check."""

    def __init__(
        self,
        context: NodeContext,
        engine: RaftNode,
        settings: RaftSettings,
        reads: ReadIndex,
        on_check: Callable[[str | None], None],
        syncs: OverdueSyncs,
    ) -> None:
        self._syncs = syncs
        self._context = context
        self._loop = context.loop
        self._engine = engine
        self._reads = reads
        self._on_check = on_check
        self._patience_s = max(limits.UNAVAILABLE_AFTER_S, limits.UNAVAILABLE_AFTER_ELECTIONS * settings.election_s_max)
        self._staleness_s_max = settings.election_s_max

        self._started_s: float | None = None
        self._serving = False  # set by progress, and cleared when the node is stuck
        self._has_served = False  # at any time since its start
        self._has_read = False  # whether a quorum read has succeeded since its start
        self._failed_checks = 0  # since the last progress
        self._timer: asyncio.TimerHandle | None = None
        self._tasks = Tasks("readiness probe", context.loop)

    def start(self) -> None:
        """Begin the checks."""
        self._started_s = self._loop.time()
        self._timer = self._loop.call_later(limits.HEALTH_CHECK_S, self._check)

    def close(self) -> None:
        """Stop the checks."""
        self._syncs.close()
        if self._timer is not None:
            self._timer.cancel()
        self._tasks.cancel()

    def on_leadership_changed(self) -> None:
        """Make the first read as soon as there is a leader, so that a start does not wait for the next check."""
        if not self._has_read:
            self._start_quorum_read()

    def reason(self) -> str | None:
        """None if the node can serve, otherwise the reason why it cannot."""
        if self._started_s is None:  # the protocols listen before the node starts, because it needs their ports
            return "the node is starting"
        if self._context.fence.reason is not None:
            return self._context.fence.reason

        if not self._serving and self._has_read and self._engine.leader is not None and self._is_fresh():
            self._on_progress()  # becomes available without waiting for the next check
        if not self._serving:
            return self._diagnosis()

        # A node is ready only once it is registered. Then it can serve level ONE after a restart without any peer.
        for configuration in (self._engine.configuration, self._engine.applied_configuration):
            own = configuration.member(self._engine.name)
            if own is not None and not own.identity:
                return "the leader has not registered this node's data directory yet"
        return None

    def report(self) -> MemberHealth:
        """This node's readiness, and whether it can store entries."""
        cannot_store = self._engine.full or self._syncs.is_disk_stalled() or self._context.fence.reason is not None
        return MemberHealth(self.reason(), writable=not cannot_store)

    def may_be_outdated(self) -> bool:
        """See `NodeStore.may_be_outdated`. This is true seconds before the node becomes unavailable."""
        if self._started_s is not None and self._is_fresh():
            return False
        return self._failed_checks >= _OUTDATED_CHECKS_MIN or self.reason() is not None

    # -- the evidence

    def _check(self) -> None:
        self._timer = self._loop.call_later(limits.HEALTH_CHECK_S, self._check)
        self._syncs.check()

        if self._syncs.not_ready is not None or self._has_lost_quorum():
            self._on_stuck()
        elif self._has_read and self._is_fresh():
            self._on_progress()
        else:
            self._on_failed_check()
        self._on_check(self.reason())

    def _on_failed_check(self) -> None:
        self._failed_checks += 1
        if self._has_read and self._reads.barrier_reason() is not None:
            self._on_progress()
        elif self._failed_checks * limits.HEALTH_CHECK_S >= self._patience_s:
            self._on_stuck()
        self._start_quorum_read()

    def _start_quorum_read(self) -> None:
        if self._engine.leader is not None:
            self._tasks.start_unless_running(self._try_quorum_read)

    def _is_fresh(self) -> bool:
        """Whether the state has every write that was acknowledged a moment ago, or before the node started."""
        assert self._started_s is not None
        return self._engine.staleness_s() <= min(self._staleness_s_max, self._loop.time() - self._started_s)

    def _has_lost_quorum(self) -> bool:
        if self._engine.leader is not None:
            return False
        # With slow disks, the voters are silent for long even during an ordinary election.
        return not self._engine.disk_may_be_slow and not self._reaches_majority()

    def _reaches_majority(self) -> bool:
        voter_count = len(self._engine.configuration.voters)
        return voter_count - len(self._context.leaders.unreachable()) >= majority(voter_count)

    async def _try_quorum_read(self) -> None:
        began_s = self._loop.time()
        try:
            await self._reads.catch_up(began_s + self._patience_s)
        except KvError:
            return
        self._has_read = True

        # A node that is unavailable needs a faster read, so that it does not flap.
        if self._serving or self._loop.time() - began_s <= self._patience_s / 2:
            self._on_progress()

    def _on_progress(self) -> None:
        if self._syncs.not_ready is not None:
            return  # a fresh state proves nothing here, because it stays fresh while the disk hangs

        if self._has_served and not self._serving:
            log.info("available")
        self._serving = True
        self._has_served = True
        self._failed_checks = 0

    def _on_stuck(self) -> None:
        if self._serving:
            log.warning("unavailable", reason=self._diagnosis())
        self._serving = False

    # -- the reasons

    def _diagnosis(self) -> str:
        """The most likely cause of the lack of progress, for the operator."""
        engine = self._engine
        name = engine.name
        leader = engine.leader
        if self._syncs.not_ready is not None:
            return self._syncs.not_ready
        if leader is None:
            return self._why_no_leader()
        if engine.full:
            return f"the disk of {name} is full, so it cannot store what the leader {leader} sends"
        if (awaited := self._reads.barrier_reason()) is not None:
            return awaited
        if engine.leads and self._has_read:
            return f"{name} leads, but no majority confirms it in time"
        if not engine.leads and engine.peer(leader) is None:
            return f"{name} cannot connect to the leader {leader}"
        if not self._has_served:
            return f"{name} is catching up after its start; it has applied entry {engine.applied_index}"
        return f"{name} does not keep up with the leader {leader}; it has applied entry {engine.applied_index}"

    def _why_no_leader(self) -> str:
        configuration = self._engine.configuration
        is_empty = configuration.index == 0 or bool(self._engine.waits_for)
        refusals = [reason for name in configuration.names if (reason := self._engine.refusal(name))]
        if is_empty and any(ANOTHER_DIRECTORY in reason for reason in refusals):
            return f"{self._engine.name} {LOST_DATA}: for the other members, {ANOTHER_DIRECTORY}"

        too_old = next((reason for reason in refusals if UPGRADE_PATHS in reason), None)
        if too_old and (is_empty or not self._reaches_majority()):
            return f"no quorum: {too_old}"

        if configuration.index == 0:  # the node waits to join
            return join_instructions(self._engine)
        if waits_for := self._engine.waits_for:
            return f"the first election of a new cluster waits for {', '.join(waits_for)}"
        if not self._reaches_majority():
            leaders = self._context.leaders
            return f"no quorum: {leaders.explain_missing(leaders.unreachable())}"
        return "no leader is known"


def join_instructions(engine: RaftNode) -> str:
    """The advice for the operator of a node that waits to join."""
    own = engine.configuration.member(engine.name)
    address = "HOST:PORT" if own is None else own.peer
    return (
        f"no leader has reached {engine.name} yet. If 'kv status' lists it, check the firewall between the members and "
        f"{address}; otherwise run: {shell_line('kv', 'member', 'add', engine.name, address)}"
    )


def fail_wait(future: asyncio.Future[None], reason: str) -> None:
    """End a client's wait for `future` with an error that sends it to another node."""
    if not future.done():
        future.set_exception(Unavailable(reason, read=True))


class UnavailableListeners:
    """Tells the requests that wait for changes in this process when none will come, so that their clients move.

    The notice is repeated every `UNAVAILABLE_NOTICE_S` for those that have arrived since. They are not refused at once:
    a watch can still read the history, and a client that finds no better node does not reconnect in a tight loop.
    """

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._listeners: dict[ExitStack, Callable[[str], object]] = {}
        self._due_s = float("-inf")

    def __len__(self) -> int:
        return len(self._listeners)

    def add(self, listener: Callable[[str], object]) -> ExitStack:
        """See `NodeStore.on_unavailable`."""
        registration = ExitStack()  # both the listener's key, and the context manager that removes it
        self._listeners[registration] = listener
        registration.callback(self._listeners.pop, registration)
        return registration

    def on_check(self, reason: str | None) -> None:
        """Take the result of a health check: why the node cannot serve, or None."""
        if reason is None:
            self._due_s = float("-inf")
        elif self._now_s() >= self._due_s:
            self._due_s = self._now_s() + limits.UNAVAILABLE_NOTICE_S
            for registration in list(self._listeners):
                slices.call(partial(self._notify, registration, reason), _LISTENER_COST_ITEMS)

    def _notify(self, registration: ExitStack, reason: str) -> None:
        if (listener := self._listeners.get(registration)) is not None:
            listener(reason)
