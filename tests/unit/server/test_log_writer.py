"""Logging never blocks the node when the log's reader hangs or has exited."""

import logging
import os
import queue
import subprocess
import sys
import threading

import pytest

from kvstore.telemetry.audit import AuditLog
from kvstore.telemetry.log_writer import DroppingHandler

LINE_COUNT = 3_000


@pytest.mark.parametrize("blocking", [True, False])
def test_lines_are_dropped_and_counted_while_the_reader_hangs(blocking):
    reader, writer = os.pipe()
    os.set_blocking(writer, blocking)
    reported = queue.Queue()
    handler = DroppingHandler(writer, reported.put)

    for number in range(LINE_COUNT):
        handler.handle(logging.makeLogRecord({"msg": f"{number:01000d}"}))
    assert 0 < handler.dropped_total < LINE_COUNT

    with os.fdopen(reader, "rb") as pipe:
        numbers = [int(pipe.readline()) for _ in range(LINE_COUNT - handler.dropped_total)]
    assert numbers == sorted(set(numbers))
    assert reported.get(timeout=60) == handler.dropped_total

    handler.close()
    os.close(writer)


def test_a_process_ends_although_its_standard_error_is_not_read():
    program = (
        "import logging; from kvstore import limits; from kvstore.telemetry.logging import dropped_lines, set_up\n"
        "limits.LOG_CLOSE_S_MAX = 0.01; set_up()\n"
        "for _ in range(300): logging.warning('x' * 10_000)\n"
        "raise SystemExit(0 if dropped_lines() else 1)"
    )
    with subprocess.Popen([sys.executable, "-c", program], stderr=subprocess.PIPE) as process:
        try:
            assert process.wait(120) == 0
        finally:
            process.kill()


def test_audit_entries_are_dropped_and_counted_while_their_file_hangs(tmp_path, monkeypatch):
    monkeypatch.setattr("kvstore.limits.AUDIT_WAITING_MAX", 4)
    monkeypatch.setattr("kvstore.limits.AUDIT_FILE_BYTES_MAX", 1)
    release = threading.Event()
    monkeypatch.setattr(AuditLog, "_rotate", lambda _self: release.wait(120))
    audit = AuditLog(str(tmp_path / "audit"), ["write"], "n1")

    for _ in range(20):
        audit.note(kind="write")
    assert audit.lost_total >= 20 - 1 - 4 - 4  # one is written, one batch hangs, and the queue is full

    release.set()
    audit.close()
