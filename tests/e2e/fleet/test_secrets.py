"""Secrets never leak.

The tests search for planted secrets in all files and output of a harness run, in the files of encrypting nodes, in
backup names, and in process arguments.
"""

import base64
import subprocess
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvcluster import lifecycle
from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import Cluster
from kvjepsen.run import access, runner
from kvjepsen.run.access import Access, SealedSetup
from kvjepsen.run.plan import Plan
from kvstore.client import Client
from tests.support.security.tokens import secret_encodings
from tests.support.store.vaults import line

pytestmark = pytest.mark.long

MARKER = "MARKER-9b1f77aa"
KEY = MARKER.encode().ljust(32, b"k")
SAMPLE_INTERVAL_S = 0.2


class CommandLineSampler(threading.Thread):
    """Repeatedly samples the arguments of every process on this machine."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.stop = threading.Event()
        self.seen: set[bytes] = set()

    def run(self) -> None:
        while not self.stop.wait(SAMPLE_INTERVAL_S):
            for path in Path("/proc").glob("[0-9]*/cmdline"):
                try:
                    self.seen.add(path.read_bytes())
                except OSError:
                    continue


def test_secured_harness_run_leaks_no_secret(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    credentials: list[Access] = []
    grant_access = SealedSetup.grant_access

    def grant_and_record(setup: SealedSetup, cluster: Cluster) -> Access:
        credentials.append(grant_access(setup, cluster))
        return credentials[0]

    planted = SimpleNamespace(token_hex=lambda _size: MARKER, token_bytes=lambda _size: KEY)
    monkeypatch.setattr(access, "secrets", planted)
    monkeypatch.setattr(SealedSetup, "grant_access", grant_and_record)
    destroy = lifecycle.destroy
    monkeypatch.setattr(lifecycle, "destroy", lambda directory, **_: destroy(directory, keep=True))

    sampler = CommandLineSampler()
    sampler.start()
    plan = Plan(
        nodes=3,
        workloads=("register", "mixed"),
        faults=("kill-leader",),
        seconds=12,
        seed=3,
        protocols=("http", "redis"),
        sealed=True,
    )
    out = tmp_path / "out"

    result = runner.run(plan, out, log=print, on_status=print)
    sampler.stop.set()
    sampler.join()
    captured = capfdbinary.readouterr()
    assert (result.verdict, result.document["problem"]) == ("passed", None)

    token = credentials[0].token
    assert token is not None
    secrets = [MARKER.encode(), token.encode(), token.rpartition(".")[2].encode(), *secret_encodings(KEY)]
    assert not [each for each in secrets if each in repr((credentials[0], plan, result)).encode()]

    files = [path for path in out.rglob("*") if path.is_file()]
    assert {"history.jsonl", "results.json", "report.html", "log"} <= {path.name for path in files}
    journals = [path for path in files if path.suffix in (".seg", ".snap")]
    assert len(journals) > 3
    for path in files:
        content = path.read_bytes()
        assert not [each for each in secrets if each in content], path
        assert not [each for each in secrets if each.decode(errors="replace") in path.name]
    for path in journals:
        assert b"register/" not in path.read_bytes(), f"{path} can be read"

    for each in (captured.out, captured.err, *sampler.seen):
        assert not [secret for secret in secrets if secret in each]
    node_commands = [each for each in sampler.seen if b"serve" in each and str(out).encode() in each]
    assert len(node_commands) >= 3, "the sampler has missed the nodes"


def test_encrypted_backups_and_their_names_leak_no_secret(kv_cluster: ClusterFactory, tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    backups = tmp_path / "backups"
    keys.write_text(line(1))
    keys.chmod(0o600)
    backups.mkdir()
    env = {"KV_ENCRYPTION_KEY_FILE": str(keys), "KV_BACKUP_DIR": str(backups), "KV_BACKUP_EVERY_S": "1"}

    cluster = kv_cluster(3, env=env)
    with Client(cluster.endpoints, timeout_s=30.0) as client:
        client.put(f"{MARKER}-key".encode(), MARKER.encode(), level="all")
        client.enable_auth(MARKER)

    ready = threading.Event()
    for _ in range(300):
        if len(list(backups.glob("*.kvsnap"))) >= 3 or ready.wait(0.1):  # no event signals a new backup
            break

    files = [path for path in backups.rglob("*") if path.is_file()]
    assert len(files) >= 3
    secret = line(1).split()[1]
    for path in files:
        content = path.read_bytes()
        for each in (MARKER.encode(), secret.encode(), base64.b64decode(secret)):
            assert each not in content, path
        assert MARKER not in path.name

    command = [sys.executable, "-m", "kvcli", "snapshot", "save", str(tmp_path / "saved")]
    command += ["--endpoints", cluster.endpoints[0]]
    saved = subprocess.run(command, capture_output=True, text=True, check=False)
    assert saved.returncode != 0, "a backup needs a login"
    assert MARKER not in saved.stdout + saved.stderr
