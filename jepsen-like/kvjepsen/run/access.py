"""The credentials with which a run's clients connect, and the setup of TLS, auth and encryption for its cluster.

A sealed cluster has the settings of `kv cluster init`, and also encrypts its data at rest. The harness's own requests
authenticate with the cluster's client certificate, whose name is a user. The workloads use a token.
"""

import base64
import os
import secrets
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from kvcluster.production.plan import production_settings
from kvcluster.supervisor import Cluster
from kvcluster.topology import CLIENT_CERT_NAME
from kvstore import limits
from kvstore.client import AsyncClient, Client, Tls
from kvstore.config import SETTINGS
from kvstore.encryption.cipher import KEY_BYTES
from kvstore.encryption.envelope import Vault
from kvstore.encryption.keys import KeyRing
from kvstore.redis.client import Command, RedisClient

if TYPE_CHECKING:
    from kvstore.etcd.client import EtcdClient

_KEY_ID: Final = 1
_KEY_FILE_NAME: Final = "keys"
_PASSWORD_FILE_NAME: Final = "root-password"
_BACKUP_EVERY_S: Final = 10  # so that faults meet backups


@dataclass(frozen=True)
class Access:
    """A client's TLS settings and credentials. They are never printed."""

    tls: Tls | None = None
    token: str | None = field(default=None, repr=False)
    user: str | None = None
    password: str | None = field(default=None, repr=False)

    def client(self, endpoints: Sequence[str], **options: Any) -> AsyncClient:
        """Return an AsyncClient with these credentials. By default it does not discover other nodes."""
        options.setdefault("discover", False)  # a history names the node that received the request
        return AsyncClient(endpoints, tls=self.tls, token=self.token, user=self.user, password=self.password, **options)

    def redis(self, address: str, *first: Command) -> RedisClient:
        """Return a RedisClient. Each of its connections authenticates, then sends the commands in `first`."""
        return RedisClient(address, *self._auth_commands(), *first, tls=self.tls)

    def etcd(self, address: str) -> EtcdClient:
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


class SealedSetup:
    """Creates the encryption key and root's password for a sealed cluster in `home`. Their files must not exist yet."""

    def __init__(self, home: Path) -> None:
        home = home.absolute()  # nodes run in directories of their own
        home.mkdir(parents=True, exist_ok=True)
        self._key_file = home / _KEY_FILE_NAME
        self._password_file = home / _PASSWORD_FILE_NAME
        self._password = secrets.token_hex(16)
        key = secrets.token_bytes(KEY_BYTES)
        _write_secret(self._key_file, f"{_KEY_ID} {base64.b64encode(key).decode()}")
        _write_secret(self._password_file, self._password)
        self.vault = Vault(KeyRing(_KEY_ID, {_KEY_ID: key}))

    @property
    def env(self) -> dict[str, str]:
        """The nodes' settings, except those of TLS, as environment variables. Relative paths are per node."""
        settings = production_settings(audit_log="audit.log") | {
            "backup_dir": "backups",
            "backup_every_s": _BACKUP_EVERY_S,
            "encryption_key_file": self._key_file,
            "root_password_file": self._password_file,
            "token_seconds": limits.TOKEN_S_MAX,
        }
        return as_environment(settings)

    def grant_access(self, cluster: Cluster) -> Access:
        """Give the cluster's client certificate full access, and return the workloads' credentials."""
        with Client(cluster.endpoints, tls=cluster.tls, user="root", password=self._password) as root:
            grant_certificate_access(root)
            token, _ = root.get_token("root", self._password)
        return Access(cluster.tls, token)

    def delete(self) -> None:
        """Delete the files of the key and the password."""
        self._key_file.unlink(missing_ok=True)
        self._password_file.unlink(missing_ok=True)


def as_environment(settings: dict[str, Any]) -> dict[str, str]:
    """A node's settings as environment variables."""
    variables = {setting.name: setting.env for setting in SETTINGS}
    return {
        variables[name]: ",".join(value) if isinstance(value, list) else str(value) for name, value in settings.items()
    }


def grant_certificate_access(root: Client) -> None:
    """Give the client certificate of a local cluster full access."""
    root.add_role(CLIENT_CERT_NAME)
    root.grant_permission(CLIENT_CERT_NAME, ("read", "write", "delete", "watch", "lease", "admin"), start=b"\0")
    root.add_user(CLIENT_CERT_NAME)
    root.grant_role(CLIENT_CERT_NAME, CLIENT_CERT_NAME)


def _write_secret(path: Path, line: str) -> None:
    with open(path, "x", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        file.write(f"{line}\n")
