"""A run's verdict.

"failed" takes precedence over "unknown", and that over "vacuous". A run passes only with enough activity.
"""

import io

import pytest

from kvjepsen.checking.verdict import Finding, Result, Verdict
from kvjepsen.nemesis import InjectedFault
from kvjepsen.records import FINAL, History, Recorder
from kvjepsen.run import evaluation
from kvjepsen.run.evaluation import OK_PER_PHASE_MIN, Phase
from kvjepsen.workloads import WORKLOADS
from kvjepsen.workloads.workload import Check, LinearizabilityResult
from tests.support.harness.recorded import parse_history

PHASES = [Phase("before", 0, 100), Phase("faults", 100, 200), Phase("after", 200, 300), Phase("final", 300, 400)]


def injected_fault(*effects: str) -> InjectedFault:
    return InjectedFault("kill", "SIGKILL", ["n1"], "n1", from_ns=110, to_ns=120, effects=list(effects))


def history(times: list[int], key: str = "register/0", client: str = "c") -> History:
    """A write at each of these times, which succeeds at once."""
    sink = io.BytesIO()
    now = [0]
    recorder = Recorder(sink, lambda: now[0])
    for number, moment in enumerate(times):
        now[0] = moment
        recorder.ok(recorder.invoke(number, "write", key=key, value=number, client=client), revision=number + 1)
    return parse_history(sink)


def active_history() -> History:
    return history([*range(OK_PER_PHASE_MIN), *range(100, 100 + OK_PER_PHASE_MIN), *range(200, 200 + OK_PER_PHASE_MIN)])


def vacuity_reasons(found: History, faults: list[InjectedFault], *, last_write: bool = True) -> list[str]:
    return evaluation.vacuity_reasons(found, PHASES, faults, faults_wanted=True, last_write=last_write)


def test_run_with_enough_activity_is_not_vacuous() -> None:
    assert vacuity_reasons(active_history(), [injected_fault("election")]) == []


def test_operations_count_for_the_phase_in_which_they_ended() -> None:
    assert evaluation.ok_by_phase(active_history(), PHASES) == dict.fromkeys(
        ("before", "faults", "after"), OK_PER_PHASE_MIN
    )


def test_final_reads_are_not_counted_as_client_operations() -> None:
    assert evaluation.count_operations(history([1, 2], client=FINAL))["ok"] == 0


@pytest.mark.parametrize(
    ("find_reasons", "expected_text"),
    [
        pytest.param(
            lambda: vacuity_reasons(history([*range(50), *range(200, 250)]), [injected_fault("election")]),
            "in the phase 'faults'",
            id="idle phase",
        ),
        pytest.param(lambda: vacuity_reasons(active_history(), []), "no fault was injected", id="no fault"),
        pytest.param(
            lambda: vacuity_reasons(active_history(), [injected_fault()]),
            "kill of n1 had no observable effect",
            id="fault without effect",
        ),
        pytest.param(
            lambda: vacuity_reasons(active_history(), [injected_fault("election")], last_write=False),
            "no write succeeded",
            id="no last write",
        ),
    ],
)
def test_too_little_activity_makes_a_run_vacuous(find_reasons, expected_text: str) -> None:
    (reason,) = find_reasons()
    assert expected_text in reason


def check(verdict: Verdict, name: str = "staleness") -> tuple[str | None, Check]:
    return "register", Check(name, "a promise", Result(verdict=verdict), {})


def linearizability_check(undecided: int) -> tuple[str | None, Check]:
    result = LinearizabilityResult(verdict=Verdict.UNKNOWN, keys=1, ops=9, undecided=undecided)
    return "register", Check("linearizable", "a promise", result, {})


def test_worst_result_decides_the_verdict() -> None:
    good = check(Verdict.VALID)
    bad = check(Verdict.INVALID)
    undecided = linearizability_check(undecided=1)

    assert evaluation.run_verdict([good], reasons=[], problem=None) == "passed"
    assert evaluation.run_verdict([good, bad, undecided], reasons=["doubt"], problem=None) == "failed"
    assert evaluation.run_verdict([good], reasons=["doubt"], problem="it did not come back") == "failed"
    assert evaluation.run_verdict([good, undecided], reasons=["doubt"], problem=None) == "unknown"
    assert evaluation.run_verdict([good], reasons=["doubt"], problem=None) == "vacuous"

    # A checker with nothing to check does not spoil the verdict: here, staleness without bounded reads.
    assert evaluation.run_verdict([good, check(Verdict.UNKNOWN)], reasons=[], problem=None) == "passed"
    assert (
        evaluation.run_verdict([good, linearizability_check(undecided=0)], reasons=["doubt"], problem=None) == "vacuous"
    )


