"""`kv cluster init`, and bundles that are installed below a root prefix. No node runs, and the host is not touched."""

import datetime
import io
import json
import re
import shlex
import shutil
import stat
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvcli.help.shapes import ELSEWHERE
from kvcluster import limits
from kvcluster.production import entries, wheel
from kvcluster.production.directory import Directory
from kvcluster.production.installer.history import History
from kvcluster.production.installer.node import Node
from kvcluster.production.installer.probe import Probe
from kvcluster.production.installer.system import Service
from kvcluster.production.plan import PlanError, new_plan
from kvstore.config import SETTINGS, load
from kvstore.limits import HINT_SEGMENT_BYTES, SEGMENT_BYTES
from kvstore.model.features import LEVEL
from kvstore.node.base.directory import lock_directory
from kvstore.node.lineage import token_digest
from kvstore.tls import authority
from tests.support.cli.json_shapes import shape_of
from tests.support.cli.kv_command import Kv
from tests.support.cluster.cached_wheel import cached_pack, use_cached_wheel
from tests.support.commands import ROOT
from tests.support.unreadable import make_unreadable

BACKUP = ROOT / "tests" / "golden" / "releases" / "0.7.0" / "snapshot.kvsnap"


@pytest.fixture
def kv(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfdbinary: pytest.CaptureFixture[bytes]) -> Kv:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("KV_CONFIG", raising=False)
    use_cached_wheel(monkeypatch)
    monkeypatch.setattr(Probe, "metrics", lambda *_: "")  # these hosts do not exist
    monkeypatch.setattr(Directory, "feature_level", lambda _: None)

    command = Kv(["https://kv1:8480"], monkeypatch, capfdbinary)
    prepared = command.json("cluster", "init", "kv1", "kv2.example", "far=192.0.2.3", "--redis")
    assert shape_of(prepared) == ELSEWHERE["cluster init"]
    return command


def install(kv: Kv, *flags: str, code: int = 0) -> str:
    return kv("cluster", "install", "kv-production/kv1.pyz", "--root", "host", *flags, code=code)


def files_below(folder: str) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def mode(path: str) -> int:
    return stat.S_IMODE(Path(path).stat().st_mode)


def test_bundle_contains_only_its_own_private_key(kv: Kv) -> None:
    keys = {path.name: path.read_bytes() for path in Path("kv-production/ca").glob("*-key.pem")}
    assert len(keys) == 6

    for name in ("kv1", "kv2", "far"):
        content = Path(f"kv-production/{name}.pyz").read_bytes()  # its files are not compressed
        assert [file for file, key in keys.items() if key in content] == [f"node-{name}-key.pem"]
    assert (mode("kv-production"), mode("kv-production/kv1.pyz")) == (0o700, 0o600)


def test_installed_node_has_tls_auth_backups_and_peers(kv: Kv) -> None:
    assert install(kv).endswith(f"serve --config {Path('host/etc/kvstore/kv1/kvstore.toml').absolute()}\n")

    config = load(path="host/etc/kvstore/kv1/kvstore.toml")
    assert (config.tls, config.auth_required, config.metrics_private) == (True, True, True)
    assert len(config.cluster_token) == 32
    assert Path(config.backup_dir).is_dir()
    assert (config.backup_keep_daily, Path(config.audit_log).parent.is_dir()) == (7, True)

    assert {name: str(address) for name, address in config.peers.items()} == {
        "far": "192.0.2.3:8481",
        "kv2": "kv2.example:8481",
    }
    assert all(address.is_wildcard for address in config.listeners.values())
    assert [str(config.advertised(protocol)) for protocol in config.listeners] == ["kv1:8480", "kv1:8481", "kv1:6379"]

    assert (mode(config.tls_key), mode(config.data_dir)) == (0o640, 0o700)
    assert Path("host/etc/systemd/system/kvstore@.service").is_file()


