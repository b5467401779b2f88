"""Cross-site requests from a real browser have no effect on a node and reveal nothing."""

from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import Any

import pytest

from kvcluster.supervisor import Cluster
from kvstore.client import Client

FOREIGN_PAGE = b'<!doctype html><title>evil</title><a>the page</a><form method="post" enctype="text/plain"></form>'
# All requests that need no preflight; then one that needs it, and one that reads the response.
CROSS_SITE_SCRIPT = """async (node) => {
    const txn = '{"then":[{"op":"put","key":"evil","value":"1"}]}';
    await fetch(`${node}/v1/txn`, {method: "POST", mode: "no-cors", body: txn});
    navigator.sendBeacon(`${node}/v1/txn`, txn);
    await new Promise((resolve) => {
        const picture = new Image();
        picture.onload = picture.onerror = resolve;
        picture.src = `${node}/v1/kv/evil`;
    });
    const failed = [];
    for (const options of [{method: "PUT", body: "1"}, {}])
        await fetch(`${node}/v1/kv/evil`, options).catch(() => failed.push(1));
    return failed.length;
}"""


class ForeignSiteHandler(BaseHTTPRequestHandler):
    """Serves a hostile site.

    It runs on this machine, because some browsers would not let a remote site send these requests at all.
    """

    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()
        self.wfile.write(FOREIGN_PAGE)

    def log_message(self, *_: object) -> None:
        """Suppress the request log."""


@pytest.fixture
def foreign_site() -> Iterator[str]:
    # With threads, because the browser also opens connections on which it sends nothing.
    server = ThreadingHTTPServer(("127.0.0.1", 0), ForeignSiteHandler)
    Thread(target=server.serve_forever, daemon=True).start()
    yield f"http://evil.example:{server.server_port}"
    server.shutdown()
    server.server_close()


def test_other_sites_cannot_read_or_write(browser: Any, cluster: Cluster, kv: Client, foreign_site: str) -> None:
    node = cluster.endpoints[0]
    page = browser.new_page()
    page.goto(foreign_site)

    with page.expect_response(f"{node}/v1/txn") as sent:
        assert page.evaluate(CROSS_SITE_SCRIPT, node) == 2
    assert sent.value.status == 403
    assert kv.get(b"evil") is None

    # Submitting a form navigates to the node's error, which names the remedy.
    page.evaluate("(node) => { document.forms[0].action = `${node}/v1/sessions`; document.forms[0].submit(); }", node)
    page.wait_for_url(f"{node}/v1/sessions")
    assert f"--allowed-origins {foreign_site}" in page.locator("body").inner_text()

    # A link to the node's own page works.
    page.goto(foreign_site)
    page.evaluate("(node) => { document.querySelector('a').href = `${node}/ui`; }", node)
    page.get_by_role("link").click()
    page.get_by_text("The cluster can lose 1 node.").wait_for()
    page.close()


def test_dns_rebinding_gives_no_access(browser: Any, cluster: Cluster, kv: Client) -> None:
    kv.put(b"secret", b"1")
    page = browser.new_page()
    page.goto(cluster.endpoints[0].replace("127.0.0.1", "evil.example") + "/ui")
    page.get_by_role("alert").filter(has_text="--allowed-hosts evil.example").wait_for()

    script = "(options) => fetch('/v1/kv/secret', options).then((response) => response.status)"
    for options in ({}, {"headers": {"Accept-Language": ""}}, {"method": "PUT", "body": "2"}, {"method": "DELETE"}):
        assert page.evaluate(script, options) == 403
    assert kv.get_value(b"secret") == b"1"
    page.close()
