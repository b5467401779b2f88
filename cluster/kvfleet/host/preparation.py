"""Prepares releases on one host. It checks that the host may run a release, fetches the release's settings, secrets and
files, and builds its virtual environment.
"""

import asyncio
import os
import shutil
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
import structlog

from kvfleet import limits
from kvfleet.build import bundles, installers, markers
from kvfleet.build.environments import CannotInstall, Environment, Environments
from kvfleet.deploy.configuration import configurations_table, has_secrets
from kvfleet.deploy.releases import Release, validate_spec
from kvfleet.deploy.sealing import CannotDecrypt
from kvfleet.host.host_keys import HostKeys
from kvfleet.host.local_state import StateFile
from kvfleet.host.output_filter import OutputFilter
from kvfleet.host.release_dirs import ReleaseDirs
from kvfleet.process.program import Program, Task, User, build_task, resolve_user
from kvfleet.process.trust import check_user
from kvfleet.registry.checks import truncate_line
from kvstore.client import AsyncClient
from kvstore.errors import BadRequest, KvError, LocalError, NotFound
from kvstore.util.atomic_file import write_atomically
from kvstore.util.file_status import exists
from kvstore.util.tasks import Tasks

log = structlog.get_logger("kvfleet")

_ENVIRONMENTS_DIR: Final = "environments"
_SETTINGS_FILES_DIR: Final = "files"
_RELEASES_DIR: Final = "releases"
_RETRY_S: Final = 30.0
_SERVICE_KEY_TIMEOUT_S: Final = 20.0
_INSTALLATION_FAILED: Final = "the installation or the build command has failed"


