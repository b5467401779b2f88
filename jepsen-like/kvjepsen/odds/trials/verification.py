"""Compares what a healed cluster holds with the outcomes that it reported for writes."""

from functools import partial

from kvjepsen.odds.in_flight import InFlightWrites
from kvjepsen.odds.trials.interface import TrialCluster
from kvjepsen.odds.trials.waits import read_with_retries, wait_for_receipt
from kvjepsen.odds.write import WriteOutcome


async def verify_writes(cluster: TrialCluster, written: dict[str, WriteOutcome]) -> list[str]:
    """Check that acknowledged writes are present, rejected ones absent, and receipts committed. Return violations."""
    violations: list[str] = []
    for level, write in written.items():
        if write.outcome == "unknown":
            continue

        value = await read_with_retries(cluster, write.key, partial(cluster.read, key=write.key))
        if write.outcome == "acknowledged" and value != write.value:
            violations.append(f"{level}: {write.key} was acknowledged and is {'gone' if value is None else 'altered'}")
        if write.outcome == "refused" and value is not None:
            violations.append(f"{level}: {write.key} was refused as not applied, and is there")
        if write.receipt is not None:
            state = await wait_for_receipt(cluster, write.receipt)
            if state != "committed":
                violations.append(f"{level}: {write.key} has a receipt that says {state}")
    return violations


async def verify_in_flight(cluster: TrialCluster, writes: InFlightWrites) -> list[str]:
    """Check that no write was applied twice, and that each outcome is true. Return violations."""
    versions = await read_with_retries(cluster, writes.prefix, partial(cluster.versions, prefix=writes.prefix))
    return list(writes.violations(versions))
