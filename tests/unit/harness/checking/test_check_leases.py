"""The lease checker: a key lives as long as its keepalives guarantee, and expires eventually."""

import pytest

from kvjepsen.checking import leases
from kvjepsen.checking.verdict import Verdict
from kvjepsen.records import FINAL, GONE, FaultEvent, Observation, Operation
from tests.support.harness.histories import history, op

# Times are in milliseconds: the key is attached at 0 with a TTL of 30 ms, and kept alive at 20.
ATTACH_OP = op("attach", 30_000_000, (0, 1))
KEEP_ALIVE_OP = op("keep", 50_000_000, (20, 22))


def read(shown: int | None, began: int, ended: int, level: str = "quorum") -> Operation:
    return op("read", shown, (began, ended), level=level)


def finding_kinds(*operations: Operation) -> set[str]:
    return {finding.kind for finding in leases.check(history(*operations)).findings}


def test_key_that_lives_then_expires_is_valid() -> None:
    gone = op("read", None, (90, 91), client=FINAL, level="quorum")
    result = leases.check(history(ATTACH_OP, read(1, 2, 3), KEEP_ALIVE_OP, read(1, 40, 41), gone))

    assert (result.verdict, result.keys, result.keepalives) == (Verdict.VALID, 1, 1)
    assert (result.judged, result.expired) == (3, 1)  # the keepalive itself is judged, too


@pytest.mark.parametrize(("began", "ended"), [(2, 3), (28, 29), (23, 49)])
def test_expiry_before_the_deadline_is_found(began: int, ended: int) -> None:
    kept = () if began == 2 else (KEEP_ALIVE_OP,)
    assert finding_kinds(ATTACH_OP, *kept, read(None, began, ended)) == {"too early"}


def test_keepalive_rejected_before_the_deadline_is_found() -> None:
    assert finding_kinds(ATTACH_OP, op("keep", 50_000_000, (20, 22), fail=GONE)) == {"too early"}
    assert finding_kinds(ATTACH_OP, op("keep", 70_000_000, (31, 32), fail=GONE)) == set()


@pytest.mark.parametrize(
    "operations",
    [
        pytest.param((ATTACH_OP, read(None, 29, 30)), id="TTL runs out before the response"),
        pytest.param((ATTACH_OP, KEEP_ALIVE_OP, read(None, 21, 31)), id="read begins before the keepalive ends"),
        pytest.param((ATTACH_OP, op("keep", 50_000_000, (20, None)), read(None, 32, 33)), id="unanswered keepalive"),
        pytest.param(
            (ATTACH_OP, op("keep", 50_000_000, (20, 22), fail="no_leader"), read(None, 32, 33)), id="refused keepalive"
        ),
        pytest.param((ATTACH_OP, read(None, 2, 3, "one")), id="node may be behind at level one"),
        pytest.param((op("attach", 30_000_000, (0, None)), read(None, 2, 3)), id="unanswered attach"),
    ],
)
def test_permitted_histories_have_no_findings(operations: tuple[Operation, ...]) -> None:
    assert finding_kinds(*operations) == set()


@pytest.mark.parametrize("level", ["quorum", "one"])
def test_key_that_never_expires_is_found(level: str) -> None:
    stays = op("read", 1, (90, 91), client=FINAL, level=level)
    assert finding_kinds(ATTACH_OP, stays) == {"stayed"}


def test_history_without_reads_is_unknown() -> None:
    assert leases.check(history(ATTACH_OP)).verdict is Verdict.UNKNOWN


def test_lease_that_was_never_renewed_is_unknown_unless_it_ended_early() -> None:
    assert leases.check(history(ATTACH_OP, read(1, 2, 3))).verdict is Verdict.UNKNOWN
    assert leases.check(history(ATTACH_OP, read(None, 2, 3))).verdict is Verdict.INVALID


def background_writes(until_ms: int, outage: range = range(0)) -> list[Operation]:
    """Acknowledged puts of other keys, every 100 ms."""
    times = (at for at in range(100, until_ms, 100) if at not in outage)
    return [op("attach", 1 << 60, (at, at + 1), key=f"other{at}") for at in times]