def test_a_dry_run_and_a_second_run_change_nothing(kv: Kv) -> None:
    planned = install(kv, "--dry-run")
    assert not Path("host").exists()
    assert install(kv) == planned.replace("would ", "")

    before = files_below("host")
    assert "is installed already\nstart the node" in install(kv)
    assert files_below("host") == before


def test_renew_and_set_commands_change_only_their_own_files(kv: Kv) -> None:
    def changed_by(*command: str) -> set[str]:
        before = files_below("host")
        kv("cluster", *command)
        install(kv)
        changed = {path.name for path, content in files_below("host").items() if before[path] != content}
        return changed - {"installed.json", "history.json", "generation"}

    install(kv)
    assert changed_by("renew") == {"node.pem", "node-key.pem"}
    assert changed_by("set", "far:log_level=debug") == set()
    assert changed_by("set", "data_bytes_max=2GiB") == {"kvstore.toml"}
    assert load(path="host/etc/kvstore/kv1/kvstore.toml").data_bytes_max == 2 << 30


def test_replacing_data_needs_the_flag_and_a_stopped_node(kv: Kv) -> None:
    data = Path("host/var/lib/kvstore/kv1")
    data.mkdir(parents=True)
    (data / "identity.json").write_text("of another cluster")

    install(kv, code=4)
    assert b"EMPTY cluster" in kv.output[-1]

    with lock_directory(str(data)):
        install(kv, "--replace-data", code=4)
    assert not Path("host/etc").exists()

    install(kv, "--replace-data")
    (aside,) = data.parent.glob("kv1.replaced-*")
    assert (aside / "identity.json").read_text() == "of another cluster"
    assert "nothing is replaced" in install(kv, "--replace-data")


def test_data_directory_that_is_a_mount_point_is_not_replaced(kv: Kv, monkeypatch: pytest.MonkeyPatch) -> None:
    data = Path("host/var/lib/kvstore/kv1").resolve()
    data.mkdir(parents=True)
    (data / "identity.json").write_text("of another cluster")
    monkeypatch.setattr("os.path.ismount", lambda path: Path(path).resolve() == data)
    before = files_below("host")

    install(kv, "--replace-data", code=4)
    assert b"is a mount point" in kv.output[-1]
    assert files_below("host") == before


def test_restore_installs_once_and_can_be_undone(kv: Kv) -> None:
    install(kv)
    kv("cluster", "restore", str(BACKUP), "kv1", "kv5", "kv6")
    assert sorted(path.name for path in Path("kv-production").glob("*.pyz")) == ["kv1.pyz", "kv5.pyz", "kv6.pyz"]

    assert "restore the bundle's backup" in install(kv, "--replace-data", "--root", "other")
    identity = json.loads(Path("other/var/lib/kvstore/kv1/identity.json").read_text())
    assert [member[0] for member in identity["configuration"][1]] == ["kv1", "kv5", "kv6"]

    assert "nothing is replaced or restored" in install(kv, "--replace-data", "--root", "other")
    config = load(path="other/etc/kvstore/kv1/kvstore.toml")
    assert config.fence_tokens == (token_digest(load(path="host/etc/kvstore/kv1/kvstore.toml").cluster_token),)
    assert [name for name, _ in config.fence_peers] == ["kv2", "far"]

    shutil.rmtree("other/var/lib/kvstore")
    install(kv, "--replace-data", "--force", "--root", "other", code=4)
    assert b"its data is missing" in kv.output[-1]

    next(Path("kv-production").glob("cluster-until-*.json")).rename("kv-production/cluster.json")
    kv("cluster", "renew")
    assert "replaced-" not in install(kv)


@pytest.mark.long
@pytest.mark.parametrize("change", [("set", "workers=1"), ("renew",)], ids=["set", "renew"])
def test_pending_restore_survives_other_changes(kv: Kv, change: tuple[str, ...]) -> None:
    kv("cluster", "restore", str(BACKUP))
    kv("cluster", *change)
    assert b"a restore is pending" in kv.output[-1]
    assert "restore the bundle's backup" in install(kv)


