"""`kv` with fast paths that `tests.bench.fast_paths` can switch off while it runs.

At SIGUSR1 the node reads the name of a fast path from the file in SWITCH_VARIABLE, patches that path out and restores
all others. It confirms by creating `FILE.PID`. Connections that are open already may keep their old path.
"""

import asyncio
import os
import runpy
import signal
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

from uvloop.loop import SSLProtocol

from kvcluster.supervisor import PROGRAM as KV
from kvstore.http import connection
from kvstore.http.local_reads import LocalReads
from kvstore.net.http2.server import Http2Server
from kvstore.raft.step import Stepper
from kvstore.tls.listener import TlsListener

PROGRAM = "tests.bench.support.switchable_node"
SWITCH_VARIABLE = "FAST_PATH_SWITCH"


def _read_at_once(reads, call, timeout_s):
    call.execute(b"", reads._loop.time() + timeout_s)


def _serve_with_h2(server, transport, chunk, lost):
    from tests.bench.support.h2_connection import Connection  # h2 is optional

    Connection(transport, server._begin, lost).data_received(chunk)


def _serve_with_tasks(server, *arguments, take=Http2Server.take):
    with patch.object(server, "_begin", lambda _stream: False):
        take(server, *arguments)


def _accept_with_uvloop_tls(listener):
    return SSLProtocol(asyncio.get_running_loop(), listener._accept(), listener._context(), None, server_side=True)


# For each fast path, the patch that replaces it.
PATCHES = {
    "http-reader": patch.object(connection, "read_plain", lambda *_: None),
    "local-reads": patch.object(LocalReads, "start", _read_at_once),
    "http2": patch.object(Http2Server, "take", _serve_with_h2),
    "key-calls": patch.object(Http2Server, "take", _serve_with_tasks),
    "tls-stream": patch.object(TlsListener, "__call__", _accept_with_uvloop_tls),
    "lean-steps": patch.object(Stepper, "_allows_lean_step", lambda *_: False),
    "thrifty": patch("kvstore.raft.thrifty.THRIFTY_ENTRY_BYTES_MAX", -1),
}


def main():
    switch = Path(os.environ[SWITCH_VARIABLE])
    active = ExitStack()

    def on_signal(_signal, _frame):
        active.close()
        if name := switch.read_text():
            active.enter_context(PATCHES[name])
        Path(f"{switch}.{os.getpid()}").touch()

    signal.signal(signal.SIGUSR1, on_signal)
    runpy.run_module(KV, run_name="__main__")


if __name__ == "__main__":
    main()
