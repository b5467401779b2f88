"""Access control between services: which callers' tokens are valid, what HAProxy refuses, and the firewall's rules."""

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from kvfleet.deploy.deployed_services import DeployedService
from kvfleet.deploy.releases import (
    Deployment,
    DeploymentStatus,
    HostStatus,
    Release,
    Rollout,
    Service,
    ServiceSpec,
    validate_spec,
)
from kvfleet.deploy.routes import route_from_metadata, route_metadata
from kvfleet.process.program import Program
from kvfleet.process.runner import Assignment, Runner
from kvfleet.proxy import firewall
from kvfleet.proxy.backends import caller_tokens, current_route
from kvfleet.proxy.firewall import Firewall, FirewallUnavailable, ruleset
from kvfleet.proxy.haproxy import parse_refusals
from kvfleet.proxy.request_counts import RequestCounts
from kvfleet.registry.rows import Host, ServiceInstance
from kvstore.errors import BadRequest

SPEC = ServiceSpec(command="true", route="/", callers=("billing",))
RESTRICTED_INSTANCE = ServiceInstance(
    "users-1-1", "users", "127.0.0.1", port=8001, created_at_ms=0, metadata=route_metadata(SPEC)
)
NOT_RUNNING = Mock(return_value=False)
UNRESTRICTED_INSTANCE = ServiceInstance("shop-1-1", "shop", "127.0.0.1", port=8002, created_at_ms=0)


def test_allowed_callers_come_from_the_release_and_default_to_none() -> None:
    deployed = DeployedService(Service(release=1, replicas=1), Rollout(good=1), {1: Release(SPEC, created_at_ms=0)})
    assert current_route(Mock(), deployed).callers == ("billing",)
    assert route_from_metadata(RESTRICTED_INSTANCE.metadata).callers == ()


@pytest.mark.parametrize(
    "invalid",
    [{"route": ""}, {"callers": ("a b",)}, {"callers": None, "callers_dry_run": True}],
    ids=["no route", "invalid name", "dry run without callers"],
)
def test_callers_that_cannot_be_enforced_are_refused(invalid: dict) -> None:
    with pytest.raises(BadRequest):
        validate_spec("users", ServiceSpec(**{"command": "true", "route": "/", "callers": ()} | invalid))


def test_a_token_is_valid_while_its_release_runs() -> None:
    releases = {number: Release(SPEC, created_at_ms=0, token_sha256=str(number) * 64) for number in range(1, 4)}
    releases[4] = Release(SPEC, created_at_ms=0, token_sha256="a }\n    http-request allow")

    def valid(status: DeploymentStatus, *running: int) -> list[str]:
        deployed = DeployedService(
            Service(release=3, replicas=1),
            Rollout(
                good=2,
                deployments=(Deployment(release=3, version="", status=status, created_at_ms=0, updated_at_ms=0),),
            ),
            releases,
        )
        return sorted(each[0] for each in caller_tokens({"billing": deployed}, lambda _: {*running}))

    assert valid(DeploymentStatus.PENDING) == ["2", "3"]
    assert valid(DeploymentStatus.FAILED, 1, 4) == ["1", "2"]


def test_refusal_counts_accumulate_across_haproxy_reloads() -> None:
    counts = RequestCounts()
    line = "0x1: key=users/{} use=0 exp=0 http_req_cnt={}\n"
    for worker, count in (("1", 2), ("1", 3), ("2", 4)):
        counts.observe(worker, [], parse_refusals(line.format("", count) + line.format("web", 1)))
    assert counts.refusals == {("users", "anonymous"): 7, ("users", "web"): 2}


def test_firewall_table_closes_only_the_given_ports() -> None:
    assert [line.strip() for line in ruleset("t", [8001], ["10.0.0.9", "fd00::/8"]).splitlines() if "tcp" in line] == [
        'tcp dport { 8001 } iif "lo" accept',
        "tcp dport { 8001 } ip saddr 10.0.0.9/32 accept",
        "tcp dport { 8001 } ip6 saddr fd00::/8 accept",
        "tcp dport { 8001 } reject with tcp reset",
    ]
    assert "tcp" not in ruleset("t", [], ["10.0.0.9"])


