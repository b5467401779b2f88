"""The overview, the views that it summarizes, and the navigation."""

from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from kvfleet.deploy import releases
from kvfleet.deploy.releases import Deployment, DeploymentStatus, Rollout, Service
from kvfleet.deploy.traffic import Phase, Traffic
from kvfleet.registry import rows
from kvstore.client import Client
from tests.support.fleet.sample_rows import write_sample_rows
from tests.support.web_page import VIEWS, MonitoredPage, levels_shown

EMPTY_CELL = "\N{EN DASH}"


def table_cells(page: Any, table: str) -> list[list[str]]:
    """The text of a table's body, once it has a row."""
    body = page.get_by_role("table", name=table, exact=True).locator("tbody")
    body.locator("tr").first.wait_for()
    return body.evaluate("body => [...body.rows].map(row => [...row.cells].map(cell => cell.innerText.trim()))")


@pytest.mark.long
def test_the_overview_shows_members_and_charts_and_keeps_raft_in_the_details(page: MonitoredPage, kv: Client) -> None:
    tab = page.go()
    tab.get_by_text("is the leader. The cluster can lose 1 node.").wait_for()
    assert tab.get_by_role("list", name="Members").locator("strong").all_inner_texts() == ["n1", "n2", "n3"]
    assert levels_shown(tab) == [
        "ONE available Needs 1 of 3 nodes. 2 more may fail.",
        "QUORUM available Needs 2 of 3 nodes. 1 more may fail.",
        "ALL available Needs 3 of 3 nodes. No more may fail.",
    ]

    tab.get_by_text("0 services").wait_for(state="attached")
    assert tab.get_by_role("region", name="Services").count() == 0
    for chart in ("Requests", "Latency"):
        tab.get_by_role("figure", name=chart, exact=True).locator("canvas").wait_for()

    assert tab.get_by_text("Commit index", exact=True).is_hidden()
    tab.get_by_text("Member details").click()
    tab.get_by_text("Commit index", exact=True).wait_for()
    tab.get_by_text(kv.cluster().cluster_id).wait_for()


@pytest.mark.long
def test_the_overview_shows_a_hold_of_the_feature_level(page: MonitoredPage, kv: Client) -> None:
    cluster = kv.cluster_document()
    level = cluster["feature_level"]
    cluster["members"][1]["feature_level_max"] = level
    page.page.route("**/v1/cluster", lambda route: route.fulfill(json=cluster))

    tab = page.go()
    tab.get_by_text("The feature level is held").wait_for()
    tab.get_by_text("Member details").click()
    shown = [row[-1] for row in table_cells(tab, "Raft state of the members")]
    assert shown == [f"{level}", f"{level}, held at {level}", f"{level}"]


@pytest.mark.long
@pytest.mark.parametrize(
    "fault",
    [{"ready": False, "not_ready": "no leader is known"}, {"writable": False}],
    ids=["not ready", "not writable"],
)
def test_a_member_that_cannot_serve_shows_its_pending_writes(page: MonitoredPage, kv: Client, fault: dict) -> None:
    cluster = kv.cluster_document() | {"leader": None}
    cluster["members"][0] |= {"reachable": True, "intents_pending": 2, **fault}
    page.page.route("**/v1/cluster", lambda route: route.fulfill(json=cluster))

    card = page.go().get_by_role("list", name="Members").get_by_role("listitem").first
    assert "2 writes pending" in card.inner_text()


@pytest.mark.long
def test_the_tab_for_services_is_shown_only_while_there_are_some(page: MonitoredPage, kv: Client) -> None:
    link = page.go("receipts").get_by_role("navigation").get_by_role("link", name="Services")
    assert link.is_hidden()
    try:
        write_sample_rows(kv)
        link.wait_for()
    finally:
        kv.delete_range(prefix="fleet/")
    link.wait_for(state="hidden")

    page.go("services")  # a bookmark still works
    assert link.is_visible()


@pytest.fixture
def fleet_rows(kv: Client) -> Iterator[None]:
    write_sample_rows(kv)
    yield
    kv.delete_range(prefix="fleet/")


@pytest.mark.usefixtures("fleet_rows")
@pytest.mark.long
def test_services_and_schedules_share_one_table_with_failures_first(page: MonitoredPage, kv: Client) -> None:
    tab = page.go()
    tab.get_by_role("region", name="Services").get_by_text("3 failing").wait_for()

    page.go("services")
    assert [row[:6] for row in table_cells(tab, "Services")] == [
        ["backup", "failed\ndisk full", EMPTY_CELL, "0 3 * * *\nschedule, UTC", EMPTY_CELL, "web-1"],
        ["db", "unhealthy\ndb-1 on web-1: refused", "0 of 1", EMPTY_CELL, EMPTY_CELL, "web-1"],
        ["mail", "crashing\nmail-1 on web-1: exit status 1", "0 of 1", "#1 mail==1.4\nby ci", "3", "web-1"],
        ["api", "healthy", "1 of 1\n(1-1) cpu 0.91 of 0.8", "#7 api==1.4\nby ci", "1", "web-1"],
    ]

    tab.get_by_role("link", name="api", exact=True).click()
    assert [row[:6] for row in table_cells(tab, "Instances")] == [["api-1", "healthy", "web-1", "[::1]:1", "7", "1"]]
    assert [row[:4] for row in table_cells(tab, "Releases")] == [["#7", "api==1.4", "success", "ci"]]

    kv.delete(f"{rows.HOSTS_PREFIX}web-1", level="all")
    page.go("services").get_by_text("No agent runs schedules.").wait_for()
    assert [row[1].splitlines()[0] for row in table_cells(tab, "Services")] == [
        "agent down",
        "no agent",
        "agent down",
        "down",
    ]


