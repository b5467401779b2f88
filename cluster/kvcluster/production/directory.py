"""The operator's directory of a cluster on separate hosts. Only its owner has access: it holds the CA's key.

    cluster.json    the plan
    state.json      see `state`
    history.json    see `installer.history`
    ca/             the CA, and the certificates that it has issued
    admin.toml      a client profile for the user root
    NAME.pyz        the bundle of each member
    prometheus/     a configuration with the scrape job, the alert rules, and its certificate
    restore.kvsnap  the backup, until its restore is done
    previous-software.json   what the hosts ran before the last upgrade

The profile, the bundles and prometheus/ are generated from the plan and the CA after each change.

A copy may lack any of these files. A missing file never counts as a change that the operator wants.
"""

import asyncio
import fcntl
import json
import os
import shutil
import time
import zipfile
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from functools import cached_property
from pathlib import Path
from typing import IO, Any, Final

import msgspec

from kvcluster import folders, limits
from kvcluster.production import bundle, entries, state, wheel
from kvcluster.production.installer import manifest
from kvcluster.production.installer.history import Entries, History
from kvcluster.production.plan import FORMAT, METRICS_USER, Member, Plan, PlanError, parse_settings
from kvcluster.production.wheel import Software
from kvstore.client import AsyncClient, Tls
from kvstore.config import summary
from kvstore.errors import KvError, LocalError
from kvstore.model.auth import ROOT
from kvstore.model.features import FLOOR, LEVEL
from kvstore.model.results import ClusterView
from kvstore.tls import authority
from kvstore.util import secret_files
from kvstore.util.atomic_file import replacing, write_atomically
from kvstore.util.file_status import exists
from kvstore.util.shell import shell_line
from kvstore.util.tasks import Tasks

PLAN_FILE: Final = folders.FILE_NAME
OWN_USERS: Final = (ROOT, METRICS_USER)
"""The users whose certificates the directory issues and renews."""
HOLD_SETTING: Final = "feature_level_max"

_PROMETHEUS_CONFIG: Final = """\
# Written by kv cluster. To use a Prometheus that you have already, copy kvstore-* next to its configuration, and add
# the job and the rule file to that. Paths are relative to the configuration file.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - kvstore-alerts.yml

scrape_configs:
  - job_name: kvstore
    scheme: https
    tls_config:
      ca_file: kvstore-ca.pem
      cert_file: kvstore-client.pem
      key_file: kvstore-client-key.pem
    file_sd_configs:
      - files: [kvstore-targets.json]
"""


class _Bundled(msgspec.Struct):
    """Fields of a bundle's manifest, in any of its formats."""

    wheel: str
    written_s: float = 0.0


