"""The fault for each alert. A scenario is a context manager that injects its fault, and heals it on exit."""

import os
import random
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from kvcluster.privileged import PacketLoss
from kvcluster.supervisor import START_TIMEOUT_S
from kvcluster.topology import HOST, free_ports
from kvjepsen.run.capabilities import why_no_nftables
from kvstore.node.base.directory import Bootstrap
from kvstore.node.recovery.new_cluster import restore
from kvstore.storage.disk import OsDisk
from kvstore.tls import authority
from tests.alerts.lab import AlertCluster
from tests.support.commands import environment
from tests.support.security.pki import issued_days_ago

PASSWORD: Final = "root's password"
_LARGE_VALUE_BYTES: Final = 1 << 20
# Less than the amount of log that triggers a snapshot.
_SMALL_VALUE_BYTES: Final = 64 << 10


class Scenario(NamedTuple):
    """A fault, and the `alerts` that must fire while it is active.

    `inject` is the context manager that injects it, `fault` describes it, and `cluster_kind` is "three" or "one".
    `why_unavailable` returns why this machine cannot inject it, or "".
    """

    alerts: tuple[str, ...]
    fault: str
    inject: Callable[[AlertCluster], Any]
    cluster_kind: str = "three"
    why_unavailable: Callable[[], str] = lambda: ""


@contextmanager
def follower_killed(lab: AlertCluster) -> Iterator[None]:
    victim = lab.followers()[0]
    lab.cluster.kill(victim)
    yield
    lab.cluster.restart(victim)


@contextmanager
def follower_paused(lab: AlertCluster) -> Iterator[None]:
    victim = lab.followers()[0]
    lab.cluster.pause(victim)
    yield
    lab.cluster.resume(victim)


@contextmanager
def lossy_follower(lab: AlertCluster) -> Iterator[None]:
    victim = lab.cluster.topology.node(lab.followers()[0])
    loss = PacketLoss([victim.peer_port], percent=10)
    loss.start()
    try:
        yield
    finally:
        loss.stop()


@contextmanager
def follower_stalls(lab: AlertCluster) -> Iterator[None]:
    victim = lab.followers()[0]

    def stall() -> None:
        lab.cluster.pause(victim)
        time.sleep(0.35)
        lab.cluster.resume(victim)

    with lab.repeating(stall, pause_s=0.5):
        yield


@contextmanager
def majority_killed(lab: AlertCluster) -> Iterator[None]:
    survivor, *victims = lab.names
    for victim in victims:
        lab.cluster.kill(victim)
    status, _ = lab.request(survivor, "PUT", "/v1/kv/one?level=one", b"1")
    assert status == 202
    with lab.repeating(lambda: lab.request(survivor, "GET", "/v1/kv/one?timeout_ms=200")):
        yield
    lab.cluster.up()


@contextmanager
def all_killed(lab: AlertCluster) -> Iterator[None]:
    for name in lab.names:
        lab.cluster.kill(name)
    yield
    lab.cluster.up()


@contextmanager
def restore_of_two_members(lab: AlertCluster) -> Iterator[None]:
    topology = lab.cluster.topology
    backup = topology.directory / "backup.kvsnap"
    members = {node.name: node.peer for node in topology.nodes}
    with lab.client() as client, backup.open("wb") as file:
        client.backup(file)

    def restore_members(names: list[str]) -> None:
        for name in names:
            lab.cluster.kill(name)
            directory = str(topology.data_dir(name))
            shutil.rmtree(directory)
            restore(OsDisk(), str(backup), directory, Bootstrap(name, members, topology.token), random.Random())
            lab.cluster.start(name)
        lab.cluster.wait_ready(names, START_TIMEOUT_S)

    restore_members(lab.names[:2])
    yield
    restore_members(lab.names[2:])


@contextmanager
def repeated_leader_transfers(lab: AlertCluster) -> Iterator[None]:
    with lab.repeating(lambda: lab.request(lab.names[0], "POST", "/v1/cluster/leader", {})):
        yield


@contextmanager
def replication_blocked(lab: AlertCluster) -> Iterator[None]:
    leader = lab.leader()
    lab.inject(leader, entries=[[], None])
    lab.request(leader, "PUT", "/v1/kv/stalled?timeout_ms=100", b"1")
    yield
    lab.inject(leader, entries=None)


