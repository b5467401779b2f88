"""A real etcd to compare this store's etcd protocol with, and a client for both."""

import os
import shutil
import subprocess
import time
from pathlib import Path
from typing import Any, Self

import grpc

from kvcluster.supervisor import Cluster
from kvcluster.topology import HOST, free_ports
from kvstore.etcd.methods import METHODS
from kvstore.etcd.proto import rpc_pb2
from tests.support.programs.extras import MissingProgram, install_extra

PROGRAM = os.environ.get("KV_TEST_ETCD") or shutil.which("etcd")
MISSING_MESSAGE = "etcd is not here: cluster/install-extras.sh"


class Etcd:
    """A context manager that runs an empty single-node etcd."""

    def __init__(self, directory: Path) -> None:
        client, peer = free_ports(2)
        self.address = f"{HOST}:{client}"
        self._log = directory / "etcd.log"
        client_url = f"http://{self.address}"
        peer_url = f"http://{HOST}:{peer}"

        program = PROGRAM or "etcd"  # it may have been installed after this module was imported
        self._command = [program, "--data-dir", str(directory / "etcd"), "--initial-cluster", f"default={peer_url}"]
        self._command += ["--listen-client-urls", client_url, "--advertise-client-urls", client_url]
        self._command += ["--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url]

    def __enter__(self) -> Self:
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(self._command, stdout=log, stderr=log)

        with grpc.insecure_channel(self.address, [("grpc.enable_http_proxy", 0)]) as channel:
            grpc.channel_ready_future(channel).result(30)
            status = METHODS["/etcdserverpb.Maintenance/Status"]
            get_status = channel.unary_unary(status.path, status.request.SerializeToString, status.response.FromString)
            while not get_status(status.request()).leader:
                time.sleep(0.05)
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()


class Stub:
    """Calls methods by the names that they have in the .proto files."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.channel = channel

    def __getattr__(self, name: str) -> Any:
        method = next(each for each in METHODS.values() if each.short == name)
        kinds = {False: "unary", True: "stream"}
        make = getattr(self.channel, f"{kinds[method.client_streams]}_{kinds[method.server_streams]}")
        call = make(method.path, method.request.SerializeToString, method.response.FromString)
        setattr(self, name, call)
        return call

    async def put(self, key: bytes, value: bytes = b"v", **more: Any) -> Any:
        return await self.Put(rpc_pb2.PutRequest(key=key, value=value, **more))

    async def range(self, **fields: Any) -> Any:
        return await self.Range(rpc_pb2.RangeRequest(**fields))


def channel(address: str) -> grpc.aio.Channel:
    """A connection for a `Stub`."""
    return grpc.aio.insecure_channel(
        address, [("grpc.max_receive_message_length", 64 << 20), ("grpc.enable_http_proxy", 0)]
    )


class EtcdClientPrograms:
    """Programs that keep their state in etcd, installed into `directory`. Raises MissingProgram."""

    def __init__(self, directory: Path) -> None:
        install_extra("--etcd-clients", directory, "installed")
        if not shutil.which("etcd") or not shutil.which("etcdctl"):
            raise MissingProgram(MISSING_MESSAGE)
        self.postgres = max(Path("/usr/lib/postgresql").glob("*/bin/postgres")).parent
        self.python = directory / "patroni/bin"
        """Patroni, and a Python that has aetcd and etcd3gw."""
        self.etcetra = directory / "etcetra/bin"
        self.node_modules = directory / "node_modules"
        self.traefik = directory / "traefik/bin/traefik"


def etcd_endpoints(cluster: Cluster) -> list[str]:
    """The addresses of a cluster's etcd listeners."""
    return [str(node.etcd) for node in cluster.topology.nodes]