def test_bundle_missing_its_backup_does_not_replace_data(kv: Kv, monkeypatch: pytest.MonkeyPatch) -> None:
    install(kv)
    kv("cluster", "restore", str(BACKUP))
    monkeypatch.setattr(limits, "RESTORE_AGE_S_MAX", -1)
    kv("cluster", "renew")
    assert b"restore has expired" in kv.output[-1]

    before = files_below("host")
    install(kv, "--replace-data", code=4)
    assert b"kv cluster restore BACKUP" in kv.output[-1]
    assert files_below("host") == before


def test_restore_is_refused_below_the_level_that_keeps_revisions_unique(kv: Kv) -> None:
    kv("cluster", "set", "feature_level_max=8")

    kv("cluster", "restore", str(BACKUP), code=2)
    assert b"held at feature level 8" in kv.output[-1]
    assert not Path("kv-production/restore.kvsnap").exists()

    kv("cluster", "set", "feature_level_max=9")
    kv("cluster", "restore", str(BACKUP))


def test_only_the_directorys_own_copy_of_a_backup_is_deleted(kv: Kv) -> None:
    path = Path(shutil.copy(BACKUP, "kv-production/restore.kvsnap"))
    kv("cluster", "restore", str(path), code=2)
    kv("cluster", "renew")

    kv("cluster", "restore", str(path.rename("mine.kvsnap")))
    assert path.exists()

    next(Path("kv-production").glob("cluster-until-*.json")).rename("kv-production/cluster.json")
    kv("cluster", "renew")
    assert not path.exists()


def test_fencing_a_healthy_cluster_needs_a_flag(kv: Kv, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Directory, "feature_level", lambda _: 9)
    before = files_below("kv-production")

    kv("cluster", "restore", str(BACKUP), "kv1", "kv5", "kv6", code=2)
    assert files_below("kv-production") == before

    kv("cluster", "restore", str(BACKUP), "kv1", "kv5", "kv6", "--replace-cluster")


def test_a_forgotten_restore_expires(kv: Kv, monkeypatch: pytest.MonkeyPatch) -> None:
    kv("cluster", "restore", str(BACKUP))
    monkeypatch.setattr(limits, "RESTORE_AGE_S_MAX", -1)
    install(kv, code=4)
    assert b"has expired" in kv.output[-1]


def test_an_older_bundle_needs_force(kv: Kv) -> None:
    shutil.copy("kv-production/kv1.pyz", "old.pyz")
    kv("cluster", "set", "audit_log=off")
    install(kv)
    assert not load(path="host/etc/kvstore/kv1/kvstore.toml").audit_log

    kv("cluster", "install", "old.pyz", "--root", "host", code=4)
    assert b"is older than the installed one" in kv.output[-1]

    kv("cluster", "install", "old.pyz", "--root", "host", "--force")


@pytest.mark.parametrize(
    ("number", "lacks"), [(1, ["written_s", "restore", "expires_s"]), (2, ["expires_s"])], ids=["format 1", "format 2"]
)
def test_a_bundle_of_an_earlier_format_installs(kv: Kv, number: int, lacks: list[str]) -> None:
    with zipfile.ZipFile("kv-production/kv1.pyz") as new, zipfile.ZipFile("old.pyz", "w") as old:
        files = {name: new.read(name) for name in new.namelist()}
        manifest = json.loads(files["manifest.json"]) | {"format": number}
        manifest = {name: value for name, value in manifest.items() if name not in lacks}
        del files["history.json"]
        for name, content in (files | {"manifest.json": json.dumps(manifest)}).items():
            old.writestr(name, content)

    assert "start a new, empty cluster" in kv("cluster", "install", "old.pyz", "--root", "host")
    install(kv)
    kv("cluster", "install", "old.pyz", "--root", "host", code=4)


