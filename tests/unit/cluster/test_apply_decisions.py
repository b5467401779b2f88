"""What `kv cluster apply` and `adopt` decide, on hosts that are models. tests/e2e/operations/test_apply.py has real
ones.
"""

import io
import sys
import zipfile
from contextlib import nullcontext
from copy import copy
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from kvcli.doctor import host_checks
from kvcli.doctor.report import Evidence
from kvcli.metrics.metrics_text import Samples
from kvcluster import limits
from kvcluster.production import wheel
from kvcluster.production.adopt import adopt
from kvcluster.production.apply import Options, apply
from kvcluster.production.directory import Directory
from kvcluster.production.installer import InstallError
from kvcluster.production.installer.manifest import Bundle
from kvcluster.production.installer.node import DEFAULT_BACKUP_DIR, NOT_RUNNING, Inventory
from kvcluster.production.plan import new_plan, parse_settings
from kvcluster.production.ssh import Unreachable
from kvstore.config.summary import summarize
from kvstore.model.features import LEVEL
from kvstore.model.results import ClusterView, MemberView

EMPTY = Inventory({}, None, "", "", "", "")


def small_wheel(version: str) -> wheel.Wheel:
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        archive.writestr(zipfile.ZipInfo("kvcluster/deploy/systemd/kvstore@.service"), version)
    return wheel.Wheel(f"kvstore-{version}-py3-none-any.whl", content.getvalue())


class ModelHost:
    """Has the interface of `ssh.Host`. Its node has the name of the host."""

    def __init__(self, address: str, events: list[str]) -> None:
        self.address, self.events = address, events
        self.installed = self.bundled = EMPTY
        self.reachable, self.starts, self.running = True, True, False
        self.software, self.failing, self.may_replace_data = None, "", False

    def inventory(self, _name: str) -> Inventory:
        self.call("inventory")
        return self.installed

    def call(self, method: str, *arguments, upload=None):
        if method == self.failing:
            raise InstallError("Input/output error")
        if method == "load":
            self.may_replace_data = arguments[1]
            bundle = Bundle(upload)
            token, ca, certificate = map(bundle.text, ("cluster-token", "ca.pem", "node.pem"))
            settings, data_id = bundle.manifest.settings, bundle.manifest.data_id
            self.bundled = Inventory(settings, data_id, token.strip(), ca, certificate, bundle.wheel_digest)
        elif method == "trust":
            self.installed = self.installed._replace(ca=arguments[1] + self.installed.ca)
        elif method in ("activate", "stop", "uninstall"):
            self.events.append(f"{method} {self.address}")
            if not self.starts:
                raise InstallError("rolled back")
            self.running = method == "activate"
            self.installed = {"activate": self.bundled, "stop": self.installed, "uninstall": EMPTY}[method]
        changes = (["differs"] if self.installed != self.bundled or not self.running else [], self.running)
        return {
            "load": changes,
            "changes": changes,
            "machine_id": self.address,
            "names": [self.address],
            "not_ready": None if self.running else NOT_RUNNING,
            "export_software": msgspec.to_builtins(self.software),
        }.get(method)


class ModelSite:
    """Has the interface of `ssh.Hosts`. kv1 leads."""

    def __init__(self, path: Path) -> None:
        self.path, self.events, self.alarms = path, [], []
        self.hosts = {f"kv{number}": ModelHost(f"kv{number}", self.events) for number in range(1, 7)}

    def connect(self, address: str, timeout_s: float | None = None) -> ModelHost:
        if not self.hosts[address].reachable:
            raise Unreachable(address)
        self.hosts[address].timeout_s = timeout_s
        return self.hosts[address]

    def view(self) -> ClusterView | None:
        members = [
            MemberView(name, "", True, host.running, None, f"{name}:8481", 0, 0, 0, None)
            for name, host in self.hosts.items()
            if host.installed.settings
        ]
        return ClusterView("id", "kv1", "kv1", 1, 1, 1, members, self.alarms) if members else None

    def create(self, size: int, *settings: str) -> None:
        Directory.create(self.path, new_plan([*self.hosts][:size], ["redis"], {}, settings)).write()
        self.apply()

    def set(self, *assignments: str) -> None:
        directory = Directory.open(self.path)
        directory.plan.change_settings(assignments)
        directory.write()

    def restore(self, *hosts: str) -> None:
        Directory.open(self.path).prepare_restore(Path(__file__), 1, hosts)

    def apply(self, refusal: str = "", **options) -> str:
        self.events.clear()
        with pytest.raises(InstallError, match=refusal) if refusal else nullcontext():
            apply(Directory.open(self.path), self, Options(**options), print)
        return ", ".join(self.events)

    def lose(self, *names: str) -> None:
        for name in names:
            self.hosts[name].reachable = self.hosts[name].running = False

    def run_version(self, version: str, level: int) -> None:
        known = [name for name in self.hosts["kv1"].installed.settings if name != "backup_keep_daily"]
        for host in self.hosts.values():
            host.software = wheel.Software(small_wheel(version), level, known)
            host.installed = host.installed._replace(wheel_digest=host.software.digest)

    def setting(self, name: str) -> list:
        return [host.installed.settings.get(name) for host in self.hosts.values() if host.installed.settings]


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ModelSite:
    site = ModelSite(tmp_path / "kv-production")
    monkeypatch.setattr(wheel, "pack", lambda: small_wheel("1.0.0"))
    monkeypatch.setattr(limits, "MAJORITY_WAIT_S", 0)
    monkeypatch.setattr("os.fsync", lambda _: None)  # it would take most of the time
    monkeypatch.setattr(Directory, "view", lambda *_, **__: site.view())
    monkeypatch.setattr(Directory, "feature_level", lambda _: None)
    return site


