"""A real node under a low limit of open files, and its memory after deletes."""

import os
import platform
import resource
import socket
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from kvcluster.topology import free_ports
from kvstore import limits
from kvstore.client import Client, Put
from kvstore.errors import KvError, LocalError
from tests.support.open_files import needs_many_open_files
from tests.support.security.pki import Pki
from tests.support.steady import wait_for

OPEN_FILES_MAX = 256
MIB = 1 << 20


@contextmanager
def run_node(directory, *options, tls=None):
    """Run a node; yield its process, a connected client, and its HTTP, Redis and etcd ports."""
    peer, *ports = free_ports(4)
    flags = ("--listen-peer", "--listen", "--listen-redis", "--listen-etcd")
    addresses = [f"{flag}=127.0.0.1:{port}" for flag, port in zip(flags, (peer, *ports), strict=True)]
    command = [Path(sys.executable).with_name("kv"), "serve", "--name=n1", f"--data-dir={directory}/n1"]
    url = f"{'https' if tls else 'http'}://127.0.0.1:{ports[0]}"
    with subprocess.Popen([*command, *addresses, *options]) as process, Client([url], tls=tls, timeout_s=60) as client:

        def ready():
            with suppress(KvError, LocalError):
                return client.put("ready", "1")

        try:
            wait_for(ready)
            yield process, client, ports
        finally:
            process.terminate()


@pytest.mark.parametrize(
    "variant", ["plain", pytest.param("tls", marks=pytest.mark.long), pytest.param("workers", marks=pytest.mark.long)]
)
@needs_many_open_files
def test_connections_of_all_protocols_leave_descriptors_for_the_journal(tmp_path, variant):
    options = ["--workers=1"] if variant == "workers" else []
    tls = None
    if variant == "tls":
        pki = Pki(tmp_path / "pki")
        cert, key = pki.node("n1")
        tls = pki.tls()
        options = [f"--tls-cert={cert}", f"--tls-key={key}", f"--tls-ca={pki.ca}"]

    with run_node(tmp_path, *options, tls=tls) as (process, client, ports), ExitStack() as connections:
        resource.prlimit(process.pid, resource.RLIMIT_NOFILE, (OPEN_FILES_MAX, OPEN_FILES_MAX))
        for port in ports * (OPEN_FILES_MAX * 2 // 3):
            connections.enter_context(socket.create_connection(("127.0.0.1", port)))

        for _ in range(limits.SEGMENT_BYTES // MIB + 1):
            client.put("large", os.urandom(MIB))
        assert process.poll() is None

        if variant == "plain":
            with socket.create_connection(("127.0.0.1", ports[0])) as refused:
                response = refused.makefile("rb").read()
            assert response.startswith(b"HTTP/1.1 429")
            assert b"the limit of 256 open files" in response

            connections.close()
            wait_for(lambda: len(os.listdir(f"/proc/{process.pid}/fd")) < OPEN_FILES_MAX // 4)
            with Client([f"http://127.0.0.1:{ports[0]}"], timeout_s=60) as later:
                later.put("later", "1")


@pytest.mark.long
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="the figures are those of glibc's allocator")
def test_memory_and_disk_are_returned_after_deletes_and_compaction(tmp_path):
    with run_node(tmp_path) as (process, client, _):

        def memory_bytes():
            return int(Path(f"/proc/{process.pid}/statm").read_text().split()[1]) * resource.getpagesize()

        def disk_bytes():
            with suppress(FileNotFoundError):
                return sum(file.stat().st_size for file in (tmp_path / "n1").rglob("*"))
            return sys.maxsize

        empty_memory = memory_bytes()
        empty_disk = disk_bytes()
        for batch in range(150):
            client.batch([Put(f"blob/{batch}/{number}", os.urandom(100_000)) for number in range(10)])
        assert memory_bytes() > empty_memory + 140 * MIB

        while client.delete_keys("blob/").left:
            pass
        client.compact(client.put("last", "1").revision)

        wait_for(lambda: disk_bytes() < empty_disk + 40 * MIB)
        wait_for(lambda: memory_bytes() < empty_memory + 80 * MIB)
