"""The servers of a benchmark leave no process behind."""

import os

from tests.bench.support.processes import Servers
from tests.support.steady import wait_for


def test_stop_also_ends_a_child_that_outlives_its_server(tmp_path):
    # The child holds a FIFO open, so a read from it ends only with the child.
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    servers = Servers([["sh", "-c", 'sleep 120 > "$0" & wait', str(fifo)]], tmp_path / "log")
    servers.start()

    with fifo.open("rb", buffering=0) as pipe:
        os.set_blocking(pipe.fileno(), False)
        servers.stop()
        wait_for(lambda: pipe.read() == b"")
