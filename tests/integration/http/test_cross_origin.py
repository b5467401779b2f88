"""Cross-origin requests: the headers that browsers send for pages of other sites, and how the node responds."""

from types import SimpleNamespace
from typing import Any

import pytest
from multidict import CIMultiDict

from kvstore.config import Address
from kvstore.errors import Forbidden
from kvstore.http import HttpServer
from kvstore.http.cross_origin import CrossOrigin
from kvstore.http.routes import ROUTES
from kvstore.telemetry.metrics import Metrics
from tests.support.servers.http_server import HttpFixture

ROUTE_BY_NAME = {f"{route.method} {route.path}": route for route in ROUTES}
READ = ROUTE_BY_NAME["GET /v1/kv/{key}"]
WRITE = ROUTE_BY_NAME["PUT /v1/kv/{key}"]
PAGE = ROUTE_BY_NAME["GET /ui"]
LOOPBACK = Address("127.0.0.1", 8480)
NON_LOOPBACK = Address("10.0.0.5", 8480)
OWN_HOST = "127.0.0.1:8480"
FOREIGN_ORIGIN = "http://evil.example"
BROWSER_HEADERS = {"Accept-Language": "en"}


def refusal(guard: CrossOrigin, route: Any, host: str, **headers: str) -> str | None:
    """Why a browser's request is refused; None if it is not."""
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    try:
        guard.check(route, SimpleNamespace(headers=CIMultiDict({"Host": host} | BROWSER_HEADERS | named)))  # type: ignore[arg-type]
    except Forbidden as error:
        return error.detail
    return None


@pytest.mark.parametrize("listen", [LOOPBACK, NON_LOOPBACK], ids=["loopback", "not loopback"])
def test_sec_fetch_site_header_takes_precedence_when_present(listen: Address) -> None:
    guard = CrossOrigin(listen, allowed_hosts=(), allowed_origins=())
    for site, refused in (
        ("same-origin", False),
        ("none", False),
        ("same-site", True),
        ("cross-site", True),
        ("", True),
    ):
        for route in (READ, WRITE, ROUTE_BY_NAME["POST /v1/auth/token"], ROUTE_BY_NAME["POST /v1/auth/enable"]):
            # Behind a proxy Origin and Host are not the same.
            reason = refusal(guard, route, OWN_HOST, Sec_Fetch_Site=site, Origin="https://kv.example")
            assert (reason is not None) == refused, site
            assert reason is None or "--allowed-origins https://kv.example" in reason
        assert refusal(guard, PAGE, OWN_HOST, Sec_Fetch_Site=site) is None


def test_link_followed_by_a_user_may_read_but_not_write() -> None:
    guard = CrossOrigin(LOOPBACK, allowed_hosts=(), allowed_origins=())
    link = {"Sec_Fetch_Site": "cross-site", "Sec_Fetch_Mode": "navigate", "Sec_Fetch_Dest": "document"}

    assert refusal(guard, PAGE, OWN_HOST, **link) is None
    assert refusal(guard, READ, OWN_HOST, **link, Sec_Fetch_User="?1") is None
    assert refusal(guard, READ, OWN_HOST, **link) is not None
    assert refusal(guard, WRITE, OWN_HOST, **link, Sec_Fetch_User="?1", Origin=FOREIGN_ORIGIN) is not None


@pytest.mark.parametrize(
    ("listen", "host", "origin", "option"),
    [
        (LOOPBACK, OWN_HOST, f"http://{OWN_HOST}", None),
        (LOOPBACK, "localhost:8480", "http://localhost:8480", None),
        (LOOPBACK, "kv.localhost", "http://kv.localhost", None),
        (LOOPBACK, "[::1]:8480", "http://[::1]:8480", None),
        (LOOPBACK, "localhost:80", "http://localhost", None),
        (LOOPBACK, "LocalHost", "http://localhost", None),
        (LOOPBACK, OWN_HOST, FOREIGN_ORIGIN, f"--allowed-origins {FOREIGN_ORIGIN}"),
        (LOOPBACK, OWN_HOST, "http://127.0.0.1:3000", "--allowed-origins http://127.0.0.1:3000"),
        (LOOPBACK, OWN_HOST, "null", "--allowed-origins ORIGIN"),
        (LOOPBACK, "", "null", "--allowed-origins ORIGIN"),
        (LOOPBACK, OWN_HOST, "http://$(evil)", "--allowed-origins ORIGIN"),
        # Its name now resolves to 127.0.0.1.
        (LOOPBACK, "evil.example:8480", "http://evil.example:8480", "--allowed-hosts evil.example"),
        (LOOPBACK, "localhost.evil.example", "http://localhost.evil.example", "--allowed-hosts localhost.evil.example"),
        (LOOPBACK, "127.0.0.1.evil.example", "http://127.0.0.1.evil.example", "--allowed-hosts 127.0.0.1.evil.example"),
        (NON_LOOPBACK, "kv1.example:8480", "http://kv1.example:8480", None),
        (NON_LOOPBACK, "kv1.example:8480", FOREIGN_ORIGIN, f"--allowed-origins {FOREIGN_ORIGIN}"),
    ],
    ids=str,
)
def test_without_sec_fetch_site_origin_must_match_a_valid_host(
    listen: Address, host: str, origin: str, option: str | None
) -> None:
    reason = refusal(CrossOrigin(listen, allowed_hosts=(), allowed_origins=()), WRITE, host, Origin=origin)

    if option is None:
        assert reason is None
    else:
        assert (reason or "").endswith(option), reason