@pytest.mark.usefixtures("fleet_rows")
@pytest.mark.long
def test_canary_shows_its_traffic_share_and_remaining_observation_time(page: MonitoredPage, kv: Client) -> None:
    traffic = Traffic(
        candidate=8, share=0.1, phase=Phase.WATCHING, since_ms=1_000, watch_ms=300_000, silent_since_ms=121_000
    )
    deployment = Deployment(
        release=8, version="api==1.5", status=DeploymentStatus.IN_PROGRESS, created_at_ms=0, updated_at_ms=0
    )
    rollout = Rollout(good=7, deployments=(deployment,), traffic=traffic)
    kv.put(
        f"{releases.SERVICES}api",
        msgspec.json.encode(Service(release=8, replicas=3, held=1, held_range=(1, 4))),
        level="all",
    )
    kv.put(f"{releases.ROLLOUTS}api", msgspec.json.encode(rollout), level="all")

    tab = page.go("services")
    tab.get_by_text("canary", exact=True).wait_for()
    assert table_cells(tab, "Services")[-1][1:3] == [
        "canary\nRelease 8 gets 10 % for 180 s more, paused while the agent of a HAProxy host is silent",
        "1 of 3\n(1-4) cpu 0.91 of 0.8",
    ]


@pytest.mark.long
def test_locks_are_listed_with_holder_and_waiters(page: MonitoredPage, kv: Client) -> None:
    leases = [kv.grant(600) for _ in range(3)]
    first = kv.put(f"jobs/nightly/{leases[1]:016x}", "web-2", lease=leases[1])  # as the Python client names it
    kv.put(f"jobs/nightly/{leases[0]:x}", "web-1", lease=leases[0])  # as etcd's clients do
    kv.put("sessions/abc", "no lock", lease=leases[2])

    with kv.lock("real", 600, value=b"this test"):
        kv.put("jobs/applied", "everywhere", level="all")
        listed = table_cells(page.go("locks"), "Locks and leaders")
        page.go().get_by_role("region", name="Locks and leaders").get_by_text("2 held").wait_for()

    assert [[name, holder, waiting] for name, holder, _, waiting, _, _ in listed] == [
        ["jobs/nightly", "web-2", "1"],
        ["real", "this test", "0"],
    ]
    _, _, held_since, _, token, _ = listed[0]
    assert held_since.endswith(" ago")
    assert token == str(first.revision)

    for lease in leases:
        kv.revoke(lease)


@pytest.mark.long
def test_missing_members_do_not_run_into_the_error_message(page: MonitoredPage) -> None:
    script = """import("/ui/notice.js").then(({ problemNotice }) => {
        const notice = problemNotice({ message: "2 are needed", body: { missing: ["n2", "n3"] } });
        return [...notice.querySelectorAll("p")].map((paragraph) => paragraph.textContent);
    })"""
    assert page.go("receipts").evaluate(script) == ["2 are needed", "Missing: n2, n3."]


@pytest.mark.long
def test_an_empty_chart_shows_the_last_minute(page: MonitoredPage) -> None:
    script = """import("/ui/charts.js").then(async ({ Chart }) => {
        const chart = new Chart("Empty", "", [{ label: "none", colour: "--soft" }], String);
        document.body.append(chart.figure);
        chart.fit();
        await new Promise(requestAnimationFrame);
        return [chart.plot.scales.x.min, chart.plot.scales.x.max];
    })"""
    tab = page.go("receipts")
    now_s = 1_800_000_000
    tab.clock.set_fixed_time(now_s)

    assert tab.evaluate(script) == [now_s - 60, now_s]


@pytest.mark.long
def test_durations_have_whole_units(page: MonitoredPage) -> None:
    script = """import("/ui/format.js").then(({ age, seconds }) =>
        [age(0, 61200), age(0, 999), age(0, 7199000), age(5, 0), seconds(120), seconds(61.2), seconds(0.00125)])"""
    assert page.go("receipts").evaluate(script) == ["1 min", "0 s", "1 h", "0 s", "2 min", "1 min 1 s", "1.25 ms"]


@pytest.mark.usefixtures("fleet_rows")
@pytest.mark.long
def test_every_view_can_be_reached_without_scrolling_sideways(page: MonitoredPage) -> None:
    tab = page.go("receipts")
    links = tab.get_by_role("navigation").get_by_role("link")
    links.filter(has_text="Services").wait_for()

    for width in (1440, 1024, 390):
        tab.set_viewport_size({"width": width, "height": 800})
        tab.get_by_text("More", exact=True).click()
        boxes = links.evaluate_all("links => links.map(link => link.getBoundingClientRect().toJSON())")
        assert len(boxes) == len(VIEWS)
        assert all(0 <= box["left"] < box["right"] <= width for box in boxes)
        tab.get_by_role("link", name="Receipts", exact=True).click()
        assert links.all_inner_texts() == ["Overview", "Keys", "Services", "Locks", "Streams", "Watch", "Activity"]
