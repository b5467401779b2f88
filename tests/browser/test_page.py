"""Every view of the web page, used as a person uses it."""

import time
from typing import Any

import pytest

from kvcluster.supervisor import Cluster
from kvstore import availability
from kvstore.client import Client, KeyPart
from tests.support import commands
from tests.support.web_page import AXE, VIEWS, MonitoredPage, accessibility_violations, button, pick


def test_the_tree_stays_open_while_keys_are_saved_added_and_deleted(page: MonitoredPage, kv: Client) -> None:
    for name in ("open/shop/color", "open/shop/size", "open/mail/host"):
        kv.put(name, "1")
    shown = page.go("keys?prefix=open%2f")
    pick(shown, "mail/", "shop/", "color")

    def tree_is(*names: str) -> None:
        script = "names => [...document.querySelectorAll('.tree .name')].map(each => each.textContent).join() == names"
        while not shown.evaluate(script, ",".join(names)):
            assert time.monotonic() < ends, shown.get_by_role("treeitem").all_inner_texts()
            shown.wait_for_timeout(20)

    ends = time.monotonic() + 120
    button(shown, "Edit").click()
    shown.get_by_label("Value", exact=True).fill("2")
    button(shown, "Save").click()
    button(shown, "Edit").wait_for()
    tree_is("mail/", "host", "shop/", "color", "size")
    button(shown, "New key").click()
    shown.get_by_label("Key", exact=True).fill("open/shop/logo")
    button(shown, "Put").click()
    tree_is("mail/", "host", "shop/", "color", "logo", "size")
    shown.get_by_text("4 keys", exact=True).wait_for()
    pick(shown, "host")
    shown.get_by_role("heading", name="open/mail/host").wait_for()
    button(shown, "Delete").click()
    button(shown.get_by_role("dialog"), "Delete").click()
    tree_is("shop/", "color", "logo", "size")


def test_replacing_valid_json_by_broken_json_asks_first(page: MonitoredPage, kv: Client) -> None:
    kv.put("limits", '{"burst": 5}')
    shown = page.go("keys?key=limits")
    dialog = shown.get_by_role("dialog", name="Save invalid JSON?")
    button(shown, "Edit").click()
    shown.get_by_label("Value", exact=True).fill('{"burst": 5,}')
    button(shown, "Save").click()
    button(dialog, "Cancel").click()
    shown.locator("dialog").wait_for(state="detached")
    assert kv.get_value("limits") == b'{"burst": 5}'
    button(shown, "Save").click()
    button(dialog, "Save anyway").click()
    shown.get_by_text("Committed", exact=True).wait_for()
    assert kv.get_value("limits") == b'{"burst": 5,}'


def test_a_key_is_put_seen_in_the_tree_edited_and_deleted(page: MonitoredPage, kv: Client) -> None:
    shown = page.go("keys")
    button(shown, "New key").click()
    shown.get_by_label("Key", exact=True).fill("shop/teas/assam")
    shown.get_by_label("Value", exact=True).fill('{"price": 12345678901234567890}')
    button(shown, "Put").click()
    shown.get_by_text("Put shop/teas/assam: revision").wait_for()
    assert kv.get_value(b"shop/teas/assam") == b'{"price": 12345678901234567890}'
    # All digits are kept: it was not made a number on the way.
    assert '"price": 12345678901234567890' in shown.get_by_label("Value", exact=True).inner_text()
    chosen = shown.get_by_role("treeitem", selected=True)
    assert chosen.inner_text() == "assam"
    button(shown, "Hex").click()
    assert shown.get_by_label("Value", exact=True).inner_text().startswith("00000000  7b 22 70")
    button(shown, "Edit").click()
    shown.get_by_label("Value", exact=True).fill('"sold out"')
    button(shown, "Save").click()
    shown.get_by_text("Committed", exact=True).wait_for()
    assert kv.get_value(b"shop/teas/assam") == b'"sold out"'
    button(shown, "Delete").click()
    shown.get_by_role("dialog").get_by_role("button", name="Delete", exact=True).click()
    shown.get_by_text("The key does not exist").wait_for()
    shown.get_by_text("Deleted shop/teas/assam: revision").wait_for()
    assert kv.get(b"shop/teas/assam") is None


