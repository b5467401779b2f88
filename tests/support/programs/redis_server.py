"""Runs a real Redis server, with which tests compare the store."""

import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.support.steady import wait_for


def _accepts_connections(path: str) -> bool:
    with socket.socket(socket.AF_UNIX) as connection:
        return connection.connect_ex(path) == 0


@contextmanager
def real_redis(*options: str) -> Iterator[str]:
    """Yield the path of a new server's Unix socket. Skips the test if Redis is not installed."""
    if not shutil.which("redis-server"):
        pytest.skip("needs redis-server")

    with tempfile.TemporaryDirectory(prefix="kv-", dir="/tmp") as folder:  # TMPDIR may be too long for a socket
        path = f"{folder}/socket"
        command = ["redis-server", "--port", "0", "--unixsocket", path, "--save", "", *options]
        with subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL) as server:
            try:
                wait_for(lambda: _accepts_connections(path))
                yield path
            finally:
                server.kill()