def test_a_node_of_an_installer_without_a_history_is_refused(kv: Kv) -> None:
    install(kv)
    node = Node("kv1", Path("host"))
    node.drop_in.write_text("[Service]\nUser=kvstore\n")
    node.history_file.unlink()

    kv("cluster", "install", "kv-production/kv1.pyz", "--root", "host", "--force", code=4)
    assert b"upgrade to 0.21.0 with a full stop" in kv.output[-1]


def test_a_later_bundle_from_an_outdated_copy_is_refused(kv: Kv) -> None:
    shutil.copytree("kv-production", "copy")
    kv("cluster", "renew")
    install(kv)

    kv("cluster", "set", "workers=1", "--dir", "copy")
    kv("cluster", "install", "copy/kv1.pyz", "--root", "host", code=4)
    assert b"kv cluster adopt" in kv.output[-1]


def test_a_bundle_with_an_expired_certificate_is_refused(kv: Kv, monkeypatch: pytest.MonkeyPatch) -> None:
    last_year = authority._now() - datetime.timedelta(days=366)
    monkeypatch.setattr(authority, "_now", lambda: last_year)
    kv("cluster", "renew")
    install(kv, "--force", code=4)
    assert b"First run: kv cluster renew" in kv.output[-1]


def test_a_restore_without_room_leaves_the_node_as_it_is(kv: Kv, monkeypatch: pytest.MonkeyPatch) -> None:
    install(kv)
    kv("cluster", "restore", str(BACKUP))
    before = files_below("host")
    usage = shutil.disk_usage(".")._replace(free=limits.NEW_NODE_BYTES + BACKUP.stat().st_size)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)

    install(kv, "--replace-data", "--force", code=4)
    assert b"Make room" in kv.output[-1]
    assert files_below("host") == before

    # Each log has a segment, a spare and a reserve.
    assert limits.NEW_NODE_BYTES > 3 * (SEGMENT_BYTES + HINT_SEGMENT_BYTES)


def test_with_two_directories_one_must_be_named(kv: Kv, monkeypatch: pytest.MonkeyPatch) -> None:
    production = Path("kv-production").absolute()
    monkeypatch.setenv("KV_CONFIG", str(production / "admin.toml"))
    kv("cluster", "renew")
    before = files_below(production)

    Path("rehearsal").mkdir()
    monkeypatch.chdir("rehearsal")
    kv("cluster", "init", "spare")
    assert b"KV_CONFIG still names" in kv.output[-1]

    for folder in (".", "kv-production"):
        monkeypatch.chdir(folder)
        for command in ("apply", "renew", "set workers=1", "add a", "remove a", "replace a", "adopt a", "restore"):
            kv("cluster", *command.split(), *([str(BACKUP)] if command == "restore" else []), code=2)
            assert b"suggest different directories" in kv.output[-1]

    kv("cluster", "restore", str(BACKUP), "--dir", ".")
    assert files_below(production) == before


def test_renew_names_the_certificates_of_applications(kv: Kv) -> None:
    issued = authority.make_client(Path("kv-production/ca"), "shop", days=3)
    kv("cluster", "renew")
    assert f"shop is valid until {issued.expires:%Y-%m-%d}. To renew it: kv cert client shop".encode() in kv.output[-1]


def test_a_history_of_format_1_keeps_its_meaning() -> None:
    history = History.decode((ROOT / "tests/golden/plan_history_1.json").read_text())
    assert history.has_generation(3, "31de41347a37b031")
    plan = entries.to_plan(history.entries(), "token")
    assert (plan.endpoints(), plan.settings) == (["https://127.0.0.1:8480"], {"backup_keep": "5"})
    assert [entries.to_upgrade(each.entries()) for each in (history.up_to(2), history)] == ["held", "rolled_back"]


def test_a_damaged_history_is_named(kv: Kv) -> None:
    for content in (
        b"",
        b"\xff",
        b"[]",
        b'{"generations": [[1, {"a": 1}, true]]}',
        b'{"format": 2, "generations": []}',
    ):
        Path("kv-production/history.json").write_bytes(content)
        kv("cluster", "renew", code=2)
        assert b"history.json cannot be read" in kv.output[-1]


