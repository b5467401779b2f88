"""Each key of the clients that mix levels ends with its client's last write, even where a response had an excuse."""

from kvjepsen.checking.excuses import Excuse
from kvjepsen.records import Operation
from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.invariants.log import LogInvariants
from kvjepsen.simulator.workloads.order import OrderClient, RequestSequence


def check_last_writes(client: OrderClient, log: LogInvariants) -> None:
    """Check the final values of the keys of `client`, and the problems that it has left undecided. Raises Violation."""
    for problem, sequence, write in client.undecided:
        _require_excuse(log, problem, sequence, write)
    for key, sequence in client.sequences.items():
        _check_final_value(client, log, key, sequence)


def _check_final_value(client: OrderClient, log: LogInvariants, key: str, sequence: RequestSequence) -> None:
    record = log.machine.get(key.encode())
    final = None if record is None else int(record.value)
    last_write = sequence.last_write()
    if final == _written_value(last_write):
        return
    if sequence.failed is not None and sequence.failed.f != "read" and final == _written_value(sequence.failed):
        return

    if last_write is not None and last_write.level == "one":
        was_handed_off = log.has_hint(client.receipts[last_write.i])
        if Excuse.LOST_DISK.covers(not was_handed_off and client.has_lost_disk(sequence, last_write)):
            return
    if client.excuse_by_clocks(sequence, last_write):
        return
    problem = f"{key} has ended with {final}, but its client's last write was {_written_value(last_write)}"
    _require_excuse(log, problem, sequence, last_write)


def _require_excuse(log: LogInvariants, problem: str, sequence: RequestSequence, write: Operation | None) -> None:
    if not _excuse_by_tombstones(log, sequence, write):
        raise Violation(f"out of order: {problem}")


def _written_value(write: Operation | None) -> int | None:
    return None if write is None or write.f == "delete" else write.i


def _excuse_by_tombstones(log: LogInvariants, sequence: RequestSequence, last_write: Operation | None) -> bool:
    """Whether the log shows that `last_write` has lost its effect because a tombstone or mark is missing."""
    if last_write is None:
        return False
    key = str(last_write.key).encode()
    earlier_puts = (op for op in sequence.answered if op.i < last_write.i and (op.f, op.level) == ("write", "one"))
    revisions = (log.revision_of_put(key, b"%d" % op.i) for op in earlier_puts)
    was_forgotten = any(log.may_have_dropped_tombstone(key, 0, revision) for revision in revisions)
    return Excuse.NO_TOMBSTONE.covers(last_write.f == "delete" and was_forgotten)
