"""What deployments report and refuse, regarding ports, routes, rollbacks, crashes and a restored store."""

import asyncio
import errno
import os
import signal
import socket
import threading
from collections.abc import Callable
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from kvcli.doctor.service_checks import services
from kvcluster.topology import free_ports
from kvfleet import limits
from kvfleet.build import installers
from kvfleet.deploy.configuration import Value
from kvfleet.deploy.deployments import Deployments
from kvfleet.deploy.overview import Overview, overview
from kvfleet.deploy.releases import Deployment, DeploymentStatus, Release, Rollout, ServiceSpec, rollouts_table
from kvfleet.host.local_state import StateFile
from kvfleet.kubernetes import releases as kubernetes
from kvfleet.process.ports import PortInUse
from kvfleet.process.program import Program
from kvfleet.process.runner import Assignment, Runner
from kvfleet.process.supervisor import Status
from kvfleet.registry import rows
from kvfleet.registry.agent import Agent
from kvfleet.registry.checks import HealthChecker, HealthTracker
from kvfleet.registry.rows import Check, HealthStatus, HostInstances, ServiceInstance
from kvstore.client import AsyncClient
from kvstore.errors import BadRequest, NotFound
from tests.support.fleet.in_process_hosts import SLEEPER, client, final_status, hosts, wait_until_placeable
from tests.support.servers.http_server import HttpFixture
from tests.support.steady import eventually

__all__ = ["client", "hosts"]

SUCCESS = DeploymentStatus.SUCCESS
ENDED_STATUS = Status("ended")


async def record_as_complete(client: AsyncClient, *numbers: int) -> None:
    """Record these releases as deployed, as a controller would."""
    done = tuple(Deployment(number, "", SUCCESS, created_at_ms=0, updated_at_ms=0) for number in numbers)
    await rollouts_table(client).put("shop", Rollout(numbers[-1], done))


async def wait_for_overview(client: AsyncClient, condition: Callable[[Overview], object]) -> Overview:
    async with asyncio.timeout(60):
        while not condition(fleet := await overview(client)):
            await asyncio.sleep(0.02)
    return fleet


async def test_a_rollback_changes_the_code_and_keeps_the_settings(client: AsyncClient) -> None:
    deployments = Deployments(client)
    spec = replace(SLEEPER, package="Shop>=1")
    await deployments.deploy("shop", spec, requirements="shop==1.0 --hash=sha256:00\n")
    await deployments.configure("shop", {"PASSWORD": Value("old")})
    await record_as_complete(client, 1, 2)
    with pytest.raises(NotFound, match="no recent release of 'shop' has other code.*kv config rollback"):
        await deployments.rollback("shop")

    await deployments.deploy("shop", spec, requirements="shop==2.0 \\\n    --hash=sha256:00\n")
    await deployments.configure("shop", {"PASSWORD": Value("new")})
    await record_as_complete(client, 1, 2, 3, 4)
    rollback = await deployments._store.release("shop", await deployments.rollback("shop"))
    assert (rollback.version, rollback.config) == ("shop==1.0", 2)
    assert rollback.change == "rollback to 2: packages: shop 2.0 -> 1.0"

    explicit_rollback = await deployments._store.release("shop", await deployments.rollback("shop", 2))
    assert (explicit_rollback.config, explicit_rollback.change) == (1, "rollback to 2: settings: PASSWORD")
    assert explicit_rollback.deployed_by


async def test_rollback_runs_release_command_only_for_a_never_completed_release(
    client: AsyncClient,
) -> None:
    deployments = Deployments(client)
    failed = DeploymentStatus.FAILED
    for number in range(1, 7):
        await deployments.deploy("shop", replace(SLEEPER, command=f"v{number}", release="migrate"))
    history = {2: SUCCESS, 3: failed, 5: SUCCESS, 6: failed}  # 1 is older than the history; 4 never started
    past = tuple(Deployment(number, "", status, created_at_ms=0, updated_at_ms=0) for number, status in history.items())
    await rollouts_table(client).put("shop", Rollout(good=5, deployments=past))

    rollbacks = {}
    for target in range(1, 7):
        rollbacks[target] = await deployments._store.release("shop", await deployments.rollback("shop", target))

    assert [number for number, release in rollbacks.items() if not release.repeated] == [3, 4, 6]


@pytest.mark.parametrize(("good", "change"), [(0, "first release, again"), (1, "no change")])
async def test_redeploying_counts_as_a_change_if_the_first_deployment_failed(
    client: AsyncClient, good: int, change: str
) -> None:
    deployments = Deployments(client)
    await deployments.deploy("shop", SLEEPER)
    first = Deployment(1, "", SUCCESS if good else DeploymentStatus.FAILED, created_at_ms=0, updated_at_ms=0)
    await rollouts_table(client).put("shop", Rollout(good, (first,)))
    assert (await deployments._store.release("shop", await deployments.deploy("shop", SLEEPER))).change == change


