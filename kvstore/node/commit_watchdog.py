"""Notices that the leader commits nothing in time, and makes it step down if another majority could (rule R16).

Check-quorum does not cover this. A leader whose disk hangs, and which reaches only one of two followers, is in contact
with a majority and cannot commit. That follower ignores the other's vote requests, because it has a leader.

The leader cannot tell a failed link from a failed member. So it asks the followers that have the waiting entries which
voters they reach. If one of them reaches a majority that can store entries, including a voter that the leader does not
reach, that follower takes over. Otherwise an election would gain nothing, and the leader goes on serving reads.

A leader whose network delivers everything late is in contact too, and commits, but only after its clients have given
up. Load can have the same effect, and must cause no election. So the leader steps down only if replies stay late under
light load, and a follower gets prompt answers from a majority, but not from the leader.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Collection
from typing import Final

import structlog

from kvstore.raft.context import RaftSettings
from kvstore.raft.node import RaftNode
from kvstore.raft.rules import is_majority
from kvstore.telemetry.protocol_trace import Trace

log = structlog.get_logger()

CHECK_EVERY_S: Final = 0.25
# Entries that wait longer than this for their commit are logged as a stall.
STALLED_S_MIN: Final = 2.0
# A voter that has sent nothing for so long counts as not reached.
SILENT_S: Final = 2.0
# How long an entry may wait for its commit on a leader whose own disk hangs.
HUNG_LEADER_COMMIT_S_MAX: Final = 1.0
_SAMPLES_MAX: Final = 64
# For how many checks in a row replies must be later than an election timeout, and how late an answer may be then.
LATE_CHECKS_MIN: Final = 3
LATE_ANSWER_S_MAX: Final = 10.0


class CommitWatchdog:
    """Watches the commit index while this node leads.

    `writable_from(name, delay_s)` returns the members that `name` reaches and that can store entries; None if it is too
    old to say. Its answer may be late by `delay_s`.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        engine: RaftNode,
        settings: RaftSettings,
        trace: Trace,
        writable_from: Callable[[str, float], Awaitable[Collection[str] | None]],
    ) -> None:
        self._loop = loop
        self._engine = engine
        self._trace = trace
        self._writable_from = writable_from
        self._timer: asyncio.TimerHandle | None = None
        self._search: asyncio.Task[None] | None = None
        self._inquiries: dict[asyncio.Task[None], None] = {}
        self._waiting_at: tuple[int, int] | None = None
        self._waiting_since_s = 0.0
        self._stall_logged = False
        self._samples: deque[tuple[int, int, float]] = deque()  # term, last index and time of earlier checks
        self._late_after_s = settings.election_s_max
        self._checked_s = 0.0
        self._late_checks = 0  # in a row

    @property
    def stalled_s(self) -> float:
        """How long entries have been waiting on this leader while none was committed."""
        return 0.0 if self._waiting_at is None else self._loop.time() - self._waiting_since_s

    def on_leadership_changed(self) -> None:
        """Begin the checks if this node leads. They end by themselves."""
        if self._timer is None and self._engine.leads:
            self._timer = self._loop.call_later(CHECK_EVERY_S, self._check)

    def close(self) -> None:
        """Stop the checks."""
        for running in (self._timer, self._search, *self._inquiries):
            if running is not None:
                running.cancel()

    def _position(self) -> tuple[int, int] | None:
        """The term and the commit index, if this node leads and entries wait for their commit."""
        status = self._engine.status()
        waiting = self._engine.leads and status.last_index > status.commit_index
        return (status.term, status.commit_index) if waiting else None

    def _oldest_entry_s(self) -> float:
        """A lower bound on how long the oldest uncommitted entry has been waiting on this leader."""
        position, samples = self._position(), self._samples
        while samples and (position is None or samples[0][:2] <= position):
            samples.popleft()
        return self._loop.time() - samples[0][2] if samples else 0.0

    def _cannot_commit(self) -> bool:
        """Whether commits have stopped, or come too late because they depend on a follower that falls behind."""
        limit_s = self._engine.disk.hung_after_s
        if self._position() == self._waiting_at and self.stalled_s >= limit_s:
            return True
        # On a slow disk an entry waits for two syncs: the running one, and its own.
        return self._oldest_entry_s() >= (HUNG_LEADER_COMMIT_S_MAX if self._engine.disk_hangs else 2 * limit_s)

    def _are_replies_late(self) -> bool:
        """Whether a majority replies late, and neither load nor a long turn of this node's loop explains that."""
        lead, now_s = self._engine.leadership, self._loop.time()
        if lead is None or now_s - self._checked_s > 2 * CHECK_EVERY_S:
            return False
        return lead.has_late_replies(self._late_after_s)

    def _check(self) -> None:
        self._timer = self._loop.call_later(CHECK_EVERY_S, self._check) if self._engine.leads else None
        self._track_commits()
        self._check_replies()
        if self._cannot_commit() and (self._search is None or self._search.done()):
            self._search = self._loop.create_task(self._step_down_if_others_could_commit())

    def _track_commits(self) -> None:
        """Note since when entries have been waiting, and log the start and the end of a stall."""
        position = self._position()
        if position != self._waiting_at:
            if self._stall_logged:
                self._trace("commit_resumed", stalled_s=round(self.stalled_s, 1))
            self._waiting_at, self._waiting_since_s, self._stall_logged = position, self._loop.time(), False
        if self.stalled_s > STALLED_S_MIN and not self._stall_logged:
            self._stall_logged = True
            status = self._engine.status()
            facts = {"commit": status.commit_index, "last": status.last_index, "match": status.match}
            self._trace("commit_stalled", **facts)
            log.warning("commit_stalled", **facts)
        if position is not None and len(self._samples) < _SAMPLES_MAX:
            self._samples.append((position[0], self._engine.status().last_index, self._loop.time()))

    def _check_replies(self) -> None:
        """While replies stay late, ask the followers repeatedly which members they reach."""
        self._late_checks = self._late_checks + 1 if self._are_replies_late() else 0
        self._checked_s = self._loop.time()
        if self._late_checks and self._late_checks % LATE_CHECKS_MIN == 0:
            # Earlier answers may still be on their way, but they can be out of date when they arrive.
            for name in self._engine.configuration.voters:
                if name != self._engine.name:
                    inquiry = self._loop.create_task(self._step_down_if_others_are_prompt(name))
                    self._inquiries[inquiry] = None
                    inquiry.add_done_callback(self._inquiries.pop)

    async def _step_down_if_others_are_prompt(self, follower: str) -> None:
        engine, term = self._engine, self._engine.term
        prompt = await self._writable_from(follower, LATE_ANSWER_S_MAX) or ()
        if self._late_checks < LATE_CHECKS_MIN or not self._are_replies_late() or engine.term != term:
            return
        if follower in prompt and engine.name not in prompt and is_majority(prompt, engine.configuration.voters):
            self._step_down_for(follower)

    async def _step_down_if_others_could_commit(self) -> None:
        engine = self._engine
        status, voters = engine.status(), engine.configuration.voters
        for name in sorted(status.match, key=status.match.__getitem__, reverse=True):
            if name not in voters or status.match[name] <= status.commit_index or not engine.is_responsive(name):
                continue
            writable = await self._writable_from(name, 0.0)
            if not self._cannot_commit():
                return
            if writable is None:  # then only this node's own disk is a sure reason
                writable = set(voters) - {engine.name} if engine.disk_hangs else ()
            cut_off = (each for each in voters if each != engine.name and not engine.has_contact_within(each, SILENT_S))
            if name in writable and is_majority(writable, voters) and any(each in writable for each in cut_off):
                self._step_down_for(name)
                return

    def _step_down_for(self, successor: str) -> None:
        log.warning("steps_down", reason="it cannot commit in time, and another majority could", successor=successor)
        self._engine.step_down_for(successor)
