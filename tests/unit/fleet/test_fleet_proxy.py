"""HAProxy's configuration and commands, and what is read back from it."""

import asyncio
import shutil
import subprocess
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from structlog.testing import capture_logs

from kvfleet.deploy import releases
from kvfleet.deploy.deployed_services import DeployedService
from kvfleet.deploy.releases import ServiceSpec, validate_spec
from kvfleet.deploy.reports import ProxyStatus, proxy_check_problem
from kvfleet.deploy.routes import Route
from kvfleet.deploy.traffic import Traffic
from kvfleet.process.supervisor import Status
from kvfleet.proxy.backends import Resolver, backend_members, common_health_check, current_route, route_from_instances
from kvfleet.proxy.certificates import Certificates
from kvfleet.proxy.frozen_servers import FrozenServers
from kvfleet.proxy.haproxy import ProxyUnavailable, Stats, join_commands_into_lines, parse_stats
from kvfleet.proxy.haproxy_config import Backend, Frontend, Server, fill_slots, render_config, slot_commands
from kvfleet.proxy.proxy import HAPROXY_TASK_ID, HealthCheckResults, Proxy
from kvfleet.proxy.request_durations import RequestDurations
from kvfleet.registry.checks import HealthChecker, Probe, probe_for
from kvfleet.registry.registry import RegisteredInstance, Service
from kvfleet.registry.rows import Check, HealthState, HealthStatus, ServiceInstance
from kvstore.config import Address
from kvstore.errors import BadRequest
from tests.support.security.pki import Pki

HAPROXY = shutil.which("haproxy", path="/usr/sbin:/usr/bin")
A, B, C = (Server("10.0.0.1", port, weight=1, state="ready") for port in (1001, 1002, 1003))

ANY_ROUTE = Route((("", "/"),))
UNUSUAL_PATH = "/a-._~!$&()*+,;=:@%20%s"
"""Every kind of character that a path may have."""


def instance(
    port: int, state: HealthState = HealthState.HEALTHY, maintenance: str = "", route: str = "/"
) -> RegisteredInstance:
    health = HealthStatus(state, 1 if state is not HealthState.UNKNOWN else 0)
    service_instance = ServiceInstance(
        f"shop-{port}", "shop", "10.0.0.1", port, port, metadata={"route": route}, health_status=health
    )
    return RegisteredInstance(_with_maintenance(service_instance, maintenance), host_name="a", connected=True)


def _with_maintenance(service_instance: ServiceInstance, maintenance: str) -> ServiceInstance:
    return msgspec.structs.replace(service_instance, maintenance=maintenance)


def service(*instances: RegisteredInstance) -> Service:
    return Service(1, instances, tuple(each for each in instances if each.instance.healthy))


def wanted_servers(service: Service) -> dict[tuple[str, int], Server]:
    return {each.address: each for each in backend_members(service, ANY_ROUTE, lambda host: host)}


def instance_with_check(route: str, path: str = "/up", timeout_s: float = 2.0, port: int = 1) -> ServiceInstance:
    check = Check(http=path, timeout_s=timeout_s)
    return ServiceInstance(f"shop-{port}", "shop", "127.0.0.1", port, 0, metadata={"route": route}, check=check)


def test_servers_keep_their_slots_and_new_ones_fill_free_slots() -> None:
    free = Server()
    slots = fill_slots([free] * 3, {A.address: A, B.address: B})
    assert slots == [A, B, free]

    slots = fill_slots(slots, {B.address: B, C.address: C})
    assert slots == [free, B, C]  # that of A may still have requests

    slots = fill_slots(slots, {each.address: each for each in (A, B, C, Server("10.0.0.2", 1))})
    assert slots[1:3] == [B, C]
    assert len(slots) > 4


def test_new_requests_go_only_to_healthy_instances_not_draining() -> None:
    servers = wanted_servers(service(instance(1), instance(2, maintenance="ends"), instance(3, HealthState.UNHEALTHY)))
    assert {port: server.state for (_, port), server in servers.items()} == {1: "ready", 2: "drain"}


