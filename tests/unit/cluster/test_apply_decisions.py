"""What `kv cluster apply` and `adopt` decide, on models of hosts. tests/e2e/operations/test_apply.py has real hosts.

`site.apply()` returns its actions on the hosts. If it is given a pattern, it must fail with a matching message.
"""

import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvcli.doctor import host_checks
from kvcli.doctor.report import Evidence
from kvcli.metrics.metrics_text import Samples
from kvcluster.production import members
from kvcluster.production.installer import InstallError
from kvcluster.production.installer.manifest import Bundle
from kvcluster.production.installer.node import DEFAULT_BACKUP_DIR
from kvcluster.production.plan import PlanError, parse_settings
from kvstore.config.summary import summarize
from kvstore.errors import MembershipRefused
from kvstore.model.features import LEVEL
from kvstore.tls import authority
from tests.support.cluster.model_hosts import EMPTY, ModelSite
from tests.support.long_cases import long_except


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ModelSite:
    return ModelSite(tmp_path / "kv-production", monkeypatch)


def test_stopped_nodes_go_first_and_the_leader_last(site: ModelSite) -> None:
    site.create(3)
    site.set("workers=1")
    site.hosts["kv3"].running = False

    assert site.apply(dry_run=True) == ""
    assert site.apply() == "activate kv3, activate kv2, activate kv1"
    assert site.apply() == ""


@pytest.mark.parametrize(
    ("size", "lost", "restarts"),
    long_except([(2, 0, 2), (3, 1, 0), (4, 1, 0), (5, 1, 4), (5, 2, 0)], [(2, 0, 2), (3, 1, 0), (5, 1, 4)]),
)
def test_nodes_restart_only_if_the_majority_can_spare_them(site: ModelSite, size, lost, restarts) -> None:
    site.create(size)
    site.set("workers=1")
    site.lose(*["kv2", "kv3"][:lost])
    unreachable = "ssh cannot reach" if lost else ""

    assert site.apply(unreachable if restarts else "majority").count("activate") == restarts
    assert site.apply(unreachable, force=True).count("activate") == size - lost - restarts


@pytest.mark.parametrize("has_state", [True, False])
def test_a_wiped_host_is_not_installed_again(site: ModelSite, has_state: bool) -> None:
    site.create(3)
    if not has_state:
        (site.path / "state.json").unlink()
    site.hosts["kv2"].installed = EMPTY

    assert site.apply("kv cluster replace kv2", force=True, replace_data=True) == ""


def test_a_restore_needs_all_hosts_and_first_stops_the_old_cluster(site: ModelSite) -> None:
    site.create(3)
    site.restore("kv1", "kv2", "kv4")
    site.lose("kv4")
    assert site.apply("ssh cannot reach") == ""

    site.hosts["kv4"].reachable = True
    actions = site.apply(replace_data=True)
    assert actions == "uninstall kv3, stop kv1, stop kv2, activate kv1, activate kv2, activate kv4"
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
def test_a_broken_former_host_does_not_block_its_replacement(site: ModelSite, request_: str) -> None:
    site.create(2)
    site.restore("kv1", "kv3")

    site.hosts["kv2"].failing = "inventory"
    site.hosts["kv3"].failing = "inventory"
    assert site.apply("Input/output error") == ""

    site.hosts["kv2"].failing = request_
    site.hosts["kv3"].failing = ""
    assert site.apply("may remain on kv2", replace_data=True) == "stop kv1, activate kv1, activate kv3"
    assert "the former member kv2 may still be installed; wipe that host" in "".join(site.printed)
    assert [name for name in ("kv1", "kv2", "kv3") if site.hosts[name].timeout_s] == ["kv2"]


def test_a_restore_on_new_hosts_asks_the_other_former_hosts_when_one_fails(site: ModelSite) -> None:
    site.create(2)
    site.restore("kv3", "kv4")
    site.hosts["kv1"].failing = "not_ready"
    assert site.apply("would shut down the healthy cluster of kv2") == ""

    site.hosts["kv2"].running = False
    assert site.apply("may remain on kv1") == "uninstall kv2, activate kv3, activate kv4"


@pytest.mark.parametrize("comes_back", [True, False])
def test_apply_fails_until_a_former_member_is_uninstalled_or_given_up(site: ModelSite, comes_back: bool) -> None:
    site.create(3)
    site.lose("kv3")
    site.change_members(members.replace, "kv3", "kv4")

    assert "activate kv4" in site.apply("may remain on kv3.*add --force")
    assert site.exit_code == 3
    assert site.apply("may remain on kv3") == ""

    if comes_back:
        site.boot("kv3")
        assert site.apply() == "uninstall kv3"
    else:
        assert site.apply(force=True) == ""
    site.lose("kv3")
    assert site.apply() == ""