def test_stopped_nodes_go_first_and_the_leader_last(site: ModelSite) -> None:
    site.create(3)
    site.set("workers=1")
    site.hosts["kv3"].running = False
    assert site.apply(dry_run=True) == ""
    assert site.apply() == "activate kv3, activate kv2, activate kv1"
    assert site.apply() == ""


@pytest.mark.parametrize(("size", "lost", "restarts"), [(2, 0, 2), (3, 1, 0), (4, 1, 0), (5, 1, 4), (5, 2, 0)])
def test_nodes_restart_only_if_the_majority_can_spare_them(site: ModelSite, size, lost, restarts) -> None:
    site.create(size)
    site.set("workers=1")
    site.lose(*["kv2", "kv3"][:lost])
    unreachable = "ssh cannot reach" if lost else ""
    assert site.apply(unreachable if restarts else "majority").count("activate") == restarts
    assert site.apply(unreachable, force=True).count("activate") == size - lost - restarts


def test_a_wiped_host_is_not_installed_again(site: ModelSite) -> None:
    site.create(3)
    site.hosts["kv2"].installed = EMPTY
    assert site.apply("kv cluster replace kv2", force=True, replace_data=True) == ""


def test_a_restore_needs_all_hosts_and_first_stops_the_old_cluster(site: ModelSite) -> None:
    site.create(3)
    site.restore("kv1", "kv2", "kv4")
    site.lose("kv4")
    assert site.apply("ssh cannot reach") == ""
    site.hosts["kv4"].reachable = True
    assert site.apply() == "uninstall kv3, stop kv1, stop kv2, activate kv1, activate kv2, activate kv4"
    with (site.path / "kv1.pyz").open("rb") as file:
        assert not Bundle(file).has_backup


def test_a_restore_elsewhere_does_not_end_a_healthy_cluster(site: ModelSite) -> None:
    site.create(3)
    site.restore("kv4", "kv5", "kv6")
    assert site.apply("would shut down the healthy cluster") == ""


def test_a_restore_that_replaces_an_unapplied_one_still_finds_the_running_cluster(site: ModelSite) -> None:
    site.create(1)
    site.restore()
    site.restore("kv2")
    assert site.apply("would shut down the healthy cluster") == ""
    assert site.apply(replace_data=True) == "uninstall kv1, activate kv2"


@pytest.mark.parametrize("request_", ["machine_id", "lock", "inventory", "uninstall"])
def test_a_broken_former_host_does_not_block_its_replacement(site: ModelSite, capsys, request_: str) -> None:
    site.create(2)
    site.restore("kv1", "kv3")
    site.hosts["kv2"].failing = site.hosts["kv3"].failing = "inventory"
    assert site.apply("Input/output error") == ""
    site.hosts["kv2"].failing, site.hosts["kv3"].failing = request_, ""
    capsys.readouterr()
    assert site.apply() == "stop kv1, activate kv1, activate kv3"
    assert "the former member kv2 may still be installed; wipe that host" in capsys.readouterr().out
    assert [name for name in ("kv1", "kv2", "kv3") if site.hosts[name].timeout_s] == ["kv2"]


def test_a_restore_on_new_hosts_asks_the_other_former_hosts_when_one_fails(site: ModelSite, capsys) -> None:
    site.create(2)
    site.restore("kv3", "kv4")
    site.hosts["kv1"].failing = "not_ready"
    assert site.apply("would shut down the healthy cluster of kv2") == ""
    site.hosts["kv2"].running = False
    capsys.readouterr()
    assert site.apply() == "uninstall kv2, activate kv3, activate kv4"
    assert "the former member kv1 may still be installed; wipe that host" in capsys.readouterr().out


