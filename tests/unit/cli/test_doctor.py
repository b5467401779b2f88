"""`kv doctor`: each check detects its problem in the nodes' reports, and finds nothing in a healthy cluster."""

import asyncio
import json
import os
from collections.abc import Mapping
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from kvcli.commands.doctor import gather
from kvcli.connection.settings import Settings
from kvcli.doctor.report import Evidence, Report
from kvcli.doctor.table import CHECKS, examine
from kvcli.exit_codes import Exit
from kvcli.metrics.metrics_text import Samples, read
from kvcli.metrics.scraping import Scrape
from kvstore import errors
from kvstore.config import Address
from kvstore.model.membership import Configuration, Member
from kvstore.model.results import ClusterView, MemberView
from kvstore.node.membership.connections import ANOTHER_FOUNDING, UPGRADE_PATHS, Connections
from kvstore.raft.interfaces import Backlog
from kvstore.transport.connection import ANOTHER_CLUSTER
from kvstore.transport.interfaces import Peer
from tests.support.commands import ROOT

GOLDEN = ROOT / "tests" / "golden" / "cli"
NOW_S = 1_800_000_000.0
DAY_S = 86_400.0
GIB = 1 << 30

HEALTHY_METRICS: dict[str, float] = {
    "kv_event_loop_lag_recent_max_seconds": 0.004,
    "kv_disk_free_bytes": 50 * GIB,
    "kv_disk_size_bytes": 100 * GIB,
    "kv_data_bytes": 1 << 20,
    "kv_data_limit_bytes": GIB,
    "kv_auth_enabled": 1,
    "kv_backup_interval_seconds": 3_600,
    "kv_leases": 3,
    "kv_raft_election_timeout_seconds": 0.3,
    "kv_tls_ca_expires_seconds": NOW_S + 900 * DAY_S,
    "kv_sessions_open": 4,
    "kv_answers_kept": 5,
    "kv_watches": 6,
    "kv_journal_since_snapshot_bytes": 1_000,
    "kv_snapshot_log_limit_bytes": 32 << 20,
    "process_open_fds": 30,
    "process_max_fds": 20_000,
    "kv_tls_certificate_expires_seconds": NOW_S + 200 * DAY_S,
}


def member(
    name: str, role: str = "follower", reachable: bool = True, digest: tuple[int, int] | None = None
) -> MemberView:
    digest_fields = None if digest is None else {"index": digest[0], "value": digest[1]}
    return MemberView(
        name,
        role,
        voter=True,
        reachable=reachable,
        http=f"http://{name}:1",
        peer=f"{name}:2",
        match_index=9,
        applied_index=9,
        intents_pending=0,
        feature_level_known=3,
        digest=digest_fields,
    )


def view(node: str, leader: str | None, members: list[MemberView], term: int = 3, **changes: object) -> ClusterView:
    return ClusterView(
        cluster_id="c1", node=node, leader=leader, term=term, commit_index=9, revision=8, members=members, alarms=[]
    )._replace(**changes)  # type: ignore[arg-type]


def metrics(
    *,
    version: str = "1.0",
    sync_s: float = 0.002,
    round_trip_s: float = 0.001,
    clocks: Mapping[str, float] | None = None,
    **changes: float | None,
) -> Samples:
    """The metrics of a healthy node, with `changes` applied; None omits a metric."""
    values = {**HEALTHY_METRICS, **changes}
    lines = [
        f"# TYPE {name.partition('{')[0]} gauge\n{name} {value}" for name, value in values.items() if value is not None
    ]
    lines.append(f'# TYPE kv_node_info gauge\nkv_node_info{{version="{version}"}} 1')
    lines.append("# TYPE kv_clock_offset_seconds gauge")
    lines += [f'kv_clock_offset_seconds{{member="{name}"}} {offset}' for name, offset in (clocks or {}).items()]
    lines.append(f'# TYPE kv_peer_round_trip_seconds gauge\nkv_peer_round_trip_seconds{{member="n1"}} {round_trip_s}')
    lines.append(f"# TYPE kv_journal_sync_latest_max_seconds gauge\nkv_journal_sync_latest_max_seconds {sync_s}")
    return read("\n".join(lines) + "\n")


