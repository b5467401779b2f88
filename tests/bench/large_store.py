"""How long do requests wait while a large store takes snapshots, is backed up, or gets a member back?

    python -m tests.bench.large_store
    python -m tests.bench.large_store --restore --megabytes 2000 --value-bytes 200000

Three nodes have default settings and a disk each, whose write rate is limited (this needs root). One client puts and
one gets at the leader, each about 50 times a second. With --restore, the store is only backed up under that load,
restored into a new cluster, and compared value by value.
"""

import argparse
import base64
import http.client
import json
import random
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from kvcluster.supervisor import PROGRAM
from kvcluster.topology import HOST, free_ports
from kvstore import __version__
from tests.bench.clusters import etcd
from tests.bench.support import markdown
from tests.bench.support.processes import NotAvailable, Servers, rss_mib, wait_for
from tests.bench.support.slow_disks import measure_megabytes_per_s, slow_disks

KV: Final = [sys.executable, "-m", PROGRAM]
PAUSE_S: Final = 0.02
OVERWRITE_BYTES_PER_S: Final = 8e6
PATIENCE_S: Final = 300.0
LOADERS: Final = 4

Request = tuple[str, str, bytes | None]


def _send(connection: http.client.HTTPConnection, request: Request) -> bytes | None:
    """The body of the response, or None if the request has failed."""
    try:
        connection.request(*request)
        response = connection.getresponse()
        body = response.read()
    except OSError, http.client.HTTPException:
        connection.close()
        return None
    return body if response.status < 300 else None


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


class Cluster:
    """A node of kvstore on each of `disks`."""

    name = "kvstore"

    def __init__(self, disks: list[Path], prefix: list[str]) -> None:
        addresses = [f"{HOST}:{port}" for port in free_ports(3 * len(disks))]
        self.http = addresses[::3]
        self.grpc = addresses[1::3]
        self.peers = addresses[2::3]
        self.disks = disks
        self.prefix = prefix
        self.has_scheduled_backups = False

    def member_flags(self, number: int) -> list[str]:
        flags = [f"--name=n{number}", f"--data-dir={self.disks[number]}/data", f"--listen-peer={self.peers[number]}"]
        return flags + [f"--peer=n{each}={address}" for each, address in enumerate(self.peers)]

    def command(self, number: int) -> list[str]:
        flags = [f"--listen={self.http[number]}", f"--listen-etcd={self.grpc[number]}"]
        if self.has_scheduled_backups:
            flags.append(f"--backup-dir={self.disks[number]}/backups")
        return [*KV, "serve", *self.member_flags(number), *flags]

    def put(self, key: str, value: bytes) -> Request:
        return "PUT", f"/v1/kv/{key}", value

    def get(self, key: str) -> Request:
        return "GET", f"/v1/kv/{key}", None

    def snapshots(self) -> list[Path]:
        return [path for disk in self.disks for path in disk.glob("data/snapshots/*.snap")]

    def start(self) -> None:
        commands = [[*self.prefix, *self.command(number)] for number in range(len(self.disks))]
        self.servers = Servers(commands, self.disks[0].with_suffix(".log"))
        self.servers.start_and_wait(lambda: self.insist(self.leader(), self.put("probe", b"v")))

    def stop(self) -> None:
        self.servers.stop()

    def leader(self) -> int:
        return wait_for("an election", lambda: etcd.find_leader(self.grpc), PATIENCE_S).number

    def term(self) -> int:
        return int(etcd.post(self.grpc[self.leader()], "/v3/maintenance/status", {})["raftTerm"])

    def connect(self, number: int) -> closing[http.client.HTTPConnection]:
        return closing(http.client.HTTPConnection(self.http[number], timeout=30))

    def insist(self, number: int, request: Request) -> bytes:
        """Sends `request` to a node until it succeeds."""
        with self.connect(number) as connection:
            return wait_for(request[1], partial(_send, connection, request), PATIENCE_S)