@pytest.mark.parametrize("route", ["shop.example/api", "SHOP.example/api/", "own.example"])
async def test_a_route_belongs_to_one_service(client: AsyncClient, route: str) -> None:
    deployments = Deployments(client)
    own = ServiceInstance("own-1", "own", "127.0.0.1", 1, created_at_ms=0, metadata={"route": "own.example"})
    await rows.instances_table(client).put("one", HostInstances((own,)))
    for _ in range(2):
        await deployments.deploy("shop", replace(SLEEPER, route="shop.example/api"))

    with pytest.raises(BadRequest, match=f"belongs to the service '{route.split('.')[0].lower()}'"):
        await deployments.deploy("blog", replace(SLEEPER, route=route))
    await deployments.deploy("blog", replace(SLEEPER, route="shop.example"))


@pytest.mark.parametrize(
    ("spec", "exact"),
    [
        pytest.param(ServiceSpec(command="serve $PORT", port=8000), True, id="no route"),
        pytest.param(
            ServiceSpec(command="serve $PORT --timeout 80000", port=8000, route="/"),
            False,
            id="route and a similar number",
        ),
        pytest.param(
            ServiceSpec(command=("serve", "-b", "0.0.0.0:8000"), port=8000, route="/"), True, id="port in the command"
        ),
        pytest.param(ServiceSpec(command="serve 0"), False, id="no port"),
    ],
)
def test_port_is_fixed_if_clients_or_the_command_depend_on_it(spec: ServiceSpec, exact: bool) -> None:
    assert spec.exact_port is exact


def test_no_process_is_started_on_an_occupied_port(tmp_path) -> None:
    agent = Mock(instances=[], address="127.0.0.1")
    runner = Runner(agent, tmp_path)
    with socket.create_server(("127.0.0.1", free_ports(1)[0])) as listener:
        port = listener.getsockname()[1]
        exact = Assignment("shop", Program(), port)
        before = ServiceInstance("shop-2-1", "shop", "127.0.0.1", port, created_at_ms=0)

        assert runner._choose_port("shop-2-1", replace(exact, exact_port=False), None, ENDED_STATUS) > port
        # After a power cut, the instance has ended and another program has its port.
        assert runner._choose_port("shop-2-1", replace(exact, port=0), before, ENDED_STATUS) != port
        assert runner._choose_port("shop-2-1", replace(exact, port=0), before, Status("running")) == port
        with pytest.raises(PortInUse, match=f"port {port} is in use by another program"):
            runner._choose_port("shop-2-1", exact, before, ENDED_STATUS)

        runner.supervisor.status = lambda _: Status("waiting")
        assert runner._has_lost_port(before, Status("waiting"))
        agent.instances = [replace(before, id="shop-1-1")]
        with pytest.raises(PortInUse, match="in use by shop-1-1"):
            runner._choose_port("shop-2-1", exact, None, ENDED_STATUS)
        assert runner.blocked == {"shop-2-1": "shop-1-1"}


def test_unhealthy_instance_reports_the_latest_reason() -> None:
    health = HealthTracker(Check(http="/up"), HealthStatus(), lambda: 1)
    assert health.record("nothing listens at 127.0.0.1:1")
    assert health.record("GET /up: 500 Internal Server Error: no database at 12:00")
    assert not health.record("GET /up: 500 Internal Server Error: no database at 12:01")
    assert health.status.error_message.endswith("no database at 12:00")


