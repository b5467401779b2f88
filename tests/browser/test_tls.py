"""The web page of a cluster that serves TLS."""

from pathlib import Path
from typing import Any

import pytest

from kvcluster.lifecycle import bring_up
from tests.support.web_page import VIEWS, MonitoredPage


@pytest.mark.long
def test_every_view_and_watches_work_over_tls(browser: Any, tmp_path: Path) -> None:
    cluster = bring_up(tmp_path / "cluster", nodes=3, tls=True)
    try:
        endpoint = cluster.endpoints[0]
        assert endpoint.startswith("https://")
        page = MonitoredPage(browser, endpoint)

        for view in VIEWS:
            page.go(view)
        tab = page.go()
        tab.get_by_text("The cluster can lose 1 node.").wait_for()

        page.go("watch?prefix=k")
        tab.get_by_text("Watching the prefix").wait_for()
        status = tab.evaluate("fetch('/v1/kv/k', {method: 'PUT', body: 'sealed'}).then(answer => answer.status)")
        assert status == 200
        tab.get_by_role("log").get_by_text("sealed", exact=True).wait_for()
        page.close()
    finally:
        for name in cluster.topology.processes:
            cluster.kill(name)
