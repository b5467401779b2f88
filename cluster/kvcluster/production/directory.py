"""The operator's directory of a cluster on separate hosts. Only its owner has access: it holds the CA's key.

    cluster.json    the plan
    ca/             the CA, and the certificates that it has issued
    admin.toml      a client profile for the user root
    NAME.pyz        the bundle of each member
    prometheus/     a configuration with the scrape job, the alert rules, and its certificate

The profile, the bundles and prometheus/ are generated from the plan and the CA after each change.
"""

import json
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from kvcluster.production import bundle, wheel
from kvcluster.production.plan import FORMAT, METRICS_USER, Plan, PlanError
from kvstore.client import AsyncClient, Tls
from kvstore.model.auth import ROOT
from kvstore.tls import authority
from kvstore.util.atomic_file import write_atomically

PLAN_FILE: Final = "cluster.json"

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


class Directory:
    """The directory in which the operator keeps a cluster's plan, CA and bundles. To update the files, modify `plan`
    and then call `write`.
    """

    def __init__(self, path: Path, plan: Plan) -> None:
        self.path, self.plan = path, plan
        self.plan_file = path / PLAN_FILE
        self.profile = path / "admin.toml"
        self.prometheus = path / "prometheus" / "prometheus.yml"
        self._ca = path / "ca"

    @classmethod
    def create(cls, path: Path, plan: Plan) -> "Directory":
        """Create a directory with a new CA. Raises PlanError, CertError, OSError."""
        if (path / PLAN_FILE).exists():
            raise PlanError(f"{path} already belongs to a cluster; give another --dir")
        if path.exists() and any(path.iterdir()):
            raise PlanError(f"{path} is not empty; remove it, or give another --dir")
        directory = cls(path, plan)
        authority.make_ca(directory._ca)
        path.chmod(0o700)
        return directory

    @classmethod
    def open(cls, path: Path) -> "Directory":
        """Load an existing directory. Raises PlanError."""
        file = path / PLAN_FILE
        try:
            document = msgspec.json.decode(file.read_bytes(), type=dict)
            if document.get("format") != FORMAT:
                raise PlanError(f"{file} was written by a newer version of kvstore")
            return cls(path, msgspec.convert(document, Plan))
        except FileNotFoundError:
            raise PlanError(f"{file} does not exist; give the directory of 'kv cluster init' with --dir") from None
        except msgspec.DecodeError as error:
            raise PlanError(f"{file} is damaged: {error}") from None

    def bundle(self, name: str) -> Path:
        """The path of a member's bundle."""
        return self.path / f"{name}{bundle.SUFFIX}"

    def client(self, timeout_s: float) -> AsyncClient:
        """Create a client that connects to this cluster as the user root."""
        certificate, key = authority.paths(self._ca, f"client-{ROOT}")
        tls = Tls(str(self._ca / "ca.pem"), str(certificate), str(key))
        return AsyncClient(self.plan.endpoints(), tls=tls, timeout_s=timeout_s, sessions=False)

    def write(self, *, renew_days: int | None = None, backup: Path | None = None) -> None:
        """Save the plan, and regenerate the other files of the directory. Missing certificates are issued; if
        `renew_days` is given, all certificates are reissued. `backup` is included in the bundles. Raises PlanError,
        CertError, OSError.
        """
        self.plan.check()
        software = wheel.pack()
        self._issue_certificates(renew_days)
        _write_file(self.plan_file, msgspec.json.format(msgspec.json.encode(self.plan)) + b"\n")
        for name in self.plan.members:
            bundle.write(self.bundle(name), self.plan, name, self._ca, software, backup)
        self._write_profile()
        self._write_prometheus()

    def prepare_restore(self, backup: Path, hosts: Sequence[str]) -> Path:
        """Write bundles that start a new cluster from `backup`. The new cluster runs on `hosts`, or on the current
        hosts if `hosts` is empty. The previous plan file is copied, and the path of that copy is returned.
        """
        former = self.plan.members
        self.plan.start_from_backup(hosts)
        self.plan.check()
        copy = self.path / f"cluster-until-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}.json"
        _write_file(copy, self.plan_file.read_bytes())
        for name, member in former.items():
            if name not in self.plan.members or self.plan.members[name].host != member.host:
                self.remove_files(name)
        self.write(backup=backup)
        return copy

    def remove_files(self, name: str) -> None:
        """Delete the bundle and the certificate of a former member."""
        for path in (self.bundle(name), *authority.paths(self._ca, f"node-{name}")):
            path.unlink(missing_ok=True)

    def _issue_certificates(self, renew_days: int | None) -> None:
        def is_due(stem: str) -> bool:
            return renew_days is not None or not authority.paths(self._ca, stem)[0].exists()

        days = renew_days or authority.LEAF_DAYS
        for name, member in self.plan.members.items():
            if is_due(f"node-{name}"):
                authority.make_node(self._ca, name, [member.host], days=days, force=True)
        for user in (ROOT, METRICS_USER):
            if is_due(f"client-{user}"):
                authority.make_client(self._ca, user, days=days, force=True)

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
            ("kvstore-ca.pem", self._ca / "ca.pem"),
            ("kvstore-client.pem", certificate),
        ):
            _write_file(folder / name, source.read_bytes(), 0o644)
        _write_file(folder / "kvstore-client-key.pem", key.read_bytes())
        targets = [{"targets": [str(self.plan.address(name, "http")) for name in self.plan.members]}]
        _write_file(folder / "kvstore-targets.json", json.dumps(targets).encode() + b"\n", 0o644)
        if not self.prometheus.exists():  # the operator adds an Alertmanager to it
            _write_file(self.prometheus, _PROMETHEUS_CONFIG.encode(), 0o644)


def _write_file(path: Path, content: bytes, mode: int = 0o600) -> None:
    write_atomically(path, content, mode=mode)
