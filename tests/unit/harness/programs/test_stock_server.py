"""The server that puts unmodified PySyncObj behind the HTTP API: its state machine, and the addresses it may
listen on.
"""

import subprocess
import sys
from pathlib import Path

import pytest

# The adapter patches the library, so the unpatched library is tested in a separate process.
STATE_MACHINE_SCRIPT = """
import sys
from kvjepsen.programs.stock_server import Store
assert not [name for name in sys.modules if name.startswith("kvstore.raft")]
store = Store.__new__(Store)
store.data, store.revision, store.results = {}, 0, {}
change = lambda *given: Store._change(store, *given)
assert change(b"a", b"1", None) == ("done", 1, 1)
assert change(b"a", b"2", 0) == ("unmet", 0, 0)
assert change(b"a", b"2", 1) == ("done", 2, 2)
assert change(b"b", None, None) == ("absent", 0, 0)
assert change(b"b", b"3", 0) == ("done", 3, 1)
assert store.lookup_locally(b"a", False) == (3, [(b"a", (b"2", 1, 2, 2))])
assert store.lookup_locally(b"", True)[1] == [(b"a", (b"2", 1, 2, 2)), (b"b", (b"3", 3, 3, 1))]
assert change(b"a", None, 2) == ("done", 4, 2)
assert store.lookup_locally(b"a", False) == (4, [])
"""


def test_state_machine_supports_revisions_conditions_and_deletions() -> None:
    ended = subprocess.run([sys.executable, "-c", STATE_MACHINE_SCRIPT], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stderr) == (0, "")


@pytest.mark.parametrize("option", ["--listen", "--listen-peer"])
def test_server_listens_only_on_loopback_because_input_is_executed(option: str, tmp_path: Path) -> None:
    addresses = {"--listen": "127.0.0.1:1", "--listen-peer": "127.0.0.1:2", option: "0.0.0.0:3"}
    command = [
        sys.executable,
        "-m",
        "kvjepsen.programs.stock_server",
        "serve",
        "--name",
        "n1",
        "--data-dir",
        str(tmp_path),
    ]
    for name, address in addresses.items():
        command += [name, address]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ended.returncode == 2
    assert "127.0.0.1 only" in ended.stderr