class EtcdCluster(Cluster):
    """The same with etcd, through its JSON gateway."""

    name = "etcd"

    def __init__(self, disks: list[Path], prefix: list[str]) -> None:
        super().__init__(disks, prefix)
        self.http = self.grpc

    def command(self, number: int) -> list[str]:
        client = f"http://{self.grpc[number]}"
        peer = f"http://{self.peers[number]}"
        members = ",".join(f"n{each}=http://{address}" for each, address in enumerate(self.peers))
        command = ["etcd", f"--name=n{number}", f"--data-dir={self.disks[number]}/data", f"--initial-cluster={members}"]
        command += [f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
        return [*command, f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]

    def put(self, key: str, value: bytes) -> Request:
        return "POST", "/v3/kv/put", json.dumps({"key": _base64(key.encode()), "value": _base64(value)}).encode()

    def get(self, key: str) -> Request:
        return "POST", "/v3/kv/range", json.dumps(etcd.range_request(key.encode())).encode()


class DataSet(NamedTuple):
    """Values that do not compress, under numbered keys."""

    keys: int
    value_bytes: int

    def value(self, number: int) -> bytes:
        return random.Random(number).randbytes(self.value_bytes)

    def write(self, cluster: Cluster, share: float, bytes_per_s: float = float("inf"), start: float = 0.0) -> None:
        """Writes the keys from the share `start` up to `share`."""
        leader = cluster.leader()
        began_s = time.monotonic()

        def write_from(first: int) -> None:
            with cluster.connect(leader) as connection:
                for number in range(int(self.keys * start) + first, int(self.keys * share), LOADERS):
                    time.sleep(max(began_s + number * self.value_bytes / bytes_per_s - time.monotonic(), 0))
                    wait_for("a put", partial(_send, connection, cluster.put(f"k{number}", self.value(number))))

        with ThreadPoolExecutor(LOADERS) as threads:
            list(threads.map(write_from, range(LOADERS)))


@contextmanager
def _probing(cluster: Cluster, number: int, request: Request) -> Iterator[list[tuple[float, bool]]]:
    """Repeats `request` at a node, and collects each latency in milliseconds and whether the request failed."""
    samples: list[tuple[float, bool]] = []
    ended = threading.Event()

    def repeat() -> None:
        with cluster.connect(number) as connection:
            while not ended.wait(PAUSE_S) or not samples:
                began_s = time.perf_counter()
                has_failed = _send(connection, request) is None
                samples.append((1e3 * (time.perf_counter() - began_s), has_failed))

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield samples
    finally:
        ended.set()
        thread.join()


def _measure(cluster: Cluster, title: str, operation: Callable[[], str | None]) -> list[str]:
    """A row of the table. `operation` may return a remark."""
    leader = cluster.leader()
    term = cluster.term()
    with (
        _probing(cluster, leader, cluster.put("probe", b"v")) as puts,
        _probing(cluster, leader, cluster.get("probe")) as gets,
    ):
        began_s = time.monotonic()
        remark = operation()
        seconds = time.monotonic() - began_s

    errors = sum(has_failed for _, has_failed in puts + gets)
    row = [title, cluster.name, remark or "", f"{seconds:.1f}", f"{max(puts)[0]:.0f}", f"{max(gets)[0]:.0f}"]
    row += [str(errors), str(cluster.term() - term)]
    print(*row, sep=" | ", file=sys.stderr)
    return row


def _overwrite(cluster: Cluster, data: DataSet) -> str | None:
    before = cluster.snapshots()
    data.write(cluster, share=0.6, bytes_per_s=OVERWRITE_BYTES_PER_S)
    new = set(cluster.snapshots()).difference(before)
    return f"{len(new)} members took snapshots" if new else None


def _save_with_etcdctl(cluster: Cluster, file: Path) -> None:
    command = ["etcdctl", f"--endpoints={cluster.grpc[cluster.leader()]}", "snapshot", "save", str(file)]
    subprocess.run(command, check=True, capture_output=True)


def _save_with_kv(cluster: Cluster, file: Path) -> None:
    command = [*KV, f"--endpoints={','.join(cluster.http)}", "snapshot", "save", str(file)]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


def _bring_back(cluster: Cluster, member: int) -> str | None:
    """Starts `member`, and waits until it serves a linearizable read."""
    cluster.servers.start([member])
    if isinstance(cluster, EtcdCluster):
        cluster.insist(member, cluster.get("probe"))
        return None

    livez = ("GET", "/livez", None)
    cluster.insist(member, livez)
    with _probing(cluster, member, livez) as samples:
        cluster.insist(member, cluster.get("probe"))
    has_installed = b"snapshot_installed" in cluster.insist(member, ("GET", "/debug/trace", None))
    return f"from {'a snapshot' if has_installed else 'the log'}; silent for {max(samples)[0]:.0f} ms at most"


def _wait_for_scheduled_backups(cluster: Cluster) -> None:
    wait_for(
        "the backups", lambda: all(any(disk.glob("backups/*.kvsnap")) for disk in cluster.disks) or None, PATIENCE_S
    )


def _measure_return(cluster: Cluster, data: DataSet, file: Path, missed: float) -> list[str]:
    member = (cluster.leader() + 1) % len(cluster.disks)
    cluster.servers.kill(member)
    data.write(cluster, share=1.0, start=1 - missed)
    _save_with_etcdctl(cluster, file)  # so that the leader has a newer snapshot
    row = _measure(cluster, f"a member returns that missed {missed:.0%}", partial(_bring_back, cluster, member))

    time.sleep(2)
    pids = cluster.servers.pids
    memory = f"{rss_mib(pids[member]) / rss_mib(pids[cluster.leader()]):.1f} times the leader's memory"
    row[2] = f"{row[2]}; {memory}".removeprefix("; ")
    return row


def _disturb(cluster: Cluster, data: DataSet, file: Path) -> Iterator[list[str]]:
    data.write(cluster, share=0.4)
    yield _measure_return(cluster, data, file, missed=0.6)
    yield _measure(cluster, "nothing", partial(time.sleep, 3))
    yield _measure(cluster, "`etcdctl snapshot save`", partial(_save_with_etcdctl, cluster, file))

    if not isinstance(cluster, EtcdCluster):
        yield _measure(cluster, "`kv snapshot save`", partial(_save_with_kv, cluster, file))
        cluster.stop()
        cluster.has_scheduled_backups = True
        cluster.start()
        yield _measure(cluster, "a scheduled backup on all members", partial(_wait_for_scheduled_backups, cluster))

    # These come last, because both systems keep overwritten values, and so outgrow the given size.
    yield _measure_return(cluster, data, file, missed=0.1)
    yield _measure(cluster, "60% is overwritten at 8 MB/s", partial(_overwrite, cluster, data))


def _back_up_and_restore(cluster: Cluster, data: DataSet, file: Path) -> Iterator[list[str]]:
    data.write(cluster, share=1.0)
    yield _measure(cluster, "`etcdctl snapshot save`", partial(_save_with_etcdctl, cluster, file))
    yield _measure(cluster, "`kv snapshot save`", partial(_save_with_kv, cluster, file))
    cluster.stop()

    began_s = time.monotonic()
    restored = Cluster([cluster.disks[0] / "restored"], cluster.prefix)
    command = [*cluster.prefix, *KV, "snapshot", "restore", str(file), *restored.member_flags(0)]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    restored.start()
    seconds = time.monotonic() - began_s

    try:
        with restored.connect(0) as connection:
            for number in range(data.keys):
                if _send(connection, restored.get(f"k{number}")) != data.value(number):
                    raise SystemExit(f"the key k{number} was not restored")
    finally:
        restored.stop()
    yield [
        "restore and start of one node",
        cluster.name,
        f"all {data.keys:,} values match",
        f"{seconds:.1f}",
        *[""] * 4,
    ]


def _run(kind: type[Cluster], options: argparse.Namespace) -> tuple[list[list[str]], float]:
    """The rows of one system, and the measured rate of its disks."""
    size = options.megabytes * 10**6
    data = DataSet(size // options.value_bytes, options.value_bytes)
    with ExitStack() as stack:
        top = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kv-bench-")))
        disks = [top / f"disk{number}" for number in range(3)]
        prefix = []
        if options.disk_rate:
            prefix = stack.enter_context(slow_disks(disks, 12 * size + 10**9, options.disk_rate * 10**6))
        disks[0].mkdir(exist_ok=True)
        rate = measure_megabytes_per_s(prefix, disks[0], min(options.megabytes, 250))

        cluster = kind(disks, prefix)
        cluster.start()
        stack.callback(cluster.stop)

        # In memory, as if on another machine: its sync would stall the device that holds the nodes' disks.
        downloads = stack.enter_context(tempfile.TemporaryDirectory(prefix="kv-bench-", dir="/dev/shm"))
        scenario = _back_up_and_restore if options.restore else _disturb
        return list(scenario(cluster, data, Path(downloads, "backup"))), rate


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=400)
    parser.add_argument("--value-bytes", type=int, default=50_000)
    parser.add_argument("--disk-rate", type=int, default=125, help="in MB/s; 0 for no limit")
    parser.add_argument("--restore", action="store_true")
    parser.add_argument("--without-etcd", action="store_true")
    markdown.add_page_option(parser)
    options = parser.parse_args()

    try:
        rows, rate = _run(Cluster, options)
        titles = [row[0] for row in rows]
        if not options.restore and not options.without_etcd:
            rows += _run(EtcdCluster, options)[0]
    except NotAvailable as error:
        raise SystemExit(str(error)) from None
    rows.sort(key=lambda row: titles.index(row[0]))

    caption = (
        f"kvstore {__version__}; one run with {options.megabytes:,} MB in values of {options.value_bytes:,} bytes; "
    )
    caption += f"a disk wrote {rate:.0f} MB/s."
    header = ["meanwhile", "system", "remarks", "s", "longest put, ms", "longest get, ms", "errors", "elections"]
    text = f"{caption}\n\n{markdown.table(header, rows, text_columns=3)}"
    markdown.publish(text, options.page, "large-restore" if options.restore else "large-store")


if __name__ == "__main__":
    main()
