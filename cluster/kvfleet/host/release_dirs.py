"""The unpacked bundles on one host. Each release with a bundle has a folder, in which its processes run."""

import asyncio
import hashlib
import shutil
from collections.abc import Container
from pathlib import Path

from kvfleet.build import bundles, markers
from kvfleet.deploy.releases import Release
from kvfleet.process.program import User


class ReleaseDirs:
    """Manages the directories into which release bundles are unpacked. The services of an application share one
    directory if they run as the same user.
    """

    def __init__(self, directory: Path) -> None:
        self.lock = asyncio.Lock()
        """Held from `unpack` until the directory is marked as complete."""
        self._directory = directory.absolute()

    def path(self, owner: str, release: Release, user: User | None) -> Path:
        """The directory into which the bundle of `release` is unpacked. It may not exist yet. `owner` is the name of
        the release's application, or of its service if it has no application.
        """
        identity = (owner, release.created_at_ms, release.bundle, release.config, None if user is None else user.uid)
        return self._directory / hashlib.sha256(repr(identity).encode()).hexdigest()[:16]

    def unpack(self, release_dir: Path, archive: bytes, user: User | None) -> None:
        """Unpack `archive` into `release_dir`, replacing the leftovers of any earlier attempt. Raises CannotInstall,
        OSError.
        """
        shutil.rmtree(release_dir, ignore_errors=True)
        self._directory.mkdir(parents=True, exist_ok=True)
        bundles.unpack(archive, release_dir, user)

    def remove_unused(self, used: Container[Path]) -> None:
        """Remove every release directory that is not in `used`."""
        for release_dir in self._directory.glob("*"):
            if release_dir not in used:
                markers.remove_directory(release_dir)