def test_last_instances_stay_when_every_check_fails() -> None:
    """Unhealthy instances stay, since HAProxy checks them itself.

    An unchecked instance is left out, since it has only just started.
    """
    servers = wanted_servers(service(instance(1, HealthState.UNHEALTHY), instance(2, HealthState.UNKNOWN)))
    assert {port: server.state for (_, port), server in servers.items()} == {1: "ready"}


def test_newest_route_wins_and_invalid_routes_are_dropped() -> None:
    assert route_from_instances(service(instance(1, route="a.example"), instance(2, route="B.example/x"))) == (
        Route((("b.example", "/x"),))
    )
    assert route_from_instances(service(instance(1, route="a.example/x }\n  bind :1"))) is None


@pytest.mark.parametrize(
    "invalid",
    [
        {"host": "10.0.0.1:1\n    server evil 10.0.0.9"},
        {"service_name": "shop\nbackend evil"},
        {"weight": 257},
        {"port": 0},
        {"metadata": {"route": "/it's"}},
    ],
    ids=["host", "service name", "weight", "port", "route"],
)
def test_another_host_cannot_inject_configuration_lines(invalid: dict[str, Any]) -> None:
    good = instance(1, route="/")
    bad = RegisteredInstance(msgspec.structs.replace(good.instance, id="bad", **invalid), host_name="b", connected=True)
    assert route_from_instances(service(bad)) is None
    if "metadata" not in invalid:
        assert [*wanted_servers(service(good, bad))] == [("10.0.0.1", 1)]


def test_path_with_every_allowed_character_is_a_valid_route() -> None:
    route = route_from_instances(service(instance(1, route=f"odd.example{UNUSUAL_PATH}")))
    assert route is not None
    assert route.patterns == (("odd.example", UNUSUAL_PATH),)


def test_a_route_that_would_get_no_requests_is_not_deployed() -> None:
    for route in ("", "shop.example", "/api", "*.example/a", "a.example b.example/x"):
        validate_spec("shop", ServiceSpec(command="true", route=route))
    with pytest.raises(BadRequest, match="'a_b.example' is not a route"):
        validate_spec("shop", ServiceSpec(command="true", route="a_b.example"))


@pytest.mark.skipif(HAPROXY is None, reason="needs haproxy")
def test_haproxy_accepts_every_kind_of_route(tmp_path: Path) -> None:
    backends = [
        Backend("all", Route((("", "/"),), callers=()), Probe("", "", timeout_s=2.0)),
        Backend(
            "api",
            Route((("", "/api"),), "leastconn", callers=("a", "b")),
            Probe("/up?deep=1", "localhost", timeout_s=0.1),
        ),
        Backend("shop", Route((("shop.example", ""),), "source", 5), Probe("/up", "shop.example", timeout_s=5.0)),
        Backend("cart", Route((("shop.example", "/cart"),), errors_max=5, timeout_s=600), Probe("", "", timeout_s=2.0)),
        Backend(
            "other", Route((("*.example", "/"),), body_mib=1, sticky=True, encrypted=True), Probe("", "", timeout_s=2.0)
        ),
        Backend(
            "odd",
            Route((("odd.example", UNUSUAL_PATH),), errors_max=1_000_000),
            Probe(UNUSUAL_PATH, "odd.example", timeout_s=2.0),
        ),
    ]
    slots = {each.name: [A, Server("::1", 8000, weight=3, state="drain"), Server(), Server()] for each in backends}

    text = render_config(
        Frontend(Address("::1", 8080), trusted=("10.0.0.0/8", "::1/128"), tokens={"0" * 64: "a"}), backends, slots
    )

    order = [line.split()[1] for line in text.splitlines() if "use_backend" in line]
    assert order == ["odd", "cart", "shop", "other", "api", "all"]
    for line in (
        "http-check connect default linger\n",
        "http-check send meth GET uri /up ver HTTP/1.1 hdr Host shop.example hdr X-Forwarded-Proto https\n",
        "timeout check 5000ms",
        "balance hash var(txn.client)",
        "timeout http-keep-alive 65s",
        "timeout server 600s",
        "timeout tunnel 3600s",
    ):
        assert line in text
    assert "hard-stop-after" not in text

    (tmp_path / "haproxy.cfg").write_text(text)
    checked = subprocess.run(
        [HAPROXY, "-c", "-f", tmp_path / "haproxy.cfg"], cwd=tmp_path, capture_output=True, text=True
    )
    assert (checked.returncode, "ALERT" in checked.stderr, "WARNING" in checked.stderr) == (0, False, False), checked


