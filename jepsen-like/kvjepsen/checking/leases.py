"""Checker for leases: a key exists while its lease is renewed in time, and eventually expires.

Each key has one lease. `attach` puts the key under the lease, and `keep` renews the lease. The value of both operations
is the earliest time at which the lease may expire, in nanoseconds on the history's clock: the time of the grant or
keepalive request plus the time to live. (The store starts counting later.) After either is acknowledged:

- a QUORUM read that is invoked later, and completes before that time, must show the key;
- a keepalive in the same interval must not report the lease as expired.

The final reads must find no key. Before then, late expiry is measured in the time for which the cluster was serving
requests: only short intervals between two acknowledged operations count. A QUORUM read must not show:

- a key with a deadline (`check_deadlines`), once writes were served for its time to live plus `_GRACE_NS`;
- a leased key, once the cluster has served for `_LEASE_GRACE_NS` since the last keepalive, without a gap or a fault.
  Faults of wall clocks do not count, because they must not affect leases. But a leader with a wrong clock transfers
  leadership, and each new leader restarts the time to live; the grace period covers one such change.

A key with a deadline may expire early if it has lived through a downtime, and a majority has had wrong wall clocks.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from kvjepsen.checking import wall_clocks
from kvjepsen.checking.excuses import Excuse
from kvjepsen.checking.served_time import GAP_NS_MAX, ServedTime
from kvjepsen.checking.verdict import Findings, Result, Verdict, first_findings
from kvjepsen.records import FINAL, GONE, NEVER, History, Operation

_GRACE_NS: Final = 2 * 10**9
# Twice the workload's longest time to live (a leadership transfer leaves no gap in served time), plus `_GRACE_NS`.
_LEASE_GRACE_NS: Final = 6 * 10**9 + _GRACE_NS
_WALL_CLOCK_FAULTS: Final = "clock-"  # the prefix of their names


@dataclass(frozen=True, slots=True, kw_only=True)
class Leases(Result):
    """The result of the lease or deadline check.

    `judged` counts the reads and keepalives that were made while their key was guaranteed to exist. `expired` counts
    the keys that were seen to expire.
    """

    keys: int
    keepalives: int
    judged: int
    expired: int


def check(history: History) -> Leases:
    """Check every leased key in the history. If no keepalive succeeded, the promise was not tested."""
    served = ServedTime(op for op in history.operations if op.linearizable)
    faults = [fault.t_ns or 0 for fault in history.faults if not fault.f.startswith(_WALL_CLOCK_FAULTS)]
    terms = [(report.t_ns or 0, report.view["term"]) for report in history.observations if "term" in report.view]

    def is_late(renewals: Sequence[Operation], read_ns: int) -> bool:
        since_ns = read_ns - _LEASE_GRACE_NS
        # A keepalive whose outcome is unknown may arrive at any time.
        if any(op.outcome == "info" or op.ended_ns is None or op.ended_ns > since_ns for op in renewals):
            return False

        leader_changes = len({term for seen_ns, term in terms if since_ns <= seen_ns <= read_ns}) - 1
        had_fault = any(since_ns <= fault_ns <= read_ns for fault_ns in faults)
        had_outage = served.between(since_ns, read_ns) < _LEASE_GRACE_NS - GAP_NS_MAX
        return not Excuse.EXTENDED_LEASE.covers(leader_changes > 1 or had_fault or had_outage)

    result = _check_expiry_times(history, is_late)
    if result.verdict is Verdict.VALID and not result.keepalives:
        return replace(result, verdict=Verdict.UNKNOWN)
    return result


def check_deadlines(history: History) -> Leases:
    """Check that no key with a time to live expired early or late. Each key is written once, by an `attach`."""
    served = ServedTime(op for op in history.operations if op.f == "attach")
    downtimes = list(wall_clocks.inflated_downtimes(history))

    def may_be_early(put: Operation, read: Operation) -> bool:
        lived_through = (downtime for downtime in downtimes if (put.t_ns or 0) <= downtime.ended_ns)
        early_from_ns = min((max(each.began_ns, each.inflated_ns) for each in lived_through), default=NEVER)
        return Excuse.EARLY_EXPIRY.covers(early_from_ns <= (read.ended_ns or 0))

    def is_late(renewals: Sequence[Operation], read_ns: int) -> bool:
        (put,) = renewals
        ttl_ns: int = put.value - put.t_ns
        if put.ended_ns is None or read_ns - put.ended_ns <= ttl_ns + _GRACE_NS:
            return False
        return not Excuse.NO_COMMITS.covers(served.between(put.ended_ns, read_ns) <= ttl_ns + _GRACE_NS)

    return _check_expiry_times(history, is_late, may_be_early)


def _check_expiry_times(
    history: History,
    is_late: Callable[[Sequence[Operation], int], bool],
    may_be_early: Callable[[Operation, Operation], bool] = lambda renewal, probe: False,
) -> Leases:
    """Check that no key expired early or late.

    `may_be_early` receives a renewal and the request that found its key gone, and says whether that is excused.
    `is_late` receives all attempts to put or renew a key, and the invocation time of the last read that still found the
    key.
    """
    findings = Findings()
    keys = 0
    keepalives = 0
    checked = 0
    expired = 0

    for operations in history.by_key().values():
        if not any(op.f == "attach" and op.outcome == "ok" for op in operations):
            continue
        keys += 1
        renewals = [op for op in operations if op.f in ("attach", "keep") and op.outcome == "ok"]
        probes = [op for op in operations if _is_probe(op)]
        keepalives += sum(op.f == "keep" for op in renewals)

        for probe in probes:
            renewal = _covering_renewal(renewals, probe)
            checked += renewal is not None
            if renewal is not None and _shows_expiry(probe) and not may_be_early(renewal, probe):
                findings.add("too early", "a key expired before its time to live had passed", renewal, probe)

        attempts = [op for op in operations if op.f in ("attach", "keep")]
        sightings = [
            probe for probe in probes if probe.f == "read" and probe.shown is not None and probe.client != FINAL
        ]
        if sightings and is_late(attempts, sightings[-1].t_ns or 0):
            findings.add("too late", "a key still exists long after its time to live", attempts[-1], sightings[-1])
        expired += any(_shows_expiry(probe) for probe in probes)

        for read in operations:
            if read.f == "read" and read.client == FINAL and read.outcome == "ok" and read.shown is not None:
                findings.add("stayed", f"a key that must have expired is still read at {read.level}", read)

    return Leases(
        verdict=findings.verdict(checked),
        broken=len(findings),
        findings=first_findings(findings),
        keys=keys,
        keepalives=keepalives,
        judged=checked,
        expired=expired,
    )


def _is_probe(op: Operation) -> bool:
    """Whether the operation reveals if the key, or its lease, still exists."""
    if op.f == "read":
        return op.outcome == "ok" and op.linearizable
    return op.f == "keep" and (op.outcome == "ok" or op.error == GONE)


def _shows_expiry(probe: Operation) -> bool:
    return probe.outcome == "fail" or (probe.f == "read" and probe.shown is None)


def _covering_renewal(renewals: Sequence[Operation], probe: Operation) -> Operation | None:
    """Return a renewal that completed before `probe` was invoked and guarantees the lease until `probe` completed."""
    assert probe.ended_ns is not None
    for renewal in renewals:
        if renewal.ended < probe.i and probe.ended_ns < renewal.value:
            return renewal
    return None