class ReleasePreparer:
    """Prepares the releases that a host needs, in the background. Releases are identified by their keys, NAME/N."""

    def __init__(
        self,
        client: AsyncClient,
        file: StateFile,
        keys: HostKeys,
        *,
        host: str,
        user: str,
        refusal: Callable[[str, Release], str],
        on_result: Callable[[], None],
    ) -> None:
        """`refusal` returns why this host may not run a release of a service, or "" if it may."""
        self.results: dict[str, str] = {}
        """For each release whose preparation has ended: "" or the problem."""

        directory = file.path.parent.absolute()
        self._client = client
        self._file = file
        self._keys = keys
        self._user = user
        self._refusal_reason = refusal
        self._on_result = on_result

        self._files = directory / _SETTINGS_FILES_DIR
        self._environments = Environments(directory / _ENVIRONMENTS_DIR)
        self._release_dirs = ReleaseDirs(directory / _RELEASES_DIR)
        self._releases_on_disk: set[str] = set()  # those that the last `remove_unused` has kept
        self._settings: dict[str, dict[str, str]] = {}  # the decrypted settings of each release
        self.output = OutputFilter(host, file, lambda key: self._settings.get(key))

        # The dictionaries are by release key.
        self._tasks = Tasks("preparation of releases", essential=True)
        self._running: dict[str, asyncio.Task[None]] = {}
        self._retry_at: dict[str, float] = {}
        self._logged_problems: dict[str, str] = {}

    def resume(self) -> None:
        """Mark the assigned releases that are already complete on disk as prepared. Does not need the store."""
        for key in self._file.state.assigned_releases:
            try:
                if self._load_from_disk(key):
                    self.results[key] = ""
            except (KvError, LocalError) as error:  # `update` tries again, and reports it
                log.warning("cannot prepare", release=key, problem=str(error))

    async def close(self) -> None:
        """Cancel the preparations in progress."""
        await self._tasks.stop()

    def update(self) -> None:
        """Start preparing the releases that the host needs. Retry failed preparations of releases that have assigned
        instances. Forget the results for releases that are no longer needed.
        """
        state = self._file.state
        now = asyncio.get_running_loop().time()
        needed = state.needed_releases
        for key in sorted(needed - self.results.keys() - self._running.keys()):
            self._running[key] = self._tasks.start(self._prepare(key))

        for key, problem in [*self.results.items()]:
            is_retry_due = problem and key in state.assigned_releases and now >= self._retry_at.get(key, 0.0)
            if key not in needed or is_retry_due:
                del self.results[key]  # if it is needed, the next call prepares it again
                self._retry_at.pop(key, None)

        self._settings = {key: values for key, values in self._settings.items() if key in state.releases}
        self._logged_problems = {
            key: problem for key, problem in self._logged_problems.items() if key in state.releases
        }

    def discard(self, key: str) -> None:
        """Cancel or forget the preparation of the release `key`, because that key now names a different release."""
        if (running := self._running.pop(key, None)) is not None:
            running.cancel()
        self.results.pop(key, None)
        self._settings.pop(key, None)
        self._file.state.configurations.pop(self._file.state.config_key(key), None)

    # -- what a prepared release provides

    def program(self, key: str, task_id: str) -> Program:
        """The program that a task runs, with the settings of its release as environment variables. If a setting is
        marked as a file, its value is written to a file for this task, and the variable holds that file's path instead.
        Raises OSError.
        """
        release = self._file.state.releases[key]
        variables = dict(self._settings.get(key, {}))
        configuration = self._file.state.configuration(key)
        values = {} if configuration is None else configuration.values
        for name, value in values.items():
            if value.file:
                path = self._files / task_id / name
                if not exists(path):
                    _write_private_file(path, variables[name], resolve_user(release.spec, self._user))
                variables[name] = str(path)

        release_dir = self._release_dir(key)
        directory = release.spec.directory
        if release_dir is not None:
            directory = str(release_dir / bundles.FILES_DIR / directory)
        return msgspec.structs.replace(_release_program(release), env=release.spec.env | variables, directory=directory)

    def command_task(self, key: str, command: str | Sequence[str]) -> Task:
        """Build a task that runs `command` in a release, instead of the release's own command. Raises BadRequest,
        OSError.
        """
        words = command if isinstance(command, str) else tuple(command)
        program = msgspec.structs.replace(self.program(key, _job_settings_dir_name(key)), command=words, memory_mib=0)
        service_name, _, _ = key.rpartition("/")
        return build_task(program, {"SERVICE_NAME": service_name}, user=self._user, path=self.bin_dir(key))

    def bin_dir(self, key: str) -> Path | None:
        """The `bin` directory of a release's environment, if it has one."""
        environment = self._environment(key)
        return None if environment is None else self._environments.path(environment) / "bin"

    async def remove_settings_files(self, task_id: str) -> None:
        """Remove the settings files that `program` has written for a task."""
        await asyncio.to_thread(shutil.rmtree, self._files / task_id, ignore_errors=True)

    async def remove_unused(self) -> None:
        """Remove the files of the releases that are no longer in the host's state."""
        releases = {*self._file.state.releases}
        if releases == self._releases_on_disk:
            return
        if self._release_dirs.lock.locked():
            return  # a release is being installed; a later call cleans up

        for key in self._releases_on_disk - releases:
            await self.remove_settings_files(_job_settings_dir_name(key))
        async with self._release_dirs.lock:
            await asyncio.to_thread(self._release_dirs.remove_unused, self._paths_in_use(self._release_dir))
        self._releases_on_disk = releases

    # -- preparation

    async def _prepare(self, key: str) -> None:
        problem = ""
        try:
            await self._install_release(key)
        except (KvError, LocalError, OSError) as error:
            lines = (str(error) or type(error).__name__).splitlines()
            headline = truncate_line(lines[0])
            problem = "\n".join(map(truncate_line, lines))
            # Only this error has the output of programs, which get the settings once these are decrypted.
            if isinstance(error, CannotInstall) and key in self._settings and self.output.withholds(key):
                headline = self.output.mask(key, lines[0])
                problem = "\n".join([_INSTALLATION_FAILED, *self.output.lines(key, "preparation", lines)])
            if self._logged_problems.get(key) != problem:
                log.warning("cannot prepare", release=key, problem=headline)
        except Exception as error:
            problem = f"internal error in the agent: {type(error).__name__}"
            if self._logged_problems.get(key) != problem:
                log.exception("internal error", release=key)

        self.results[key] = problem
        self._logged_problems[key] = problem
        self._retry_at[key] = asyncio.get_running_loop().time() + _RETRY_S
        del self._running[key]
        self._on_result()

    async def _install_release(self, key: str) -> None:
        release = self._validate_release(key)
        if release.bundle is None:
            # The task is built only as a check: that raises if this host cannot run the program.
            build_task(_release_program(release), {}, user=self._user)
        if release.config:
            await self._fetch_settings(key, release)
        if release.config or self._file.dirty:  # a host with a full disk must not count as prepared
            await self._file.save()

        if release.bundle is None or (release_dir := self._release_dir(key)) is None:
            await self._make_environment(key, wheels=None)
            return
        async with self._release_dirs.lock:
            await self._install_bundle(key, release, release.bundle, release_dir)

    async def _install_bundle(self, key: str, release: Release, bundle: bundles.Bundle, release_dir: Path) -> None:
        """Unpack and build a release's files, unless that has been done before, and make its environment."""
        was_complete = markers.is_complete(release_dir)
        if not was_complete:
            archive = await bundles.download(self._client, self._file.state.owner(key), bundle)
            user = resolve_user(release.spec, self._user)
            await asyncio.to_thread(self._release_dirs.unpack, release_dir, archive, user)
        await self._make_environment(key, release_dir / bundles.WHEELS_DIR)

        # Without a build command, this only checks that the host can run the release's own command.
        task = self.command_task(key, release.spec.build or release.spec.command)
        if not was_complete:
            if release.spec.build:
                await _run_build_command(task)
            await markers.mark_complete(release_dir)

    async def _make_environment(self, key: str, wheels: Path | None) -> None:
        if (environment := self._environment(key)) is not None:
            await self._environments.make(environment, wheels, installers.index_variables(self._settings.get(key, {})))
            await self._environments.prune(self._paths_in_use(self.bin_dir))

    def _environment(self, key: str) -> Environment | None:
        release = self._file.state.releases[key]
        if not release.requirements and not release.python:
            return None
        return Environment(
            release.requirements, resolve_user(release.spec, self._user), release.python or installers.PYTHON
        )

    def _release_dir(self, key: str) -> Path | None:
        state = self._file.state
        release = state.releases[key]
        if release.bundle is None:
            return None
        return self._release_dirs.path(state.owner(key), release, resolve_user(release.spec, self._user))

    def _validate_release(self, key: str) -> Release:
        """Validate and return a release. Raises BadRequest if this host may not run it."""
        name, _, _ = key.rpartition("/")
        release = self._file.state.releases[key]
        if refusal := self._refusal_reason(name, release):
            raise BadRequest(f"this host {refusal}")
        validate_spec(name, release.spec)
        check_user(release.spec, self._user)
        return release

    async def _fetch_settings(self, key: str, release: Release) -> None:
        """Fetch the settings of a release. If they include secrets, also fetch the service's key and decrypt them."""
        config_key = self._file.state.config_key(key)
        name = self._file.state.owner(key)
        entry = await configurations_table(self._client).get(config_key)
        if entry is None:
            raise NotFound(f"there is no version {release.config} of the settings of {name}")

        # A host that is new to the service must wait until another host has shared the key with it.
        deadline = asyncio.get_running_loop().time() + _SERVICE_KEY_TIMEOUT_S
        while has_secrets(entry.row) and not await self._keys.fetch_service_key(name):
            if asyncio.get_running_loop().time() >= deadline:
                raise CannotDecrypt(
                    f"no live host can share the key of {name}: set its secrets again with 'kv config set'"
                )
            await asyncio.sleep(limits.FLEET_CONTROLLER_STEP_S)

        self._settings[key] = self._keys.decrypt(name, entry.row)
        self._file.state.configurations[config_key] = entry.row

    def _load_from_disk(self, key: str) -> bool:
        """Decrypt the saved settings of a release, and return whether everything that it needs is on disk.

        The release is validated again (raising BadRequest), because it may have been refused before, and the agent's
        configuration file may have changed since.
        """
        release = self._validate_release(key)
        state = self._file.state
        if release.config:
            if (configuration := state.configuration(key)) is None:
                return False
            self._settings[key] = self._keys.decrypt(state.owner(key), configuration)

        environment = self._environment(key)
        release_dir = self._release_dir(key)
        unpacked = release_dir is None or markers.is_complete(release_dir)
        if not unpacked:
            return False
        return environment is None or self._environments.is_complete(environment)

    def _paths_in_use(self, path_of: Callable[[str], Path | None]) -> list[Path]:
        """Call `path_of` with the key of each release in the host's state, and return the resulting paths."""
        used = []
        for key in self._file.state.releases:
            with suppress(BadRequest):  # the release's user does not exist on this host, so it has no files
                used.append(path_of(key))
        return [path for path in used if path is not None]


async def _run_build_command(task: Task) -> None:
    """Run a release's build command. Raises CannotInstall."""
    # A shell changes the directory, so that this happens as the task's user and not as root.
    command = ["/bin/sh", "-c", 'cd "$0" && exec "$@"', task.directory, *task.command]
    try:
        await installers.run(command, "/", user=task.user, env=task.env, inherit=False)
    except CannotInstall as error:
        raise CannotInstall(f"the build command has failed: {error}") from None


def _job_settings_dir_name(key: str) -> str:
    """The directory name for the settings files of a release's one-off commands. It takes the place of an instance id,
    which these commands do not have.
    """
    return f"{key.replace('/', '-')}-job"


def _release_program(release: Release) -> Program:
    """The part of a release's spec that its base class `Program` defines."""
    return Program(**{name: getattr(release.spec, name) for name in Program.__struct_fields__})


def _write_private_file(path: Path, text: str, user: User | None) -> None:
    """Write a file that only `user` can read. The directory remains owned by the agent: if the user owned it, a
    symbolic link could trick root into overwriting any other file, or changing its owner.
    """
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_atomically(path, text, mode=0o600)
    if user is not None:
        os.chmod(path.parent, 0o711)
        os.chown(path, user.uid, user.gid)