async def test_haproxy_not_running_is_not_logged_during_startup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvfleet.proxy.proxy.find_executable", lambda: "haproxy")
    monkeypatch.setattr("kvfleet.proxy.proxy._POLL_S", 0.001)
    monkeypatch.setattr("kvfleet.proxy.proxy._RETRY_S", 0.001)
    runner = Mock(problems={})
    runner.supervisor.status.return_value = Status("ended")
    proxy = Proxy(Mock(), runner, tmp_path, Frontend(Address("127.0.0.1", 80)), Mock(), Mock())
    update = AsyncMock(side_effect=ProxyUnavailable("HAProxy does not run"))
    monkeypatch.setattr(proxy, "_update", update)

    async def several_updates() -> None:
        wanted = update.await_count + 3
        async with asyncio.timeout(60):
            while update.await_count < wanted:
                await asyncio.sleep(0.001)

    with capture_logs() as logs:
        await proxy.start()
        await several_updates()
        assert (logs, proxy.problem) == ([], "")

        runner.problems[HAPROXY_TASK_ID] = "the disk is full"
        await several_updates()
        await proxy.stop()
    assert [each["problem"] for each in logs] == ["HAProxy does not run"]


@pytest.mark.parametrize(
    ("route", "host"),
    [("Shop.example/api", "shop.example"), ("*.example", "www.example"), ("/api", "localhost"), ("", ""), ("a_b", "")],
)
def test_health_check_sends_the_host_name_of_the_route(route: str, host: str) -> None:
    assert probe_for(instance_with_check(route, timeout_s=5.0)) == Probe("/up", host, timeout_s=5.0)


async def test_the_agent_sends_the_same_check_as_haproxy() -> None:
    async def only_its_own_name(request: web.BaseRequest) -> web.Response:
        return web.Response(status=200 if request.host == "shop.example" else 400)

    checker = HealthChecker()
    async with RawTestServer(only_its_own_name) as server:
        good, bad = (
            instance_with_check(route, timeout_s=60.0, port=server.port) for route in ("shop.example", "a.example")
        )
        assert await checker.run_check(good) is None
        assert "400" in await checker.run_check(bad)
    await checker.close()

    assert common_health_check([good]) == probe_for(good)


def test_instances_with_different_checks_get_only_a_connect_check() -> None:
    only_timeouts_differ = [instance_with_check("a"), instance_with_check("a", timeout_s=5.0)]
    assert common_health_check(only_timeouts_differ) == Probe("/up", "a", timeout_s=5.0)

    assert common_health_check([instance_with_check("a"), instance_with_check("a", "/health")]).path == ""
    assert common_health_check([instance_with_check("a"), instance_with_check("b")]).path == ""
    assert common_health_check([instance_with_check("a", "/up ver HTTP/1.0")]).path == ""


def test_commands_are_sent_in_lines_that_fit_the_buffer_of_haproxy() -> None:
    commands = [each for number in range(500) for each in slot_commands(f"shop/s{number}", A)]
    lines = list(join_commands_into_lines(commands))
    assert max(map(len, lines)) < 16_384 - 1_024
    assert "; ".join(lines).split("; ") == commands


async def test_an_instance_that_is_registered_by_name_gets_its_address() -> None:
    named = RegisteredInstance(
        msgspec.structs.replace(instance(1).instance, host="localhost"), host_name="a", connected=True
    )
    resolver = Resolver()
    assert backend_members(service(named), ANY_ROUTE, resolver.resolve) == {}

    async with asyncio.timeout(60):
        while not resolver.changes:
            await asyncio.sleep(0.001)
    assert [*backend_members(service(named), ANY_ROUTE, resolver.resolve)] == [
        Server("127.0.0.1", 1, weight=1, state="ready")
    ]
    await resolver.close()