@pytest.mark.parametrize(
    ("outage", "found"), [(range(0), {"too late"}), (range(500, 2_000), set())], ids=["no outage", "outage"]
)
def test_key_expiry_counts_as_late_only_while_writes_are_served(outage: range, found: set[str]) -> None:
    result = leases.check_deadlines(history(ATTACH_OP, *background_writes(3_000, outage), read(1, 3_010, 3_011)))
    assert {finding.kind for finding in result.findings} == found


@pytest.mark.parametrize(
    ("outage", "found"), [(range(0), {"too late"}), (range(8_000, 9_000), set())], ids=["no outage", "outage"]
)
def test_lease_expiry_counts_as_late_only_without_an_outage(outage: range, found: set[str]) -> None:
    assert finding_kinds(ATTACH_OP, KEEP_ALIVE_OP, *background_writes(12_000, outage), read(1, 11_910, 11_911)) == found


@pytest.mark.parametrize(
    ("fault", "found"),
    [("clock-set", {"too late"}), ("transfer", set()), ("reboot", set())],
    ids=["clock-set", "transfer", "reboot"],
)
def test_wall_clock_fault_does_not_excuse_a_late_lease(fault: str, found: set[str]) -> None:
    recorded = history(ATTACH_OP, KEEP_ALIVE_OP, *background_writes(12_000), read(1, 11_910, 11_911))
    recorded.faults.append(FaultEvent(i=10_000, t_ns=10 * 10**9, f=fault, node="n1", value=None))
    assert {finding.kind for finding in leases.check(recorded).findings} == found


@pytest.mark.parametrize(
    ("elected_s", "found"), [((6,), {"too late"}), ((1, 2, 6), {"too late"}), ((6, 9), set())], ids=str
)
def test_only_repeated_leader_changes_excuse_a_late_lease(elected_s: tuple[int, ...], found: set[str]) -> None:
    recorded = history(ATTACH_OP, KEEP_ALIVE_OP, *background_writes(12_000), read(1, 11_910, 11_911))
    for second in range(12):
        term = 1 + sum(at <= second for at in elected_s)
        recorded.observations.append(Observation(1_000 * second, second * 10**9, "n1", {"term": term}))

    assert {finding.kind for finding in leases.check(recorded).findings} == found


def fault(at_ms, nodes=4, *, clocks=None, downtime=False):
    """The start and the end of a fault that hits some of four nodes for a millisecond."""
    names = ",".join(f"n{number + 1}" for number in range(nodes))
    start = FaultEvent(1, at_ms * 10**6, "fault", names, {"clocks": clocks, "downtime": downtime})
    return [start, start._replace(t_ns=start.t_ns + 10**6, f="fault ends")]


DOWNTIME = fault(15, downtime=True)
EARLY_DEADLINES = {  # a key is written at 10 ms, and gone from 20 ms on
    "ahead at the start": (fault(15, clocks="ahead", downtime=True), True),
    "behind at the start": (fault(15, clocks="behind", downtime=True), False),
    "behind before": (fault(5, 3, clocks="behind") + DOWNTIME, True),
    "half behind before": (fault(5, 2, clocks="behind") + DOWNTIME, False),
    "ahead before": (fault(5, clocks="ahead") + DOWNTIME, False),
    "ahead after": (DOWNTIME + fault(18, 3, clocks="ahead"), True),
    "behind after": (DOWNTIME + fault(18, clocks="behind"), False),
    "ahead after the reads": (DOWNTIME + fault(28, clocks="ahead"), False),
    "down after the reads": (fault(5, clocks="behind") + fault(28, downtime=True), False),
    "down before the write": (fault(5, clocks="ahead", downtime=True), False),
    "never all down": (fault(5, clocks="behind") + fault(15), False),
}


@pytest.mark.parametrize(("faults", "is_excused"), EARLY_DEADLINES.values(), ids=EARLY_DEADLINES)
def test_only_a_downtime_that_clocks_inflate_excuses_an_early_deadline(faults, is_excused):
    reads = [read(None, began, began + 1) for began in (20, 22, 24, 26)]
    for number, operation in enumerate(reads):
        operation.node = f"n{number + 1}"
    recorded = history(op("attach", 30_000_000, (10, 11)), *reads)
    recorded.faults.extend(faults)

    found = {finding.kind for finding in leases.check_deadlines(recorded).findings}
    assert found == (set() if is_excused else {"too early"})