def test_apply_fails_if_no_node_answers_the_operator(site: ModelSite, monkeypatch) -> None:
    site.create(3)

    with monkeypatch.context() as firewall:
        firewall.setattr(site, "view", lambda *_: None)
        site.apply("no node answers this machine at port 8480")
        assert site.exit_code == 3
        site.apply(force=True)
    site.apply()


@pytest.mark.parametrize("is_own", [True, False])
def test_data_without_a_certificate_is_replaced_only_if_it_is_known(site: ModelSite, is_own: bool) -> None:
    """An uninstalled member leaves such data, and so does a node that was set up without a bundle."""
    site.create(1)
    host = site.hosts["kv1"]
    host.installed = EMPTY._replace(data_id=host.installed.data_id if is_own else "")
    site.restore()

    site.apply("" if is_own else "--replace-data", dry_run=True)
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
    monkeypatch.setattr(site, "connect", lambda *_: Mock(wraps=site.hosts["kv1"]))
    assert site.apply(confirm=lambda _: True) == "stop kv1, activate kv1"


def test_an_interrupted_adoption_keeps_the_plan(site: ModelSite) -> None:
    site.create(3, "kv2:workers=2")
    before = site.open().plan
    site.after_change = sys.exit

    with pytest.raises(SystemExit):
        site.adopt("kv2")
    assert site.open().plan == before


def test_an_older_kv_downgrades_no_host(site: ModelSite) -> None:
    site.create(1)
    site.run_version("1.0.1", LEVEL)
    assert site.apply("this kv is older") == ""


def test_adoption_finds_the_plan_and_replaces_the_ca_only_in_safe_steps(site: ModelSite) -> None:
    site.create(3, "backup_dir=/mnt/backups", "kv2:workers=2", "kv3:audit_log=off")
    lost = site.open().plan

    site.path = site.path.with_name("new")
    site.hosts["kv3"].reachable = False
    site.adopt("kv2")
    assert site.apply("ssh cannot reach") == ""

    site.hosts["kv3"].reachable = True
    directory = site.adopt("kv2")
    assert directory.plan == lost

    directory.drop_old_authorities()
    assert site.apply("would refuse each other") == ""

    site.adopt("kv2")
    assert site.apply().count("activate") == 3


def test_an_outdated_copy_is_refused_and_keeps_its_change_when_it_is_updated(site: ModelSite) -> None:
    site.create(3)
    current_copy = site.path
    outdated_copy = site.copy()

    site.renew()
    site.set("backup_dir=/mnt/backups", "workers=2")
    site.apply()
    certificates = site.open().certificates()

    site.path = outdated_copy
    site.set("slow_request_ms=900", "workers=1")
    site.lose("kv1", "kv2")
    refusal = r"(?s)generation 1, .* have 3.*certificate kv1: .*backup_dir: \(none\) -> /mnt/backups.*adopt kv3=kv3"
    assert site.apply(refusal, force=True) == ""

    site.boot("kv1", "kv2")
    assert site.adopt("kv3").certificates() == certificates
    assert site.printed[-1].endswith("still want:\n    setting workers: 2 -> 1")
    assert site.open().plan.settings == {"backup_dir": "/mnt/backups", "workers": "2", "slow_request_ms": "900"}

    site.path = current_copy
    assert site.apply() == ""


def test_copies_that_reached_different_hosts_are_merged(site: ModelSite) -> None:
    site.create(2)
    for path, down, change in ((site.copy(), "kv1", "workers=2"), (site.path, "kv2", "backup_keep=5")):
        site.path = path
        site.lose(down)
        site.set(change)
        site.apply("ssh cannot reach")
        site.boot(down)

    assert site.apply("is out of date") == ""

    site.adopt("kv2")
    site.apply()
    assert (site.setting("workers"), site.setting("backup_keep")) == (["2"] * 2, ["5"] * 2)


def test_another_copy_keeps_a_hold_and_can_roll_back(site: ModelSite) -> None:
    site.create(3)
    site.run_version("0.9.0", LEVEL - 1)
    other_copy = site.copy()
    old_wheel = site.hosts["kv1"].installed.wheel_digest
    site.apply(request="hold")

    site.path = other_copy
    assert site.apply("hold: .* -> on") == ""

    site.adopt("kv1")
    assert site.apply() == site.apply(request="upgrade") == ""

    site.apply(request="rollback")
    assert site.hosts["kv1"].installed.wheel_digest == old_wheel