def test_haproxy_check_result_applies_only_to_the_checked_instance() -> None:
    text = "# pxname,svname,check_status,check_code\nshop,s1,L7OK,200\nshop,s2,L7STS,400\nshop,s3,* L7OK,200\n\n"
    stats = parse_stats(text)
    assert stats[1] == Stats("shop", "s2", "status 400")

    results = HealthCheckResults()
    slots = {("shop", f"s{port}"): instance_with_check("a", port=port) for port in (1, 2, 3)}
    results.set_instances(slots, now_s=0.0)
    results.observe(stats, 0.5)
    assert results.status() == ProxyStatus()

    results.observe(stats, 2.0)
    assert results.status() == ProxyStatus(("shop-1",), {"shop-2": "status 400"})

    results.set_instances(slots | {("shop", "s1"): instance_with_check("a", port=4)}, now_s=3.0)
    results.observe(stats, 3.5)
    assert results.status() == ProxyStatus((), {"shop-2": "status 400"})


def test_every_haproxy_must_find_an_instance_healthy() -> None:
    proxies = {"lb-1": ProxyStatus(("a", "b")), "lb-2": ProxyStatus(("a",), {"c": "status 400"}), "web-1": None}
    assert proxy_check_problem("a", proxies) == proxy_check_problem("d", {"web-1": None}) == ""
    assert proxy_check_problem("b", proxies) == "has not been checked by HAProxy on lb-2"
    assert proxy_check_problem("c", proxies) == "fails the check of HAProxy on lb-2: status 400"


def deployed_service(good: int, *specs: ServiceSpec) -> DeployedService:
    """A deployed service whose releases 1, 2, ... have these specs. `good` is the last complete release."""
    by_number = {number: releases.Release(spec, created_at_ms=0) for number, spec in enumerate(specs, 1)}
    return DeployedService(releases.Service(len(specs), 1), releases.Rollout(good), by_number)


def test_the_route_of_a_deployed_service_is_that_of_its_last_complete_release() -> None:
    old = ServiceSpec(route="a.example", timeout_s=300)
    new = ServiceSpec(route="b.example", encrypted=True)
    registered = service(instance(1, route="other.example"))

    assert current_route(registered, deployed_service(1, old, new)) == Route((("a.example", ""),), timeout_s=300)
    assert current_route(registered, deployed_service(2, old, new)) == Route((("b.example", ""),), encrypted=True)
    assert current_route(registered, deployed_service(1, ServiceSpec(), new)).label == "b.example"
    assert current_route(registered, deployed_service(1, ServiceSpec())) is None


def test_sticky_route_keeps_no_client_on_a_draining_instance() -> None:
    ending = service(instance(1), instance(2, maintenance="ends"))
    assert {each.state for each in backend_members(ending, ANY_ROUTE._replace(sticky=True), str)} == {"ready", "maint"}


def test_a_certificate_is_replaced_only_by_one_that_works(tmp_path: Path) -> None:
    pki = Pki(tmp_path / "pki")
    live = tmp_path / "live"
    certificates = Certificates(tmp_path, f"{live}/full*.pem", "")
    assert certificates.refresh().certificate_list == ""
    assert "cannot be read" in certificates.problem

    live.mkdir()
    for source, name in zip(pki.node("a"), ("fullchain.pem", "privkey.pem"), strict=True):
        shutil.copy(source, live / name)
    first = certificates.refresh()
    assert (bool(first.certificate_list), certificates.problem) == (True, "")

    chain, key = pki.node("b")
    shutil.copy(chain, live / "fullchain.pem")
    assert certificates.refresh() == first
    assert "matching key" in certificates.problem

    shutil.copy(key, live / "privkey.pem")
    assert (certificates.refresh().digest != first.digest, certificates.problem) == (True, "")


def test_wildcard_before_a_hyphen_is_not_parsed_as_a_haproxy_flag() -> None:
    backend = Backend("shop", Route((("*-api.example", ""),)), Probe("", "", timeout_s=2.0))
    text = render_config(Frontend(Address("127.0.0.1", 8080)), [backend], {"shop": [A]})
    assert "use_backend shop if { req.hdr(host),host_only,lower -m end -- -api.example }" in text