def test_an_edit_whose_condition_fails_says_that_nothing_was_changed(page: MonitoredPage, kv: Client) -> None:
    kv.put(b"raced", b"1")
    shown = page.go("keys?key=raced")
    button(shown, "Edit").click()
    kv.put(b"raced", b"2")
    shown.get_by_label("Value", exact=True).fill("3")
    button(shown, "Save").click()
    alert = shown.get_by_role("alert").filter(has_text="412")
    alert.wait_for()
    assert "Nothing was changed." in alert.inner_text()
    assert kv.get_value(b"raced") == b"2"


def test_a_write_at_level_one_is_pending_and_its_receipt_is_followed(page: MonitoredPage, kv: Client) -> None:
    shown = page.go("keys")
    button(shown, "New key").click()
    shown.get_by_label("Key", exact=True).fill("hasty")
    shown.get_by_label("Value", exact=True).fill("at once")
    shown.get_by_label("Level", exact=True).select_option("one")
    assert shown.get_by_label("Condition", exact=True).is_disabled()
    button(shown, "Put").click()
    receipt = shown.locator(".notice a").inner_text()
    shown.locator(".notice a").click()
    shown.get_by_text(f"{receipt}: committed").or_(shown.get_by_text(f"{receipt}: pending")).wait_for()
    own = shown.get_by_role("table", name="Writes at level one").locator("tbody tr")
    own.filter(has_text="committed").wait_for()
    assert receipt in own.inner_text()
    assert kv.get_value(b"hasty") == b"at once"


def test_a_link_to_a_key_opens_its_folder_and_text_finds_keys_anywhere(page: MonitoredPage, kv: Client) -> None:
    for name in (b"links/deep/down/Target", b"links/deep/other", b"links/target-2"):
        kv.put(name, b"x")
    shown = page.go("keys?key=links%2Fdeep%2Fdown%2FTarget")
    chosen = shown.get_by_role("treeitem", selected=True)
    chosen.wait_for()
    assert chosen.inner_text() == "Target"
    assert shown.get_by_role("treeitem", name="other").count() == 1
    shown.get_by_label("Prefix", exact=True).fill("links/")
    shown.get_by_label("Contains", exact=True).fill("target")
    button(shown, "Show").click()
    shown.get_by_text("2 of 3 keys").wait_for()
    assert shown.get_by_role("treeitem").all_inner_texts() == ["deep/down/Target", "target-2"]
    shown.get_by_label("Contains", exact=True).fill("nowhere")
    button(shown, "Show").click()
    shown.get_by_text("No key contains nowhere and begins with links/.").wait_for()


def test_databases_and_colons_are_folders_and_a_collection_shows_its_elements(page: MonitoredPage, kv: Client) -> None:
    kv.restore([KeyPart(b"__db7__::1:session%d" % number, "string", [b"x"], 7_200_000) for number in range(40)])
    kv.restore([KeyPart(b"__db7__:user:ada", "hash", [(b"f%d" % number, b"<b>\xff") for number in range(150)])])
    shown = page.go("keys?prefix=__db7")
    shown.get_by_role("treeitem", name="Redis database 7 41").click()
    shown.get_by_role("treeitem", name=":1: 40").wait_for()
    shown.get_by_role("treeitem", name="user:").click()
    shown.get_by_role("treeitem", name="ada hash").click()
    shown.get_by_text("100 of 150 are shown.").wait_for()
    button(shown, "Show more").click()
    assert shown.get_by_role("row", name="f149").inner_text().split() == ["f149", "<b>\\xff"]
    button(shown, "Delete").click()
    shown.get_by_role("dialog").get_by_role("button", name="Delete").click()
    shown.get_by_text("Committed", exact=True).wait_for()
    assert kv.count_keys("__db7__:") == (40, 0, 0)
    shown.get_by_role("treeitem", name=":1: 40").click()
    shown.get_by_role("treeitem", name="session0").click()
    shown.get_by_text("in 1 h 5").wait_for()
    kv.delete_keys("__db7__:")


def test_usage_leads_from_a_database_to_its_largest_key(page: MonitoredPage, kv: Client) -> None:
    kv.put(b"usage", b"x")
    kv.restore([KeyPart(b"__db8__:jobs:mail", "list", [bytes(1 << 20)]), KeyPart(b"__db8__:tags", "set", [b"x"])])
    shown = page.go("usage")
    shown.get_by_role("region", name="Databases").get_by_role("link", name="8", exact=True).click()
    shown.get_by_text("2 keys with the prefix __db8__:, 1 MiB").wait_for()
    assert shown.get_by_role("row", name="__db8__:jobs: 1 1 MiB 100 %").count() == 1
    shown.get_by_role("link", name="__db8__:jobs:mail").click()
    shown.get_by_role("columnheader", name="Element").wait_for()
    kv.delete_keys("__db8__:")


