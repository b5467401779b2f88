"""Compares kvstore with the settings of `kv cluster init` and etcd with TLS and auth, as a restricted user.

    python -m tests.bench.production [LOAD...] [--rounds 5] [--seconds 10]

Both clusters have three nodes and 10,000 keys of 100 bytes. They are loaded in turn, at their leaders unless the row
says otherwise. It needs etcd, wrk and Go (`cluster/install-extras.sh --peers`). The default run takes about 24 minutes.
"""

import argparse
import signal
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Final, Literal, NamedTuple

import grpc

from kvstore.client import Client, Tls
from kvstore.etcd.proto.rpc_pb2 import PutRequest, RangeRequest
from tests.bench.clusters.secured import SecuredEtcd, SecuredKv
from tests.bench.generators import native
from tests.bench.support import http_load, markdown, nodes
from tests.bench.support.http_load import Sample
from tests.bench.support.processes import CORES, Meter, NotAvailable
from tests.bench.support.workloads import KEYS, VALUE, Workload
from tests.support.programs.etcd import Stub

_TIMEOUT_S: Final = 60


class Load(NamedTuple):
    """A row of the table. An HTTP load has a `level`, and is compared with etcd under the gRPC load `etcd`, if any."""

    title: str
    client: Literal["gRPC", "HTTP", "Python"]
    workload: Workload
    level: str = "quorum"
    etcd: str | None = None
    at_follower: bool = False


_PUTS = Workload("put", clients=64)
_GETS = Workload("get", clients=64)
LOADS: Final = {
    "http-put": Load("put at QUORUM", "HTTP", _PUTS, etcd="put"),
    "put": Load("put", "gRPC", _PUTS),
    "http-get-one": Load("get at ONE", "HTTP", _GETS, "one", etcd="stale"),
    "stale": Load("serializable get", "gRPC", Workload("stale", clients=64)),
    "http-get-all": Load("get at ALL", "HTTP", _GETS, "all"),
    "http-get": Load("get at QUORUM", "HTTP", _GETS, etcd="get"),
    "get": Load("get", "gRPC", _GETS),
    "single-put": Load("put", "gRPC", Workload("put", clients=1)),
    "follower-put": Load("put at a follower", "gRPC", Workload("put", clients=1), at_follower=True),
    "lock": Load("lock and release", "gRPC", Workload("lock", clients=1)),
    "list": Load("list of 1,111 keys", "gRPC", Workload("list", clients=1)),
    "watch": Load("put with 50 watches", "gRPC", Workload("watch", clients=1)),
    "python-put": Load("put", "Python", Workload("put", clients=1)),
    "python-get": Load("get", "Python", Workload("get", clients=1)),
}
"""Loads that are compared with each other are adjacent, so that they run at nearly the same time."""