def test_dns_rebinding_page_reads_nothing() -> None:
    """A same-origin read has no Origin header, and over plain http no Sec-Fetch-Site either."""
    guard = CrossOrigin(LOOPBACK, allowed_hosts=(), allowed_origins=())
    for language in ("en", "*", ""):
        reason = refusal(guard, READ, "evil.example:8480", Accept_Language=language)
        assert reason is not None
        assert reason.endswith("--allowed-hosts evil.example")

    assert refusal(guard, READ, OWN_HOST) is None
    assert refusal(CrossOrigin(NON_LOOPBACK, allowed_hosts=(), allowed_origins=()), READ, "kv1.example") is None
    assert refusal(guard, READ, "kv.test", Sec_Fetch_Mode="cors", Accept_Language="*") is None  # fetch of Node.js


def test_allowed_names_and_origins_are_accepted() -> None:
    guard = CrossOrigin(LOOPBACK, allowed_hosts=("kv.example",), allowed_origins=("http://dash.example:3000",))
    assert refusal(guard, READ, "kv.example") is None
    assert refusal(guard, WRITE, "kv.example:81", Origin="http://kv.example:81") is None
    assert refusal(guard, WRITE, OWN_HOST, Origin="http://Dash.example:3000", Sec_Fetch_Site="cross-site") is None

    # The node's own page behind a proxy, which may or may not forward the host name.
    assert refusal(guard, WRITE, OWN_HOST, Origin="http://dash.example:3000") is None
    assert refusal(guard, READ, "dash.example:3000") is None
    assert refusal(guard, WRITE, OWN_HOST, Origin="http://dash.example") is not None

    elsewhere = CrossOrigin(NON_LOOPBACK, allowed_hosts=("kv.example",), allowed_origins=())
    assert refusal(elsewhere, READ, "kv.example") is None
    assert refusal(elsewhere, READ, "evil.example") is not None


@pytest.mark.parametrize("extra_header", ["", "Expect: nothing"], ids=["plain", "aiohttp"])
async def test_cross_site_request_is_not_executed(node: HttpFixture, extra_header: str) -> None:
    lines = (f"Origin: {FOREIGN_ORIGIN}", *([extra_header] if extra_header else ()))
    for method, target, sent in (
        ("POST", "/v1/txn", b'{"then":[{"op":"put","key":"a","value":"1"}]}'),
        ("POST", "/v1/batch", b'{"ops":[{"op":"put","key":"a","value":"1"}]}'),
        ("POST", "/v1/auth/enable", b'{"password":"long enough"}'),
        ("POST", "/v1/sessions", b""),
        ("PUT", "/v1/kv/a", b"1"),
        ("DELETE", "/v1/kv?start=%00", b""),
    ):
        refused = await node.request(method, target, *lines, "Content-Type: text/plain", body=sent)
        assert (refused.status, refused.json["code"], refused.json["outcome"]) == (403, "forbidden", "not_applied")
        assert f"--allowed-origins {FOREIGN_ORIGIN}" in refused.json["detail"]
    assert node.store.calls == []
    assert not node.store.records

    own_host = "{}:{}".format(*node.server.address)
    conn = await node.connect()
    head = f"PUT /v1/kv/a HTTP/1.1\r\nHost: {own_host}\r\nOrigin: http://{own_host}\r\nContent-Length: 1\r\n\r\n"
    await conn.send(head.encode() + b"1")
    assert (await conn.reply()).status == 200


async def test_allowed_origin_may_read_its_responses() -> None:
    dashboard = "https://dash.example"
    node = HttpFixture()
    node.server = HttpServer(node.store, Metrics(), listen=("127.0.0.1", 0), allowed_origins=(dashboard,))
    await node.server.start()

    try:
        preflight_headers = (
            "Access-Control-Request-Method: PUT\r\nAccess-Control-Request-Headers: authorization,if-match"
        )
        preflight = await node.request("OPTIONS", "/v1/kv/a", f"Origin: {dashboard}", preflight_headers)
        assert preflight.status == 200
        assert preflight.headers["Access-Control-Allow-Origin"] == dashboard
        assert "PUT" in preflight.headers["Access-Control-Allow-Methods"]
        assert preflight.headers["Access-Control-Allow-Headers"] == "authorization,if-match"

        put = await node.request("PUT", "/v1/kv/a", f"Origin: {dashboard}", "Sec-Fetch-Site: cross-site", body=b"1")
        assert put.status == 200
        assert (put.headers["Access-Control-Allow-Origin"], put.headers["Vary"]) == (dashboard, "Origin")

        for origin in (FOREIGN_ORIGIN, "null"):
            other = await node.request("OPTIONS", "/v1/kv/a", f"Origin: {origin}", preflight_headers)
            assert other.status == 405
            assert "Access-Control-Allow-Origin" not in other.headers
    finally:
        await node.server.close()
