"""The unpacked bundles of one host: a folder for each release that has one, in which its processes run."""

import asyncio
import hashlib
import shutil
from collections.abc import Container
from pathlib import Path
from typing import Final

from kvfleet.build import bundles
from kvfleet.deploy.releases import Release
from kvfleet.process.program import User

_READY: Final = "ready"


class Folders:
    """The folders below one directory. The services of an application share theirs, if they run as the same user."""

    def __init__(self, directory: Path) -> None:
        self.turn = asyncio.Lock()
        """Held from `unpack` until `complete`."""
        self._directory = directory.absolute()

    def home(self, owner: str, release: Release, user: User | None) -> Path:
        """The folder for the bundle of a release of the service or application `owner`. It may not exist yet."""
        identity = (owner, release.created_at_ms, release.bundle, release.config, None if user is None else user.uid)
        return self._directory / hashlib.sha256(repr(identity).encode()).hexdigest()[:16]

    @staticmethod
    def is_complete(home: Path) -> bool:
        """Whether it is unpacked and built."""
        return (home / _READY).exists()

    def unpack(self, home: Path, archive: bytes, user: User | None) -> None:
        """Unpack `archive` into `home`, replacing the leftovers of any earlier attempt. Raises
        CannotInstall, OSError.
        """
        shutil.rmtree(home, ignore_errors=True)
        self._directory.mkdir(parents=True, exist_ok=True)
        bundles.unpack(archive, home, user)

    @staticmethod
    def complete(home: Path) -> None:
        """Mark a folder as unpacked and built. Raises OSError."""
        (home / _READY).touch()

    def remove_unused(self, used: Container[Path]) -> None:
        """Removes every folder that is not `used`."""
        for home in self._directory.glob("*"):
            if home not in used:
                (home / _READY).unlink(missing_ok=True)
                shutil.rmtree(home, ignore_errors=True)
