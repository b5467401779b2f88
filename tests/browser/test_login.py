"""The web page of a cluster that requires a login."""

from collections.abc import Iterator
from typing import Any

import pytest

from kvcluster.supervisor import Cluster
from kvstore.client import Client
from tests.support.web_page import MonitoredPage

SECRET = "long enough"


@pytest.fixture
def guarded(cluster: Cluster, kv: Client) -> Iterator[Client]:
    """Auth is enabled; the user app may read and write below app/, and nothing else."""
    kv.put(b"app/a", b"1")
    kv.add_role("apps")
    kv.grant_permission("apps", ["read", "write"], start=b"app/", end=b"app0")
    kv.add_user("app", SECRET)
    kv.grant_role("app", "apps")
    kv.enable_auth(SECRET)
    with Client(cluster.endpoints, user="root", password=SECRET, timeout_s=30.0) as root:
        # A write at ALL returns once every node has applied what precedes it.
        root.put(b"app/a", b"1", level="all")
        yield root
        root.disable_auth()
        root.put(b"app/a", b"1", level="all")


def log_in(page: Any, user: str, password: str) -> None:
    page.get_by_label("User", exact=True).fill(user)
    page.get_by_label("Password", exact=True).fill(password)
    page.get_by_role("button", name="Log in", exact=True).click()


def test_logged_in_user_determines_what_is_visible(page: MonitoredPage, guarded: Client) -> None:
    shown = page.go()
    log_in(shown, "app", "not the password")
    dialog = shown.get_by_role("dialog")
    dialog.get_by_role("alert").filter(has_text="password").wait_for()
    log_in(shown, "app", SECRET)
    dialog.wait_for(state="detached")
    shown.get_by_text("The cluster can lose 1 node.").wait_for()
    # What it may not do is told by name, what it may is done.
    page.go("keys")
    shown.get_by_role("alert").filter(has_text="read is not allowed").wait_for()
    page.go("keys?prefix=app%2f&key=app%2fa")
    shown.get_by_role("button", name="Edit", exact=True).click()
    shown.get_by_label("Value", exact=True).fill("2")
    shown.get_by_role("button", name="Save", exact=True).click()
    shown.get_by_text("Committed", exact=True).wait_for()
    assert guarded.get_value(b"app/a") == b"2"
    page.go("reports")
    shown.get_by_role("alert").filter(has_text="admin is not allowed").wait_for()
    # A reload asks nothing; the password is in no storage.
    shown.reload()
    shown.get_by_role("button", name="Log out app").wait_for()
    assert dialog.count() == 0
    kept = shown.evaluate("JSON.stringify([{...sessionStorage}, {...localStorage}, document.cookie])")
    assert SECRET not in kept
    shown.get_by_role("button", name="Log out app").click()
    dialog.wait_for()
    assert shown.evaluate("sessionStorage.length") == 0
    log_in(shown, "root", SECRET)
    shown.get_by_role("button", name="Open kill-7").click()
    shown.frame_locator("iframe").locator("h1").wait_for()
    page.go("watch?prefix=app")
    shown.get_by_text("Watching the prefix").wait_for()
    guarded.put(b"app/a", b"told")
    shown.get_by_role("log").get_by_text("told", exact=True).wait_for()