def scrape_of(cluster_view: ClusterView, samples: Samples | Exception | None = None) -> Scrape:
    healthy = metrics(
        clocks={"n1": 0.0, "n2": 0.001, "n3": -0.002} if cluster_view.node == cluster_view.leader else None
    )
    return Scrape(
        f"http://{cluster_view.node}:1",
        cluster_view.node,
        cluster_view,
        healthy if samples is None else samples,
        at=1.0,
    )


THREE_MEMBERS = [member("n1", "leader", digest=(9, 5)), member("n2", digest=(9, 5)), member("n3", digest=(9, 5))]
N1, N2, N3 = THREE_MEMBERS
NAMES = ("n1", "n2", "n3")


def cluster(overrides: Mapping[str, Samples] | None = None, members: list[MemberView] = THREE_MEMBERS) -> list[Scrape]:
    """Three healthy nodes; `overrides` overrides what some of them report."""
    return [scrape_of(view(name, "n1", members), (overrides or {}).get(name)) for name in NAMES]


def finding_codes(report: Report) -> list[str]:
    return [finding.code for finding in report.findings]


def diagnose(*scrapes: Scrape, **settings: int) -> Report:
    return examine(Evidence(scrapes, settings, feature_level=3, now_s=NOW_S))


def unreachable_scrape(endpoint: str = "http://e:1", *, given: bool = True) -> Scrape:
    failed = errors.CannotConnect(f"{endpoint}: connection refused")
    return Scrape(endpoint, None, failed, failed, given=given)


def test_healthy_cluster_has_no_findings() -> None:
    report = diagnose(*cluster())
    assert (report.exit_code, finding_codes(report)) == (Exit.OK, [])
    assert {result.verdict for result in report.results} == {"ok"}
    assert [result.name for result in report.results] == list(CHECKS)


def test_unresponsive_endpoints_are_a_problem() -> None:
    report = diagnose(unreachable_scrape())
    assert (report.exit_code, finding_codes(report)) == (Exit.CANNOT_CONNECT, ["endpoint_unreachable"])
    assert [result.verdict for result in report.results].count("skipped") == len(CHECKS) - 1


def test_endpoint_remedy_comes_from_its_diagnosis() -> None:
    known = {"http://e:1": "kv cluster up --dir ./demo"}
    report = examine(
        Evidence(
            [unreachable_scrape(), unreachable_scrape("http://f:1")],
            settings={},
            feature_level=1,
            now_s=NOW_S,
            todos=known,
        )
    )
    assert [finding.todo for finding in report.findings] == [
        "kv cluster up --dir ./demo",
        "start the node there (kv serve), or name others with --endpoints",
    ]


class TestProduction:
    @pytest.mark.parametrize(
        ("changes", "code"),
        [
            ({"kv_auth_enabled": 0.0}, "auth_disabled"),
            ({"kv_tls_certificate_expires_seconds": None}, "no_tls"),
            ({"kv_backup_interval_seconds": None}, "no_backups"),
        ],
        ids=["auth", "tls", "backups"],
    )
    def test_missing_safeguard_is_advisory_but_fails_the_production_check(
        self, changes: dict[str, Any], code: str
    ) -> None:
        scrapes = cluster(dict.fromkeys(NAMES, metrics(**changes)))
        for production, exit_code in ((False, Exit.OK), (True, Exit.ABSENT)):
            report = examine(Evidence(scrapes, now_s=NOW_S, production=production))
            assert (finding_codes(report), report.exit_code) == ([code], exit_code)

    def test_a_cluster_on_loopback_is_checked_only_for_production(self) -> None:
        alone = view("n1", "n1", [member("n1", "leader")._replace(http="http://127.0.0.1:1")])
        scrapes = [
            Scrape("http://localhost:1", "n1", alone, metrics(kv_auth_enabled=0, kv_backup_interval_seconds=None))
        ]
        assert finding_codes(diagnose(*scrapes)) == ["single_node"]

        report = examine(Evidence(scrapes, now_s=NOW_S, production=True))
        assert [each.code for each in report.findings if each.exit_code] == [
            "single_node",
            "auth_disabled",
            "no_backups",
        ]

    def test_a_healthy_cluster_passes_and_one_without_metrics_does_not(self) -> None:
        assert examine(Evidence(cluster(), now_s=NOW_S, production=True)).exit_code == Exit.OK

        without_metrics = [scrape_of(view(name, "n1", THREE_MEMBERS), errors.Forbidden("no")) for name in NAMES]
        assert examine(Evidence(without_metrics, now_s=NOW_S, production=True)).exit_code == Exit.ABSENT