@pytest.mark.parametrize("is_own", [True, False])
def test_data_without_a_certificate_is_replaced_only_if_it_is_known(site: ModelSite, is_own: bool) -> None:
    """An uninstalled member leaves such data, and so does a node that was set up without a bundle."""
    site.create(1)
    host = site.hosts["kv1"]
    host.installed = EMPTY._replace(data_id=host.installed.data_id if is_own else "")
    site.restore()
    site.apply(dry_run=True)
    assert host.may_replace_data == is_own


def test_a_failed_upgrade_keeps_its_hold_and_can_be_rolled_back(site: ModelSite) -> None:
    site.create(3)
    site.run_version("0.9.0", LEVEL - 1)
    site.hosts["kv3"].starts = False
    assert site.apply("rolled back") == "activate kv2, activate kv3"
    assert site.setting("feature_level_max") == [None, str(LEVEL - 1), None]
    site.hosts["kv3"].starts = True
    site.apply(request="rollback")
    assert site.setting("feature_level_max") == site.setting("backup_keep_daily") == [None] * 3
    assert site.apply() == ""


def test_an_alarm_keeps_an_upgrade_from_finalizing_itself(site: ModelSite) -> None:
    site.create(3)
    site.run_version("0.9.0", LEVEL - 1)
    site.alarms.append({"code": "divergence"})
    site.apply("stays held")
    assert site.setting("feature_level_max") == [str(LEVEL - 1)] * 3
    site.apply(request="finalize")
    assert site.setting("feature_level_max") == [None] * 3
    site.apply("is finalized", request="rollback")


def test_one_machine_is_recognized_under_two_addresses(site: ModelSite, monkeypatch: pytest.MonkeyPatch) -> None:
    site.create(1)
    site.restore("kv1=alias")
    monkeypatch.setattr(site, "connect", lambda *_: copy(site.hosts["kv1"]))
    assert site.apply() == "stop kv1, activate kv1"


def test_an_interrupted_adoption_keeps_the_plan(site: ModelSite) -> None:
    site.create(3, "kv2:workers=2")
    before = Directory.open(site.path).plan
    with pytest.raises(SystemExit):
        adopt(site.path, ["kv2"], site, sys.exit)
    assert Directory.open(site.path).plan == before


def test_an_older_kv_downgrades_no_host(site: ModelSite) -> None:
    site.create(1)
    site.run_version("1.0.1", LEVEL)
    assert site.apply("this kv is older") == ""


def test_adoption_finds_the_plan_and_replaces_the_ca_only_in_safe_steps(site: ModelSite) -> None:
    site.create(3, "backup_dir=/mnt/backups", "kv2:workers=2", "kv3:audit_log=off")
    lost, site.path = Directory.open(site.path).plan, site.path.with_name("new")
    site.hosts["kv3"].reachable = False
    adopt(site.path, ["kv2"], site, print)
    assert site.apply("ssh cannot reach") == ""
    site.hosts["kv3"].reachable = True
    directory = adopt(site.path, ["kv2"], site, print)
    for member in lost.members.values():
        member.origin = "restore"
    assert directory.plan == lost
    directory.drop_old_authorities()
    assert site.apply("would refuse each other") == ""
    adopt(site.path, ["kv2"], site, print)
    assert site.apply().count("activate") == 3


def test_the_doctor_names_what_was_not_applied(site: ModelSite) -> None:
    site.create(1, "data_bytes_max=1GiB")
    node = site.hosts["kv1"].installed
    settings = summarize(
        parse_settings(node.settings | {"cluster_token": node.token, "backup_dir": DEFAULT_BACKUP_DIR})
    )
    assert node.token not in str(settings)
    expires = Directory.open(site.path).certificate("kv1").expires
    metrics = {
        "kv_setting_info": {frozenset({"name": name, "value": value}.items()): 1 for name, value in settings.items()},
        "kv_node_info": {frozenset({("version", "1.0.0")}): 1},
        "kv_tls_certificate_expires_seconds": {frozenset(): expires.timestamp()},
    }
    evidence = Evidence([SimpleNamespace(endpoint="", name="kv1", view=site.view(), metrics=Samples(metrics))])

    def findings() -> str:
        return "".join(finding.detail for finding in host_checks.hosts(evidence, site.path).findings)

    assert findings() == ""
    site.set("data_bytes_max=1024MiB", "workers=2")
    assert findings().endswith(": workers is the default, not 2")
    Directory.open(site.path).write(renew_days=30)
    assert "another certificate" in findings()
    site.restore()
    assert "the restore has not been installed" in findings()
