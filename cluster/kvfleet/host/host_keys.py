"""A host's encryption keys: its own key, and the keys of the services that it may run, each sealed for this host.

A service's key normally comes from the store, where it was sealed for each host when it was created. A host that joined
later gets the key from the status of another host that has it, once a release lists the new host as a reader. A key is
accepted only if it can be decrypted, and matches the service's current public key.
"""

from collections.abc import Container, Mapping
from pathlib import Path
from typing import Final

import msgspec

from kvfleet.deploy.configuration import Configuration, ServiceKey, decrypt_settings, has_secrets, service_keys_table
from kvfleet.deploy.releases import Service, find_release, find_statuses, release_key, services_table
from kvfleet.deploy.sealing import CannotDecrypt, PrivateKey, load_or_create_key, seal_for
from kvstore.client import AsyncClient
from kvstore.client.tables import Cache
from kvstore.util.atomic_file import write_atomically

_HOST_KEY_FILE: Final = "key"
_SERVICE_KEYS_FILE: Final = "service_keys.json"


class HostKeys:
    """A host's own key and its copies of service keys, stored in `directory`."""

    def __init__(self, client: AsyncClient, name: str, directory: Path) -> None:
        """`name`: this host's name."""
        self._client = client
        self._name = name
        self._directory = directory
        self._host_key: PrivateKey | None = None  # None before `load`
        self._services: Cache[Service] = services_table(client).cache()
        self._key_rows: Cache[ServiceKey] = service_keys_table(client).cache()
        self._watching = False

        # All of these are by service.
        self._sealed_keys: dict[str, str] = {}
        self._keys: dict[str, PrivateKey] = {}
        self._sealed_for_others: dict[str, dict[str, str]] = {}
        self._sealed_revisions: dict[str, tuple[int, int]] = {}
        """The revisions of the service's row and of its key's row, when the key was last sealed for other hosts."""

    def load(self) -> str:
        """Load the keys from disk. Returns the host's public key."""
        self._directory.mkdir(parents=True, exist_ok=True)
        self._host_key = load_or_create_key(str(self._directory / _HOST_KEY_FILE))

        try:
            boxes = msgspec.json.decode((self._directory / _SERVICE_KEYS_FILE).read_bytes(), type=dict[str, str])
        except FileNotFoundError, msgspec.DecodeError:
            boxes = {}  # they are in the store as well
        for service, box in boxes.items():
            self._import_key(service, box)
        return self._host_key.public

    async def start_watching(self) -> None:
        """Start watching the services and their keys. Raises KvError."""
        if self._watching or self._host_key is None:
            return
        await self._services.begin()
        try:
            await self._key_rows.begin()
        except BaseException:
            await self._services.end()
            raise
        self._watching = True

    async def stop(self) -> None:
        """Stop watching. Idempotent."""
        await self._services.end()
        await self._key_rows.end()

    @property
    def public_service_keys(self) -> tuple[str, ...]:
        """The public parts of the service keys that this host has."""
        return tuple(sorted(key.public for key in self._keys.values()))

    async def fetch_service_key(self, service: str) -> bool:
        """Try to obtain a service's current key, from the store or from another host. Returns whether this host now has
        it.
        """
        self._import_keys_from_store()
        if service not in self._key_rows:
            return False
        public = self._key_rows[service].row.public
        if service in self._keys and self._keys[service].public == public:
            return True

        for status in (await find_statuses(self._client)).values():
            if self._import_key(service, status.handed.get(service, {}).get(self._name), public):
                self._save()
                return True
        return False

    def forget_removed_services(self, needed: Container[str]) -> None:
        """Delete the keys of removed services, except those still `needed` on this host."""
        if not self._watching:
            return

        existing = {*self._services, *self._services.unreadable, *self._key_rows, *self._key_rows.unreadable}
        if removed := [service for service in self._sealed_keys if service not in existing and service not in needed]:
            for service in removed:
                del self._sealed_keys[service], self._keys[service]
                self._sealed_for_others.pop(service, None)
            self._save()

    def decrypt(self, service: str, configuration: Configuration) -> dict[str, str]:
        """Return all settings of `configuration` in plaintext, using the service's key. Raises CannotDecrypt."""
        key = self._service_key(service) if has_secrets(configuration) else None
        return decrypt_settings(service, configuration, key)

    async def seal_for_new_readers(self) -> Mapping[str, dict[str, str]]:
        """Encrypt each service key for the hosts that were given access to the service's secrets after the key was
        created. Returns the encrypted keys by service and host.
        """
        self._import_keys_from_store()
        for service, key in [*self._keys.items()]:  # `fetch_service_key` may add one meanwhile
            service_entry = self._services.get(service)
            key_entry = self._key_rows.get(service)
            if service_entry is None or key_entry is None or key_entry.row.public != key.public:
                self._sealed_for_others.pop(service, None)
                continue
            if self._sealed_revisions.get(service) == (service_entry.revision, key_entry.revision):
                continue

            release = await find_release(self._client, release_key(service, service_entry.row.release))
            readers = {} if release is None else release.readers
            new_readers = {
                host: public for host, public in readers.items() if key_entry.row.readers.get(host) != public
            }
            self._sealed_for_others[service] = seal_for(new_readers, key.private, service)
            self._sealed_revisions[service] = service_entry.revision, key_entry.revision
        return {service: boxes for service, boxes in self._sealed_for_others.items() if boxes}

    def _import_keys_from_store(self) -> None:
        """Import the service keys that the store holds encrypted for this host. This host may later have to pass them
        on to other hosts.
        """
        before = dict(self._sealed_keys)
        for service, entry in self._key_rows.items():
            if service not in self._keys or self._keys[service].public != entry.row.public:
                self._import_key(service, entry.row.private.get(self._name), entry.row.public)
        if self._sealed_keys != before:
            self._save()

    def _import_key(self, service: str, box: str | None, public: str | None = None) -> bool:
        """Decrypt the service key in `box` and keep it, provided that it was encrypted for this host and matches the
        public key `public`. Returns whether it was kept.
        """
        if box is None or self._host_key is None:
            return False
        try:
            key = PrivateKey(self._host_key.open(box, service))
        except CannotDecrypt, ValueError:
            return False  # sealed for an earlier host with this name
        if public not in (None, key.public):
            return False
        self._sealed_keys[service] = box
        self._keys[service] = key
        return True

    def _save(self) -> None:
        text = msgspec.json.encode(self._sealed_keys).decode()
        write_atomically(self._directory / _SERVICE_KEYS_FILE, text, mode=0o600)

    def _service_key(self, service: str) -> PrivateKey:
        if service not in self._keys:
            raise CannotDecrypt(f"this host has no key for the secrets of {service}")
        return self._keys[service]