class TestDataBound:
    @pytest.mark.parametrize(
        ("changes", "todo"),
        [
            pytest.param({}, "set data_bytes_max=789MiB ", id="a fifth of what 150 MiB leave"),
            pytest.param({"kv_data_limit_bytes": GIB / 2}, "set data_bytes_max=512MiB ", id="raises no node's bound"),
            pytest.param({"kv_data_bytes": 0.8 * GIB}, "enlarge the volume", id="the data is too large already"),
            pytest.param({"kv_data_bytes": 0.7 * GIB}, "enlarge the volume", id="the bound would raise an alarm"),
        ],
    )
    def test_small_volume_gets_advice_for_production_only(self, changes: dict[str, Any], todo: str) -> None:
        scrapes = cluster({"n2": metrics(kv_disk_size_bytes=4 * GIB, kv_disk_free_bytes=3 * GIB, **changes)})

        report = examine(Evidence(scrapes, now_s=NOW_S, production=True))

        assert (finding_codes(report), report.exit_code) == (["data_bound"], Exit.OK)
        assert report.findings[0].detail.startswith("the volume of n2 (4.0 GiB)")
        assert "data_bytes_max (1.0 GiB)" in report.findings[0].detail
        assert report.findings[0].todo.startswith(todo)
        assert finding_codes(diagnose(*scrapes)) == []

    @pytest.mark.parametrize(
        ("volume_mib", "todo"),
        [(100, "enlarge"), (153, "enlarge"), (160, "enlarge"), (169, "enlarge"), (170, "set data_bytes_max=4MiB ")],
    )
    def test_volume_without_room_for_a_valid_bound_is_too_small(self, volume_mib: int, todo: str) -> None:
        node = metrics(kv_disk_size_bytes=volume_mib << 20, kv_data_limit_bytes=32 << 20, kv_data_bytes=0)

        report = examine(Evidence(cluster(dict.fromkeys(NAMES, node)), now_s=NOW_S, production=True))

        (finding,) = (finding for finding in report.findings if finding.code == "data_bound")
        assert finding.todo.startswith(todo)

    @pytest.mark.parametrize(("volume_gib", "history_mib"), [(2, 94), (200, 512)])
    def test_advice_keeps_the_history_from_filling_the_lower_bound(self, volume_gib: int, history_mib: int) -> None:
        size = volume_gib * GIB
        node = metrics(kv_disk_size_bytes=size, kv_disk_free_bytes=size, kv_data_limit_bytes=size / 2)
        scrapes = cluster(dict.fromkeys(NAMES, node))

        report = examine(Evidence(scrapes, now_s=NOW_S, production=True))

        assert f"keep history_bytes_max within {history_mib}MiB" in report.findings[0].todo

    @pytest.mark.parametrize(
        "changes",
        [
            pytest.param({"kv_disk_size_bytes": 5 * GIB + (150 << 20)}, id="exactly what sizing.md asks for"),
            pytest.param({"kv_disk_size_bytes": 4 * GIB, "kv_data_limit_bytes": 789 << 20}, id="advice was followed"),
            pytest.param({"kv_disk_size_bytes": 0}, id="the file system reports no size"),
            pytest.param({"kv_disk_size_bytes": 4 * GIB, "kv_data_limit_bytes": None}, id="no bound is reported"),
        ],
    )
    def test_no_advice_without_a_bound_that_is_too_large(self, changes: dict[str, Any]) -> None:
        scrapes = cluster(dict.fromkeys(NAMES, metrics(kv_disk_free_bytes=3 * GIB, **changes)))
        assert finding_codes(examine(Evidence(scrapes, now_s=NOW_S, production=True))) == []