def test_bytes_that_are_no_text_are_shown_and_edited_as_bytes(page: MonitoredPage, kv: Client) -> None:
    kv.put(b"raw/\xff\x00", bytes(range(256)))
    kv.put(b"raw/lines", b"a\r\nb")
    shown = page.go("keys?prefix=raw%2f")
    pick(shown, r"\xff\x00")
    assert button(shown, "Text").is_disabled()
    button(shown, "Edit").click()
    assert shown.get_by_label("Format", exact=True).input_value() == "hex"
    shown.get_by_label("Value", exact=True).fill("00 ff 0")
    button(shown, "Save").click()
    shown.get_by_text("The value is not hexadecimal").wait_for()
    shown.get_by_label("Value", exact=True).fill("00 ff 0a")
    button(shown, "Save").click()
    shown.get_by_text("Committed", exact=True).wait_for()
    assert kv.get_value(b"raw/\xff\x00") == b"\x00\xff\n"
    # The field for text would change the line ends.
    pick(shown, "lines")
    shown.get_by_role("heading", name="raw/lines").wait_for()
    button(shown, "Edit").click()
    assert shown.get_by_label("Format", exact=True).input_value() == "hex"


HOSTILE = b"<img src=x onerror=alert(1)>"


def test_hostile_keys_and_values_are_text_everywhere(page: MonitoredPage, kv: Client) -> None:
    value = b"<script>alert(2)</script><b>"
    lease = kv.grant(600)
    kv.put(HOSTILE, value, lease=lease)
    kv.put(HOSTILE, value + b"\xe2\x80\xae", lease=lease)
    shown = page.go("keys?prefix=%3c")
    pick(shown, HOSTILE.decode())
    assert shown.get_by_label("Value", exact=True).inner_text().startswith(value.decode())
    button(shown, "History").click()
    button(shown, "Edit from this value").or_(shown.get_by_role("button", name="View revision").first).click()
    button(shown, "Edit from this value").wait_for()
    page.go(f"leases?id={lease}").get_by_role("link", name=HOSTILE.decode()).wait_for()
    page.go("watch?prefix=%3c")
    shown.get_by_text("Watching the prefix").wait_for()
    kv.put(HOSTILE, value)
    shown.get_by_role("log").get_by_text(value.decode()).wait_for()
    assert shown.locator("main img, main script, main b").count() == 0
    kv.revoke(lease)


def test_the_history_has_every_change_and_brings_a_value_back(page: MonitoredPage, kv: Client) -> None:
    for value in (b"red", b"green"):
        kv.put(b"colour", value)
    kv.delete(b"colour")
    kv.put(b"colour", b"blue")
    shown = page.go("keys?key=colour")
    button(shown, "History").click()
    rows = shown.get_by_role("table", name="History of the key").locator("tbody tr")
    rows.nth(3).wait_for()
    assert [rows.nth(at).locator(".tag").inner_text() for at in range(4)] == ["put", "delete", "put", "put"]
    rows.nth(3).get_by_role("button").click()
    button(shown, "Edit from this value").click()
    button(shown, "Save").click()
    shown.get_by_text("Committed", exact=True).wait_for()
    assert kv.get_value(b"colour") == b"red"


def test_a_watch_shows_changes_as_they_happen(page: MonitoredPage, kv: Client) -> None:
    shown = page.go("watch")
    shown.get_by_text("Watching all keys.").wait_for()
    kv.put(b"live/0", b"seen without a click")
    shown.get_by_role("log").get_by_text("seen without a click").wait_for()
    shown.get_by_label("Key or prefix", exact=True).fill("live/")
    button(shown, "Watch").click()
    shown.get_by_text("Watching the prefix 'live/'.", exact=True).wait_for()
    kv.put(b"live/1", b"first")
    kv.put(b"other", b"not told")
    kv.delete(b"live/1")
    rows = shown.get_by_role("log").locator(".event")
    rows.nth(1).wait_for()
    assert [rows.nth(at).locator(".tag").inner_text() for at in range(2)] == ["delete", "put"]
    assert rows.nth(1).locator(".preview").inner_text() == "first"
    shown.get_by_text("Watching the prefix 'live/'. 2 changes.").wait_for()
    button(shown, "Stop").click()
    shown.get_by_text("Stopped.").wait_for()