def test_workload_without_a_decided_check_makes_the_run_vacuous() -> None:
    valid, undecided = (Check("check", "", Result(verdict=each), {}) for each in (Verdict.VALID, Verdict.UNKNOWN))
    results = [("levels", valid), ("levels", undecided), ("bank", undecided), (None, undecided)]
    assert evaluation.undecided_workloads(results) == ["no check of the workload bank was decided"]


def history_without_successes() -> History:
    """A history with every node down: writes end unknown or refused, reads are refused, no node reports."""
    sink = io.BytesIO()
    recorder = Recorder(sink)
    for workload in WORKLOADS:
        for number, (f, value) in enumerate((("write", 1), ("read", None), ("delete", None))):
            if workload == "model":  # it records whole requests
                value = {"n": number, "call": {"write": "put", "read": "get"}.get(f, f), "key": "model/0", "value": "1"}
            line = recorder.invoke(
                f"{workload}/{number}", f, key=f"{workload}/0", value=value, client="c", level="quorum"
            )
            if f == "write":
                recorder.info(line, "timeout")
            else:
                recorder.fail(line, "CannotConnect")

    for node in ("n1", "n2", "n3"):
        recorder.observe(node, {"role": None})
    return parse_history(sink)


def test_no_check_passes_when_no_operation_succeeded() -> None:
    found = evaluation.run_checks(history_without_successes(), list(WORKLOADS.values()))

    verdicts = {(workload, check.name): evaluation.check_json(workload, check)["verdict"] for workload, check in found}
    assert {("register", "linearizable"), ("mixed", "linearizable"), (None, "agreement")} <= set(verdicts)
    assert set(verdicts.values()) == {"unknown"}

    reasons = vacuity_reasons(history_without_successes(), faults=[])
    assert evaluation.run_verdict(found, reasons, problem=None) == "vacuous"


def test_one_successful_operation_is_enough_for_a_verdict() -> None:
    sink = io.BytesIO()
    recorder = Recorder(sink)
    recorder.ok(recorder.invoke(1, "read", key="register/0", client="c", level="quorum"), value=None)
    recorder.fail(recorder.invoke(2, "read", key="register/1", client="c", level="quorum"), "no_quorum")

    (check,) = WORKLOADS["register"].checks(parse_history(sink))
    assert check.result.verdict is Verdict.VALID


def test_a_lost_write_is_found_and_named_with_its_key() -> None:
    sink = io.BytesIO()
    recorder = Recorder(sink)
    recorder.ok(
        recorder.invoke(1, "write", key="register/3", value=1, client="c", level="quorum"), revision=5, version=1
    )
    recorder.ok(recorder.invoke(2, "read", key="register/3", client=FINAL, level="quorum", node="n1"), value=None)

    found = evaluation.run_checks(parse_history(sink), [WORKLOADS["register"]])

    reports = {check.name: evaluation.check_json(workload, check) for workload, check in found}
    for name in ("linearizable", "durability"):
        assert reports[name]["verdict"] == "invalid"
        assert reports[name]["findings"][0]["key"] == "register/3"
    assert evaluation.run_verdict(found, reasons=[], problem=None) == "failed"


def test_finding_is_serialized_with_key_and_operations() -> None:
    result = Result(verdict=Verdict.INVALID, broken=2, findings=(Finding("lost", "gone", (4, 7)),))
    assert evaluation.check_json("set", Check("set", "stays", result, {7: "set/1"})) == {
        "workload": "set",
        "check": "set",
        "promise": "stays",
        "verdict": "invalid",
        "counts": {},
        "broken": 2,
        "findings": [{"kind": "lost", "problem": "gone", "key": "set/1", "ops": [4, 7]}],
    }
