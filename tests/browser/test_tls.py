"""The web page over TLS, served by a node or by a proxy."""

import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvcluster.lifecycle import bring_up
from kvcluster.supervisor import Cluster
from kvcluster.topology import HOST, free_ports
from kvstore.client import Client
from kvstore.tls.authority import make_ca, make_node
from tests.support.programs.nginx import NGINX, nginx_arguments
from tests.support.steady import wait_for
from tests.support.web_page import VIEWS, MonitoredPage, button, edit, wait_for_value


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


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


@pytest.fixture
def proxied_page(browser: Any, cluster: Cluster, tmp_path: Path) -> Iterator[MonitoredPage]:
    """The page of the first node behind nginx with TLS, under a name that the node does not know."""
    make_ca(tmp_path)
    certificate = make_node(tmp_path, "proxy", ["kv.example"])
    (port,) = free_ports(1)
    arguments = nginx_arguments(tmp_path, port, [cluster.endpoints[0].removeprefix("http://")], certificate)

    with subprocess.Popen([NGINX, *arguments]) as nginx:
        try:
            wait_for(lambda: is_listening(port))
            page = MonitoredPage(browser, f"https://kv.example:{port}")
            yield page
            page.close()
        finally:
            nginx.kill()


@pytest.mark.long
@pytest.mark.skipif(NGINX is None, reason="needs nginx")
def test_page_works_behind_nginx_with_tls(proxied_page: MonitoredPage, cluster: Cluster, kv: Client) -> None:
    for view in VIEWS:
        proxied_page.go(view)
    tab = proxied_page.go("watch?prefix=proxied")
    tab.get_by_text("Watching the prefix").wait_for()
    kv.put("proxied//a b%2f", "old")
    tab.get_by_role("log").get_by_role("link", name="proxied//a b%2f").click()

    edit(tab, "new")
    button(tab, "Save").click()
    wait_for_value(tab, "new")
    button(tab, "History").click()
    tab.get_by_role("button", name="View revision").nth(1).wait_for()

    # The proxy's own error does not tell whether the node got the write.
    edit(tab, "newer")
    cluster.kill("n1")
    try:
        button(tab, "Save").click()
        tab.get_by_text("The write may or may not have taken effect.").wait_for()
    finally:
        cluster.restart("n1")
    button(tab, "Retry safely").click()
    wait_for_value(tab, "newer")
    assert kv.get("proxied//a b%2f").version == 3
