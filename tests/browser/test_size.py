"""The web page with much to show: it stays responsive."""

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
BATCH = 5_000
# The longest that the page may be deaf to its user, in milliseconds of the processor. A tenth of a second is felt as at
# once; the machines of tests are slow.
DEAF_MS_MAX = 500

pytestmark = pytest.mark.long


def fill(kv: Client, prefix: str, number: int) -> None:
    for start in range(0, number, BATCH):
        ops = [Put(f"{prefix}{at:06d}".encode(), b"%d" % at) for at in range(start, min(start + BATCH, number))]
        assert all(hasattr(result, "revision") for result in kv.batch(ops))


@contextmanager
def never_deaf(browser: Any) -> Iterator[None]:
    """Assert that no main-thread task of the page is long. Uses CPU time, since wall time also depends on other
    load."""
    browser.start_tracing(categories=["toplevel"])
    yield
    events = json.loads(browser.stop_tracing())["traceEvents"]
    threads = {(each["pid"], each["tid"]): each["args"]["name"] for each in events if each["name"] == "thread_name"}
    tasks = [
        each["tdur"] / 1_000
        for each in events
        if "tdur" in each and threads.get((each["pid"], each["tid"])) == "CrRendererMain"
    ]
    assert len(tasks) > 100
    print(f"deaf for {max(tasks):.0f} ms at most")
    assert max(tasks) < DEAF_MS_MAX


def test_a_hundred_thousand_keys_in_one_folder(browser: Any, page: MonitoredPage, kv: Client) -> None:
    fill(kv, "many/flat/", KEYS)
    shown = page.go("keys?prefix=many%2f")
    folder = shown.get_by_role("treeitem").filter(has=shown.get_by_text("flat/", exact=True))
    folder.get_by_text(f"{KEYS:,}").wait_for()
    with never_deaf(browser):
        folder.click()
        shown.get_by_text("000000", exact=True).wait_for()
        tree = shown.get_by_role("tree")
        # To the very end, by dragging: what is passed over is loaded page by page.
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
        assert shown.get_by_role("treeitem").count() < 100, "only what is in sight is there"
    # And another folder beside it is found without asking for these.
    kv.put(b"many/small/one", b"1")
    shown.get_by_role("button", name="Show", exact=True).click()
    shown.get_by_text("small/", exact=True).wait_for()


def test_ten_thousand_events(browser: Any, page: MonitoredPage, kv: Client) -> None:
    shown = page.go("watch?prefix=burst")
    shown.get_by_text("Watching the prefix").wait_for()
    with never_deaf(browser):
        writing = threading.Thread(target=fill, args=(kv, "burst/", EVENTS + BATCH))
        writing.start()
        shown.get_by_text(f"{EVENTS + BATCH:,} changes, the newest {EVENTS:,} are kept").wait_for(timeout=120_000)
        writing.join()
        assert shown.get_by_role("log").locator(".event").count() < 100
    log = shown.get_by_role("log")
    log.evaluate("log => { log.scrollTop = log.scrollHeight }")
    log.get_by_text(f"burst/{BATCH:06d}", exact=True).wait_for()
    assert shown.get_by_role("log").locator(".event").count() < 100
