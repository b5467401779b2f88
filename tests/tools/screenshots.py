"""Takes the manual's pictures of the web page: `python -m tests.tools.screenshots [DIRECTORY]`. It needs Chromium.

They show a real cluster of three nodes, the overview with one killed. Its keys and services are sample data.

To add a picture, give it a row here, and run the command again.
"""

import io
import json
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from PIL import Image
from playwright.sync_api import sync_playwright

from kvcluster.lifecycle import bring_up, destroy
from kvstore.client import Client, Put
from tests.support.commands import ROOT
from tests.support.fleet.sample_rows import write_sample_rows
from tests.support.programs.chromium import CHROMIUM, SANDBOX
from tests.support.web_page import MonitoredPage

WIDTH = 1100
LOAD_S = 64
# File, view, a text that appears when it is loaded, and the height in pixels.
PICTURES = (
    ("ui-overview.png", "", "37 waiting", 1010),
    ("ui-services.png", "services", "crashing", 440),
    ("ui-keys.png", "keys?key=config%2fshop", "free_shipping", 660),
)


def fill(kv: Client) -> None:
    kv.batch([Put(f"sessions/{number:04}", "ada") for number in range(1_200)])
    kv.batch([Put(f"config/{name}", "{}") for name in ("mail", "search")])
    for amount in (50, 40, 35):
        kv.put("config/shop", json.dumps({"currency": "EUR", "free_shipping": amount}))
    for stream, count in (("orders", 37), ("emails", 7)):
        kv.add_group(stream, "workers")
        for number in range(count):
            kv.publish(stream, {"number": str(number)})
    for lock, holder in (("nightly-report", "jobs-1"), ("scheduler", "web-1")):
        kv.lock(lock, ttl=600, value=holder).acquire()


def send_requests(kv: Client, tab: Any) -> None:
    """Gives the charts something to show."""
    until = time.monotonic() + LOAD_S
    while time.monotonic() < until:
        kv.put("visits", "1")
        for _ in range(4):
            kv.get("config/shop")
        tab.wait_for_timeout(50)


def save(tab: Any, height: int, path: Path) -> None:
    """With a palette, which makes the file much smaller."""
    tab.set_viewport_size({"width": WIDTH, "height": height})
    tab.wait_for_timeout(1_000)
    image = Image.open(io.BytesIO(tab.screenshot())).convert("RGB")
    image.quantize(256, Image.Quantize.MAXCOVERAGE, kmeans=1).save(path, optimize=True)


def main(directory: Path) -> None:
    with tempfile.TemporaryDirectory() as folder, sync_playwright() as playwright:
        cluster = bring_up(Path(folder, "cluster"), nodes=3)
        try:
            browser = playwright.chromium.launch(executable_path=CHROMIUM, args=[*SANDBOX, "--disable-lcd-text"])
            leader = cluster.topology.node(cluster.wait_leader())
            page = MonitoredPage(browser, leader.http, width=WIDTH)

            with Client(leader.http, timeout_s=60) as kv:
                fill(kv)
                cluster.kill("n2" if leader.name == "n3" else "n3")
                send_requests(kv, page.go())
                for name, view, text, height in PICTURES:
                    if view == "services":  # the overview shows a cluster without any
                        cluster.up()  # the rows are written at level ALL
                        write_sample_rows(kv)
                    page.go(view).get_by_text(text).first.wait_for()
                    save(page.page, height, directory / name)
            page.close()
        finally:
            destroy(cluster.topology.directory)


if __name__ == "__main__":
    main(Path(sys.argv[1]) if sys.argv[1:] else ROOT / "docs/images")