class Directory:
    """The directory in which the operator keeps a cluster's plan, CA and bundles. To update the files, modify `plan`
    and then call `write`.
    """

    def __init__(self, path: Path, plan: Plan) -> None:
        self.path = path
        self.plan = plan
        self.plan_file = path / PLAN_FILE
        self.profile = path / "admin.toml"
        self.prometheus = path / "prometheus" / "prometheus.yml"
        self._ca = path / "ca"
        self.ca_file, _ = authority.paths(self._ca, "ca")
        self._backup = path / "restore.kvsnap"
        self._state_file = path / "state.json"
        self._previous_software_file = path / "previous-software.json"

        self.state = _read_file(self._state_file, state.State, state.FORMAT) or state.State()
        self.previous_software = _read_file(self._previous_software_file, Software, known_format=None)
        self._history_file = path / manifest.HISTORY_FILE
        self.history = History()  # `open` and `open_for_update` load it

    @classmethod
    def create(cls, path: Path, plan: Plan) -> Directory:
        """Create a directory with a new CA. Raises PlanError, CertError, OSError."""
        if exists(path / PLAN_FILE):
            raise PlanError(f"{path} already belongs to a cluster; give another --dir")
        if exists(path) and any(path.iterdir()):
            raise PlanError(f"{path} is not empty; remove it, or give another --dir")

        directory = cls(path, plan)
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        secret_files.mark_new_folder(path)
        authority.make_ca(directory._ca)
        path.chmod(0o700)
        return directory

    @classmethod
    def open(cls, path: Path) -> Directory:
        """Load an existing directory. Raises PlanError."""
        plan = _read_plan(path)
        if plan is None:
            raise PlanError(
                f"{path / PLAN_FILE} does not exist; give the directory of 'kv cluster init' with --dir. If it is "
                "lost: kv cluster adopt HOST"
            )
        directory = cls(path, plan)
        directory._load_history()
        directory.require_previous_software()
        return directory

    @classmethod
    def open_for_update(cls, path: Path, recorded: History, token: str) -> Directory:
        """Load a directory that may lack files, for the cluster with this history and token. Raises PlanError."""
        plan = _read_plan(path)
        directory = cls(path, plan or Plan(ports={}))  # a missing plan is rebuilt below
        directory._load_history()
        if not directory.history.is_related(recorded):
            raise PlanError(f"{path} belongs to another cluster; move it away, or give another --dir")

        if plan is None:
            directory.plan = entries.to_plan(entries.common_base(directory.history, recorded), token)
        if not exists(directory.ca_file):
            directory.set_authorities(entries.to_authorities(directory.history.entries()))
        return directory

    def _load_history(self) -> None:
        """Read the history. It overrides the other files, because only the history is compared with the hosts."""
        self.history = self._read_history()
        self.state.upgrade = entries.to_upgrade(self.history.entries())
        previous = self.previous_software
        if previous is not None and previous.digest != entries.previous_software(self.history):
            self.previous_software = None
        if exists(self._history_file) and not exists(self._state_file):
            # Any member may have been installed, and must not be started a second time without its data.
            self.state.installed = entries.data_ids(self.history)

    def _read_history(self) -> History:
        try:
            return History.decode(self._history_file.read_text(encoding="utf-8-sig"))
        except FileNotFoundError:
            # A directory from before 0.13 has no history. Its first generation is dated by the bundles, so that equal
            # copies of the directory get the same one, and either can continue it.
            written_s = [bundled.written_s for name in self.plan.members if (bundled := self._bundled_manifest(name))]
            return History.starting_with(self.entries(), max(written_s, default=0.0))
        except ValueError as error:
            raise PlanError(
                f"{self._history_file} cannot be read: {error}. If it is damaged, delete it, and run: kv cluster adopt "
                "HOST"
            ) from None

    @contextmanager
    def lock(self) -> Iterator[None]:
        """Exclude other commands from the directory during the block. Raises PlanError."""
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise PlanError(f"another 'kv cluster' command is using {self.path}; wait until it ends") from None
            yield
        finally:
            os.close(descriptor)

    def adopt_command(self, *hosts: str) -> str:
        """The command line that updates this directory from `hosts`, or from the placeholder HOST if none is given."""
        return shell_line("kv", "cluster", "adopt", *(hosts or ["HOST"]), "--dir", self.path)

    # -- what the hosts should run

    @cached_property
    def own_software(self) -> Software:
        """The kvstore that runs this process."""
        return Software.installed()

    @property
    def software(self) -> Software:
        """The kvstore for the hosts."""
        if self.state.upgrade == "rolled_back" and self.previous_software is not None:
            return self.previous_software
        return self.own_software

    def require_previous_software(self) -> None:
        """Raises PlanError if an unfinished upgrade lacks the previous software, which determines the held level."""
        if self.state.upgrade != "none" and self.previous_software is None:
            raise PlanError(
                f"an upgrade is not finalized, and {self._previous_software_file} is missing or outdated. To fetch it "
                "from the hosts: kv cluster adopt HOST"
            )

    def node_settings(self, name: str) -> dict[str, Any]:
        """A member's settings: those of the plan, adjusted for an upgrade or its rollback."""
        settings = self.plan.node_settings(name)
        previous = self.previous_software
        if previous is None or self.state.upgrade == "none":
            return settings

        if self.state.upgrade == "rolled_back":
            # The previous version would refuse settings that it does not know.
            return {key: value for key, value in settings.items() if key in previous.settings}
        if self.state.upgrade == "running" and previous.feature_level < FLOOR:
            return settings  # only a restore upgrades from such a version, and its backup is the way back
        # Hold the cluster at a level that the previous version supports, so that a rollback stays possible.
        planned_level = parse_settings(settings).feature_level_max or LEVEL
        if previous.feature_level < planned_level:
            settings[HOLD_SETTING] = str(previous.feature_level)
        return settings

    def entries(self) -> Entries:
        """The plan, the certificates and the state of an upgrade, as the history stores them."""
        current = entries.from_plan(self.plan) | entries.from_upgrade(self.state.upgrade)
        current |= entries.from_authorities(self.authorities()) | entries.from_certificates(self.certificates())
        if self.previous_software is not None:
            current[entries.PREVIOUS_SOFTWARE] = self.previous_software.digest
        elif digest := entries.previous_software(self.history):  # a missing file does not count as a change
            current[entries.PREVIOUS_SOFTWARE] = digest
        return current

    def bundle(self, name: str) -> Path:
        """The path of a member's bundle."""
        return self.path / f"{name}{bundle.SUFFIX}"

    def bundled_version(self, name: str) -> str | None:
        """The version of kvstore in a member's bundle; None if that is missing or damaged."""
        bundled = self._bundled_manifest(name)
        return None if bundled is None else manifest.version_of(bundled.wheel)

    def _bundled_manifest(self, name: str) -> _Bundled | None:
        try:
            with zipfile.ZipFile(self.bundle(name)) as archive:
                return msgspec.json.decode(archive.read(manifest.MANIFEST_FILE), type=_Bundled)
        except FileNotFoundError, zipfile.BadZipFile:
            return None

    # -- certificates

    def authorities(self) -> list[authority.Certificate]:
        """The trusted CAs. The first one issues the certificates."""
        return _read_certificates(self.ca_file)

    def certificate(self, name: str) -> authority.Certificate:
        """A member's certificate."""
        certificate_file, _ = authority.paths(self._ca, f"node-{name}")
        return _read_certificates(certificate_file)[0]

    def certificates(self) -> dict[str, authority.Certificate]:
        """The members' certificates by name, without missing and damaged ones."""
        return {name: certificate for name, certificate in self._issued("node").items() if name in self.plan.members}

    def client_certificates(self) -> dict[str, authority.Certificate]:
        """The certificates of OWN_USERS, and those that `kv cert client` has issued to applications, by user."""
        return self._issued("client")

    def _issued(self, kind: str) -> dict[str, authority.Certificate]:
        """The certificates of one `kind`, "node" or "client", by name."""
        certificates = {}
        for path in sorted(self._ca.glob(f"{kind}-*.pem")):
            chain = authority.read_certificates(path.read_text(errors="replace"))
            if chain:  # empty for a key, or a damaged file
                certificates[path.stem.removeprefix(f"{kind}-")] = chain[0]
        return certificates

    def has_key_pair(self, stem: str) -> bool:
        """Whether the directory has both the certificate and the key of `node-NAME` or `client-NAME`."""
        return all(exists(path) for path in authority.paths(self._ca, stem))

    def renewal_advice(self, user: str) -> str:
        """How to renew a client's certificate."""
        if user in OWN_USERS:
            return "kv cluster renew, then kv cluster apply"
        command = shell_line("kv", "cert", "client", user, "--dir", self._ca, "--force")
        return f"{command}, then give the new files to the application"

    def issue_certificate(self, name: str, days: int = authority.LEAF_DAYS) -> None:
        """Give a member a new certificate."""
        authority.make_node(self._ca, name, [self.plan.members[name].host], days=days, force=True)

    def issue_client_certificates(self, days: int = authority.LEAF_DAYS) -> None:
        """Give OWN_USERS new certificates."""
        for user in OWN_USERS:
            authority.make_client(self._ca, user, days=days, force=True)

    def store_certificate(self, name: str, certificate: str, key: str) -> None:
        """Give a member a certificate that another copy of the directory has issued."""
        certificate_file, key_file = authority.paths(self._ca, f"node-{name}")
        _write_file(key_file, key.encode())
        _write_file(certificate_file, certificate.encode(), 0o644)

    def drop_old_authorities(self) -> None:
        """Trust only the CA that issues the certificates."""
        self.set_authorities(self.authorities()[:1])

    def set_authorities(self, authorities: Sequence[authority.Certificate]) -> None:
        """Trust exactly these CAs. The directory must have the key of the first one."""
        unique_pems = dict.fromkeys(certificate.pem for certificate in authorities)
        _write_file(self.ca_file, "".join(unique_pems).encode(), 0o644)

    # -- the running cluster

    def client(self, timeout_s: float, endpoints: Sequence[str] = ()) -> AsyncClient:
        """Create a client that connects to this cluster, or to some of its `endpoints`, as the user root."""
        certificate, key = authority.paths(self._ca, f"client-{ROOT}")
        tls = Tls(str(self.ca_file), str(certificate), str(key))
        return AsyncClient(endpoints or self.plan.endpoints(), tls=tls, timeout_s=timeout_s, sessions=False)

    def view(self, *names: str, wait_s: float = 0.0) -> ClusterView | None:
        """The most current view of the cluster among the members `names`, or among all members if none is named.

        None if no member answers, even after retrying for `wait_s`.
        """
        deadline_s = time.monotonic() + wait_s
        while True:
            views = self._query(names, lambda client: client.cluster())
            if views or time.monotonic() >= deadline_s:
                break
            time.sleep(limits.POLL_S)
        return max(views, key=lambda view: (view.leader is not None, view.commit_index), default=None)

    async def current_view(self) -> ClusterView:
        """The cluster with every change of members so far, preferably as the leader sees it. Unlike `view`, this needs
        a quorum. Raises KvError, LocalError.
        """

        async def query(endpoint: str) -> ClusterView:
            async with self.client(limits.PROBE_S_MAX, [endpoint]) as client:
                await client.settings()  # a quorum read, after which this node is up to date
                return await client.cluster()

        tasks = Tasks("cluster queries")
        queries = [tasks.start(query(endpoint), awaited=True) for endpoint in self.plan.endpoints()]
        view = None
        errors = []
        for next_view in asyncio.as_completed(queries):
            try:
                view = await next_view
            except (KvError, LocalError) as error:
                errors.append(error)
                continue
            if view.node == view.leader:
                break

        tasks.cancel()
        await asyncio.gather(*queries, return_exceptions=True)
        if view is None:
            # A node's refusal says more than a failure to connect.
            refusals = [failure for failure in errors if isinstance(failure, KvError)]
            raise refusals[0] if refusals else errors[0]
        return view

    def feature_level(self) -> int | None:
        """The cluster's feature level; None without a quorum."""
        answers = self._query(list(self.plan.members), lambda client: client.settings())
        return max((int(answer["feature_level"]) for answer in answers), default=None)

    def _query[T](self, names: Sequence[str], query: Callable[[AsyncClient], Awaitable[T]]) -> list[T]:
        """Query these members (all, if `names` is empty) concurrently. Returns the answers of those that succeed."""

        async def query_one(name: str) -> T | None:
            try:
                async with self.client(limits.PROBE_S_MAX, [self.plan.endpoint(name)]) as client:
                    return await query(client)
            except KvError, LocalError:
                return None

        async def query_all() -> list[T]:
            answers = await asyncio.gather(*map(query_one, names or self.plan.members))
            return [answer for answer in answers if answer is not None]

        return asyncio.run(query_all())

    # -- changes

    def check(self) -> None:
        """Raises PlanError if a node would refuse its settings, or would trust a CA that was dropped."""
        self.plan.check()
        dropped = entries.dropped_authorities(self.history)
        for certificate in self.authorities():
            if entries.authority_name(certificate) in dropped:
                raise PlanError(
                    f"{self.ca_file} has {certificate.subject}, which was dropped. To trust the same CAs as the hosts: "
                    "kv cluster adopt HOST"
                )

    def write(self, *, renew_days: int | None = None) -> None:
        """Save the plan and the state, add a generation if they have changed, and regenerate the other files. Missing
        certificates are issued; with `renew_days`, also all others of members and OWN_USERS. A backup stays in the
        bundles while its restore is pending. Raises PlanError, CertError, OSError.
        """
        self.check()
        self.issue_certificates(renew_days)
        if self.state.restore is not None and not self._is_pending(self.state.restore):
            self._backup.unlink(missing_ok=True)
            self.state.restore = None

        if self.previous_software is not None:
            _write_file(self._previous_software_file, msgspec.json.encode(self.previous_software))
        self.save_state()
        _write_file(self.plan_file, msgspec.json.format(msgspec.json.encode(self.plan)) + b"\n")

        # The history is written after the plan. Otherwise a crash could leave an old plan next to an adopted history,
        # which would look as if the operator wanted to undo that history.
        software = f"{self.software}, build {self.software.digest[:8]}"
        self.history = self.history.extended_to(self.entries() | {entries.SOFTWARE: software})
        _write_file(self._history_file, self._history_bytes())

        for name in self.plan.members:
            with replacing(self.bundle(name), mode=0o600) as file:
                self.write_bundle(file, name)
        self._write_profile()
        self._write_prometheus()

    def _history_bytes(self) -> bytes:
        text = self.history.encode()
        return text.encode()

    def _is_pending(self, restore: manifest.Restore) -> bool:
        """Whether a restore is not cancelled, expired, or known to be installed on every host."""
        # A restore gives the plan a new token, so going back to the former plan cancels it.
        is_planned = restore.token_digest == summary.digest(self.plan.token)
        return is_planned and not restore.has_expired() and any(map(self._needs_backup, self.plan.members.values()))

    def _needs_backup(self, member: Member) -> bool:
        return member.origin == "restore" and member.data_id not in self.state.installed

    def save_state(self) -> None:
        """Save only the state."""
        encoded = msgspec.json.encode(self.state, order="deterministic")
        _write_file(self._state_file, msgspec.json.format(encoded) + b"\n")

    def write_bundle(self, file: IO[bytes], name: str) -> None:
        """Write a member's bundle to `file`. It does not contain the CA's key."""
        member = self.plan.members[name]
        settings = self.node_settings(name)
        certificate, key = authority.paths(self._ca, f"node-{name}")
        files: dict[str, bytes | Path] = {
            manifest.CA_FILE: self.ca_file,
            manifest.CERTIFICATE_FILE: certificate,
            manifest.KEY_FILE: key,
            manifest.HISTORY_FILE: self._history_bytes(),
            manifest.TOKEN_FILE: f"{self.plan.token}\n".encode(),
        }

        restore = self.state.restore if self._needs_backup(member) else None
        if restore is not None:
            if not exists(self._backup):
                raise PlanError(f"{self._backup} is missing; repeat: kv cluster restore BACKUP")
            certificate_and_key = authority.paths(self._ca, f"client-{METRICS_USER}")
            files[manifest.METRICS_CLIENT_FILE] = b"".join(path.read_bytes() for path in certificate_and_key)
            files[manifest.BACKUP_FILE] = self._backup

        description = manifest.Manifest(
            name=name,
            origin=member.origin,
            data_id=member.data_id,
            wheel=self.software.wheel.name,
            extras=["auth", "lua"] if "listen_redis" in settings else ["auth"],
            settings=settings,
            written_s=time.time(),
            restore=restore,
            expires_s=self.certificate(name).expires.timestamp(),
        )
        bundle.write(file, description, self.software, files)

    def would_fence_healthy_cluster(self, hosts: Sequence[str]) -> bool:
        """Whether the present cluster has a quorum, and a restore onto `hosts` could fence it from new hosts alone."""
        restored = deepcopy(self.plan)
        restored.start_from_backup(hosts)
        present_hosts = {member.host for member in self.plan.members.values()}
        new_hosts = {member.host for member in restored.members.values()} - present_hosts
        new_hosts_are_majority = len(new_hosts) > len(restored.members) // 2
        return new_hosts_are_majority and self._has_quorum()

    def _has_quorum(self) -> bool:
        return self.feature_level() is not None

    def prepare_restore(self, backup: Path, last_index: int, hosts: Sequence[str]) -> Path:
        """Write bundles that start a new cluster from `backup`, which ends at the log entry `last_index`. The new
        cluster runs on `hosts`, or on the current hosts if `hosts` is empty. The previous plan file is copied, and the
        path of that copy is returned.
        """
        if self.state.restore is None and exists(self._backup):
            raise PlanError(f"{self._backup} would be replaced, and deleted after the restore; rename it first")

        former_members = self.plan.members
        self.plan.start_from_backup(hosts)
        self.plan.check()

        former_plan_file = self.path / f"cluster-until-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}.json"
        _write_file(former_plan_file, self.plan_file.read_bytes())
        with backup.open("rb") as source, replacing(self._backup, mode=0o600) as target:
            shutil.copyfileobj(source, target)

        for name, member in former_members.items():
            if name not in self.plan.members or self.plan.members[name].host != member.host:
                self.retire(name, member)
        self.state.restore = manifest.Restore(time.time(), last_index, summary.digest(self.plan.token))
        self.write()
        return former_plan_file

    def retire(self, name: str, member: Member) -> None:
        """Delete the bundle and the certificate of a former member, and note that it is to be uninstalled."""
        self.state.former_members.append(state.FormerMember(name, member.host, member.data_id))
        for path in (self.bundle(name), *authority.paths(self._ca, f"node-{name}")):
            path.unlink(missing_ok=True)

    def issue_certificates(self, renew_days: int | None = None) -> None:
        """Issue the missing certificates of members and OWN_USERS; with `renew_days`, all of them."""

        def is_due(stem: str) -> bool:
            return renew_days is not None or not self.has_key_pair(stem)

        days = renew_days or authority.LEAF_DAYS
        for name in self.plan.members:
            if is_due(f"node-{name}"):
                self.issue_certificate(name, days)
        if any(is_due(f"client-{user}") for user in OWN_USERS):
            self.issue_client_certificates(days)

    def _write_profile(self) -> None:
        certificate, key = authority.paths(self._ca.relative_to(self.path), f"client-{ROOT}")
        profile = {"endpoints": self.plan.endpoints(), "cacert": "ca/ca.pem", "cert": str(certificate), "key": str(key)}
        lines = [f"{name} = {json.dumps(value)}\n" for name, value in profile.items()]
        _write_file(self.profile, "".join(["[client]\n", *lines]).encode())

    def _write_prometheus(self) -> None:
        folder = self.prometheus.parent
        folder.mkdir(exist_ok=True)
        certificate, key = authority.paths(self._ca, f"client-{METRICS_USER}")
        for name, source in (
            ("kvstore-alerts.yml", wheel.DEPLOY_DIR / "prometheus" / "alerts.yml"),
            ("kvstore-dashboard.json", wheel.DEPLOY_DIR / "grafana" / "kvstore.json"),
            ("kvstore-ca.pem", self.ca_file),
            ("kvstore-client.pem", certificate),
        ):
            _write_file(folder / name, source.read_bytes(), 0o644)
        _write_file(folder / "kvstore-client-key.pem", key.read_bytes())

        targets = [{"targets": [str(self.plan.address(name, "http")) for name in self.plan.members]}]
        _write_file(folder / "kvstore-targets.json", json.dumps(targets).encode() + b"\n", 0o644)
        if not exists(self.prometheus):  # the operator adds an Alertmanager to it
            _write_file(self.prometheus, _PROMETHEUS_CONFIG.encode(), 0o644)


