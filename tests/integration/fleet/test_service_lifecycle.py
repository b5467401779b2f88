"""Stopping, starting and restarting a service, draining a host, and following logs through the store."""

import asyncio
from collections.abc import Callable
from contextlib import aclosing

import pytest
from msgspec.structs import replace

from kvfleet.controller.autoscaler import Autoscaler
from kvfleet.deploy import drains
from kvfleet.deploy.deployments import Deployments
from kvfleet.deploy.log_streams import follow_logs
from kvfleet.deploy.releases import (
    Deployment,
    DeploymentStatus,
    Rollout,
    desired_replicas,
    rollouts_table,
    scaling_policy,
    serving_target,
)
from kvfleet.deploy.scaling import Scaled, ScalingPolicy
from kvstore.client import AsyncClient
from kvstore.errors import BadRequest, NotFound
from tests.support.fleet.in_process_hosts import (
    SLEEPER,
    client,
    final_status,
    hosts,
    stored_values,
    wait_until_placeable,
)
from tests.support.servers.http_server import HttpFixture
from tests.support.steady import eventually

__all__ = ["client", "hosts"]


async def test_stopped_service_stays_stopped_and_restarts_with_its_replica_count(client: AsyncClient) -> None:
    deployments = Deployments(client)
    await deployments.deploy("shop", replace(SLEEPER, replicas=3, release="migrate"))
    await rollouts_table(client).put(
        "shop",
        Rollout(good=1, deployments=(Deployment(1, "", DeploymentStatus.SUCCESS, created_at_ms=0, updated_at_ms=0),)),
    )

    await deployments.stop("shop")
    assert await deployments.restart("shop") == 2
    release = await deployments._store.release("shop", 2)
    assert (release.change, release.repeated) == ("restart", True)
    assert desired_replicas(*(await deployments.services())["shop"]) == 0

    assert await deployments.start("shop") == desired_replicas(*(await deployments.services())["shop"]) == 3

    await deployments.stop("shop")
    await deployments.scale("shop", 0)
    with pytest.raises(BadRequest, match="'shop' was scaled to 0 instances"):
        await deployments.start("shop")


async def test_scaled_service_starts_with_its_previous_replica_count(client: AsyncClient) -> None:
    deployments = Deployments(client)
    await deployments.deploy("shop", replace(SLEEPER, replicas=2, scaling=ScalingPolicy(2, 12)))
    await rollouts_table(client).put("shop", Rollout(good=1, scaled=Scaled(8)))
    await deployments.stop("shop")
    await rollouts_table(client).put("shop", Rollout(good=1))  # as the controller does
    await deployments.stop("shop")
    assert await deployments.start("shop") == 8


@pytest.mark.parametrize("status", [DeploymentStatus.IN_PROGRESS, DeploymentStatus.FAILED])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        pytest.param(ScalingPolicy(2, 12), None, id="removed"),
        pytest.param(ScalingPolicy(2, 12), ScalingPolicy(1, 2), id="narrowed"),
        pytest.param(None, ScalingPolicy(1, 2), id="added"),
    ],
)
async def test_replica_range_applies_only_once_its_release_is_complete(
    client: AsyncClient, old: ScalingPolicy | None, new: ScalingPolicy | None, status: DeploymentStatus
) -> None:
    deployments = Deployments(client)
    first = replace(SLEEPER, replicas=8, scaling=old)
    await deployments.deploy("shop", first)
    await rollouts_table(client).put("shop", Rollout(good=1))
    await deployments.deploy("shop", replace(SLEEPER, command="other", replicas=2, scaling=new))
    rollout = Rollout(good=1, deployments=(Deployment(2, "", status, created_at_ms=0, updated_at_ms=0),))
    await rollouts_table(client).put("shop", rollout)

    service, _ = (await deployments.services())["shop"]
    assert scaling_policy(service, rollout, first) == old
    assert serving_target(service, Autoscaler().step("shop", service, rollout, first, {}, 0, frozen=False)) == (1, 8)
    assert serving_target(service, Rollout(good=2)) == (2, 2)

    await (deployments.restart if status is DeploymentStatus.FAILED else deployments.rollback)("shop")
    assert await deployments.spec("shop") == first


@pytest.mark.parametrize(
    ("good", "status", "repeated", "promoted"),
    [
        (1, None, False, False),
        (1, DeploymentStatus.PENDING, False, False),
        (1, DeploymentStatus.IN_PROGRESS, True, False),
        (2, DeploymentStatus.SUCCESS, True, True),
        (1, DeploymentStatus.FAILED, True, True),
        (0, DeploymentStatus.FAILED, False, True),
    ],
)
async def test_restart_skips_no_pending_release_command_or_canary_phase(
    client: AsyncClient, good: int, status: DeploymentStatus | None, repeated: bool, promoted: bool
) -> None:
    deployments = Deployments(client)
    for command in ("old", "new"):
        await deployments.deploy("shop", replace(SLEEPER, command=command, release="migrate"))
    history = () if status is None else (Deployment(2, "", status, created_at_ms=0, updated_at_ms=0),)
    await rollouts_table(client).put("shop", Rollout(good, history))

    release = await deployments._store.release("shop", await deployments.restart("shop"))
    service, _ = (await deployments.services())["shop"]
    assert (release.repeated, service.promoted == 3) == (repeated, promoted)


@pytest.mark.long
async def test_logs_are_followed_while_an_instance_leaves_a_drained_host(
    client: AsyncClient, hosts: Callable, node: HttpFixture
) -> None:
    one = await hosts("one")
    deployments = Deployments(client)
    await deployments.deploy("shop", replace(SLEEPER, command="echo from $SERVICE_ID; exec sleep 1000"))
    assert await final_status(deployments, "shop", 1) is DeploymentStatus.SUCCESS
    other = await hosts("other")
    await wait_until_placeable(one, other)
    await one.wait_for_output("shop-1-1", b"from shop-1-1")
    for call in (drains.drain(client, "none"), drains.undrain(client, "one")):
        with pytest.raises(NotFound):
            await call

    lines = []
    async with asyncio.timeout(60), aclosing(follow_logs(client, "shop", 5)) as batches:
        async for host, batch, _ in batches:
            lines += [(host, line) for each in batch.lines.values() for line in each if line.startswith("from")]
            if len(lines) == 2:
                break
            await drains.drain(client, "one")

    assert lines == [("one", "from shop-1-1"), ("other", "from shop-1-2")]
    assert b"from shop-" not in stored_values(node)
    await eventually(lambda: not one.pids() and len(other.pids()) == 1)