def test_service_does_not_start_on_an_emptied_disk(kv: Kv) -> None:
    install(kv)
    (drop_in,) = Path("host").rglob("*.service.d/*.conf")
    line = next(line for line in drop_in.read_text().splitlines() if line.startswith("ExecStartPre="))
    check = shlex.split(line.partition("=")[2].replace("$$", "$"))
    subprocess.run(check, check=True)

    shutil.rmtree("host/var/lib/kvstore")
    refused = subprocess.run(check, check=False, capture_output=True, text=True)
    assert refused.returncode == 1
    assert "kv cluster replace kv1" in refused.stdout


def test_a_host_takes_another_member_only_after_uninstalling(kv: Kv) -> None:
    kv("cluster", "install", "kv-production/kv2.pyz", "--root", "host")
    Path("host/etc/kvstore/kv2/encryption-key").write_text("the operator's")

    install(kv, "--force", code=4)
    assert b"--uninstall kv2" in kv.output[-1]
    assert install(kv, "--uninstall") == "kv1 is not installed on this host\n"

    install(kv, "--uninstall", "kv2")
    assert {path.name for path in files_below("host")} == {"bundle-data-id", "encryption-key", "history.json"}
    install(kv)


def test_renew_says_when_the_ca_cuts_the_certificates_short(kv: Kv) -> None:
    kv("cluster", "renew")
    assert b"warning" not in kv.output[-1]

    ca = authority.make_ca(Path("kv-production/ca"), days=5, force=True)
    kv("cluster", "renew")
    assert f"the CA on {ca.expires:%Y-%m-%d}".encode() in kv.output[-1]
    assert b"they expire with the CA, not after 365 days" in kv.output[-1]


def test_damaged_files_and_a_used_directory_are_refused(kv: Kv) -> None:
    before = files_below("kv-production")
    Path("backup").write_bytes(b"not a backup")

    kv("cluster", "restore", "backup", code=7)
    kv("cluster", "init", "other", code=2)
    kv("cluster", "set", "heartbeat_ms=500", code=2)
    kv("cluster", "renew", "--dir", "elsewhere", code=2)
    assert files_below("kv-production") == before

    bundle = Path("kv-production/kv1.pyz")
    bundle.write_bytes(bundle.read_bytes()[:-100])
    install(kv, code=7)
    assert not Path("host").exists()


def test_unreadable_unit_does_not_leave_a_running_node_without_its_keys(
    kv: Kv, monkeypatch: pytest.MonkeyPatch
) -> None:
    install(kv)
    before = files_below("host")
    node = Node("kv1", Path("host"))
    node.service = Mock(Service)

    make_unreadable(node.unit, monkeypatch)
    with pytest.raises(OSError, match="Input/output error"):
        node.uninstall()

    assert {path: path.read_bytes() for path in before} == before


def test_unreadable_node_is_not_reported_as_uninstalled(kv: Kv, monkeypatch: pytest.MonkeyPatch) -> None:
    install(kv)
    make_unreadable(Path("host/etc/kvstore"), monkeypatch)

    install(kv, "--uninstall", code=8)
    assert b"Input/output error" in kv.output[-1]


