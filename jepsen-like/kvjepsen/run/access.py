"""The credentials with which a run's clients connect, and the setup of TLS, auth and encryption for its cluster.

A sealed cluster uses TLS on every listener, has auth enabled, and encrypts its data at rest. The harness's own requests
authenticate with the cluster's client certificate, whose name is a user. The workloads use a token.
"""

import base64
import os
import secrets
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from kvcluster.supervisor import Cluster
from kvcluster.topology import CLIENT_CERT_NAME
from kvstore import limits
from kvstore.client import AsyncClient, Client, Tls
from kvstore.encryption.cipher import KEY_BYTES
from kvstore.encryption.envelope import Vault
from kvstore.encryption.keys import KeyRing
from kvstore.redis.client import Command, RedisClient

if TYPE_CHECKING:
    from kvstore.etcd.client import EtcdClient

_KEY_ID: Final = 1
_KEY_FILE_NAME: Final = "keys"


@dataclass(frozen=True)
class Access:
    """A client's TLS settings and credentials. They are never printed."""

    tls: Tls | None = None
    token: str | None = field(default=None, repr=False)
    user: str | None = None
    password: str | None = field(default=None, repr=False)

    def client(self, endpoints: Sequence[str], **more: Any) -> AsyncClient:
        """Return an AsyncClient with these credentials. By default it does not discover other nodes."""
        more.setdefault("discover", False)  # a history names the node that received the request
        return AsyncClient(endpoints, tls=self.tls, token=self.token, user=self.user, password=self.password, **more)

    def redis(self, address: str, *first: Command) -> RedisClient:
        """Return a RedisClient. Each of its connections authenticates, then sends the commands in `first`."""
        return RedisClient(address, *self._auth_commands(), *first, tls=self.tls)

    def etcd(self, address: str) -> "EtcdClient":
        """Return an EtcdClient with this token and these TLS settings."""
        from kvstore.etcd.client import EtcdClient  # its dependencies are optional

        return EtcdClient(address, token=self.token, tls=self.tls)

    def _auth_commands(self) -> tuple[Command, ...]:
        if self.token is not None:
            return ((b"AUTH", self.token.encode()),)
        if self.user is not None and self.password is not None:
            return ((b"AUTH", self.user.encode(), self.password.encode()),)
        return ()


NO_CREDENTIALS: Final = Access()


class EncryptionKeyFile:
    """Creates the encryption key file for the cluster in `home`. The file must not exist yet."""

    def __init__(self, home: Path) -> None:
        self._file = home.absolute() / _KEY_FILE_NAME  # nodes run in directories of their own
        home.mkdir(parents=True, exist_ok=True)
        key = secrets.token_bytes(KEY_BYTES)
        with open(self._file, "x", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
            file.write(f"{_KEY_ID} {base64.b64encode(key).decode()}\n")
        self.vault = Vault(KeyRing(_KEY_ID, {_KEY_ID: key}))

    @property
    def env(self) -> dict[str, str]:
        """The environment variables that the nodes need."""
        return {"KV_ENCRYPTION_KEY_FILE": str(self._file), "KV_TOKEN_SECONDS": str(limits.TOKEN_S_MAX)}

    def delete(self) -> None:
        """Delete the key file."""
        self._file.unlink(missing_ok=True)


def secure_cluster(cluster: Cluster) -> Access:
    """Enable auth and return the workloads' credentials. The cluster's client certificate also gets full access."""
    password = secrets.token_hex(16)
    with Client(cluster.endpoints, tls=cluster.tls) as client:
        client.enable_auth(password)
    with Client(cluster.endpoints, tls=cluster.tls, user="root", password=password) as root:
        root.add_role(CLIENT_CERT_NAME)
        root.grant_permission(CLIENT_CERT_NAME, ("read", "write", "delete", "watch", "lease", "admin"), prefix=b"")
        root.add_user(CLIENT_CERT_NAME)
        root.grant_role(CLIENT_CERT_NAME, CLIENT_CERT_NAME)
        token, _ = root.get_token("root", password)
    return Access(cluster.tls, token)
