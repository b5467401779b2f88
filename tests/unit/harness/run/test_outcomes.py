"""The progress line of a run and its report count operations in the same way."""

from kvjepsen.formats import read_history
from kvjepsen.records import FINAL, UNMET, Recorder
from kvjepsen.run.evaluation import count_operations
from kvjepsen.run.outcomes import OutcomeCounter


def test_running_totals_equal_those_of_the_finished_history(tmp_path):
    counter = OutcomeCounter()
    path = tmp_path / "history.jsonl"
    with path.open("wb") as sink:
        recorder = Recorder(sink, on_line=counter.add)

        def write(process, **more):
            return recorder.invoke(process, "write", key="register/a", value=1, **more)

        recorder.ok(write(0), revision=1)
        recorder.fail(write(0), "no_quorum")
        recorder.fail(write(0), UNMET)
        recorder.info(write(0), "timeout")

        committed, superseded, pending = (write(process, level="one") for process in (1, 2, 3))
        for invocation in (committed, superseded, pending):
            recorder.ok(invocation)
        recorder.ok(committed, revision=2)
        recorder.fail(superseded, "superseded")

        recorder.fault("kill")
        recorder.ok(recorder.invoke(4, "read", key="register/a", client=FINAL))

    assert counter.counts == {"ok": 2, "fail": 3, "info": 2}
    assert count_operations(read_history(path)) == {**counter.counts, "by_workload": {"register": counter.counts}}