@contextmanager
def replication_to_one_follower_blocked(lab: AlertCluster) -> Iterator[None]:
    leader = lab.leader()
    lab.inject(leader, entries=[lab.followers()[:1], None])
    lab.request(leader, "PUT", "/v1/kv/late", b"1")
    yield
    lab.inject(leader, entries=None)


@contextmanager
def slow_disk(lab: AlertCluster) -> Iterator[None]:
    victim = lab.followers()[0]
    lab.inject(victim, slow_sync_ms=[150, 200])
    with lab.client() as client, lab.repeating(lambda: client.put(b"slow", b"1")):
        yield
    lab.inject(victim, slow_sync_ms=[0, 0])


@contextmanager
def full_disk(lab: AlertCluster) -> Iterator[None]:
    victim = lab.followers()[0]
    lab.inject(victim, full=True)
    noise = random.Random(1)
    with lab.client() as client, lab.repeating(lambda: client.put(b"filler", noise.randbytes(_LARGE_VALUE_BYTES))):
        yield
    lab.inject(victim, full=False)
    with lab.client() as client:
        client.put(b"filler", b"")  # free space is noticed at the next entry


@contextmanager
def full_memory(lab: AlertCluster) -> Iterator[None]:
    for name in lab.names:
        lab.inject(name, data_room=_LARGE_VALUE_BYTES // 2)
    with lab.client() as client:
        client.put(b"runaway", bytes(_LARGE_VALUE_BYTES))
        yield
        client.delete(b"runaway")
    for name in lab.names:
        lab.inject(name, data_room=None)


@contextmanager
def full_database(lab: AlertCluster) -> Iterator[None]:
    with lab.client() as client:
        client.change_setting("db2_bytes_max", 1_000)
        client.put(b"__db2__:index", bytes(1_000))
        yield
        client.delete(b"__db2__:index")


@contextmanager
def low_memory(lab: AlertCluster) -> Iterator[None]:
    victim = lab.followers()[0]
    lab.inject(victim, memory_low=True)
    yield
    lab.inject(victim, memory_low=False)


@contextmanager
def corrupted_value(lab: AlertCluster) -> Iterator[None]:
    victim = lab.followers()[0]
    with lab.client() as client:
        client.put(b"altered", b"1", level="all")
    lab.inject(victim, alter="altered")
    leader = lab.leader()
    status, body = lab.request(leader, "GET", "/v1/kv/altered?level=all")
    assert (status, body["code"]) == (500, "divergence")
    yield
    for name in lab.names:  # a restart reloads the state from disk, and clears the alarms
        lab.cluster.restart(name)


@contextmanager
def duplicate_node(lab: AlertCluster) -> Iterator[None]:
    victim = lab.followers()[0]
    topology = lab.cluster.topology
    copy = topology.data_dir(victim).with_name("copied")
    shutil.copytree(topology.data_dir(victim), copy)

    http_port, peer_port = free_ports(2)
    command = [sys.executable, "-m", "kvcli", "serve", "--name", victim, "--data-dir", str(copy)]
    command += ["--listen", f"{HOST}:{http_port}", "--listen-peer", f"{HOST}:{peer_port}"]
    for node in topology.nodes:
        if node.name != victim:
            command += ["--peer", f"{node.name}={node.peer}"]

    with subprocess.Popen(
        command,
        env=environment() | {"KV_CLUSTER_TOKEN": topology.token},
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    ) as process:
        try:
            yield
        finally:
            process.terminate()


@contextmanager
def skewed_clock(lab: AlertCluster) -> Iterator[None]:
    victim = lab.followers()[0]
    lab.inject(victim, clock=[8_000, 1.0])
    yield
    lab.inject(victim, clock=[0.0, 1.0])


@contextmanager
def stalled_watcher(lab: AlertCluster) -> Iterator[None]:
    node = lab.cluster.topology.node(lab.names[0])
    host, port = node.listen.rsplit(":", 1)
    with lab.client() as client, ExitStack() as stack:
        reader = stack.enter_context(socket.socket())
        reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
        reader.connect((host, int(port)))
        reader.sendall(b"GET /v1/watch?prefix=lag HTTP/1.1\r\nHost: x\r\n\r\n")
        stack.enter_context(lab.repeating(lambda: client.put(b"lag", os.urandom(_LARGE_VALUE_BYTES)), pause_s=0.01))
        yield
    _force_snapshot(lab)


@contextmanager
def too_many_leases(lab: AlertCluster) -> Iterator[None]:
    with lab.client() as client:
        client.change_setting("leases_max", 1_000)
    with ExitStack() as stack:
        actions = [lambda: lab.request(lab.names[0], "POST", "/v1/leases", {"ttl_seconds": 60}) for _ in range(16)]
        stack.enter_context(lab.repeating(*actions, pause_s=0.01))
        yield


@contextmanager
def snapshot_directory_missing(lab: AlertCluster) -> Iterator[None]:
    victim = lab.followers()[0]
    directory = lab.cluster.topology.data_dir(victim) / "snapshots"
    aside = directory.with_name("aside")
    directory.rename(aside)
    with lab.client() as client, lab.repeating(lambda: client.put(b"grows", os.urandom(_SMALL_VALUE_BYTES))):
        yield
    aside.rename(directory)
    _force_snapshot(lab)


@contextmanager
def unauthenticated_requests(lab: AlertCluster) -> Iterator[None]:
    node = lab.names[0]
    lab.request(node, "POST", "/v1/auth/enable", {"password": PASSWORD})
    with lab.repeating(lambda: lab.request(node, "GET", "/v1/kv/a"), lambda: lab.request(node, "GET", "/v1/kv/b")):
        yield
    _, body = lab.request(node, "POST", "/v1/auth/token", {"user": "root", "password": PASSWORD})
    status, _ = lab.request(node, "POST", "/v1/auth/disable", token=body["token"])
    assert status == 200


@contextmanager
def certificate_expires_in_a_week(lab: AlertCluster) -> Iterator[None]:
    tls = lab.cluster.topology.tls
    assert tls is not None
    authority.make_node(tls.directory, "n1", days=7, force=True)
    yield
    authority.make_node(tls.directory, "n1", force=True)


@contextmanager
def ca_expires_in_a_month(lab: AlertCluster) -> Iterator[None]:
    tls = lab.cluster.topology.tls
    assert tls is not None
    path, key_path = authority.paths(tls.directory, "ca")
    original = path.read_bytes()
    ca = x509.load_pem_x509_certificate(original)
    validity = ca.not_valid_before_utc, ca.not_valid_before_utc + timedelta(days=30)

    builder = x509.CertificateBuilder(
        ca.issuer, ca.subject, ca.public_key(), ca.serial_number, *validity, [*ca.extensions]
    )
    key: Any = load_pem_private_key(key_path.read_bytes(), password=None)
    _replace_file(path, builder.sign(key, SHA256()).public_bytes(Encoding.PEM))
    yield
    _replace_file(path, original)


@contextmanager
def certificate_expires_now(lab: AlertCluster) -> Iterator[None]:
    tls = lab.cluster.topology.tls
    assert tls is not None
    with issued_days_ago(1 - 15 / 86_400):  # 15 s of its one day are left
        authority.make_node(tls.directory, "n1", days=1, force=True)
    yield
    authority.make_node(tls.directory, "n1", force=True)


@contextmanager
def certificate_without_its_key(lab: AlertCluster) -> Iterator[None]:
    tls = lab.cluster.topology.tls
    assert tls is not None
    key = tls.directory / "node-n1-key.pem"
    original = key.read_bytes()
    key.unlink()
    yield
    _replace_file(key, original)


@contextmanager
def backup_directory_blocked(lab: AlertCluster) -> Iterator[None]:
    directory = backup_dir(lab.cluster.topology.directory)
    aside = directory.with_name("backups-aside")
    with lab.client() as client, lab.repeating(lambda: client.put(b"a", b"1"), pause_s=0.2):
        directory.rename(aside)
        _replace_directory_with_file(directory)
        yield
        directory.unlink()
        aside.rename(directory)


@contextmanager
def invalid_key_file(lab: AlertCluster) -> Iterator[None]:
    file = key_file(lab.cluster.topology.directory)
    original = file.read_bytes()
    _replace_file(file, b"20261130 this is no key\n")
    yield
    _replace_file(file, original)


def _force_snapshot(lab: AlertCluster) -> None:
    """Write enough to trigger snapshots, so that the log of earlier large writes is compacted."""
    with lab.client() as client:
        for _ in range(20):
            client.put(b"grows", os.urandom(_SMALL_VALUE_BYTES))


def backup_dir(directory: Path) -> Path:
    """The backup directory of the cluster in `directory`."""
    return directory / "backups"


def key_file(directory: Path) -> Path:
    """The encryption key file of the cluster in `directory`."""
    return directory / "keys"


def _replace_directory_with_file(path: Path) -> None:
    """Put a file at `path`. Retries, because the node recreates the directory whenever it is missing."""
    while True:
        try:
            with path.open("x") as file:
                file.write("a file is in the way")
        except FileExistsError:
            shutil.rmtree(path, ignore_errors=True)
        else:
            return


def _replace_file(path: Path, content: bytes) -> None:
    new = path.with_name("new")
    new.write_bytes(content)
    new.chmod(0o600)
    new.replace(path)


SCENARIOS: Final = (
    Scenario(("KvDivergence",), "one bit of a value in a follower's memory is flipped", corrupted_value),
    Scenario(("KvRunsTwice",), "a copy of a follower's data directory is started", duplicate_node),
    Scenario(("KvNodeDown", "KvQuorumMarginZero"), "kill -9 of a follower of three", follower_killed),
    Scenario(("KvMemberUnreachable",), "SIGSTOP of a follower", follower_paused),
    Scenario(
        ("KvNoLeader", "KvRequestsFail", "KvIntentsStuck"),
        "kill -9 of two of three; a write at level one and reads at the third",
        majority_killed,
    ),
    Scenario(("KvLeaderChangesOften",), "leadership is transferred repeatedly", repeated_leader_transfers),
    Scenario(("KvCommitStalled",), "the leader's entries are dropped, but not its heartbeats", replication_blocked),
    Scenario(("KvMemberStale",), "the leader's entries do not reach one follower", replication_to_one_follower_blocked),
    Scenario(
        ("KvPacketLoss",), "10% of the packets to a follower are lost", lossy_follower, why_unavailable=why_no_nftables
    ),
    Scenario(("KvFsyncSlow",), "every fsync of a follower takes 150 to 200 ms longer", slow_disk),
    Scenario(("KvEventLoopLags",), "a follower is stopped for 350 ms again and again", follower_stalls),
    Scenario(("KvClockDrift",), "the clock of a follower is 8 s ahead", skewed_clock),
    Scenario(("KvWatchesLag",), "a watch whose reader does not read", stalled_watcher),
    Scenario(
        ("KvSnapshotsFail", "KvJournalGrows"),
        "the directory of a follower's snapshots is gone",
        snapshot_directory_missing,
    ),
    Scenario(("KvRequestsRefused",), "more leases are requested than the limit allows", too_many_leases),
    Scenario(("KvDiskNearlyFull", "KvStorageFull"), "a follower's disk has no room (ENOSPC)", full_disk),
    Scenario(("KvDataNearlyFull", "KvDataFull"), "a put takes the stored data beyond its bound", full_memory),
    Scenario(("KvMemoryLow",), "a follower has no memory left", low_memory),
    Scenario(("KvDatabaseNearlyFull", "KvDatabaseFull"), "a put takes a database beyond its bound", full_database),
    Scenario(("KvAuthRefused",), "auth is enabled, and requests come without a token", unauthenticated_requests),
    Scenario(("KvMajorityDown",), "kill -9 of all three", all_killed),
    Scenario(("KvFormerMember",), "two of three are restored, and the third keeps running", restore_of_two_members),
    Scenario(("KvCaExpires",), "the CA is reissued for 30 days", ca_expires_in_a_month, cluster_kind="one"),
    Scenario(
        ("KvCertificateExpires",),
        "a certificate that expires in a week",
        certificate_expires_in_a_week,
        cluster_kind="one",
    ),
    Scenario(
        ("KvCertificateExpired",), "a certificate that expires in 15 s", certificate_expires_now, cluster_kind="one"
    ),
    Scenario(
        ("KvBackupFailed", "KvBackupOld"),
        "a file is where the backups should go",
        backup_directory_blocked,
        cluster_kind="one",
    ),
    Scenario(("KvEncryptionKeys",), "the key file has no valid key", invalid_key_file, cluster_kind="one"),
    Scenario(
        ("KvCertificates",), "the key of the certificate is gone", certificate_without_its_key, cluster_kind="one"
    ),
)