class TestCluster:
    def test_down_node_is_reported(self) -> None:
        members = [member("n1", "leader"), member("n2"), member("n3", reachable=False)]
        report = diagnose(*[each for each in cluster(members=members) if each.name != "n3"], unreachable_scrape())
        assert report.exit_code == Exit.ABSENT
        assert finding_codes(report) == ["endpoint_unreachable", "member_unreachable", "no_margin"]

    def test_running_member_is_not_advised_to_start(self) -> None:
        def finding_for(refusal: str | None, own: ClusterView | None, theirs: str | None = None) -> Any:
            """`refusal` is what n1 and n2 say about n3. `own` is the view of n3, and `theirs` what it says about n1."""
            members = [member("n1", "leader"), member("n2"), member("n3", reachable=False)._replace(refusal=refusal)]
            if own is not None:
                away = member("n1", reachable=False)._replace(refusal=theirs)
                own = own._replace(members=[away, member("n3")])
            seen = [scrape_of(view(name, "n1", members)) for name in ("n1", "n2")]

            report = diagnose(*seen, *([] if own is None else [scrape_of(own)]))
            (problem,) = (each for each in report.findings if each.code == "member_unreachable")
            assert "leader_not_agreed" not in finding_codes(report)
            return problem

        assert finding_for(None, None).todo.startswith("start it, with the directory that it had")

        wrong_directory = Connections(
            loop=asyncio.new_event_loop(),
            name="n1",
            own={},
            listen=Address("h", 1),
            configuration=lambda: Configuration(1, (Member("n3", "h:2", http="", voter=True, identity="lost"),)),
            last_position=lambda: (1, 1),
        ).authorize(Peer("n3", identity="new", incarnation=1, http=""))
        for own, refusals in ((None, (wrong_directory, None)), (view("n3", None, []), (None, wrong_directory))):
            lost = finding_for(refusals[0], own, refusals[1])
            assert "another data directory" in lost.detail
            assert lost.todo.startswith("kv member remove n3 --force; then kv member add")

        assert "start" not in finding_for("the certificate is for n9", None).todo.partition("; n3 runs")[0]
        assert "--listen-peer" in finding_for(None, view("n3", None, [])).todo

    def test_removed_member_that_still_runs_is_reported(self) -> None:
        two = [member("n1", "leader"), member("n2")]
        report = diagnose(
            scrape_of(view("n3", None, THREE_MEMBERS)), *[scrape_of(view(name, "n1", two)) for name in ("n1", "n2")]
        )
        assert finding_codes(report)[0] == "no_member"
        assert "leader_not_agreed" not in finding_codes(report)

    def test_unreachable_member_outside_the_given_endpoints_is_an_advisory_finding(self) -> None:
        report = diagnose(cluster()[0], unreachable_scrape(given=False))
        assert (report.exit_code, finding_codes(report)) == (Exit.OK, ["nodes_unseen"])
        assert "n2, n3" in report.findings[0].detail

    def test_lost_quorum_is_reported(self) -> None:
        members = [member("n1"), member("n2", reachable=False), member("n3", reachable=False)]
        report = diagnose(scrape_of(view("n1", None, members)))
        assert report.exit_code == Exit.REFUSED
        assert {"no_leader", "no_quorum"} <= set(finding_codes(report))

        advice = [each.todo for each in report.findings if each.code in ("member_unreachable", "no_quorum")]
        assert [each.endswith("for good: follow docs/runbooks/majority-lost.md") for each in advice] == [True] * 3

    def test_isolated_nodes_view_does_not_override_the_majority(self) -> None:
        alone = [member("n1", reachable=False), member("n2", reachable=False), member("n3", "candidate")]
        n1, n2, _ = cluster()
        report = diagnose(n1, n2, scrape_of(view("n3", None, alone, term=7)))
        assert (report.exit_code, finding_codes(report)) == (Exit.ABSENT, ["leader_not_agreed"])

    @pytest.mark.parametrize(
        ("reason", "exit_code", "advice"),
        [
            ("the disk of n3 is full, so it cannot store what the leader n1 sends", Exit.ABSENT, "disk-full.md"),
            ("n3 cannot connect to the leader n1", Exit.ABSENT, "peer addresses"),
            ("n3 is catching up after its start; it has applied entry 5", Exit.OK, "wait"),
            (
                f"no quorum: n1 announces feature level 13, but n3 needs at least 14. {UPGRADE_PATHS}",
                Exit.ABSENT,
                "upgrades.md",
            ),
        ],
    )
    def test_member_that_cannot_serve_is_named_and_leaves_no_margin(self, reason, exit_code, advice) -> None:
        members = [N1, N2, N3._replace(ready=False, not_ready=reason)]
        report = diagnose(*(scrape_of(view(each.name, "n1", members)) for each in members))
        assert (report.exit_code, finding_codes(report)) == (exit_code, ["not_ready", "no_margin"])
        assert (reason in report.findings[0].detail, advice in report.findings[0].todo) == (True, True)
        assert report.summary.endswith("0 more may fail")

    def test_ready_member_with_overdue_syncs_leaves_no_margin(self) -> None:
        alarms = [{"code": "sync_overdue", "node": "n1", "detail": "the disk of n1 does not respond within 3 s"}]
        members = [THREE_MEMBERS[0]._replace(writable=False), *THREE_MEMBERS[1:]]
        report = diagnose(*(scrape_of(view(name, "n1", members, alarms=alarms)) for name in NAMES))
        assert report.exit_code != Exit.OK
        assert any("repair its disk" in finding.todo for finding in report.findings)
        assert report.summary.endswith("0 more may fail")

    def test_ready_member_that_cannot_store_is_named_and_leaves_no_margin(self) -> None:
        members = [N1, N2, N3._replace(ready=True, writable=False)]
        report = diagnose(*(scrape_of(view(each.name, "n1", members)) for each in members))
        assert finding_codes(report) == ["not_writable", "no_margin"]
        assert report.findings[0].detail.startswith("n3 ")

    def test_two_leaders_in_one_term_are_reported(self) -> None:
        n1, _, n3 = cluster()
        report = diagnose(n1, n3, scrape_of(view("n2", "n2", THREE_MEMBERS)))
        assert (report.exit_code, finding_codes(report)) == (Exit.INTERNAL, ["two_leaders"])

    def test_even_cluster_size_is_an_advisory_finding(self) -> None:
        four = [*THREE_MEMBERS, member("n4")]
        report = diagnose(*[scrape_of(view(name, "n1", four)) for name in (*NAMES, "n4")])
        assert (report.exit_code, finding_codes(report)) == (Exit.OK, ["even_size"])

    def test_single_node_cluster_is_an_advisory_finding(self) -> None:
        report = diagnose(scrape_of(view("n1", "n1", [member("n1", "leader")])))
        assert (report.exit_code, finding_codes(report)) == (Exit.OK, ["single_node"])

    def test_digests_are_compared_at_equal_indices_only(self) -> None:
        lagging = [member("n1", "leader", digest=(20, 1)), member("n2", digest=(10, 2)), member("n3")]
        differing = [member("n1", "leader", digest=(20, 1)), member("n2", digest=(20, 2)), member("n3")]
        assert finding_codes(diagnose(*cluster(members=lagging))) == []
        report = diagnose(*cluster(members=differing))
        assert (report.exit_code, finding_codes(report)) == (Exit.INTERNAL, ["divergence"])

    def test_differing_cluster_ids_are_reported(self) -> None:
        n1, _, n3 = cluster()
        report = diagnose(n1, n3, scrape_of(view("n2", "n1", THREE_MEMBERS, cluster_id="c2")))
        assert (report.exit_code, finding_codes(report)) == (Exit.ABSENT, ["different_clusters"])

    def test_pending_handoff_writes_are_an_advisory_finding(self) -> None:
        members = [member("n1", "leader"), member("n2")._replace(intents_pending=1_200), member("n3")]
        report = diagnose(*cluster(members=members))
        assert (report.exit_code, finding_codes(report)) == (Exit.OK, ["writes_pending"])

        gone = [member("n1", "leader"), member("n2", reachable=False)._replace(intents_pending=9), member("n3")]
        assert "writes_pending" not in finding_codes(diagnose(*cluster(members=gone)))

    @pytest.mark.parametrize(("code", "expected"), [("divergence", Exit.INTERNAL), ("clock_drift", Exit.ABSENT)])
    def test_alarm_is_reported_as_a_problem(self, code: str, expected: Exit) -> None:
        alarms = [{"code": code, "node": "n2", "detail": "so far"}]
        report = diagnose(*[scrape_of(view(name, "n1", THREE_MEMBERS, alarms=alarms)) for name in NAMES])
        assert (report.exit_code, finding_codes(report)) == (expected, ["alarm"])
        assert report.findings[0].todo

    def test_lagging_member_is_reported(self) -> None:
        behind = [
            member("n1", "leader")._replace(applied_index=50_000),
            member("n2")._replace(applied_index=10),
            member("n3")._replace(applied_index=49_999),
        ]
        report = diagnose(*[scrape_of(view(name, "n1", behind, commit_index=50_000)) for name in NAMES])
        assert (report.exit_code, finding_codes(report)) == (Exit.OK, ["lag"])
        assert "n2 is 49,990 entries behind" in report.findings[0].detail