def test_a_dropped_ca_does_not_return(site: ModelSite) -> None:
    site.create(3)
    lost = site.open()

    site.path = site.path.with_name("new")
    site.adopt("kv1")
    site.apply()
    copy_with_both_cas = site.copy()
    site.renew(drop_old_ca=True)
    site.apply()

    site.open().set_authorities([*site.open().authorities(), *lost.authorities()])
    with pytest.raises(PlanError, match="which was dropped"):
        site.apply(force=True)

    site.path = lost.path
    site.apply("is out of date", force=True)
    with pytest.raises(InstallError, match="has been replaced"):
        site.adopt("kv1")

    site.path = copy_with_both_cas
    site.apply("CA .*: dropped")
    site.adopt("kv1")
    site.apply()
    assert not any(lost.authorities()[0].pem in host.installed.ca for host in site.hosts.values())


def test_hosts_that_have_lost_their_history_are_adopted_once_it_is_recorded_again(site: ModelSite) -> None:
    site.create(1, "workers=2")
    site.forget_history()
    current = site.path
    rebuilt = site.path.with_name("new")

    site.path = rebuilt
    with pytest.raises(InstallError, match="run 'kv cluster apply' in a current copy"):
        site.adopt("kv1")
    assert not rebuilt.exists()

    site.path = current
    assert site.apply() == ""

    site.path = rebuilt
    assert site.adopt("kv1").plan.settings == {"workers": "2"}


def hold_upgrade(site: ModelSite, *settings: str) -> None:
    site.create(3, *settings)
    site.run_version("0.9.0", LEVEL - 1)
    site.apply(request="hold")


@pytest.mark.parametrize("file", long_except(["previous-software.json", "cluster.json", "ca/ca.pem"], ["cluster.json"]))
def test_a_copy_that_lacks_a_file_is_refused_until_it_is_updated(site: ModelSite, file: str) -> None:
    hold_upgrade(site)
    (site.path / file).unlink()

    for command in (site.apply, site.renew):
        with pytest.raises(PlanError, match=f"{file}.*kv cluster adopt"):
            command()

    site.adopt("kv1")
    assert site.apply() == ""
    assert site.apply(request="rollback").count("activate") == 3


def test_an_unapplied_change_of_the_directory_ends_no_hold(site: ModelSite) -> None:
    hold_upgrade(site)
    directory = site.open()
    directory.state.upgrade = "none"  # as 0.13 assumes in a copy without state.json
    directory.write()

    assert site.apply() == ""


def test_an_interrupted_finalization_can_be_put_on_hold(site: ModelSite) -> None:
    hold_upgrade(site)
    site.hosts["kv3"].starts = False
    site.apply("rolled back", request="finalize")

    assert site.apply(request="hold") == "activate kv2"
    assert site.setting("feature_level_max") == [str(LEVEL - 1)] * 3


def test_hold_also_applies_to_an_upgrade_that_comes_with_a_restore(site: ModelSite) -> None:
    site.create(1)
    site.run_version("0.9.0", LEVEL - 1)
    site.restore()
    site.apply(request="hold", replace_data=True)
    assert site.open().feature_level() == LEVEL - 1


def test_hold_does_not_lift_the_hold_of_a_setting(site: ModelSite) -> None:
    site.create(1, f"feature_level_max={LEVEL - 1}")
    site.set("feature_level_max=")
    assert site.apply("would let it rise", request="hold") == ""


@pytest.mark.parametrize("updates", [True, False])
def test_a_rebuilt_directory_locks_out_no_copy_before_it_is_applied(site: ModelSite, updates) -> None:
    site.create(1)
    real = site.path
    rebuilt = site.path.with_name("new")

    site.path = rebuilt
    site.adopt("kv1")

    site.path = real
    if updates:
        site.adopt("kv1")
    site.renew()
    site.apply()

    site.path = rebuilt
    assert site.apply("kv cluster adopt") == ""

    site.adopt("kv1")
    site.apply()
    site.path = real
    assert site.apply("is out of date") == ""


def test_an_old_copy_follows_a_cluster_that_has_moved(site: ModelSite) -> None:
    site.create(1)
    old = site.copy()
    site.restore("kv2")
    site.apply(replace_data=True)
    plan = site.open().plan

    site.path = old
    assert site.apply("the restore of a backup") == ""
    assert site.adopt("kv1").plan == plan
    assert site.apply() == ""


def test_two_voters_are_not_restarted_while_their_third_is_missing(site: ModelSite) -> None:
    site.create(3)
    site.lose("kv3", "kv4")
    site.change_members(members.replace, "kv3", "kv4")
    site.set("workers=1")
    assert site.apply("would take the majority away: a new member") == ""

    site.boot("kv4")
    assert site.apply("may remain on kv3") == "activate kv4, activate kv2, activate kv1"


