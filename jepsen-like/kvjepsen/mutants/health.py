"""Mutants that misjudge a node's health, or leave a healthy majority without a leader that can commit.

Only gray faults and long turns show them (`kvjepsen.simulator.workloads.liveness`,
`kvjepsen.simulator.invariants.long_turns`).
"""

from unittest import mock

from kvjepsen.mutants import Patch
from kvstore.node.health.health import Health
from kvstore.raft.busy_reports import BusyReports
from kvstore.raft.node import RaftNode
from kvstore.runtime.busy_reporter_child import LongTurnDetector


def ready_on_contact() -> Patch:
    """A follower counts as ready while it hears from a leader, although it applies nothing."""
    return mock.patch.object(Health, "_is_fresh", lambda self: self._engine.leader is not None)


def never_ready_again() -> Patch:
    """A node that was unavailable once says so for ever."""
    on_progress = Health._on_progress

    def unless_unavailable(self: Health) -> None:
        if self._serving or not self._has_served:
            on_progress(self)

    return mock.patch.object(Health, "_on_progress", unless_unavailable)


def no_step_down() -> Patch:
    """A leader that cannot commit stays, although another majority could."""
    return mock.patch.object(RaftNode, "step_down_for", return_value=None)


def busy_reports_ignored() -> Patch:
    """A node in a long turn is taken for dead."""
    return mock.patch.object(BusyReports, "receive", return_value=None)


def frozen_reported_busy() -> Patch:
    """The busy reporter does not check that its node is computing, so a frozen leader stays."""
    return mock.patch.object(LongTurnDetector, "is_busy", lambda _self, has_ticked: not has_ticked)


HEALTH_MUTANTS = {
    "busy-reports-ignored": busy_reports_ignored,
    "frozen-reported-busy": frozen_reported_busy,
    "ready-on-contact": ready_on_contact,
    "never-ready-again": never_ready_again,
    "no-step-down": no_step_down,
}
