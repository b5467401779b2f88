"""Problems with the settings, events, limits and permissions of services are reported, without false alarms."""

import builtins
import os

import msgspec
import pytest
from structlog.testing import capture_logs

from kvfleet.agent.metrics import metric_readers
from kvfleet.agent.server import _warn_of_unusable_user
from kvfleet.controller.controller import _status_change_events
from kvfleet.deploy.configuration import Value
from kvfleet.deploy.deployments import Deployments
from kvfleet.deploy.overview import overview
from kvfleet.deploy.releases import Deployment, DeploymentStatus, HostStatus, Rollout, find_statuses
from kvfleet.deploy.reports import ProxyStatus
from kvfleet.process import shim
from kvfleet.registry.agent import saved_address
from kvfleet.registry.rows import ServiceInstance
from tests.support.fleet.in_process_hosts import SLEEPER, client, final_status, hosts, wait_until_placeable
from tests.support.steady import eventually

__all__ = ["client", "hosts"]

ENV_FILE = {"PASSWORD": Value("hunter2", encrypted=True), "DEBUG": Value("0", encrypted=True), "LEVEL": Value("info")}


@pytest.mark.long
async def test_same_env_file_changes_nothing_and_short_values_are_not_masked(client, hosts) -> None:
    host = await hosts("one")
    await wait_until_placeable(host)
    deployments = Deployments(client)
    assert await deployments.configure("shop", ENV_FILE, if_changed=True) == (1, 0)
    await deployments.configure("shop", {"OTHER": Value("a")})
    assert await deployments.configure("shop", ENV_FILE, if_changed=True) == (0, 0)
    await deployments.configure("shop", {"DEBUG": Value("1", encrypted=True)})
    assert await deployments.configure("shop", ENV_FILE, if_changed=True) == (4, 0)
    edited = ENV_FILE | {"PASSWORD": Value("hunter3", encrypted=True)}
    assert await deployments.configure("shop", edited, if_changed=True) == (5, 0)

    release = await deployments.deploy("shop", SLEEPER)
    assert await final_status(deployments, "shop", release) is DeploymentStatus.SUCCESS
    assert host.assignments._preparer.output.mask("shop/1", "hunter3 at 127.0.0.1") == "*** at 127.0.0.1"

    await wait_until_placeable(host, await hosts("late"))
    (problem,) = (await overview(client)).problems
    assert problem.detail == "'shop' does not run on 'late', which cannot read its secrets before the next deployment"
    assert await final_status(deployments, "shop", await deployments.restart("shop")) is DeploymentStatus.SUCCESS
    assert [each for each in (await overview(client)).problems if "secrets" in each.detail] == []


async def test_waiting_for_a_superseded_change_follows_the_release_that_includes_it(client) -> None:
    deployments = Deployments(client)
    await deployments.deploy("shop", SLEEPER)
    _, first = await deployments.configure("shop", {"A": Value("1")})
    _, second = await deployments.configure("shop", {"B": Value("1")})
    assert await deployments.successor("shop", first, ["A"]) == second
    assert await deployments.successor("shop", 1) == second

    await deployments.configure("shop", {"A": Value("2")})
    newest = await deployments.deploy("shop", msgspec.structs.replace(SLEEPER, command="true"))
    assert await deployments.successor("shop", first, ["A"]) == await deployments.successor("shop", 1) == 0
    assert await deployments.successor("shop", second, ["B"]) == newest


async def test_problem_of_a_host_with_schedules_is_in_the_overview(client, hosts) -> None:
    def report(status: HostStatus) -> HostStatus:
        return msgspec.structs.replace(status, problems={"starting schedules": "not allowed"})

    async def is_published() -> bool:
        return any(status.problems for status in (await find_statuses(client)).values())

    (await hosts("one")).assignments.reporters.append(report)
    await eventually(is_published)
    (problem,) = (await overview(client)).problems
    assert problem.detail == "'one' has a problem with starting schedules: not allowed"
    assert "kv agent admit one" in problem.remedy


