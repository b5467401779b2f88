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

ROUTE = {f"{route.method} {route.path}": route for route in ROUTES}
READ, WRITE, PAGE = ROUTE["GET /v1/kv/{key}"], ROUTE["PUT /v1/kv/{key}"], ROUTE["GET /ui"]
LOOPBACK, ELSEWHERE = Address("127.0.0.1", 8480), Address("10.0.0.5", 8480)
HERE = "127.0.0.1:8480"
EVIL = "http://evil.example"
BROWSER = {"Accept-Language": "en"}


def refusal(guard: CrossOrigin, route: Any, host: str, **headers: str) -> str | None:
    """Why a browser's request is refused; None if it is not."""
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    try:
        guard.check(route, SimpleNamespace(headers=CIMultiDict({"Host": host} | BROWSER | named)))  # type: ignore[arg-type]
    except Forbidden as refused:
        return refused.detail
    return None


@pytest.mark.parametrize("listen", [LOOPBACK, ELSEWHERE])
def test_sec_fetch_site_decides_when_present(listen: Address) -> None:
    guard = CrossOrigin(listen, (), ())
    for site, refused in (
        ("same-origin", False),
        ("none", False),
        ("same-site", True),
        ("cross-site", True),
        ("", True),
    ):
        for route in (READ, WRITE, ROUTE["POST /v1/auth/token"], ROUTE["POST /v1/auth/enable"]):
            # Behind a proxy Origin and Host are not the same.
            reason = refusal(guard, route, HERE, Sec_Fetch_Site=site, Origin="https://kv.example")
            assert (reason is not None) == refused, site
            assert reason is None or "--allowed-origins https://kv.example" in reason
        assert refusal(guard, PAGE, HERE, Sec_Fetch_Site=site) is None


def test_link_followed_by_a_user_may_read_but_not_write() -> None:
    guard = CrossOrigin(LOOPBACK, (), ())
    link = {"Sec_Fetch_Site": "cross-site", "Sec_Fetch_Mode": "navigate", "Sec_Fetch_Dest": "document"}
    assert refusal(guard, PAGE, HERE, **link) is None
    assert refusal(guard, READ, HERE, **link, Sec_Fetch_User="?1") is None
    assert refusal(guard, READ, HERE, **link) is not None
    assert refusal(guard, WRITE, HERE, **link, Sec_Fetch_User="?1", Origin=EVIL) is not None


@pytest.mark.parametrize(
    ("listen", "host", "origin", "option"),
    [
        (LOOPBACK, HERE, f"http://{HERE}", None),
        (LOOPBACK, "localhost:8480", "http://localhost:8480", None),
        (LOOPBACK, "kv.localhost", "http://kv.localhost", None),
        (LOOPBACK, "[::1]:8480", "http://[::1]:8480", None),
        (LOOPBACK, "localhost:80", "http://localhost", None),
        (LOOPBACK, "LocalHost", "http://localhost", None),
        (LOOPBACK, HERE, EVIL, f"--allowed-origins {EVIL}"),
        (LOOPBACK, HERE, "http://127.0.0.1:3000", "--allowed-origins http://127.0.0.1:3000"),
        (LOOPBACK, HERE, "null", "--allowed-origins ORIGIN"),
        (LOOPBACK, "", "null", "--allowed-origins ORIGIN"),
        (LOOPBACK, HERE, "http://$(evil)", "--allowed-origins ORIGIN"),
        # Its name now resolves to 127.0.0.1.
        (LOOPBACK, "evil.example:8480", "http://evil.example:8480", "--allowed-hosts evil.example"),
        (LOOPBACK, "localhost.evil.example", "http://localhost.evil.example", "--allowed-hosts localhost.evil.example"),
        (LOOPBACK, "127.0.0.1.evil.example", "http://127.0.0.1.evil.example", "--allowed-hosts 127.0.0.1.evil.example"),
        (ELSEWHERE, "kv1.example:8480", "http://kv1.example:8480", None),
        (ELSEWHERE, "kv1.example:8480", EVIL, f"--allowed-origins {EVIL}"),
    ],
)
def test_without_sec_fetch_site_origin_must_match_a_valid_host(
    listen: Address, host: str, origin: str, option: str | None
) -> None:
    reason = refusal(CrossOrigin(listen, (), ()), WRITE, host, Origin=origin)
    assert reason is None if option is None else (reason or "").endswith(option), reason