@pytest.fixture
def nft(monkeypatch: pytest.MonkeyPatch) -> AsyncMock:
    fake = AsyncMock(return_value="the table")
    monkeypatch.setattr(firewall, "nft", fake)
    return fake


def agent_with(*instances: ServiceInstance) -> Mock:
    agent = Mock(instances=[*instances], address="127.0.0.1", registry=Mock(hosts={}, silent=[]))
    agent.name = "web-1"
    return agent


def loaded_rulesets(nft: AsyncMock) -> list[str]:
    return [call.kwargs["text"] for call in nft.await_args_list if call.kwargs]


async def test_flushed_firewall_table_is_restored_and_a_silent_proxy_stays_allowed(
    nft: AsyncMock, tmp_path: Path
) -> None:
    agent = agent_with(
        RESTRICTED_INSTANCE, UNRESTRICTED_INSTANCE, replace(RESTRICTED_INSTANCE, id="only-registered", port=22)
    )
    agent.registry.hosts = {"lb": Host("10.0.0.7", agent="", version="", started_at_ms=0)}
    first = Firewall(agent, tmp_path, ["lb"], NOT_RUNNING)

    await first.before_start(RESTRICTED_INSTANCE, [8001, 9001])
    await first.start()
    await first.before_start(UNRESTRICTED_INSTANCE, [8002])
    assert len(loaded_rulesets(nft)) == 1

    nft.return_value = "flushed"
    await first.stop()

    agent.registry.hosts = {}
    agent.registry.silent = ["lb"]
    second = Firewall(agent, tmp_path, ["lb"], NOT_RUNNING)
    await second.start()
    await second.stop()

    assert loaded_rulesets(nft) == [ruleset("kv_agent_web_1", [8001, 9001], ["10.0.0.7"])] * 3


@pytest.mark.parametrize(
    ("allowed", "reason"),
    [([], "'firewall'"), (["10.0.0.9"], "not permitted"), (["*"], "")],
    ids=["no firewall", "nft fails", "open to all"],
)
async def test_host_without_a_usable_firewall_refuses_a_restricted_service(
    nft: AsyncMock, tmp_path: Path, allowed: list[str], reason: str
) -> None:
    nft.side_effect = FirewallUnavailable("not permitted")
    host_firewall = Firewall(agent_with(RESTRICTED_INSTANCE), tmp_path, allowed, NOT_RUNNING)
    await host_firewall.before_start(UNRESTRICTED_INSTANCE, [8002])

    status = host_firewall.report(HostStatus(("*",)))
    refusal = status.refuses("web-1", "users", Release(SPEC, created_at_ms=0))
    assert (reason in refusal, bool(refusal)) == (True, bool(reason))
    assert not status.refuses("web-1", "shop", Release(ServiceSpec(), created_at_ms=0))


@pytest.mark.parametrize("works", [True, False])
async def test_process_starts_only_after_the_firewall_protects_its_port(
    nft: AsyncMock, tmp_path: Path, works: bool
) -> None:
    agent = agent_with()
    closed_at_start = []
    agent.register = AsyncMock(side_effect=lambda instance, **_: agent.instances.append(instance) or instance)
    runner = Runner(agent, tmp_path)
    runner.before_start = Firewall(agent, tmp_path, ["10.0.0.9"], runner.is_running).before_start
    runner._build_task = Mock()
    runner.supervisor.start = lambda *_: closed_at_start.append(
        f"{{ {agent.instances[0].port} }}" in "".join(loaded_rulesets(nft))
    )
    start = runner._ensure_running("users-1-1", Assignment("users", Program(), metadata=RESTRICTED_INSTANCE.metadata))

    if works:
        await start
    else:
        nft.side_effect = FirewallUnavailable("not permitted")
        with pytest.raises(FirewallUnavailable):
            await start
    assert closed_at_start == [True] * works