def _read_plan(directory: Path) -> Plan | None:
    """The plan in `directory`; None if it has none. Raises PlanError."""
    if folders.kind_of(directory) == "local":
        raise PlanError(
            f"{directory} holds a cluster on this machine ('kv cluster up'); this command is for separate hosts "
            "('kv cluster init')"
        )
    return _read_file(directory / PLAN_FILE, Plan, FORMAT)


def _read_file[T](path: Path, kind: type[T], known_format: int | None) -> T | None:
    """Read a JSON file of the directory; None if it does not exist. Raises PlanError.

    `known_format` is the expected value of its field `format`, or None for a file that has no such field.
    """
    try:
        document = msgspec.json.decode(path.read_bytes(), type=dict)
        if document.get("format") != known_format:
            raise PlanError(f"{path} was written by a newer version of kvstore")
        return msgspec.convert(document, kind)
    except FileNotFoundError:
        return None
    except msgspec.DecodeError as error:
        raise PlanError(f"{path} is damaged: {error}") from None


def _read_certificates(path: Path) -> list[authority.Certificate]:
    if not exists(path):
        raise PlanError(f"{path} is missing. To fetch it from the hosts: kv cluster adopt HOST")
    certificates = authority.read_certificates(path.read_text(errors="replace"))
    if not certificates:
        raise PlanError(f"{path} is damaged: it has no certificate")
    return certificates


def _write_file(path: Path, content: bytes, mode: int = 0o600) -> None:
    write_atomically(path, content, mode=mode)
