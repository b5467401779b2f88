"""The checker of the `jobs` workload reports every violation and nothing else."""

import io

import pytest

from kvjepsen.checking import jobs
from kvjepsen.checking.verdict import Verdict
from kvjepsen.records import FINAL, Recorder
from tests.support.harness.recorded import parse_history
from tests.support.programs.job_libraries import Event, Fault, unexplained_repetitions


def check_tokens(events):
    """Check a history written as tokens.

    `+1`, `?1`, `-1`: enqueuing job 1 succeeds, has an unknown outcome, or fails. `1`: job 1 is taken. `!`: a fault.
    `@1`: job 1 is taken at a node that gets no pushes. `.`: the final take finds the queue empty. `~`: three seconds
    pass without a response. `=`: pushes are acknowledged for three seconds, and their jobs are taken.
    """
    sink = io.BytesIO()
    now_ns = 0
    recorder = Recorder(sink, lambda: now_ns)

    served = " ".join(f"+{job} {job} ," for job in range(100, 130))
    for process, event in enumerate(events.replace("=", served).split()):
        if event == ",":
            now_ns += 10**8
        elif event == "!":
            recorder.fault("kill")
        elif event == "~":
            now_ns += 3 * 10**9
        elif event[0] == "@":
            recorder.ok(recorder.invoke(process, "take", key="jobs/queue", node="n2"), value=int(event[1:]))
        elif event[0] in "+?-":
            line = recorder.invoke(process, "enqueue", key="jobs/queue", value=int(event[1:]))
            if event[0] == "+":
                recorder.ok(line)
            elif event[0] == "?":
                recorder.info(line, "x")
            else:
                recorder.fail(line, "x")
        else:
            line = recorder.invoke(process, "take", key="jobs/queue", client=FINAL if event == "." else "worker")
            recorder.ok(line, value=None if event == "." else int(event))

    return jobs.check(parse_history(sink))


@pytest.mark.parametrize(
    ("events", "finding_kinds"),
    [
        ("+1 ?2 ?3 -4 2 1 .", []),
        ("+1 1 ! 1 .", []),
        ("+1 ! ~ 1 ~ 1 .", []),
        ("+1 1 ~ ! 1 .", []),
        ("= +1 1 ! 1 .", []),
        ("+1 1 = ! 1 .", ["repeated"]),
        ("+1 @1 = ! 1 .", ["repeated"]),
        ("+1 +2 1 .", ["lost"]),
        ("+1 1 1 ! .", ["repeated"]),
        ("-1 1 2 .", ["unexpected", "unexpected"]),
    ],
    ids=str,
)
def test_lost_repeated_and_unexpected_jobs_are_found(events, finding_kinds):
    result = check_tokens(events)
    assert [finding.kind for finding in result.findings] == finding_kinds
    assert result.verdict is (Verdict.INVALID if finding_kinds else Verdict.VALID)


def test_verdict_is_unknown_unless_queue_was_drained():
    assert check_tokens("+1 +2 1").verdict is Verdict.UNKNOWN


def test_repeated_job_needs_a_fault_while_in_flight():
    events = [Event(10, "sent", job=1, pid=0), Event(11, "ran", job=1, pid=0), Event(40, "ran", job=1, pid=0)]
    assert unexplained_repetitions(events[:2], []) == []
    assert unexplained_repetitions(events, [Fault("kill", 12, 15)]) == []
    assert unexplained_repetitions(events, [Fault("kill", 1, 9), Fault("cut", 20, 30)]) == [1]
    assert unexplained_repetitions([*events, Event(70, "ran", job=1, pid=0)], [Fault("kill", 12, 15)]) == [1]