def test_streams_are_shown_with_their_group_backlogs(page: MonitoredPage, kv: Client) -> None:
    kv.add_group("orders/new", "billing", after="0")
    for number in range(3):
        kv.publish("orders/new", {"n": str(number)})
    kv.consume("orders/new", "billing", "c", limit=1)
    shown = page.go("streams")
    listed = shown.get_by_role("table", name="Streams").locator("tbody tr").filter(has_text="orders/new")
    listed.wait_for()
    assert listed.locator("td").all_inner_texts()[:5] == ["orders/new", "2", "1", "1", "3"]
    page.go().get_by_role("region", name="Events").get_by_role("listitem").get_by_text("2 waiting").wait_for()
    shown.get_by_role("link", name="orders/new").click()
    groups = shown.get_by_role("table", name="Groups").locator("tbody tr")
    groups.first.wait_for()
    assert groups.locator("td").all_inner_texts() == ["billing", "2", "1", "0", "1"]
    newest = shown.get_by_role("table", name="Newest events").locator("tbody tr")
    assert newest.nth(0).locator("td").last.inner_text() == "n=2"
    kv.delete_stream("orders/new")
    shown.get_by_role("link", name="All streams").click()
    shown.get_by_text("No streams.").wait_for()


def test_a_lease_is_granted_kept_alive_and_revoked(page: MonitoredPage, kv: Client) -> None:
    shown = page.go("leases")
    shown.get_by_label("TTL in seconds", exact=True).fill("120")
    button(shown, "Grant a lease").click()
    shown.get_by_text("Granted lease").wait_for()
    lease = max(kv.leases())
    kv.put(b"leased", b"1", lease=lease)
    page.go("keys")
    page.go("leases")
    shown.get_by_role("listitem").filter(has_text=f"Lease {lease}").get_by_text("2 min, leased").wait_for()
    button(shown, f"Lease {lease}").click()
    shown.get_by_role("link", name="leased").wait_for()
    replaced = button(shown, "Revoke").element_handle()
    button(shown, "Keep alive").click()
    shown.get_by_text(f"Lease {lease} renewed for 2 min").wait_for()
    replaced.wait_for_element_state("hidden")  # the panel is drawn again, which would swallow a click
    button(shown, "Revoke").click()
    shown.get_by_role("dialog").get_by_text("1 key will be deleted").wait_for()
    shown.get_by_role("dialog").get_by_role("button", name="Revoke", exact=True).click()
    shown.get_by_text(f"Revoked lease {lease}; 1 key deleted").wait_for()
    assert lease not in kv.leases()
    assert kv.get(b"leased") is None


def test_calculator_matches_the_library(page: MonitoredPage) -> None:
    shown = page.go("odds")
    shown.get_by_label("Numbers of nodes", exact=True).fill("3,4")
    shown.get_by_label("Down, % of the time", exact=True).fill("10")
    button(shown, "Compute").click()
    rows = shown.get_by_role("table", name="Odds").locator("tbody tr")
    shown.get_by_text("94.77 %").wait_for()
    assert f"{availability.raft_survival(3, 0.1):.2%}".replace("%", " %") in rows.nth(0).inner_text()
    assert f"{availability.raft_survival(4, 0.1):.2%}".replace("%", " %") in rows.nth(1).inner_text()
    assert "too high" in rows.nth(1).inner_text()
    rows.nth(0).get_by_text("this cluster").wait_for()
    served = shown.locator(".served li")
    shown.get_by_label("n1 fails", exact=True).check()
    served.nth(1).filter(has_text="QUORUM is available").wait_for()
    shown.get_by_label("n2 fails", exact=True).check()
    served.nth(1).filter(has_text="QUORUM is unavailable").wait_for()
    served.nth(0).filter(has_text="ONE is available").wait_for()


def test_a_report_is_shown_and_can_do_nothing_else(page: MonitoredPage) -> None:
    shown = page.go("reports")
    button(shown, "Open kill-7").click()
    report = shown.frame_locator("iframe")
    report.locator("h1").wait_for()
    report.locator("body").filter(has_text="failed").wait_for()
    # Its script has run, and it is cut off from this page and from the node.
    report.locator(".cursor").nth(2).wait_for(state="attached")
    assert report.locator(".cursor").count() == 3
    frame = next(each for each in shown.frames if each != shown.main_frame)
    assert frame.evaluate("self.origin") == "null"
    assert frame.evaluate("fetch('/v1/kv').then(() => 'answered', () => 'refused')") == "refused"
    shown.get_by_role("button", name="All reports").click()
    shown.get_by_text("1 report", exact=True).wait_for()
    page.problems = [each for each in page.problems if "connect" not in each and "'/v1/kv'" not in each]