async def test_an_installer_needs_no_memfd(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    assert await installers.run(["cat", "/dev/stdin"], stdin="shop==1") == "shop==1"


def test_reported_version_is_the_locked_one() -> None:
    release = Release(ServiceSpec(package="My_Orders[fast]>=1.0"), 0, "a==2\nmy-orders==1.3 ; os_name == 'posix' \\\n")
    assert release.version == "my-orders==1.3"


async def test_a_full_disk_on_one_host_and_restarts_are_reported(
    client: AsyncClient, hosts: Callable, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert await services(client) is None
    full = await hosts("full")
    other = await hosts("other")
    await wait_until_placeable(full, other)
    monkeypatch.setattr(
        full.assignments._file, "path", Mock(**{"with_name.side_effect": OSError(errno.ENOSPC, "full")})
    )
    monkeypatch.setattr("kvfleet.host.local_state.write_atomically", lambda path, *_, **__: path.with_name("x"))

    deployments = Deployments(client)
    release = await deployments.deploy("shop", replace(SLEEPER, replicas=2))
    assert await final_status(deployments, "shop", release) is SUCCESS
    assert (len(full.pids()), len(other.pids())) == (0, 2)

    os.kill(other.pids()["shop-1-1"], signal.SIGKILL)
    fleet = await wait_for_overview(client, lambda fleet: fleet.services["shop"].restarts)
    assert (fleet.services["shop"].restarts, fleet.services["shop"].serving) == (1, "command")
    await eventually(lambda: [each.restarts for each in other.agent.instances if each.id == "shop-1-1"] == [1])

    findings = [each.detail for each in (await services(client)).findings]
    assert "'shop' does not run on 'full', which could not prepare it: [Errno 28] full" in findings


@pytest.mark.long
async def test_after_a_restore_the_newer_release_keeps_running_and_is_reported(
    client: AsyncClient, hosts: Callable, node: HttpFixture
) -> None:
    one = await hosts("one")
    deployments = Deployments(client)
    assert await final_status(deployments, "shop", await deployments.deploy("shop", SLEEPER)) is SUCCESS
    await eventually(lambda: b"prepare" not in node.store.records[b"fleet/run/one"].value)
    keys = [f"fleet/{table}".encode() for table in ("service/shop", "rollout/shop", "run/one")]
    backup = {key: node.store.records[key] for key in keys}

    assert await final_status(deployments, "shop", await deployments.deploy("shop", SLEEPER)) is SUCCESS
    await eventually(lambda: [*one.pids()] == ["shop-2-1"])
    running = one.pids()

    await one.stack.aclose()
    for key, record in backup.items():
        await client.put(key, record.value)
    await client.delete("fleet/release/shop/2")
    one.assignments._file.state.revision = node.store.revision  # as after a restore: later than any of these rows
    await one.assignments._file.save()

    one = await hosts("one")
    await wait_for_overview(client, lambda _: b"shop-2-1" in node.store.records[b"fleet/run/one"].value)
    (problem,) = (await overview(client)).problems
    assert problem.detail.startswith("'shop' runs release 2 on one, which the store does not have")
    assert problem.remedy.endswith("'kv deploy rollback shop --to 1'")
    assert one.pids() == running

    assert await deployments.rollback("shop", 1) == 3
    assert await final_status(deployments, "shop", 3) is SUCCESS
    await wait_for_overview(client, lambda fleet: not fleet.problems and [*one.pids()] == ["shop-3-1"])


async def test_the_response_to_a_failed_check_is_published_without_secrets(
    client: AsyncClient, hosts: Callable, node: HttpFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    padding = "x" * (limits.FLEET_TEXT_CHARS_MAX - 32)  # shortening it first would leave a part of the second
    monkeypatch.setattr(
        HealthChecker, "run_check", AsyncMock(return_value=f"500: hunter2-hunter2 {padding} hunter2-hunter2")
    )
    one = await hosts("one")
    deployments = Deployments(client)
    monkeypatch.setattr(one.runner.supervisor, "start", Mock())
    await eventually(lambda: b"fleet/status/one" in node.store.records)
    await deployments.configure("shop", {"PASSWORD": Value("hunter2-hunter2", encrypted=True)})

    await deployments.deploy("shop", replace(SLEEPER, health="/up"))
    await eventually(lambda: any(b"500: " in each.value for key, each in node.store.records.items() if b"/at/" in key))

    assert not any(b"hunter2" in each.value for each in node.store.records.values())
    assert (await client.events("services", after="0"))[-1].text("reason") == f"500: *** {padding} ***"

    restarted = Agent(client, Path(), name="one", address="127.0.0.1")  # before it has opened the secrets
    assert restarted.redact(one.agent.instances[0], "hunter2-hunter2") == "fails its health check"


async def test_cancelled_save_does_not_overwrite_a_later_save(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = StateFile(tmp_path)
    slow_disk = threading.Event()
    write = Mock(side_effect=lambda *_, **__: slow_disk.wait(60))
    monkeypatch.setattr("kvfleet.host.local_state.write_atomically", write)
    saving = asyncio.create_task(file.save())
    await eventually(lambda: write.called)

    saving.cancel()
    _, pending = await asyncio.wait([saving], timeout=0.01)
    slow_disk.set()
    await asyncio.wait([saving])

    assert (pending, saving.cancelled()) == ({saving}, True)


ROLLBACK_TARGETS = {
    SUCCESS: 2,
    DeploymentStatus.IN_PROGRESS: 2,
    DeploymentStatus.FAILED: 1,
    DeploymentStatus.ROLLBACK: 1,
}


@pytest.mark.parametrize(("third", "target"), ROLLBACK_TARGETS.items())
async def test_rollback_goes_back_from_the_release_that_serves(client: AsyncClient, third, target) -> None:
    deployments = Deployments(client)
    history = {1: SUCCESS, 2: SUCCESS, 3: third}
    for number in history:
        await deployments.deploy("shop", replace(SLEEPER, command=f"v{number}"))
    rows = tuple(Deployment(number, "", status, created_at_ms=0, updated_at_ms=0) for number, status in history.items())
    await rollouts_table(client).put("shop", Rollout(3 if third is SUCCESS else 2, rows))

    await deployments.rollback("shop")
    assert (await deployments.spec("shop")).command == f"v{target}"


@pytest.mark.parametrize(("third", "target"), ROLLBACK_TARGETS.items())
def test_rollback_on_kubernetes_has_the_same_target(third, target) -> None:
    releases = kubernetes.Releases(None, "shop")
    history = [kubernetes.Release(n, f"v{n}", status) for n, status in enumerate([SUCCESS, SUCCESS, third], 1)]
    releases._history_with_current_status = lambda: history
    releases._apply_new_release = lambda history, workload, secret: workload
    assert releases.rollback(None) == f"v{target}"
