"""The lifecycle that all workloads of a simulated run share."""

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple

from kvjepsen.checking.verdict import Result
from kvjepsen.records import History
from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.invariants.log import LogInvariants
from kvjepsen.simulator.invariants.replay import CommittedLog


class FinalLog(NamedTuple):
    """The committed log at the end of a run. `replay.machine` has the state that it gives."""

    entries: CommittedLog
    replay: LogInvariants


class SimWorkload:
    """Sends requests to a simulated cluster, and checks what comes of them.

    A run calls the methods in this order, and a subclass overrides those that it needs. Each may raise Violation.
    """

    def environment(self) -> AbstractContextManager[object]:
        """The context of the whole run, such as lowered limits."""
        return nullcontext()

    def start(self) -> None:
        """Prepare the hosts, or start background tasks. No node runs yet."""

    async def run(self) -> None:
        """Send requests while faults are injected. The run waits for this before it heals everything."""

    def on_log_loss(self) -> None:
        """The cluster has lost committed entries. Only a copy of a disk does that, at any time of the run."""

    async def on_healed(self) -> None:
        """End the background tasks. All faults have healed, but members may still change."""

    async def on_members_settled(self) -> None:
        """The members no longer change. Removed nodes are still running."""

    async def finish(self, voters: tuple[str, ...]) -> None:
        """Send the last requests. Only `voters` are running, and they have converged."""

    def check_responses(self) -> None:
        """Judge what the clients have seen, without a look inside the cluster."""

    def check_log(self, log: FinalLog) -> None:
        """Compare what the clients have seen with the final log."""

    def counts(self) -> Mapping[str, int]:
        """Its share of `Result.counts`. This is called even if the run has failed."""
        return {}


def raise_first_finding(checker: str, result: Result, history: History) -> None:
    """Raises Violation if a checker of real runs has found something in `history`."""
    if result.findings:
        kind, problem, lines = result.findings[0]
        requests = [f"{op.f} {op.value} at {op.node}" for op in history.operations if op.i in lines]
        raise Violation(f"{checker} objects ({kind}): {problem:.1500}: {'; '.join(requests):.1500}")
