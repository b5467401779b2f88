"""A host's copy of its assignments on disk. The agent resumes from this copy if it starts while the store is
unreachable.
"""

import asyncio
from pathlib import Path
from typing import Final

import msgspec

from kvfleet.deploy.configuration import Configuration
from kvfleet.deploy.releases import Assigned, HostRun, Release, release_key
from kvstore.errors import LocalError
from kvstore.util.atomic_file import write_atomically
from kvstore.util.tasks import Tasks, shielded

_STATE_FILE: Final = "run.json"


class StartedJob(msgspec.Struct, frozen=True):
    """A one-off command that has been started, with the key and creation time of its release."""

    release: str
    created_at_ms: int


class LocalState(msgspec.Struct):
    """A host's assignments, and everything that it needs to run them without the store.

    `run`: the host's assignments, as of the store revision `revision`.
    `releases`: the releases that the assignments refer to, with their `revisions` and `configurations`.
    `ending`: the instances that are no longer assigned, but are still stopping.
    `jobs`: the one-off commands that have been started (`kvfleet.host.one_offs`).
    """

    run: HostRun = HostRun()
    releases: dict[str, Release] = {}
    ending: dict[str, Assigned] = {}
    configurations: dict[str, Configuration] = {}
    revisions: dict[str, int] = {}
    revision: int = 0
    jobs: dict[str, StartedJob] = {}

    @property
    def assigned_releases(self) -> set[str]:
        """The keys of the releases that have an instance assigned to this host."""
        return {task.key for task in self.run.tasks.values()}

    @property
    def needed_releases(self) -> set[str]:
        """The keys of the releases that this host must prepare."""
        return {*self.assigned_releases, *self.run.prepare, *self.run.jobs}

    def owner(self, key: str) -> str:
        """The service under whose name the settings, encryption key and bundle of the release `key` are stored."""
        return self.releases[key].owner(key.rpartition("/")[0])

    def config_key(self, key: str) -> str:
        """The key (NAME/N) of the settings version that the release `key` uses."""
        return release_key(self.owner(key), self.releases[key].config)

    def configuration(self, key: str) -> Configuration | None:
        """The settings of the release `key`; None if it has no settings, or they have not been fetched yet."""
        return self.configurations.get(self.config_key(key))

    def prune(self) -> None:
        """Drop the data of releases that are not running, stopping or being prepared on this host."""
        used = {
            *self.needed_releases,
            *(task.key for task in self.ending.values()),
            *(job.release for job in self.jobs.values()),
        }
        self.releases = {key: release for key, release in self.releases.items() if key in used}
        self.revisions = {key: revision for key, revision in self.revisions.items() if key in used}

        used_configs = {self.config_key(key) for key in self.releases}
        self.configurations = {key: config for key, config in self.configurations.items() if key in used_configs}


class StateFile:
    """The file that stores a host's `state`. `dirty`: the last attempt to save it has failed."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / _STATE_FILE
        self.state = LocalState()
        self.dirty = False
        self._saving = asyncio.Lock()
        self._tasks = Tasks("local state")

    def load(self) -> None:
        """Load the state from disk, if the file exists. Raises LocalError if it is damaged."""
        try:
            self.state = msgspec.json.decode(self.path.read_bytes(), type=LocalState)
        except FileNotFoundError:
            pass
        except msgspec.DecodeError as error:
            raise LocalError(f"{self.path} cannot be read: {error}. Move it away to start afresh") from None

    async def save(self) -> None:
        """Write the state to disk atomically. Raises OSError."""
        async with self._saving:  # in order, so that the last write has everything
            self.dirty = True
            text = msgspec.json.encode(self.state).decode()
            write = self._tasks.start(asyncio.to_thread(write_atomically, self.path, text, mode=0o600), awaited=True)
            try:
                await shielded(write)
            except asyncio.CancelledError:  # wait for the thread, which could otherwise overwrite a later state
                await asyncio.gather(write, return_exceptions=True)
                raise
            self.dirty = False