def test_route_that_has_served_is_kept_when_it_has_no_instances() -> None:
    spec = ServiceSpec(route="a.example/api")
    assert current_route(service(), deployed_service(1, spec)).label == "a.example/api"
    assert current_route(service(), deployed_service(0, spec)) is None
    assert current_route(service(), deployed_service(1, ServiceSpec(), spec)) is None


def test_canary_is_balanced_by_weight() -> None:
    spec = ServiceSpec(route="a.example", balance="leastconn")
    settled = deployed_service(1, spec, spec)
    on_trial = settled._replace(rollout=releases.Rollout(1, traffic=Traffic(candidate=2, share=0.05)))
    assert [current_route(service(), each).balance for each in (settled, on_trial)] == ["leastconn", "roundrobin"]


def test_each_route_of_a_service_has_its_own_precedence() -> None:
    routes = {"a": (("", "/"), ("shop.example", "/cart")), "b": (("shop.example", ""),)}
    backends = [Backend(name, Route(patterns), Probe("", "", timeout_s=2.0)) for name, patterns in routes.items()]
    text = render_config(Frontend(Address("127.0.0.1", 8080)), backends, {"a": [A], "b": [B]})
    assert [line.split()[1] for line in text.splitlines() if "use_backend" in line] == ["a", "b", "a"]


@pytest.mark.parametrize(
    ("path", "problem"),
    [
        ("/trusting", "GET /trusting: 500"),
        ("/distrusting", "redirected to HTTPS"),
        ("/slash", "GET /slash/: 500"),
        ("/private", None),
    ],
)
async def test_check_reaches_the_health_page_behind_a_redirect(path: str, problem: str | None) -> None:
    async def broken(request: web.BaseRequest) -> web.Response:
        locations = {"/distrusting": "https://shop.example/distrusting", "/slash": "/slash/", "/private": "/login"}
        if request.headers.get("X-Forwarded-Proto") != "https":
            return web.Response(status=301, headers={"Location": "https://elsewhere.example/"})
        if request.path in locations:
            return web.Response(status=301, headers={"Location": locations[request.path]})
        return web.Response(status=500)

    checker = HealthChecker()
    async with RawTestServer(broken) as server:
        reported = await checker.run_check(instance_with_check("shop.example", path, timeout_s=60.0, port=server.port))
    await checker.close()

    assert reported is None if problem is None else problem in reported


def test_requests_are_ended_only_if_checks_time_out_and_the_host_is_silent() -> None:
    frozen = FrozenServers()
    slot = ("shop", "s1")
    frozen.set_hosts({slot: "web"})
    refusing = Stats(*slot, "the connection is refused", active=1)

    assert frozen.observe([refusing], {"web"}) == []
    assert frozen.observe([refusing._replace(timed_out=True)], set()) == []

    frozen.set_hosts({})  # the registry drops the instance of a silent host, and its checks end
    assert frozen.observe([Stats(*slot, active=1)], {"web"}) == [slot]

    frozen.set_hosts({slot: "other"})
    assert frozen.observe([Stats(*slot, active=1)], {"web"}) == []


def test_request_durations_have_bounded_labels() -> None:
    line = '1/Jan/2027:00:00:00.000 ::1 {} "a" "{}" status={} bytes=1 ms={} service={} instance=a:1 end=-- caller=-'
    durations = RequestDurations({"shop"})

    for fields in (
        ("GET", "/", 200, 12, "shop"),
        ("GET", '/\\" status=500 bytes=1 ms=1 service=shop ', 200, 8, "shop"),
        ("BREW", "/", -1, 5, "shop"),
        ("GET", "/", 101, 3_600_000, "shop"),
        ("GET", "/", 404, 0, "kv.nothing"),
    ):
        durations.observe(line.format(*fields).encode())
    durations.observe(b"Server shop/s1 is DOWN")

    assert {labels: (each.count, each.total) for labels, each in durations.histograms.items()} == {
        ("shop", "GET", "200"): (2, pytest.approx(0.02)),
        ("shop", "other", "other"): (1, 0.005),
    }