class TestFeatureLevel:
    @staticmethod
    def findings(in_use, **changes):
        """The findings of the check, if n2 has `changes` and all members know level 9."""
        members = [each._replace(feature_level_known=9) for each in THREE_MEMBERS]
        members[1] = members[1]._replace(**changes)
        evidence = Evidence([scrape_of(view("n1", "n1", members, feature_level=in_use))])
        return [(each.code, each.detail) for each in CHECKS["features"](evidence).findings]

    def test_a_member_of_an_older_version_holds_the_level_back(self):
        assert [code for code, _ in self.findings(8, feature_level_known=8)] == ["features_held_back"]

    def test_a_hold_is_shown(self):
        detail = "feature_level_max=8 on n2 holds the feature level, which is 8"
        assert self.findings(8, feature_level_max=8) == [("feature_level_held", detail)]

    def test_a_hold_below_the_level_in_use_is_not_called_a_hold(self):
        detail = "feature_level_max=8 on n2 has no effect: the feature level is 9 already, and cannot fall"
        assert self.findings(9, feature_level_max=8) == [("feature_level_hold_too_low", detail)]

    def test_a_member_that_is_down_matters_only_until_the_level_has_risen(self):
        down = {"reachable": False, "feature_level_known": None}
        assert [code for code, _ in self.findings(8, **down)] == ["feature_level_waits"]
        assert self.findings(9, **down) == []

    def test_a_refused_member_is_not_advised_to_be_removed(self):
        assert self.findings(8, reachable=False, feature_level_known=None, refusal="n2 announces feature level 8") == []


