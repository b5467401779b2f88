"""Services survive a full disk, and a power loss leaves no empty installation that counts as complete."""

import errno
import os
import signal
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from kvfleet import limits
from kvfleet.build import markers
from kvfleet.build.environments import CannotInstall, Environment, Environments
from kvfleet.deploy.deployments import Deployments
from kvfleet.deploy.releases import DeploymentStatus
from kvfleet.process import shim
from tests.support.fleet.in_process_hosts import SLEEPER, client, final_status, hosts, wait_until_placeable
from tests.support.steady import eventually

__all__ = ["client", "hosts"]

TASK = "shop-1-1"


async def deploy(client, **settings):
    deployments = Deployments(client)
    release = await deployments.deploy("shop", msgspec.structs.replace(SLEEPER, **settings))
    assert await final_status(deployments, "shop", release) is DeploymentStatus.SUCCESS
    return deployments


def fill_disk(host):
    """Make the writes of new files fail for the agent and for TASK."""
    host.agent._write_file = AsyncMock(side_effect=OSError(errno.ENOSPC, "the disk is full"))
    for name in ("status.new", "lease.new"):
        (host.runner.supervisor.task_dir(TASK) / name).mkdir()


async def test_instance_is_restarted_renewed_and_stopped_on_a_full_disk(client, hosts):
    host = await hosts("one")
    deployments = await deploy(client, single=True)
    supervisor = host.runner.supervisor
    fill_disk(host)

    first = supervisor.status(TASK).pid
    os.kill(first, signal.SIGKILL)
    await eventually(lambda: supervisor.status(TASK).pid not in (None, first))
    assert supervisor.status(TASK).exits == 1

    supervisor.set_lease_deadline(TASK, 1e12)
    assert shim.lease_left_s(str(supervisor.task_dir(TASK))) > 1e11

    await deployments.scale("shop", 0)
    await eventually(lambda: not host.pids() and not host.agent.instances and host.agent.is_published)


@pytest.mark.long
async def test_instance_moves_if_its_status_cannot_even_be_overwritten(client, hosts, monkeypatch):
    monkeypatch.setattr(limits, "FLEET_PROBATION_S", 0)
    full = await hosts("full")
    await deploy(client)
    spare = await hosts("spare")
    await wait_until_placeable(full, spare)
    process = full.pids()[TASK]

    fill_disk(full)
    status = full.runner.supervisor.task_dir(TASK) / "status"
    status.unlink()
    status.mkdir()
    os.kill(process, signal.SIGKILL)
    await eventually(lambda: spare.pids() and not full.pids())


@pytest.fixture
def environments(tmp_path, monkeypatch):
    environments = Environments(tmp_path)
    monkeypatch.setattr(environments, "_free_bytes", lambda: 1 << 40)
    monkeypatch.setattr(environments, "_install", AsyncMock(side_effect=lambda venv, *_: venv.mkdir()))
    return environments


async def test_environment_is_not_complete_before_it_is_synced(environments, monkeypatch):
    environment = Environment("shop==1", user=None)
    with monkeypatch.context() as patch:
        patch.setattr(markers, "sync_file_system", Mock(side_effect=OSError(errno.EIO, "the sync has failed")))
        with pytest.raises(OSError, match="the sync has failed"):
            await environments.make(environment)
    assert not environments.is_complete(environment)

    await environments.make(environment)
    assert environments.is_complete(environment)


@pytest.mark.parametrize(("finished", "rebooted"), [(False, True), (False, False), (True, True)])
async def test_download_cache_is_dropped_only_if_the_host_went_down_before_its_sync(
    environments, tmp_path: Path, monkeypatch, finished, rebooted
):
    cache = tmp_path / "cache-0"
    cache.mkdir()
    if finished:
        await environments.make(Environment("shop==1", user=None))
    else:
        with monkeypatch.context() as patch:
            patch.setattr(environments, "_install", AsyncMock(side_effect=CannotInstall("interrupted")))
            with pytest.raises(CannotInstall):
                await environments.make(Environment("shop==1", user=None))
    if rebooted:
        monkeypatch.setattr("kvcluster.processes.boot_id", lambda: "the next boot")

    await environments.make(Environment("shop==2", user=None))
    assert cache.exists() == (finished or not rebooted)