def test_a_bundle_runs_with_the_standard_library_alone(kv: Kv) -> None:
    command = [sys.executable, "-I", "-S", "kv-production/kv1.pyz", "--root", "host", "--dry-run"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.startswith("would install kvstore-")


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not here: cluster/install-extras.sh")
def test_prometheus_accepts_the_generated_job(kv: Kv) -> None:
    command = ["promtool", "check", "config", "kv-production/prometheus/prometheus.yml"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    assert "rules found" in done.stdout

    (group,) = json.loads(Path("kv-production/prometheus/kvstore-targets.json").read_text())
    assert group["targets"] == ["kv1:8480", "kv2.example:8480", "192.0.2.3:8480"]


def test_the_wheel_of_a_bundle_has_every_package_and_the_unit() -> None:
    target = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["hatch"]["build"]["targets"]["wheel"]
    names = zipfile.ZipFile(io.BytesIO(cached_pack().content)).namelist()
    for source in target["packages"]:
        assert any(name.startswith(target["sources"].get(source, Path(source).name) + "/") for name in names), source
    assert "kvcluster/deploy/systemd/kvstore@.service" in names
    assert not [name for name in names if name.endswith(".pyc")]


def test_installed_software_is_read_without_running_it() -> None:
    with zipfile.ZipFile(io.BytesIO(cached_pack().content)) as archive:
        files = {name: archive.read(name) for name in archive.namelist()}
    assert wheel.Software.from_files(files) == wheel.Software(cached_pack(), LEVEL, [each.name for each in SETTINGS])


def test_hosts_get_the_versions_of_the_lock() -> None:
    files = (ROOT / "requirements-image.lock", wheel.DEPLOY_DIR / "constraints.txt")
    locked, pinned = (re.findall(r"(?m)^\S+==\S+", path.read_text()) for path in files)
    assert pinned == locked, "run .ci/lock"


def test_updated_code_is_not_packed_under_its_earlier_version(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wheel, "__version__", "99.0.0")
    with pytest.raises(PlanError, match=r"is kvstore 99\.0\.0, but it was installed as .* pip install"):
        wheel.pack()


def test_members_are_named_after_their_hosts() -> None:
    plan = new_plan(["KV1.example.com", "192.0.2.1", "[2001:db8::1]"], protocols=[], ports={}, settings=[])
    assert plan.endpoints() == ["https://kv1.example.com:8480", "https://192.0.2.1:8480", "https://[2001:db8::1]:8480"]
    assert list(plan.members) == ["kv1", "n1", "n2"]
    assert plan.node_settings("n2")["listen"] == "[::]:8480"


@pytest.mark.parametrize(
    ("members", "settings", "message"),
    [
        pytest.param(["kv1:8480"], [], "is not HOST or NAME=HOST", id="port"),
        pytest.param(["ada@kv1"], [], "is not HOST or NAME=HOST", id="user"),
        pytest.param(["0.0.0.0"], [], "not an address that other machines", id="wildcard"),
        pytest.param(["kv.east", "kv.west"], [], "give another name as NAME=kv.west", id="same name"),
        pytest.param(["a=kv1", "b=kv1"], [], "kv1 has a member already", id="same host"),
        pytest.param(["prometheus.example"], [], "would log in as the user prometheus", id="reserved name"),
        pytest.param(["kv1"], ["backup_dirr=/a"], "Did you mean backup_dir", id="misspelled setting"),
        pytest.param(["kv1"], ["backup_dir=backups"], "not an absolute path", id="relative path"),
        pytest.param(["kv1"], ["backup_dir=/var/tmp/backups"], "hides /var/tmp", id="var tmp"),
        pytest.param(["kv1"], ["audit_log=//srv/../tmp/audit.log"], "hides /tmp", id="tmp"),
        pytest.param(["kv1"], ["backup_dir=/dev/shm/backups"], "do not survive a reboot", id="shared memory"),
        pytest.param(["kv1"], ["tls_client_auth=none"], "root could not log in", id="no way in for root"),
        pytest.param(["kv1"], ["auth_required=false"], "cannot be set", id="fixed setting"),
        pytest.param(["kv1"], ["kv9:workers=1"], "there is no member kv9", id="unknown member"),
        pytest.param(["kv1"], ["listen=10.0.0.1:9000"], "must have the port 8480", id="other port"),
        pytest.param(["kv1"], ["data_bytes_max=2GB"], "Did you mean 2GiB", id="decimal unit"),
    ],
)
def test_a_plan_that_would_not_work_is_refused(members: list[str], settings: list[str], message: str) -> None:
    with pytest.raises(PlanError, match=message):
        new_plan(members, protocols=[], ports={}, settings=settings)