class TestNodes:
    @pytest.mark.parametrize(
        ("changes", "code", "expected"),
        [
            ({"kv_disk_free_bytes": 100.0 * (1 << 20)}, "disk_full", Exit.ABSENT),
            ({"kv_disk_free_bytes": 5.0 * GIB}, "disk_room", Exit.OK),
            ({"kv_disk_free_wanted_bytes": 90.0 * GIB}, "disk_room", Exit.OK),
            ({"sync_s": 0.2}, "disk_slow", Exit.OK),
            ({"clocks": {"n1": 0.0, "n2": 0.7, "n3": 0.0}}, "clock_off", Exit.OK),
            ({"version": "1.1"}, "versions_differ", Exit.OK),
            ({"kv_tls_certificate_expires_seconds": NOW_S - 1}, "certificate_expired", Exit.ABSENT),
            ({"kv_tls_certificate_expires_seconds": NOW_S + 3 * DAY_S}, "certificate_expires", Exit.OK),
            ({"process_open_fds": 19_000.0}, "files_open", Exit.ABSENT),
            ({"process_max_fds": 256.0}, "files_few", Exit.OK),
            ({"kv_leases": 99_000.0}, "growth", Exit.OK),
            ({"kv_sessions_open": 9_900.0}, "growth", Exit.OK),
            ({"kv_sessions_open": 10_000.0}, "bound_reached", Exit.ABSENT),
            ({"kv_answers_kept": 199_000.0}, "growth", Exit.OK),
            ({"kv_watches": 20_000.0}, "growth", Exit.OK),
            ({"kv_buffer_evictions_total": 3.0}, "clients_evicted", Exit.OK),
            ({"kv_journal_since_snapshot_bytes": 100.0 * (32 << 20)}, "log_uncovered", Exit.ABSENT),
        ],
        ids=lambda value: ",".join(value) if isinstance(value, dict) else None,
    )
    def test_finding_of_a_single_node_has_code_and_remedy(
        self, changes: dict[str, Any], code: str, expected: Exit
    ) -> None:
        report = diagnose(*cluster({"n2": metrics(**changes)}))
        assert (report.exit_code, finding_codes(report)) == (expected, [code])
        (found,) = report.findings
        assert found.todo
        assert "n2" in found.detail or code in ("growth", "bound_reached", "versions_differ")

    def test_usage_is_compared_with_the_replicated_limits(self) -> None:
        busy = cluster({"n1": metrics(kv_leases=4_900.0)})
        assert finding_codes(diagnose(*busy)) == []
        assert finding_codes(diagnose(*busy, leases_max=5_000)) == ["growth"]
        full = diagnose(*busy, leases_max=4_900)
        assert (finding_codes(full), full.exit_code) == (["bound_reached"], Exit.ABSENT)

    def test_unreadable_metrics_are_an_advisory_finding(self) -> None:
        private = errors.Unauthenticated("a token is needed", read=True)
        n1, n2, _ = cluster()
        report = diagnose(n1, n2, scrape_of(view("n3", "n1", THREE_MEMBERS), private))
        assert (report.exit_code, finding_codes(report)) == (Exit.OK, ["metrics_unreadable"])
        assert "token" in report.findings[0].todo

    def test_checks_whose_metrics_are_missing_are_skipped(self) -> None:
        old = read("# TYPE kv_raft_term gauge\nkv_raft_term 3\n")
        report = diagnose(*cluster(dict.fromkeys(NAMES, old)))
        assert (report.exit_code, finding_codes(report)) == (Exit.OK, [])

        skipped = {result.name for result in report.results if result.verdict == "skipped"}
        assert skipped == {
            "network",
            "ca",
            "disk",
            "memory",
            "sync",
            "loop",
            "clocks",
            "versions",
            "certificates",
            "files",
            "access",
            "backups",
            "growth",
        }