async def test_instance_that_a_proxy_cannot_reach_is_in_the_overview(client, hosts) -> None:
    host = await hosts("one")
    deployments = Deployments(client)
    await final_status(deployments, "shop", await deployments.deploy("shop", SLEEPER))
    proxy = ProxyStatus(down={"shop-1-1": "the connection is refused"})
    host.assignments.reporters.append(lambda status: msgspec.structs.replace(status, proxy=proxy))

    async def is_reported() -> bool:
        return "fails the check of HAProxy on one: the connection is refused" in str((await overview(client)).problems)

    await eventually(is_reported)
    fleet = await overview(client)
    assert fleet.problems[0].detail.startswith("shop-1-1 on one (127.0.0.1, port ")
    assert fleet.services["shop"].ready == 0


async def test_next_agent_finds_the_previous_address(hosts, tmp_path) -> None:
    assert saved_address(tmp_path / "one", "one") == ""
    host = await hosts("one")
    await eventually(lambda: host.agent._watching and "one" in host.agent._hosts)
    await host.stack.aclose()
    assert saved_address(tmp_path / "one", "one") == "127.0.0.1"


async def test_events_that_the_store_refuses_are_counted(client, hosts) -> None:
    await client.bound_stream("services", events=1)
    await client.add_group("services", "idle")
    await client.publish("services", {"type": "fills it"})
    host = await hosts("one")
    host.agent.components.append(host.controller)
    dropped = metric_readers(host.agent)["fleet_events_dropped_total"]
    assert dropped() == {"services": 0, "deployments": 0}

    await host.agent.register(ServiceInstance("db-1", "db", "127.0.0.1", 1, created_at_ms=0))

    await eventually(lambda: dropped() == {"services": 2, "deployments": 0})  # registered, and healthy


def test_every_status_of_a_deployment_is_published() -> None:
    def rollout(*statuses: str) -> Rollout:
        return Rollout(
            good=0,
            deployments=tuple(
                Deployment(n, "v", DeploymentStatus(each), created_at_ms=0, updated_at_ms=0)
                for n, each in enumerate(statuses, 1)
            ),
        )

    def types(before: Rollout, now: Rollout) -> list[str]:
        return [each.fields["type"].removeprefix("deployment.") for each in _status_change_events("shop", before, now)]

    assert types(rollout("success", "in_progress"), rollout("success", "failed")) == ["rollback", "failed"]
    assert types(rollout("rollback"), rollout("failed")) == ["failed"]
    assert types(rollout("in_progress"), rollout("failed", "pending")) == ["failed", "pending"]
    assert types(rollout("success"), rollout("success")) == []


def test_memory_is_counted_when_smaps_is_unreadable(monkeypatch) -> None:
    def restricted(path, *arguments):
        if path.endswith("smaps_rollup"):
            raise PermissionError(13, "Permission denied")
        return builtins.open(path, *arguments)

    monkeypatch.setattr(shim, "open", restricted, raising=False)
    assert shim.memory_bytes(os.getpid(), 1) > 1 << 20


def test_agent_warns_at_its_start_of_a_user_that_it_cannot_become(monkeypatch, tmp_path) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 54_321)
    with capture_logs() as logs:
        for user in ("", "daemon", "no-such-user"):
            _warn_of_unusable_user(user, tmp_path)
    problems = [each["problem"] for each in logs]
    assert problems == ["only root can run something as daemon", "this host has no user no-such-user"]


@pytest.mark.root
def test_agent_warns_of_a_directory_that_its_user_cannot_reach(tmp_path) -> None:
    tmp_path.chmod(0o700)
    with capture_logs() as logs:
        for directory in (tmp_path.root, tmp_path):
            _warn_of_unusable_user("daemon", directory)
    assert [each["problem"] for each in logs] == [f"it cannot reach the releases in {tmp_path}; move data_dir"]
