"""Clusters of kvstore and etcd with TLS on all ports, and a user who is restricted to the benchmark's keys."""

import base64
import secrets
from pathlib import Path
from typing import Any, Final

from kvcluster.production.plan import production_settings
from kvjepsen.run.access import as_environment, grant_certificate_access
from kvstore import limits
from kvstore.client import Client
from kvstore.model.primitives import prefix_end
from tests.bench.clusters import Node
from tests.bench.clusters.etcd import EtcdCluster, post
from tests.bench.clusters.kv import KvCluster
from tests.support.security.pki import Pki

USER: Final = "app"
PREFIX: Final = b"key"


def _a_follower(cluster: KvCluster | EtcdCluster) -> Node:
    number = (cluster.leader().number + 1) % len(cluster.addresses)
    return Node(number, cluster.addresses[number])


class SecuredKv(KvCluster):
    """It has the settings of `kv cluster init`. `ca` is the file of its CA, and `password` that of all users."""

    def __init__(self, directory: Path, **options: Any) -> None:
        self.password = secrets.token_hex(16)
        password_file = directory / "root-password"
        password_file.touch(0o600)
        password_file.write_text(self.password)
        settings = production_settings(audit_log="audit.log")
        settings |= {"root_password_file": password_file, "token_seconds": limits.TOKEN_S_MAX}
        super().__init__(directory, tls=True, env=as_environment(settings), **options)
        self.ca = self.cluster.tls.cacert

    def add_user(self, prefix: bytes = PREFIX) -> str:
        """Creates the restricted user, and returns its token."""
        with Client(self.cluster.endpoints, tls=self.cluster.tls, user="root", password=self.password) as root:
            grant_certificate_access(root)  # for metrics, and to find the leader
            root.add_role(USER)
            root.grant_permission(USER, ("read", "write", "delete", "watch", "lease"), prefix=prefix)
            root.add_user(USER, self.password)
            root.grant_role(USER, USER)
            return root.get_token(USER, self.password)[0]

    def grpc_address(self, *, follower: bool = False) -> str:
        """The `host:port` for etcd's API of the leader, or of a follower."""
        return self.etcd_address(_a_follower(self) if follower else self.leader())


class SecuredEtcd(EtcdCluster):
    """The same for etcd, which has no audit log. Its tokens are of the default kind, which is the cheapest."""

    def __init__(self, directory: Path) -> None:
        pki = Pki(directory / "etcd-certificates")
        super().__init__(directory, pki)
        self.ca = str(pki.ca)
        self.password = secrets.token_hex(16)

    def add_user(self, prefix: bytes = PREFIX) -> str:
        """Enables auth, creates the restricted user, and returns its token."""
        address = self.grpc_address()
        start, end = (base64.b64encode(key).decode() for key in (prefix, prefix_end(prefix)))

        def call(method: str, **body: object) -> dict[str, str]:
            return post(address, f"/v3/auth/{method}", body, self.context)

        for name in ("root", USER):
            call("role/add", name=name)
            call("user/add", name=name, password=self.password)
            call("user/grant", user=name, role=name)
        call("role/grant", name=USER, perm={"permType": "READWRITE", "key": start, "range_end": end})
        call("enable")
        return call("authenticate", name=USER, password=self.password)["token"]

    def grpc_address(self, *, follower: bool = False) -> str:
        """The `host:port` of the leader, or of a follower."""
        return (_a_follower(self) if follower else self.leader()).address