def test_charts_are_drawn_from_the_metrics(page: MonitoredPage, kv: Client) -> None:
    shown = page.go("activity")
    quorum = shown.get_by_role("figure", name="Requests by level").get_by_role("listitem").filter(has_text="quorum")
    latency = shown.get_by_role("figure", name="Latency")

    def drawn() -> bool:
        rate, times = quorum.inner_text(), latency.inner_text()
        return "0/s" not in rate.split() and "\N{EN DASH}" not in rate and ("ms" in times or "µs" in times)

    ends = time.monotonic() + 60
    while not drawn():
        assert time.monotonic() < ends, (quorum.inner_text(), latency.inner_text())
        shown.evaluate("fetch('/v1/kv/charted', {method: 'PUT', body: 'x'})")
        shown.wait_for_timeout(100)
    assert shown.locator("canvas").count() == 9


def test_charts_include_history_from_before_the_page_was_opened(page: MonitoredPage) -> None:
    asked: list[str] = []
    page.page.on("request", lambda request: asked.append(request.url))
    minute = [
        {"time": 1000.0 + 10 * at, "text": f'kv_requests_total{{kind="read",outcome="ok"}} {70 * at}.0'}
        for at in range(7)
    ]
    page.page.route("**/v1/metrics/recent", lambda route: route.fulfill(json={"samples": minute}))
    shown = page.go("activity")
    figure = shown.get_by_role("figure", name="Requests by outcome")
    figure.locator("canvas").wait_for()
    plot = figure.locator(".u-over")
    plot.hover(position={"x": 3 * plot.bounding_box()["width"] / 4, "y": 20})
    figure.get_by_text("7/s").wait_for()
    assert sum(url.endswith("/v1/metrics/recent") for url in asked) == 1


def test_everything_is_reached_by_the_keyboard(page: MonitoredPage, kv: Client) -> None:
    kv.put(b"keyboard/deep/key", b"typed")
    shown = page.go("keys?prefix=keyboard")
    shown.get_by_text("keyboard/", exact=True).wait_for()
    shown.keyboard.press("Tab")
    assert shown.evaluate("document.activeElement.id") == "skip"
    for _ in range(30):
        if shown.evaluate("document.activeElement.getAttribute('role')") == "tree":
            break
        shown.keyboard.press("Tab")
    for key, name in (("Enter", "deep/"), ("ArrowDown", None), ("ArrowRight", "key"), ("ArrowDown", None)):
        shown.keyboard.press(key)
        if name:
            shown.get_by_role("treeitem").filter(has=shown.get_by_text(name, exact=True)).wait_for()
    shown.keyboard.press("Enter")
    shown.get_by_role("heading", name="keyboard/deep/key").wait_for()
    button(shown, "Edit").wait_for()
    for _ in range(30):
        shown.keyboard.press("Tab")
        if shown.evaluate("document.activeElement.textContent") == "Edit":
            break
    shown.keyboard.press("Enter")
    shown.keyboard.type(", by hand")
    shown.keyboard.press("Tab")
    for _ in range(10):
        if shown.evaluate("document.activeElement.textContent") == "Save":
            break
        shown.keyboard.press("Tab")
    shown.keyboard.press("Enter")
    shown.get_by_text("Committed", exact=True).wait_for()
    assert kv.get_value(b"keyboard/deep/key") == b"typed, by hand"


def test_a_phone_has_room_for_every_view(phone: MonitoredPage, kv: Client) -> None:
    kv.put(b"phone/" + b"long" * 40, b"v" * 500)
    for view in (*VIEWS, "keys?prefix=phone&key=phone%2f" + "long" * 40):
        shown = phone.go(view)
        shown.locator("main > :not(h1):visible").first.wait_for()
        assert shown.evaluate("document.documentElement.scrollWidth <= innerWidth"), view
    shown.get_by_role("button", name="All keys").click()
    shown.get_by_role("tree").wait_for()