def test_dns_rebinding_page_reads_nothing() -> None:
    """A same-origin read has no Origin header, and over plain http no Sec-Fetch-Site either."""
    guard = CrossOrigin(LOOPBACK, (), ())
    for language in ("en", "*", ""):
        reason = refusal(guard, READ, "evil.example:8480", Accept_Language=language)
        assert reason is not None
        assert reason.endswith("--allowed-hosts evil.example")
    assert refusal(guard, READ, HERE) is None
    assert refusal(CrossOrigin(ELSEWHERE, (), ()), READ, "kv1.example") is None
    assert refusal(guard, READ, "kv.test", Sec_Fetch_Mode="cors", Accept_Language="*") is None  # fetch of Node.js


def test_allowed_names_and_origins_are_accepted() -> None:
    guard = CrossOrigin(LOOPBACK, ("kv.example",), ("http://dash.example:3000",))
    assert refusal(guard, READ, "kv.example") is None
    assert refusal(guard, WRITE, "kv.example:81", Origin="http://kv.example:81") is None
    assert refusal(guard, WRITE, HERE, Origin="http://Dash.example:3000", Sec_Fetch_Site="cross-site") is None
    # The node's own page behind a proxy, which may or may not forward the host name.
    assert refusal(guard, WRITE, HERE, Origin="http://dash.example:3000") is None
    assert refusal(guard, READ, "dash.example:3000") is None
    assert refusal(guard, WRITE, HERE, Origin="http://dash.example") is not None
    elsewhere = CrossOrigin(ELSEWHERE, ("kv.example",), ())
    assert refusal(elsewhere, READ, "kv.example") is None
    assert refusal(elsewhere, READ, "evil.example") is not None


@pytest.mark.parametrize("way", ["", "Expect: nothing"], ids=["plain", "aiohttp"])
async def test_cross_site_request_is_not_executed(node: HttpFixture, way: str) -> None:
    lines = (f"Origin: {EVIL}", *([way] if way else ()))
    for method, target, sent in (
        ("POST", "/v1/txn", b'{"then":[{"op":"put","key":"a","value":"1"}]}'),
        ("POST", "/v1/batch", b'{"ops":[{"op":"put","key":"a","value":"1"}]}'),
        ("POST", "/v1/auth/enable", b'{"password":"long enough"}'),
        ("POST", "/v1/sessions", b""),
        ("PUT", "/v1/kv/a", b"1"),
        ("DELETE", "/v1/kv?prefix=", b""),
    ):
        refused = await node.request(method, target, *lines, "Content-Type: text/plain", body=sent)
        assert (refused.status, refused.json["code"], refused.json["outcome"]) == (403, "forbidden", "not_applied")
        assert f"--allowed-origins {EVIL}" in refused.json["detail"]
    assert node.store.calls == []
    assert not node.store.records
    own = "{}:{}".format(*node.server.address)
    conn = await node.connect()
    head = f"PUT /v1/kv/a HTTP/1.1\r\nHost: {own}\r\nOrigin: http://{own}\r\nContent-Length: 1\r\n\r\n"
    await conn.send(head.encode() + b"1")
    assert (await conn.reply()).status == 200


async def test_allowed_origin_may_read_its_responses() -> None:
    dash = "https://dash.example"
    node = HttpFixture()
    node.server = HttpServer(node.store, Metrics(), listen=("127.0.0.1", 0), allowed_origins=(dash,))
    await node.server.start()
    try:
        asks = "Access-Control-Request-Method: PUT\r\nAccess-Control-Request-Headers: authorization,if-match"
        may = await node.request("OPTIONS", "/v1/kv/a", f"Origin: {dash}", asks)
        assert may.status == 200
        assert may.headers["Access-Control-Allow-Origin"] == dash
        assert "PUT" in may.headers["Access-Control-Allow-Methods"]
        assert may.headers["Access-Control-Allow-Headers"] == "authorization,if-match"
        put = await node.request("PUT", "/v1/kv/a", f"Origin: {dash}", "Sec-Fetch-Site: cross-site", body=b"1")
        assert (put.status, put.headers["Access-Control-Allow-Origin"], put.headers["Vary"]) == (200, dash, "Origin")
        for origin in (EVIL, "null"):
            other = await node.request("OPTIONS", "/v1/kv/a", f"Origin: {origin}", asks)
            assert other.status == 405
            assert "Access-Control-Allow-Origin" not in other.headers
    finally:
        await node.server.close()