def test_json_report_matches_the_golden_file() -> None:
    members = [*THREE_MEMBERS, member("n4")._replace(intents_pending=3)]
    alarms = [
        {"code": "clock_drift", "node": "n2", "detail": "the clock of n2 is +2500 ms from the median"},
        {"code": "divergence", "node": "n3", "detail": "n1 and n3 hold different content at log index 1024"},
    ]
    seen = [scrape_of(view(name, "n1", members, alarms=alarms)) for name in (*NAMES, "n4")]
    text = json.dumps(diagnose(*seen).to_json(), indent=1) + "\n"

    path = GOLDEN / "doctor_json.txt"
    if os.environ.get("KV_GOLDEN") == "write":
        path.write_text(text, encoding="utf-8")
    assert path.read_text(encoding="utf-8") == text


def test_recent_stall_of_the_event_loop_is_reported() -> None:
    (finding,) = diagnose(*cluster({"n2": metrics(kv_event_loop_lag_recent_max_seconds=0.4)})).findings
    assert (finding.code, finding.detail.startswith("n2 stalled for 400")) == ("event_loop_lags", True)


@pytest.mark.parametrize(
    ("supported", "connected", "problem"), [(0, 0, "cannot run"), (1, 0, "is not connected to n3"), (1, 1, None)]
)
def test_node_without_busy_reports_is_reported(supported, connected, problem) -> None:
    samples = metrics(kv_busy_reporter_supported=supported, **{'kv_busy_reporter_connected{member="n3"}': connected})
    findings = diagnose(*cluster({"n2": samples})).findings
    assert [each.code for each in findings] == ["no_busy_reports"] * bool(problem)
    assert all(f"of n2 {problem}" in each.detail for each in findings)


def test_the_latest_syncs_count_rather_than_the_percentile_of_five_minutes() -> None:
    recovered = metrics(kv_journal_sync_recent_p99_seconds=0.4, sync_s=0.002)
    degraded = metrics(kv_journal_sync_recent_p99_seconds=0.001, sync_s=1.0)
    (finding,) = diagnose(*cluster({"n2": recovered, "n3": degraded})).findings
    assert (finding.code, "syncs of n3" in finding.detail) == ("disk_slow", True)


@pytest.mark.parametrize(
    ("installed", "code", "exit_code"), [(0, "catching_up", Exit.OK), (1, "cannot_catch_up", Exit.ABSENT)]
)
def test_snapshot_transfer_shows_progress_and_a_repeated_one_is_a_problem(installed, code, exit_code) -> None:
    catch_up = Backlog(100 << 20, 25 << 20, 3 << 20, installed)._asdict()
    report = diagnose(*cluster(members=[N1, N2, N3._replace(catch_up=catch_up)]))
    assert (report.exit_code, finding_codes(report)) == (exit_code, [code])
    assert "n3 is catching up: it has received 25.0 MiB of a snapshot of 100.0 MiB" in report.findings[0].detail


