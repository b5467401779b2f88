"""A host's keys: its own, and those of the services that it may run, each sealed for this host.

A service's key comes from the service's row. A host that joined after the key was created gets it from the row of
another host that has it, once a release lists the new host as a reader. A key is accepted only if it decrypts, and
matches the service's current public key.
"""

from collections.abc import Container, Mapping
from pathlib import Path
from typing import Final

import msgspec

from kvfleet.deploy.configuration import Configuration, ServiceKey, has_secrets, keys_of, opened
from kvfleet.deploy.releases import Service, find_release, find_statuses, release_key, services_of
from kvfleet.deploy.sealing import MISSING, CannotOpen, PrivateKey, load_or_make, seal_for
from kvstore.client import AsyncClient
from kvstore.client.tables import Cache
from kvstore.util.atomic_file import write_atomically

_KEY: Final = "key"
_BOXES: Final = "service_keys.json"


class HostKeys:
    """The keys in one directory."""

    def __init__(self, client: AsyncClient, name: str, directory: Path) -> None:
        """`name`: this host's name."""
        self._client = client
        self._name = name
        self._directory = directory
        self._own: PrivateKey | None = None
        self._services: Cache[Service] = services_of(client).cache()
        self._rows: Cache[ServiceKey] = keys_of(client).cache()
        self._followed = False
        self._boxes: dict[str, str] = {}
        self._keys: dict[str, PrivateKey] = {}
        self._handed: dict[str, dict[str, str]] = {}
        self._seen: dict[str, tuple[int, int]] = {}

    def begin(self) -> str:
        """Load the keys from disk. Returns the host's public key, or "" if `cryptography` is not installed."""
        self._directory.mkdir(parents=True, exist_ok=True)
        self._own = load_or_make(str(self._directory / _KEY))
        try:
            boxes = msgspec.json.decode((self._directory / _BOXES).read_bytes(), type=dict[str, str])
        except (FileNotFoundError, msgspec.DecodeError):
            boxes = {}  # they are in the store as well
        for service, box in boxes.items():
            self._take(service, box)
        return "" if self._own is None else self._own.public

    async def follow(self) -> None:
        """Start watching the services and their keys. Raises KvError."""
        if self._followed or self._own is None:
            return
        await self._services.begin()
        try:
            await self._rows.begin()
        except BaseException:
            await self._services.end()
            raise
        self._followed = True

    async def end(self) -> None:
        """Stop watching. Idempotent."""
        await self._services.end()
        await self._rows.end()

    @property
    def held(self) -> tuple[str, ...]:
        """The public parts of the service keys that this host has."""
        return tuple(sorted(key.public for key in self._keys.values()))

    async def find(self, service: str) -> bool:
        """Fetch a service's current key; return whether this host has it. Raises CannotOpen without the library."""
        if self._own is None:
            raise CannotOpen(MISSING)
        self._take_own()
        if service not in self._rows:
            return False
        public = self._rows[service].row.public
        if service in self._keys and self._keys[service].public == public:
            return True
        for status in (await find_statuses(self._client)).values():
            if self._take(service, status.handed.get(service, {}).get(self._name), public):
                self._save()
                return True
        return False

    def forget_removed(self, needed: Container[str]) -> None:
        """Delete the keys of removed services, except those still `needed` on this host."""
        if not self._followed:
            return
        existing = {*self._services, *self._services.unreadable, *self._rows, *self._rows.unreadable}
        if removed := [service for service in self._boxes if service not in existing and service not in needed]:
            for service in removed:
                del self._boxes[service], self._keys[service]
                self._handed.pop(service, None)
            self._save()

    def open(self, service: str, configuration: Configuration) -> dict[str, str]:
        """All settings in plaintext. Raises CannotOpen."""
        return opened(service, configuration, self._key(service) if has_secrets(configuration) else None)

    async def hand_on(self) -> Mapping[str, dict[str, str]]:
        """Each service key, sealed for the hosts that a release has listed as readers since the key was created."""
        self._take_own()
        for service, key in [*self._keys.items()]:  # `find` may add one meanwhile
            wanted, row = self._services.get(service), self._rows.get(service)
            if wanted is None or row is None or row.row.public != key.public:
                self._handed.pop(service, None)
                continue
            if self._seen.get(service) == (wanted.revision, row.revision):
                continue
            release = await find_release(self._client, release_key(service, wanted.row.release))
            readers = {} if release is None else release.readers
            new = {host: public for host, public in readers.items() if row.row.readers.get(host) != public}
            self._handed[service] = seal_for(new, key.private, service)
            self._seen[service] = wanted.revision, row.revision
        return {service: boxes for service, boxes in self._handed.items() if boxes}

    def _take_own(self) -> None:
        """Load the keys that were sealed for this host at their creation: it may have to pass them to others."""
        before = dict(self._boxes)
        for service, entry in self._rows.items():
            if service not in self._keys or self._keys[service].public != entry.row.public:
                self._take(service, entry.row.private.get(self._name), entry.row.public)
        if self._boxes != before:
            self._save()

    def _take(self, service: str, box: str | None, public: str | None = None) -> bool:
        """Keep the key in `box` if it is sealed for this host and matches `public`; return whether it was kept."""
        if box is None or self._own is None:
            return False
        try:
            key = PrivateKey(self._own.open(box, service))
        except (CannotOpen, ValueError):
            return False  # sealed for an earlier host with this name
        if public not in (None, key.public):
            return False
        self._boxes[service], self._keys[service] = box, key
        return True

    def _save(self) -> None:
        text = msgspec.json.encode(self._boxes).decode()
        write_atomically(self._directory / _BOXES, text, mode=0o600)

    def _key(self, service: str) -> PrivateKey:
        if service not in self._keys:
            raise CannotOpen(f"this host has no key for the secrets of {service}")
        return self._keys[service]