def test_without_a_terminal_the_data_of_a_healthy_cluster_is_replaced_only_by_option(site: ModelSite) -> None:
    site.create(3)
    site.restore()

    assert site.apply("is healthy.*add --replace-data") == ""
    assert site.apply("add --replace-data", force=True) == ""
    assert "activate" in site.apply(replace_data=True)

    site.restore()
    site.hosts["kv1"].running = False
    site.hosts["kv2"].running = False
    assert "activate" in site.apply()


def test_replacing_the_data_of_a_healthy_cluster_is_confirmed_first(site: ModelSite) -> None:
    site.create(3)
    site.restore()
    assert site.apply("nothing was changed", confirm=lambda _: False) == ""

    site.adopt("kv1")  # cancels it
    assert site.apply(confirm=pytest.fail) == ""

    site.restore()
    assert "activate" in site.apply(confirm=lambda question: "(kv1, kv2, kv3) is healthy" in question)

    site.restore()
    site.hosts["kv1"].running = False
    site.hosts["kv2"].running = False
    assert "activate" in site.apply(confirm=pytest.fail)


def test_expired_certificates_must_be_renewed_first(site: ModelSite) -> None:
    site.create(3)
    site.wait(days=366)
    site.apply("kv cluster renew")

    site.set("workers=1")
    assert site.apply("kv cluster renew", force=True) == ""

    site.renew()
    assert site.apply().count("activate") == 3


def doctor(site: ModelSite) -> str:
    """The findings about kv1, with their remedies."""
    node = site.hosts["kv1"].installed
    history = site.hosts["kv1"].history()
    settings = summarize(
        parse_settings(node.settings | {"cluster_token": node.token, "backup_dir": DEFAULT_BACKUP_DIR})
    )
    assert node.token not in str(settings)

    expires = authority.read_certificates(node.certificate)[0].expires
    metrics = {
        "kv_setting_info": {frozenset({"name": name, "value": value}.items()): 1 for name, value in settings.items()},
        "kv_plan_generation": {frozenset({("digest", history.generations[-1].id)}): len(history)},
        "kv_node_info": {frozenset({("version", "1.0.0")}): 1},
        "kv_tls_certificate_expires_seconds": {frozenset(): expires.timestamp()},
    }

    scrape = SimpleNamespace(endpoint="", name="kv1", view=site.view(site.open()), metrics=Samples(metrics))
    findings = host_checks.hosts(Evidence([scrape], now_s=site.now().timestamp()), site.path).findings
    return "".join(f"{each.detail}\n{each.todo}\n" for each in findings)


def test_the_doctor_names_what_was_not_applied(site: ModelSite) -> None:
    site.create(1, "data_bytes_max=1GiB")
    assert doctor(site) == ""

    site.set("data_bytes_max=1024MiB", "workers=2")
    assert ": workers is the default, not 2\n" in doctor(site)

    site.renew()
    assert "another certificate" in doctor(site)

    site.restore()
    assert "the restore has not been installed" in doctor(site)


def test_the_doctor_does_not_recommend_applying_an_old_copy(site: ModelSite) -> None:
    site.create(1)
    old = site.copy()
    site.renew()
    site.apply()

    site.path = old
    site.set("workers=1")  # both are now at generation 2
    assert "is an old copy" in doctor(site)
    assert "cluster apply" not in doctor(site)

    site.adopt("kv1")
    assert "workers is the default, not 1" in doctor(site)


def test_the_doctor_names_the_certificates_of_applications(site: ModelSite) -> None:
    site.create(1)
    authority.make_client(site.path / "ca", "shop", days=30)
    assert doctor(site) == ""

    site.wait(days=20)
    assert "the user shop expires in" in doctor(site)

    site.wait(days=20)
    assert "the user shop expired on 2030-01-31\nkv cert client shop" in doctor(site)


def test_outdated_copy_cannot_remove_the_only_member_that_it_knows(site, tmp_path):
    site.create(1)
    site.copy("second")
    site.change_members(members.add, "kv2")
    site.apply()

    site.path = tmp_path / "second"
    with pytest.raises(MembershipRefused, match=r"kv cluster adopt kv1=kv1 --dir .*second"):
        site.change_members(members.remove, "kv1", force=True)
    assert site.cluster_of(site.hosts["kv1"]).voters == {"kv1", "kv2"}

    site.adopt("kv1=kv1")
    site.change_members(members.remove, "kv1", force=False)
    site.apply()
    assert site.printed[-1].endswith("ready: kv2")