@pytest.mark.parametrize(
    ("refusal", "commit_index", "remedy"),
    [
        (ANOTHER_FOUNDING, 9, "find out which of the two holds your data"),
        (ANOTHER_CLUSTER, 9, "if n3 alone was restored"),
        (ANOTHER_CLUSTER, 1, "give all founders the same --peer"),
        ("the certificate has expired", 9, "renew the expired certificate"),
    ],
)
def test_a_refused_member_gets_the_remedy_for_its_cause(refusal: str, commit_index: int, remedy: str) -> None:
    members = [member("n1", "leader"), member("n2"), member("n3", reachable=False)._replace(refusal=refusal)]
    report = diagnose(scrape_of(view("n1", "n1", members, commit_index=commit_index)))
    (finding,) = (each for each in report.findings if each.code == "member_unreachable")
    assert finding.todo.startswith(remedy)


async def test_a_member_that_stalled_for_a_moment_is_scraped_again(monkeypatch: pytest.MonkeyPatch) -> None:
    stalled = [scrape_of(view("n1", "n1", [N1, N2, member("n3", reachable=False)])), *cluster()[1:]]
    monkeypatch.setattr("kvcli.metrics.scraping.Scraper.round", AsyncMock(side_effect=[stalled, cluster()]))
    monkeypatch.setattr(Settings, "client", Mock(side_effect=errors.CannotConnect("no settings")))
    evidence = await gather(Settings(("http://n1:1",), chosen_output=None, timeout_s=1.0))
    assert all(each.reachable for seen in evidence.views.values() for each in seen.members)


@pytest.mark.parametrize(("late", "rounds"), [("n1", 3), ("n3", 1)])
async def test_a_member_that_still_answers_polls_is_scraped_again(monkeypatch, late, rounds):
    """The only endpoint has a round trip to n1, and none to n3."""
    members = [member(name, reachable=name != late) for name in NAMES]
    scrape = AsyncMock(return_value=[scrape_of(view("n2", "n2", members))])
    monkeypatch.setattr("kvcli.metrics.scraping.Scraper.round", scrape)
    monkeypatch.setattr(Settings, "client", Mock(side_effect=errors.CannotConnect("no settings")))

    await gather(Settings(("http://n2:1",), chosen_output=None, timeout_s=1.0))
    assert scrape.await_count == rounds


@pytest.mark.parametrize(("seconds", "verdict"), [(0.05, "ok"), (0.1, "warn"), (0.35, "fail")])
def test_round_trips_are_judged_and_the_advised_timeout_passes(seconds, verdict):
    report = diagnose(*cluster({"n2": metrics(round_trip_s=seconds)}))
    assert [each.verdict for each in report.results if each.name == "network"] == [verdict]

    for finding in report.findings:
        advised_s = int(finding.todo.split("election_ms_min=")[1].split()[0]) / 1000
        tuned = metrics(round_trip_s=seconds, kv_raft_election_timeout_seconds=advised_s)
        assert not diagnose(*cluster(dict.fromkeys(NAMES, tuned))).findings


@pytest.mark.parametrize(("days", "code"), [(60, Exit.OK), (5, Exit.ABSENT)])
def test_expiring_ca_is_named_and_renewal_is_not_advised(days, code):
    end_s = NOW_S + days * DAY_S
    report = diagnose(
        *cluster({"n2": metrics(kv_tls_ca_expires_seconds=end_s, kv_tls_certificate_expires_seconds=end_s)})
    )
    assert (finding_codes(report)[-1], report.exit_code) == ("ca_expires", code)
    assert all("replace-the-ca" in finding.todo for finding in report.findings)


def test_former_member_among_the_endpoints_is_no_divergence_and_no_second_leader():
    former = view("old", "old", [member("old", "leader", digest=(9, 6))], cluster_id="c0", commit_index=8)
    assert finding_codes(diagnose(*cluster(), scrape_of(former))) == ["different_clusters"]


def test_fenced_cluster_is_not_advised_to_replace_the_restored_member():
    members = [member("n1", reachable=False)._replace(refusal=ANOTHER_CLUSTER), member("n2"), member("n3")]
    report = diagnose(scrape_of(view("n2", None, members, alarms=[{"code": "fenced", "node": "n2", "detail": ""}])))
    (todo,) = [finding.todo for finding in report.findings if finding.code == "member_unreachable"]
    assert todo.startswith("leave n1 as it is")
