"""`kv cluster apply` on models of hosts that are too old to run beside this version, and the two ways out."""

from pathlib import Path

import pytest

from kvcluster.production.installer import InstallError
from kvstore.model.features import FLOOR, LEVEL
from tests.support.cluster.model_hosts import ModelSite, software

OLD = FLOOR - 1
BOTH_WAYS = r"(?s)Nothing was changed.*go through 0\.21\.0.*kv cluster restore FILE"


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ModelSite:
    return ModelSite(tmp_path / "kv-production", monkeypatch)


def as_0_21(site: ModelSite, **options) -> None:
    """Apply with the previous release, which runs at every feature level."""
    own = site.kv
    site.kv = software("0.21.0", FLOOR)
    with pytest.MonkeyPatch.context() as patch:
        for module in ("directory", "upgrade"):
            patch.setattr(f"kvcluster.production.{module}.FLOOR", 0)
        site.apply(**options)
    site.kv = own


def at_0_20(site: ModelSite) -> None:
    site.create(3)
    site.run_version("0.20.0", OLD)


def held_by_an_upgrade(site: ModelSite) -> None:
    at_0_20(site)
    as_0_21(site, request="hold")


def held_by_a_setting(site: ModelSite) -> None:
    at_0_20(site)
    site.set(f"kv2:feature_level_max={OLD}")
    as_0_21(site)


def rolled_back(site: ModelSite) -> None:
    held_by_an_upgrade(site)
    as_0_21(site, request="rollback")


def everything(site: ModelSite) -> tuple:
    files = {path: path.read_bytes() for path in site.path.rglob("*") if path.is_file()}
    return files, [(host.installed, host.bundled, host.stored_history.encode()) for host in site.hosts.values()]


@pytest.mark.parametrize(
    ("arrange", "reason"),
    [
        (at_0_20, "hosts run kvstore 0.20.0"),
        (held_by_an_upgrade, f"kv1 holds the feature level at {OLD}"),
        (held_by_a_setting, f"kv2 holds the feature level at {OLD}"),
    ],
)
def test_old_hosts_are_refused_untouched_until_they_have_gone_through_0_21(site, arrange, reason):
    arrange(site)
    before = everything(site)

    for options in ({}, {"force": True}, {"dry_run": True}, {"request": "hold"}, {"request": "finalize"}):
        assert site.apply(BOTH_WAYS, **options) == ""
    site.apply(reason)
    assert everything(site) == before

    as_0_21(site, request="finalize")
    site.apply()
    assert (site.open().feature_level(), site.outages) == (LEVEL, [])


@pytest.mark.parametrize("restores", [False, True])
def test_hosts_of_an_installer_without_a_history_are_refused_untouched(site, restores):
    site.create(3)
    site.run_version("0.12.0", 9)
    site.forget_history(site.path)
    for host in site.hosts.values():
        host.installed = host.installed._replace(from_old_installer=True)
    if restores:
        site.restore()
    before = everything(site)

    assert site.apply("upgrade to 0.21.0 with a full stop", force=True, replace_data=True) == ""
    with pytest.raises(InstallError, match="with a full stop"):
        site.adopt("kv1")
    assert everything(site) == before


def test_old_hosts_are_refused_while_their_nodes_are_down(site):
    at_0_20(site)
    for host in site.hosts.values():
        host.running = False

    assert site.apply(BOTH_WAYS) == ""


def test_an_old_cluster_is_refused_if_ssh_reaches_only_a_new_host(site):
    at_0_20(site)
    site.hosts["kv1"].installed = site.hosts["kv1"].installed._replace(wheel_digest=site.kv.digest)
    site.hosts["kv2"].reachable = False
    site.hosts["kv3"].reachable = False

    assert site.apply(f"the cluster is at feature level {OLD}") == ""


@pytest.mark.parametrize(
    ("arrange", "request_"), [(at_0_20, None), (held_by_an_upgrade, "finalize"), (rolled_back, "upgrade")]
)
def test_a_restore_upgrades_old_hosts_with_a_full_stop(site, arrange, request_):
    arrange(site)
    site.restore()

    actions = site.apply(request=request_, replace_data=True)

    assert actions == "stop kv1, stop kv2, stop kv3, activate kv1, activate kv2, activate kv3"
    assert (site.open().feature_level(), site.setting("feature_level_max")) == (LEVEL, [None] * 3)
    assert site.apply() == ""
    site.apply("finalized|no earlier software", request="rollback")


def test_an_interrupted_restore_of_old_hosts_can_be_repeated(site):
    at_0_20(site)
    site.restore()
    site.hosts["kv2"].starts = False
    site.apply("rolled back", replace_data=True)

    site.hosts["kv2"].starts = True
    site.apply()
    assert site.open().feature_level() == LEVEL


@pytest.mark.parametrize(("arrange", "request_"), [(at_0_20, "hold"), (held_by_an_upgrade, None)])
def test_a_restore_neither_keeps_an_old_hold_nor_drops_it_silently(site, arrange, request_):
    arrange(site)
    site.restore()

    assert site.apply("without a hold: kv cluster apply --finalize", request=request_, replace_data=True) == ""

    site.apply(request="finalize", replace_data=True)
    assert site.open().feature_level() == LEVEL


@pytest.mark.parametrize("setting", ["feature_level_max", "kv2:feature_level_max"])
def test_a_plan_with_an_old_hold_opens_and_is_not_installed(site, setting):
    site.create(3)
    site.set(f"{setting}={OLD}")

    assert site.apply(f"First run: kv cluster set {setting}=$") == ""

    site.set(f"{setting}=")
    assert site.apply() == ""
