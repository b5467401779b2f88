"""The unpacked bundles on one host. Each release with a bundle has a folder, in which its processes run."""

import asyncio
import hashlib
import shutil
from collections.abc import Container
from pathlib import Path
from typing import Final

from kvfleet.build import bundles
from kvfleet.deploy.releases import Release
from kvfleet.process.program import User

_READY_MARKER_FILE: Final = "ready"


class ReleaseDirs:
    """Manages the directories into which release bundles are unpacked. The services of an application share one
    directory if they run as the same user.
    """

    def __init__(self, directory: Path) -> None:
        self.lock = asyncio.Lock()
        """Held from `unpack` until `mark_complete`."""
        self._directory = directory.absolute()

    def path(self, owner: str, release: Release, user: User | None) -> Path:
        """The directory into which the bundle of `release` is unpacked. It may not exist yet. `owner` is the name of
        the release's application, or of its service if it has no application.
        """
        identity = (owner, release.created_at_ms, release.bundle, release.config, None if user is None else user.uid)
        return self._directory / hashlib.sha256(repr(identity).encode()).hexdigest()[:16]

    @staticmethod
    def is_complete(release_dir: Path) -> bool:
        """Whether a release's directory is unpacked and built."""
        return (release_dir / _READY_MARKER_FILE).exists()

    def unpack(self, release_dir: Path, archive: bytes, user: User | None) -> None:
        """Unpack `archive` into `release_dir`, replacing the leftovers of any earlier attempt. Raises CannotInstall,
        OSError.
        """
        shutil.rmtree(release_dir, ignore_errors=True)
        self._directory.mkdir(parents=True, exist_ok=True)
        bundles.unpack(archive, release_dir, user)

    @staticmethod
    def mark_complete(release_dir: Path) -> None:
        """Mark a folder as unpacked and built. Raises OSError."""
        (release_dir / _READY_MARKER_FILE).touch()

    def remove_unused(self, used: Container[Path]) -> None:
        """Remove every release directory that is not in `used`."""
        for release_dir in self._directory.glob("*"):
            if release_dir not in used:
                (release_dir / _READY_MARKER_FILE).unlink(missing_ok=True)
                shutil.rmtree(release_dir, ignore_errors=True)
