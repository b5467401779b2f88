"""The lifecycle that all workloads of a simulated run share."""

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple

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
