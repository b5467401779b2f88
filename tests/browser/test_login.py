"""The web page of a cluster that requires a login."""

from collections.abc import Iterator
from typing import Any

import pytest

from kvcluster.supervisor import Cluster
from kvstore.client import Client, Put
from tests.support.web_page import MonitoredPage

PASSWORD = "long enough"


@pytest.fixture
def root_client(cluster: Cluster, kv: Client) -> Iterator[Client]:
    """Enables auth, and provides a client logged in as root. The user app may use app/, and read shared/motd."""
    kv.put(b"app/a", b"1")
    kv.add_role("apps")
    kv.grant_permission("apps", ["read", "write"], start=b"app/", end=b"app0")
    kv.grant_permission("apps", ["read"], prefix=b"app/many/")
    kv.grant_permission("apps", ["read"], key=b"shared/motd")
    kv.batch([Put(key, "") for key in ("shared/motd", "shared/secret", *(f"app/many/{n}" for n in range(350)))])
    kv.publish("app/events", {"a": "b"})
    kv.add_user("app", PASSWORD)
    kv.grant_role("app", "apps")
    kv.enable_auth(PASSWORD)

    with Client(cluster.endpoints, user="root", password=PASSWORD, timeout_s=30.0) as root:
        # A write at ALL returns once every node has applied what precedes it.
        root.put(b"app/a", b"1", level="all")
        yield root
        root.disable_auth()
        for prefix in ("app/", "shared/"):
            root.delete_keys(prefix)
        root.put(b"app/a", b"1", level="all")


def log_in(page: Any, user: str, password: str) -> None:
    page.get_by_label("User", exact=True).fill(user)
    page.get_by_label("Password", exact=True).fill(password)
    page.get_by_role("button", name="Log in", exact=True).click()


def test_logged_in_user_determines_what_is_visible(page: MonitoredPage, root_client: Client) -> None:
    tab = page.go()
    log_in(tab, "app", "not the password")
    dialog = tab.get_by_role("dialog")
    dialog.get_by_role("alert").filter(has_text="password").wait_for()
    log_in(tab, "app", PASSWORD)
    dialog.wait_for(state="detached")

    # The page opens on the keys of all the user's ranges, each key once.
    tab.get_by_text("353 keys", exact=True).wait_for()
    assert tab.get_by_role("treeitem").locator(".name").all_inner_texts() == ["app/", "shared/"]
    tab.get_by_role("treeitem").filter(has_text="shared/").click()
    tab.get_by_role("treeitem").filter(has_text="motd").wait_for()
    assert tab.get_by_role("treeitem").count() == 3

    for view, text in (("streams", "app/events"), ("usage", "with the prefix app/"), ("", "Healthy")):
        page.go(view).get_by_text(text).first.wait_for()
        assert tab.get_by_role("alert").count() == 0
    tab.get_by_role("region", name="Locks and leaders").get_by_text("No access").wait_for()
    assert tab.get_by_role("region", name="Services").count() == 0
    tab.get_by_text("The cluster can lose 1 node.").wait_for()

    # A forbidden action names the missing permission; a permitted one works.
    page.go("keys?prefix=other")
    tab.get_by_role("alert").filter(has_text="read is not allowed").wait_for()
    page.go("keys?prefix=app%2f&key=app%2fa")
    tab.get_by_role("button", name="Edit", exact=True).click()
    tab.get_by_label("Value", exact=True).fill("2")
    tab.get_by_role("button", name="Save", exact=True).click()
    tab.get_by_text("Committed", exact=True).wait_for()
    assert root_client.get_value(b"app/a") == b"2"

    page.go("reports")
    tab.get_by_role("alert").filter(has_text="admin is not allowed").wait_for()

    # The login survives a reload, but the password is not stored.
    tab.reload()
    tab.get_by_role("button", name="Log out app").wait_for()
    assert dialog.count() == 0
    stored = tab.evaluate("JSON.stringify([{...sessionStorage}, {...localStorage}, document.cookie])")
    assert PASSWORD not in stored

    tab.get_by_role("button", name="Log out app").click()
    dialog.wait_for()
    assert tab.evaluate("sessionStorage.length") == 0

    log_in(tab, "root", PASSWORD)
    tab.get_by_role("button", name="Open kill-7").click()
    tab.frame_locator("iframe").locator("h1").wait_for()

    page.go("watch?prefix=app")
    tab.get_by_text("Watching the prefix").wait_for()
    root_client.put(b"app/a", b"changed")
    tab.get_by_role("log").get_by_text("changed", exact=True).wait_for()