@pytest.mark.skipif(not AXE.exists(), reason="axe-core is not there; cluster/install-extras.sh fetches it")
@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_axe_finds_no_serious_violation(browser: Any, cluster: Cluster, kv: Client, scheme: str) -> None:
    kv.put(b"axe/key", b'{"a": 1}')
    watched = MonitoredPage(browser, cluster.endpoints[0], scheme=scheme)
    found = {}
    for view in (*VIEWS, "keys?prefix=axe&key=axe%2fkey", "watch?prefix=axe"):
        shown = watched.go(view)
        if "key=" in view:
            button(shown, "History").click()
            shown.get_by_text("This is the complete history.").or_(shown.get_by_text("The history reaches")).wait_for()
        elif view.startswith("watch?"):
            shown.get_by_text("Watching the prefix").wait_for()
            kv.put(b"axe/key", b'{"a": 2}')
            shown.get_by_role("log").locator(".event").first.wait_for()
        else:
            shown.locator("main > :not(h1):visible").first.wait_for()
        if wrong := accessibility_violations(shown):
            found[view] = wrong
    assert found == {}
    watched.close()


def test_overview_shows_down_members_and_loss_of_its_own_node(page: MonitoredPage, cluster: Cluster) -> None:
    shown = page.go()
    shown.get_by_text("The cluster can lose 1 node.").wait_for()
    leader = cluster.wait_leader()
    follower = next(name for name in ("n2", "n3") if name != leader)
    cluster.kill(follower)
    card = shown.get_by_role("list", name="Members").get_by_role("listitem").filter(has_text=f"remove {follower} ")
    card.get_by_text("unreachable").wait_for()
    shown.get_by_text(f"{follower} is unreachable. If one more node fails, writes stop.").wait_for()
    remove, add = card.locator("code").all_inner_texts()
    assert remove in commands.kv("doctor", "--endpoints", cluster.endpoints[0]).stdout
    assert add.startswith(f"kv member add {follower} 127.0.0.1:")
    page.go("odds")
    assert shown.get_by_label(f"{follower} is down", exact=True).is_checked()
    served = shown.locator(".served li")
    served.nth(1).filter(has_text="QUORUM is available").wait_for()
    served.nth(2).filter(has_text="ALL is unavailable").wait_for()
    shown.get_by_label("n1 fails", exact=True).check()
    served.nth(1).filter(has_text="QUORUM is unavailable").wait_for()
    page.go()
    shown.get_by_role("status").first.filter(has_text="2 of 3 up").wait_for()
    cluster.restart(follower)
    shown.get_by_text("The cluster can lose 1 node.").wait_for()
    cluster.kill("n1")
    alert = shown.get_by_role("alert").filter(has_text="This node does not respond.")
    alert.wait_for()
    assert shown.get_by_role("status").first.inner_text() == "No response"
    # What it told before stays in sight and is said to be old; its verdict does not, and the others' pages are offered.
    shown.get_by_text("The members below are shown as n1 last reported them.").wait_for()
    assert shown.get_by_text("The cluster can lose 1 node.").count() == 0
    for name, address, link in zip(("n2", "n3"), cluster.endpoints[1:], alert.get_by_role("link").all(), strict=True):
        assert (link.inner_text(), link.get_attribute("href")) == (f"Page of {name}", f"{address}/ui")
    cluster.restart("n1")
    alert.wait_for(state="detached")
    shown.get_by_text("The cluster can lose 1 node.").wait_for()


@pytest.mark.long
def test_without_a_majority_the_page_says_so_and_reads_at_level_one(
    page: MonitoredPage, cluster: Cluster, kv: Client
) -> None:
    kv.put(b"alone", b"1", level="all")  # so that the last one alive has applied it
    for name in ("n2", "n3"):
        cluster.kill(name)
    shown = page.go()
    shown.get_by_text("Only level one works until a leader is elected.").wait_for()
    page.go("keys")
    shown.get_by_role("alert").filter(has_text="503").wait_for()
    button(shown, "Read at level one").click()
    shown.get_by_text("alone", exact=True).click()
    button(shown, "Edit").click()
    shown.get_by_label("Value", exact=True).fill("2")
    button(shown, "Save").click()
    alert = shown.get_by_role("alert").filter(has_text="503")
    alert.wait_for()
    assert "Nothing was changed." in alert.inner_text()
    for name in ("n2", "n3"):
        cluster.start(name)
    cluster.wait_ready(("n1", "n2", "n3"), 60.0)
    button(shown, "Save").click()
    shown.get_by_text("Committed", exact=True).wait_for()