class Target:
    """A preloaded cluster, which runs until `stack` is closed."""

    def __init__(self, stack: ExitStack, system: SecuredKv | SecuredEtcd, generator: list[str]) -> None:
        stack.callback(system.stop)
        self.system = system
        self.samples: dict[str, list[Sample]] = defaultdict(list)
        self.failures: list[str] = []
        self._token = system.add_user()
        self._generator = [*generator, "--cacert", system.ca, "--token", self._token]
        native.preload(self._generator, [system.grpc_address()])

    def measure(self, load: Load, seconds: float) -> Sample:
        """Runs the load. If a request fails, it records that and runs again. Raises NotAvailable the second time."""
        try:
            return self._run(load, seconds)
        except NotAvailable as error:
            self.failures.append(f"Repeated: {self.system.version}, {load.client}, {load.title}: {error}")
            return self._run(load, seconds)

    def _run(self, load: Load, seconds: float) -> Sample:
        if load.client == "gRPC":
            return self._grpc(load, seconds)
        if load.client == "HTTP":
            return self._http(load, seconds)
        with ExitStack() as stack:
            calls = self._own_client(stack) if isinstance(self.system, SecuredKv) else self._grpcio_client(stack)
            return self._repeat(calls[load.workload.operation], seconds)

    def _grpc(self, load: Load, seconds: float) -> Sample:
        address = self.system.grpc_address(follower=load.at_follower)
        meter = Meter(self.system.pids)
        result = native.run(self._generator, load.workload, [address], seconds)
        if result.errors or not result.operations:
            raise NotAvailable(f"{result.errors} calls failed: {result.error}")
        return Sample(result.operations / result.seconds, 1e6 * meter.read().servers_s / result.total)

    def _http(self, load: Load, seconds: float) -> Sample:
        cluster = self.system.cluster
        return http_load.measure(cluster, nodes.leader(cluster), load.workload, seconds, self._token, load.level)

    def _own_client(self, stack: ExitStack) -> dict[str, Callable[[bytes], object]]:
        endpoints = self.system.cluster.endpoints
        leader = self.system.leader().number
        client = Client([*endpoints[leader:], *endpoints[:leader]], tls=Tls(self.system.ca), token=self._token)
        stack.enter_context(client)
        return {"put": lambda key: client.put(key, VALUE), "get": lambda key: client.get(key).value}

    def _grpcio_client(self, stack: ExitStack) -> dict[str, Callable[[bytes], object]]:
        credentials = grpc.ssl_channel_credentials(Path(self.system.ca).read_bytes())
        channel = grpc.secure_channel(self.system.grpc_address(), credentials, [("grpc.enable_http_proxy", 0)])
        stub = Stub(stack.enter_context(channel))
        options = {"metadata": [("token", self._token)], "timeout": _TIMEOUT_S}
        return {
            "put": lambda key: stub.Put(PutRequest(key=key, value=VALUE), **options),
            "get": lambda key: stub.Range(RangeRequest(key=key), **options).kvs[0].value,
        }

    def _repeat(self, call: Callable[[bytes], object], seconds: float) -> Sample:
        call(b"key0")  # connects
        meter = Meter(self.system.pids)
        deadline = time.monotonic() + seconds
        count = 0
        while time.monotonic() < deadline:
            call(b"key%d" % (count % KEYS))
            count += 1
        return Sample.from_usage(count, meter.read())


def _row(load: Load, ours: list[Sample], theirs: list[Sample]) -> list[str]:
    cells = [load.title, f"{load.workload.clients} {load.client}"]
    for field in Sample._fields:
        our, their = ([getattr(sample, field) for sample in samples] for samples in (ours, theirs))
        cells.append(markdown.median(our))
        cells += [markdown.median(their), markdown.ratio(our, their)] if their else ["", ""]
    return cells


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("loads", nargs="*", default=list(LOADS), metavar="LOAD", help=", ".join(LOADS))
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=10, help="duration of each run")
    markdown.add_page_option(parser)
    options = parser.parse_args()
    if unknown := set(options.loads) - set(LOADS):
        parser.error(f"{min(unknown)!r} is not one of {', '.join(LOADS)}")
    loads = {name: LOADS[name] for name in options.loads}
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the nodes are stopped

    with tempfile.TemporaryDirectory(prefix="kv-bench-") as directory, ExitStack() as stack:
        generator = native.build_grpc_generator(Path(directory))
        kv, etcd = (Target(stack, make(Path(directory)), generator) for make in (SecuredKv, SecuredEtcd))
        for number in range(1, options.rounds + 1):
            in_turn = (kv, etcd) if number % 2 else (etcd, kv)
            for name, load in loads.items():
                for target in (kv,) if load.client == "HTTP" else in_turn:
                    sample = target.measure(load, options.seconds)
                    target.samples[name].append(sample)
                    figures = f"{sample.rate:.0f}/s, {sample.cpu_us:.0f} us"
                    print(f"round {number}, {name}, {target.system.version}: {figures}", file=sys.stderr)

    header = ["", "clients", "kvstore, per s", "etcd", "ratio", "kvstore, CPU us", "etcd", "ratio"]
    rows = [_row(load, kv.samples[name], etcd.samples[load.etcd or name]) for name, load in loads.items()]
    caption = (
        f"{kv.system.version} and {etcd.system.version} on {CORES} cores; "
        f"medians of {options.rounds} rounds of {options.seconds:g} s."
    )
    parts = [caption, markdown.table(header, rows, text_columns=2), *kv.failures, *etcd.failures]
    markdown.publish("\n\n".join(parts), options.page, "production")


if __name__ == "__main__":
    main()
