"""Output that does not wait for a slow reader."""

import os
import random
import select
import tempfile
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from kvcli.transfer import spool
from kvcli.transfer.exporter import JsonLines
from kvcli.transfer.spool import spooled

CHUNKS = [random.Random(seed).randbytes(70_000) for seed in range(12)]  # more than a pipe holds


@pytest.fixture
def pipe(monkeypatch):
    monkeypatch.setattr(spool, "_MEMORY_BYTES_MAX", 100_000)
    read_end, write_end = os.pipe()
    with ThreadPoolExecutor() as threads, open(read_end, "rb") as reader, open(write_end, "wb") as writer:
        yield reader, writer, lambda: threads.submit(reader.read)


def test_what_exceeds_the_memory_waits_in_a_file_and_keeps_its_order(pipe):
    _, writer, start_reading = pipe

    with writer, spooled(writer) as output:
        output.writelines(CHUNKS)
        assert output.raw._memory_bytes < 200_000
        received = start_reading()
        output.writelines(CHUNKS)

    assert received.result() == b"".join(CHUNKS * 2)


def test_without_a_temporary_file_the_output_waits_for_its_reader(pipe, monkeypatch):
    def refuse(**options):
        if not readings:
            readings.append(start_reading())
        raise OSError("No space left on device")

    _, writer, start_reading = pipe
    readings = []
    monkeypatch.setattr(tempfile, "TemporaryFile", refuse)

    with writer, spooled(writer) as output:
        output.writelines(CHUNKS)

    assert readings[0].result() == b"".join(CHUNKS)


def test_a_kill_between_or_during_writes_leaves_no_complete_line(pipe, monkeypatch):
    """A pipe takes a write of up to PIPE_BUF bytes as a whole, so the output can end only where a write does."""
    _, writer, start_reading = pipe
    rng = random.Random(0)
    records = [b'{"value": "%b"}\n' % (b"}" * rng.choice([0, 1, 2, 3] * 999 + [70_000])) for _ in range(20_000)]
    writes = []
    write = os.write
    monkeypatch.setattr(os, "write", lambda descriptor, data: writes.append(bytes(data)) or write(descriptor, data))

    received = start_reading()
    lines = JsonLines()
    with writer, spooled(writer) as output:
        output.writelines(map(lines.add, records))
        output.write(lines.end())

    assert received.result() == b"".join(records)
    assert max(map(len, writes)) <= select.PIPE_BUF
    sent = b""
    for data in writes[:-1]:
        sent = sent[-10:] + data
        assert not sent.endswith((b'"}', b'"}\n')) or sent.endswith(b'": "}')


@pytest.mark.parametrize("chunks", [[b"short"], CHUNKS], ids=len)
def test_a_reader_that_has_gone_is_reported(pipe, chunks):
    reader, writer, _ = pipe
    reader.close()

    with pytest.raises(BrokenPipeError), spooled(writer) as output:
        output.writelines(chunks)


def test_the_output_before_a_failure_is_delivered(pipe):
    def write_and_fail():
        with writer, spooled(writer) as output:
            output.write(b"so far")
            raise LookupError

    reader, writer, _ = pipe

    with pytest.raises(LookupError):
        write_and_fail()

    assert reader.read() == b"so far"


def test_an_interrupt_does_not_wait_for_the_reader(pipe):
    def write_and_interrupt():
        with spooled(writer) as output:
            output.writelines(CHUNKS)
            raise KeyboardInterrupt

    _, writer, _ = pipe

    with pytest.raises(KeyboardInterrupt):
        write_and_interrupt()


@pytest.fixture
def temporary_file(tmp_path, monkeypatch):
    """Gives the temporary file a name, so that a test can look into it."""
    path = tmp_path / "overflow"
    monkeypatch.setattr(tempfile, "TemporaryFile", lambda **options: path.open("w+b", **options))
    return path


def test_the_disk_never_holds_the_output_in_the_clear(pipe, temporary_file):
    _, writer, start_reading = pipe
    secrets = b"password " * 100_000

    with writer, spooled(writer) as output:
        output.writelines([*CHUNKS, secrets])
        received = start_reading()

    assert temporary_file.stat().st_size > len(secrets)
    assert temporary_file.read_bytes().count(b"password") == 0
    assert received.result() == b"".join(CHUNKS) + secrets


def test_the_file_takes_half_of_the_free_space_and_reuses_it(pipe, temporary_file, monkeypatch):
    def free_space(descriptor):
        size = os.fstat(descriptor).st_size
        if size > disk_bytes // 2 and not readings:
            readings.append(threads.submit(reader.read, 1_000_000))  # less than what waits in the file
        return SimpleNamespace(f_frsize=1, f_bavail=disk_bytes - size)

    reader, writer, _ = pipe
    readings = []
    disk_bytes = 3_000_000
    chunks = [chunk[: spool._CHUNK_BYTES] for chunk in CHUNKS * 3]
    monkeypatch.setattr(os, "fstatvfs", free_space)

    with ThreadPoolExecutor(1) as threads, writer, spooled(writer) as output:
        output.writelines(chunks)  # this ends only if what the reader has taken makes room
        readings.append(threads.submit(reader.read))

    assert temporary_file.stat().st_size < 0.55 * disk_bytes
    assert b"".join(reading.result() for reading in readings) == b"".join(chunks)
