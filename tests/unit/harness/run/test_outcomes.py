"""The progress line of a run and its report count operations in the same way."""

import io

from kvjepsen.formats import read_history
from kvjepsen.records import FINAL, PENDING, UNMET, Recorder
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


def test_write_at_one_is_pending_until_its_receipt_is_read():
    counter = OutcomeCounter()
    recorder = Recorder(io.BytesIO(), on_line=counter.add)
    acknowledged, timed_out = (recorder.invoke(process, "write", key="set/a", level="one") for process in (0, 1))

    recorder.info(acknowledged, PENDING)
    recorder.info(timed_out, "timeout")
    assert (counter.counts["info"], len(counter.pending)) == (2, 1)

    recorder.ok(acknowledged, revision=1)
    assert (counter.counts["info"], len(counter.pending)) == (1, 0)
