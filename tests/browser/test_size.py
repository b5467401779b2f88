"""The web page stays responsive with large amounts of data."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from kvstore.client import Client, Put
from tests.support.web_page import MonitoredPage

KEYS = 100_000
EVENTS = 10_000
BATCH_SIZE = 5_000
# The longest allowed main-thread task, in CPU milliseconds. 100 ms feels instant; test machines are slow.
BLOCKED_MS_MAX = 500

pytestmark = pytest.mark.long


def put_keys(kv: Client, prefix: str, count: int) -> None:
    for start in range(0, count, BATCH_SIZE):
        ops = [Put(f"{prefix}{at:06d}".encode(), b"%d" % at) for at in range(start, min(start + BATCH_SIZE, count))]
        assert all(hasattr(result, "revision") for result in kv.batch(ops))


@contextmanager
def assert_responsive(browser: Any) -> Iterator[None]:
    """Assert that no main-thread task of the page is long. It counts CPU time, which other load does not change."""
    browser.start_tracing(categories=["toplevel"])
    yield

    events = json.loads(browser.stop_tracing())["traceEvents"]
    threads = {(each["pid"], each["tid"]): each["args"]["name"] for each in events if each["name"] == "thread_name"}
    task_ms = [
        each["tdur"] / 1_000
        for each in events
        if "tdur" in each and threads.get((each["pid"], each["tid"])) == "CrRendererMain"
    ]
    assert len(task_ms) > 100
    print(f"blocked for {max(task_ms):.0f} ms at most")
    assert max(task_ms) < BLOCKED_MS_MAX


def test_tree_stays_responsive_with_100_000_keys(browser: Any, page: MonitoredPage, kv: Client) -> None:
    put_keys(kv, "many/flat/", KEYS)
    tab = page.go("keys?prefix=many%2f")
    folder = tab.get_by_role("treeitem").filter(has=tab.get_by_text("flat/", exact=True))
    folder.get_by_text(f"{KEYS:,}").wait_for()

    with assert_responsive(browser):
        folder.click()
        tab.get_by_text("000000", exact=True).wait_for()
        tree = tab.get_by_role("tree")
        # Scroll to the end; the keys in between are loaded page by page.
        tree.evaluate(
            """(tree, last) => new Promise((resolve) => {
                const drag = () => {
                    tree.scrollTop = tree.scrollHeight;
                    if (tree.textContent.includes(last)) resolve();
                    else requestAnimationFrame(drag);
                };
                drag();
            })""",
            f"{KEYS - 1:06d}",
        )
        assert tab.get_by_role("treeitem").count() < 100, "only the visible rows are rendered"

    # A sibling folder is listed without loading these keys.
    kv.put(b"many/small/one", b"1")
    tab.get_by_role("button", name="Show", exact=True).click()
    tab.get_by_text("small/", exact=True).wait_for()


def test_watch_stays_responsive_with_10_000_events(browser: Any, page: MonitoredPage, kv: Client) -> None:
    tab = page.go("watch?prefix=burst")
    tab.get_by_text("Watching the prefix").wait_for()

    with assert_responsive(browser):
        writing = threading.Thread(target=put_keys, args=(kv, "burst/", EVENTS + BATCH_SIZE))
        writing.start()
        tab.get_by_text(f"{EVENTS + BATCH_SIZE:,} changes, the newest {EVENTS:,} are kept").wait_for(timeout=120_000)
        writing.join()
        assert tab.get_by_role("log").locator(".event").count() < 100

    log = tab.get_by_role("log")
    log.evaluate("log => { log.scrollTop = log.scrollHeight }")
    log.get_by_text(f"burst/{BATCH_SIZE:06d}", exact=True).wait_for()
    assert tab.get_by_role("log").locator(".event").count() < 100
